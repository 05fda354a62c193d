"""Only the agent's user can take a socket that an agent has left."""

from __future__ import annotations

import os
import socket
import stat
from pathlib import Path

import pytest

from node.dns.socket_handover import leave_socket


def test_other_users_cannot_connect_whatever_the_umask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "posix_spawn", lambda *_arguments, **_options: 0)
    umask = os.umask(0)
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            leave_socket(sock, tmp_path / "s")
    finally:
        os.umask(umask)
    assert stat.S_IMODE((tmp_path / "s").stat().st_mode) == 0o600
