"""A short version of the year, on hosts in network namespaces: machines get new addresses, one at a time and all at
once. No acknowledged write is lost."""

from __future__ import annotations

import subprocess

import pytest

from tests.year.__main__ import run
from tests.year.acts import SHORT

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(800)]


def test_machines_move_and_certificates_are_renewed_while_a_client_writes(capsys: pytest.CaptureFixture[str]) -> None:
    """Regression: a replica whose machine had a new address could not start again."""
    assert run(SHORT, network=302) == [], capsys.readouterr().out
    assert "qd302-" not in subprocess.run(["ip", "netns"], check=True, capture_output=True, text=True).stdout
