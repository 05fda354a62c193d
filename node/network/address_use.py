"""Finds the process that serves at an address of this machine, in the kernel's tables of sockets."""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import os
from pathlib import Path
from typing import Final

from node.runtime import procs

__all__ = ["describe_user"]

#: IPv6 sockets can have IPv4 addresses, too.
_TABLES: Final = {"tcp": "", "udp": "", "tcp6": "0000000000000000FFFF0000", "udp6": "0000000000000000FFFF0000"}
_LISTENING: Final = "0A"


def describe_user(ip: str, proc: Path = Path("/proc")) -> str:
    """Say which process has a socket at an IPv4 address, and how to end it if it is left of a pod; empty: none has."""
    inodes = _sockets_at(ip, proc)
    if not inodes:
        return ""
    pid = _owner_of(inodes, proc)
    if not pid:
        return f"{ip} is used by a process that this agent cannot identify; run `ss -tulpn src {ip}` as root to find it"
    try:
        said = f"{ip} is used by process {pid} ({(proc / str(pid) / 'comm').read_text().strip()})"
        if procs.MARKER in procs.environment_of(pid):
            said += (
                ", which belongs to a pod of an agent that no longer exists. To stop it, run: kill -- "
                f"-{os.getpgid(pid)}"
            )
    except OSError:
        return ""  # it has just ended
    return said


def _sockets_at(ip: str, proc: Path) -> set[str]:
    """Return the inodes of the UDP sockets and the listening TCP sockets with this local address.

    The kernel lists listening sockets first, and reading stops after them. A busy machine has tens of thousands of
    connections, and reading them for each new pod would block the agent for seconds.
    """
    little_endian = ipaddress.IPv4Address(ip).packed[::-1].hex().upper()
    found = set()
    for table, prefix in _TABLES.items():
        # A kernel without IPv6 lacks two tables.
        with contextlib.suppress(FileNotFoundError), (proc / "net" / table).open() as lines:
            for line in itertools.islice(lines, 1, None):
                _, local, _, state, _, _, _, _, _, inode, *_ = line.split()
                if table.startswith("tcp") and state != _LISTENING:
                    break
                if local.startswith(f"{prefix}{little_endian}:"):
                    found.add(inode)
    return found


def _owner_of(inodes: set[str], proc: Path) -> int:
    """Return the first process that has one of these sockets open. Return 0 if this process may not inspect the
    owner."""
    wanted = {f"socket:[{inode}]" for inode in inodes}
    for directory in sorted(proc.glob("[0-9]*"), key=lambda one: int(one.name)):
        try:
            descriptors = os.listdir(directory / "fd")
        except OSError:  # the process has ended, or belongs to another user
            continue
        for descriptor in descriptors:
            with contextlib.suppress(OSError):  # closed meanwhile
                if os.readlink(directory / "fd" / descriptor) in wanted:
                    return int(directory.name)
    return 0
