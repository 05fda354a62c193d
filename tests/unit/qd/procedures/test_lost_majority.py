"""``qd recover`` does not split a cluster whose other members still run."""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from tests.unit.qd.cli.commands import qd
from tests.unit.recovery.lost_quorum_support import MEMBERS, Directory


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
def test_a_recovery_is_refused_until_the_other_members_have_stopped(tmp_path: Path, option: str) -> None:
    """Regression: it made a second cluster beside a working majority, and removed the members with the newer data."""
    with socket.create_server(("127.0.0.1", 0)) as running:
        address = f"127.0.0.1:{running.getsockname()[1]}"
        members = (MEMBERS[0], replace(MEMBERS[1], peer_address=address))
        survivor = Directory(tmp_path, 1, members).entries(2, 3).close()
        refused = qd("recover", "--data-dir", str(survivor), option)
    assert refused.exit_code == 2
    assert f"r2 at {address}" in refused.stderr
    assert not list(survivor.glob("before-recovery-*"))
    assert qd("recover", "--data-dir", str(survivor), option).exit_code == 0
