"""Runs a command in a new network namespace that has only a loopback device::

    python -m chaos.app.private_network COMMAND…

Without root, that needs a user namespace. The user and the subordinate IDs keep their numbers in it, so agents behave
as they do outside. The command is killed when its parent ends.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import socket
import struct
import subprocess
import sys
from pathlib import Path
from typing import Final

from controlplane.base.host import subordinate_ids
from node.runtime.helper import linux

__all__ = ["main"]

_CLONE_NEWNET: Final = 0x40000000
_SIOCSIFFLAGS, _SIOCSIFADDR, _IFF_UP = 0x8914, 0x8916, 1
_PR_SET_PDEATHSIG, _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE = 1, 47, 2
_CAP_SETGID, _CAP_SETUID, _CAPABILITY_VERSION = 6, 7, 0x20080522
_FIRST_PORT: Final = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


def main() -> None:
    try:
        if os.geteuid() != 0:
            _enter_user_namespace()
        _enter_network()
        linux.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        os.execvp(sys.argv[1], sys.argv[1:])  # noqa: S606 - the caller's program
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))


def _enter_user_namespace() -> None:
    uid, gid, as_root = os.geteuid(), os.getegid(), subordinate_ids.find().as_root
    if not as_root:
        linux.unshare(linux.NEWUSER)
        for name, text in (("setgroups", "deny"), ("uid_map", f"{uid} {uid} 1"), ("gid_map", f"{gid} {gid} 1")):
            Path("/proc/self", name).write_text(text)
        return
    *_, newuidmap, first_uid, newgidmap, first_gid = as_root
    mappers = [_start_mapper(newuidmap, uid, first_uid), _start_mapper(newgidmap, gid, first_gid)]
    linux.unshare(linux.NEWUSER)
    for mapper in mappers:
        mapper.communicate(b"\n")
        if mapper.returncode:
            raise subprocess.CalledProcessError(mapper.returncode, mapper.args)
    # The agents run newuidmap too. Its setuid bit has no effect in a namespace without root.
    _keep_across_exec(_CAP_SETUID, _CAP_SETGID)


def _start_mapper(program: str, own: int, first: str) -> subprocess.Popen[bytes]:
    """Start a process that stays outside the user namespace, and maps the IDs after a line of input."""
    numbers = map(str, (os.getpid(), own, own, 1, first, first, subordinate_ids.ID_MAX))
    return subprocess.Popen(["/bin/sh", "-c", 'read -r _ && exec "$@"', "sh", program, *numbers], stdin=subprocess.PIPE)


def _keep_across_exec(*capabilities: int) -> None:
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION), (ctypes.c_uint32 * 6)()
    linux.check(linux.libc.capget(header, sets), "capget")
    sets[2] = sum(1 << one for one in capabilities)  # only inheritable capabilities can become ambient
    linux.check(linux.libc.capset(header, sets), "capset")
    for one in capabilities:
        linux.check(
            linux.libc.prctl(_PR_CAP_AMBIENT, *map(ctypes.c_ulong, (_PR_CAP_AMBIENT_RAISE, one, 0, 0))), "prctl"
        )


def _enter_network() -> None:
    first_port = _FIRST_PORT.read_text()
    linux.unshare(_CLONE_NEWNET)
    if _FIRST_PORT.read_text() != first_port and os.access(_FIRST_PORT, os.W_OK):
        _FIRST_PORT.write_text(first_port)
    with socket.socket() as sock:
        fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
        # With AI_ADDRCONFIG, getaddrinfo finds nothing for IPv4 if 127.0.0.1 is the only address.
        second = struct.pack("16sH2x4s16x", b"lo:1", socket.AF_INET, socket.inet_aton("127.0.0.2"))
        fcntl.ioctl(sock, _SIOCSIFADDR, second)


if __name__ == "__main__":
    main()
