"""Passes a bound socket from an agent that stops or is killed to the agent that replaces it.

Between the two agents, a small process holds the socket. So the kernel queues datagrams for the next agent, and does
not refuse them. The process ends when it has passed the socket on, or after a time limit.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import socket_address

__all__ = ["SocketHolder", "leave_socket", "take_socket"]

_HOLD_S: Final = 30
_TAKE_S: Final = 5.0
#: Descriptor 0 is the listener, and descriptor 1 is the socket to pass on.
_HOLDER: Final = """\
import socket, sys
listener = socket.socket(fileno=0)
listener.settimeout(int(sys.argv[1]))
socket.send_fds(listener.accept()[0], [b"."], [1])
"""
#: A shell needs far less memory than Python while it waits for the end of the pipe with descriptor 3.
_AFTER_AGENT: Final = ("/bin/sh", "-c", 'read _ <&3; exec "$@"', "sh")


class SocketHolder:
    """Has the effect of :func:`leave_socket` when this process ends, even by SIGKILL. Raises OSError."""

    def __init__(self, sock: socket.socket, path: Path) -> None:
        reader, self._writer = os.pipe()
        try:
            self._pid = _spawn_holder(sock, path, reader)
        except OSError:
            os.close(self._writer)
            raise
        finally:
            os.close(reader)

    def cancel(self) -> None:
        """End the holder, and wait until it has closed the socket."""
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        os.close(self._writer)


def leave_socket(sock: socket.socket, path: Path) -> None:
    """Start a process that holds the socket for :func:`take_socket` with the same path. Only this user can
    connect to it. Raises OSError."""
    _spawn_holder(sock, path)


def _spawn_holder(sock: socket.socket, path: Path, pipe: int | None = None) -> int:
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, socket_address(path) as address:
        listener.bind(address)
        path.chmod(0o600)  # pods of other users can traverse the agent's directory
        listener.listen(1)
        descriptors = [
            (os.POSIX_SPAWN_DUP2, listener.fileno(), 0),
            (os.POSIX_SPAWN_DUP2, sock.fileno(), 1),
            (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
        ]
        argv = [sys.executable, "-ISc", _HOLDER, str(_HOLD_S), "qd-holder", "dns"]  # a name for ``kill_helpers``
        if pipe is not None:
            descriptors.append((os.POSIX_SPAWN_DUP2, pipe, 3))
            argv = [*_AFTER_AGENT, *argv]
        try:
            return os.posix_spawn(argv[0], argv, os.environ, file_actions=descriptors, setsid=True)
        except NotImplementedError:  # conda-forge's Python; a group of its own also spares it the agent's signals
            return os.posix_spawn(argv[0], argv, os.environ, file_actions=descriptors, setpgroup=0)


def take_socket(path: Path) -> socket.socket | None:
    """Return the socket that an earlier agent has left. None if no process holds one. Blocks."""
    try:
        with socket.socket(socket.AF_UNIX) as holder, socket_address(path) as address:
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
