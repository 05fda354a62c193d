"""These parts are tested through their commands, with the fixtures of these."""

from tests.unit.qd.cli.conftest import _elsewhere, cluster, program, root  # noqa: F401 - fixtures
