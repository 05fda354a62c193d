"""The procedures are tested through their commands, with the fixtures of these."""

from tests.unit.qd.cli.conftest import _elsewhere, cluster, program, rig, root, snapshot_file  # noqa: F401 - fixtures
