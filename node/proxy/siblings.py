"""Finds the sockets of this process's siblings: the other agents, stand-ins and Ingress servers of its cluster.

A sibling is recognized by its command line, because that also works for an earlier release, and for a process that is
frozen. Only processes of the same user count, because the kernel shares no port between users.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

__all__ = ["sockets_of_siblings"]

_SELF: Final = Path("/proc/self")
_MODULES: Final = ("node", "node.edge", "node.ingress")
_SOCKET: Final = re.compile(r"socket:\[(\d+)\]")
_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)")
#: A process may end at any time, and may belong to another user.
_UNREADABLE: Final = (FileNotFoundError, ProcessLookupError, PermissionError)


@dataclass(frozen=True, slots=True)
class _Cluster:
    """What a command line says about a cluster: the file of its CA (None without TLS), and the addresses of its API."""

    ca: Path | None
    addresses: frozenset[str]

    def is_same(self, other: _Cluster) -> bool:
        """Neither sign alone suffices: a restored copy of a cluster has its CA, and two clusters may have been given
        the same addresses."""
        shares_address = not self.addresses.isdisjoint(other.addresses)
        if self.ca is None or other.ca is None:
            return shares_address and self.ca == other.ca
        return self.ca == other.ca or (shares_address and bool(_certificates(self.ca) & _certificates(other.ca)))


def sockets_of_siblings() -> set[int]:
    """Return the inodes of all sockets of the siblings. Raises OSError."""
    inodes: set[int] = set()
    own = _cluster_of(_SELF)
    if own is None:
        return inodes
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        process = Path("/proc", pid)
        with suppress(*_UNREADABLE):
            if (its := _cluster_of(process)) is not None and own.is_same(its):
                inodes |= _sockets_of(process)
    return inodes


def _cluster_of(process: Path) -> _Cluster | None:
    """Return None for a process that serves neither Services nor Ingresses."""
    options = _options(os.fsdecode((process / "cmdline").read_bytes()).split("\0"))
    if options.get("-m") not in _MODULES:
        return None
    ca = (process / "cwd" / options["--tls-ca"]).resolve() if "--tls-ca" in options else None
    addresses = [*options.get("--endpoints", "").split(","), options.get("--api-listen", "")]
    return _Cluster(ca, frozenset(filter(None, map(str.strip, addresses))))


def _options(words: Sequence[str]) -> dict[str, str]:
    """Map each word to the next one. ``--name=value`` counts as two words."""
    return dict(pairwise(part for word in words for part in word.split("=", word.startswith("--"))))


def _certificates(path: Path) -> set[bytes]:
    """Return the certificates of a file. There are two while the CA is being replaced."""
    return {b"".join(one.split()) for one in _CERTIFICATE.findall(path.read_bytes())}


def _sockets_of(process: Path) -> set[int]:
    inodes = set()
    for descriptor in os.listdir(process / "fd"):
        with suppress(FileNotFoundError):  # it has just been closed
            if found := _SOCKET.fullmatch(os.readlink(f"{process}/fd/{descriptor}")):
                inodes.add(int(found[1]))
    return inodes
