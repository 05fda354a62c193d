"""Passes a bound socket from an agent that stops to the agent that replaces it.

Between the two agents, a small process holds the socket. So the kernel queues datagrams for the next agent, and does
not refuse them. The process ends when it has passed the socket on, or after a time limit.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from node.runtime import procs

__all__ = ["leave_socket", "take_socket"]

_HOLD_S: Final = 30
_TAKE_S: Final = 5.0
_HOLDER: Final = """\
import socket, sys
held, listening, seconds = map(int, sys.argv[1:])
listener = socket.socket(fileno=listening)
listener.settimeout(seconds)
socket.send_fds(listener.accept()[0], [b"."], [held])
"""


def leave_socket(sock: socket.socket, path: Path) -> int:
    """Start a process that holds the socket for :func:`take_socket` with the same path. Return its PID. The path must
    be in a private folder. Raises OSError."""
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, _short(path) as address:
        listener.bind(address)
        listener.listen(1)
        keep = sock.fileno(), listener.fileno()
        argv = [sys.executable, "-ISc", _HOLDER, *map(str, keep), str(_HOLD_S)]
        return procs.spawn(argv, env={}, cwd="/", stdout=subprocess.DEVNULL, keep=keep)


def take_socket(path: Path) -> socket.socket | None:
    """Return the socket that an earlier agent has left. None if no process holds one. Blocks."""
    try:
        with socket.socket(socket.AF_UNIX) as holder, _short(path) as address:
            holder.settimeout(_TAKE_S)
            holder.connect(address)
            path.unlink()
            descriptors = socket.recv_fds(holder, 1, 1)[1]
    except OSError:
        return None
    if not descriptors:
        return None
    taken = socket.socket(fileno=descriptors[0])
    taken.set_inheritable(False)
    taken.setblocking(False)
    return taken


@contextmanager
def _short(path: Path) -> Iterator[str]:
    """Yield another name of a path, because the address of a Unix socket has at most 107 bytes."""
    folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)
