"""Runs ``qd`` as a shell does, on the folder of a test."""

from __future__ import annotations

from click.testing import CliRunner, Result

from controlplane.qd.cli.main import cli

__all__ = ["PORT_BASE", "SHAPE", "qd"]

PORT_BASE = 23400
#: The options for the plan of the ``cluster`` fixture.
SHAPE = ("--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))


def qd(*words: str, stdin: str = "") -> Result:
    """Run a command. Return its output and exit code; unexpected exceptions are raised."""
    result = CliRunner().invoke(cli, list(words), prog_name="qd", input=stdin)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result
