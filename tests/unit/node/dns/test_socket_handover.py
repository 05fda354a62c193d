"""Only the agent's user can take a socket that an agent has left."""

from __future__ import annotations

import os
import socket
import stat
import time
from pathlib import Path

import psutil
import pytest

from controlplane.local.pods import kill_helpers
from node.dns.socket_handover import leave_socket, take_socket


def test_other_users_cannot_connect_whatever_the_umask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "posix_spawn", lambda *_arguments, **_options: 0)
    umask = os.umask(0)
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            leave_socket(sock, tmp_path / "s")
    finally:
        os.umask(umask)
    assert stat.S_IMODE((tmp_path / "s").stat().st_mode) == 0o600


def test_stopping_a_machine_ends_only_its_own_holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the holder kept port 53 for 30 s after `qd uninstall`."""
    earlier = set(psutil.Process().children())
    for name in ("own", "other"):
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            leave_socket(sock, tmp_path / name / "s")
    holders = set(psutil.Process().children()) - earlier
    while not all("-ISc" in one.cmdline() for one in holders):  # posix_spawn returns before the end of exec
        time.sleep(0.01)
    kill_helpers(tmp_path / "own")
    taken = [take_socket(tmp_path / name / "s") for name in ("own", "other")]
    for sock in filter(None, taken):
        sock.close()
    psutil.wait_procs(holders)
    assert list(map(bool, taken)) == [False, True]
