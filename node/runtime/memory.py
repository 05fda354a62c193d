"""Measures the memory usage of containers whose limit is not enforced by a control group.

The result is the memory that is released only when the program ends. It does not contain the page cache. It does not
contain reserved address space either, because Go, Java and Node reserve gigabytes of it. Pages that several processes
of the container share count once. The result covers the first process and its descendants, but not daemons, which
are no longer descendants.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from node.runtime.base import ContainerRuntimeError

__all__ = ["check_limit", "families", "used_bytes", "used_shares"]


_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def used_shares(limits: Mapping[int, int], beside: Mapping[int, Iterable[int]] | None = None) -> dict[int, float]:
    """Return the used share of each memory limit; 1.0: the whole limit is used. ``limits`` contains the limit in bytes
    by the PID of the container's first process. ``beside`` contains the PIDs of further processes that count towards
    the limit, with their descendants.

    The function reads ``/proc``, so call it in a thread.
    """
    shares = {}
    for pid, family in families({pid: [pid, *(beside or {}).get(pid, ())] for pid in limits}).items():
        bytes_max = limits[pid]
        # Resident memory is quick to read, and never smaller than the exact value. So the exact value is needed only if
        # the resident memory exceeds the limit.
        used = sum(map(_resident_bytes, family))
        for _ in range(2):
            # When a process ends, its part of shared pages is attributed to the others. If this happens during the
            # measurement, the part counts twice. So the limit is exceeded only if a second measurement confirms it.
            if used > bytes_max:
                used = sum(map(used_bytes, family))
        shares[pid] = used / bytes_max
    return shares


async def check_limit(pid: int, bytes_max: int) -> None:
    """Check that a new memory limit would not kill a running container. ``pid`` is its first process.

    Raises:
        ContainerRuntimeError: the container uses more memory than the limit.
    """
    if pid and bytes_max and (share := (await asyncio.to_thread(used_shares, {pid: bytes_max}))[pid]) > 1:
        why = f"cannot set the memory limit ({bytes_max}) below current usage ({int(share * bytes_max)})"
        raise ContainerRuntimeError("ResizeError", why)


def families[K](first: Mapping[K, Sequence[int]]) -> dict[K, list[int]]:
    """Return each list of processes together with their descendants. Call this in a thread."""
    children = _children() if any(first.values()) else {}
    found = {key: list(pids) for key, pids in first.items()}
    for family in found.values():
        for member in family:
            family += children.get(member, ())
    return found


def _children() -> Mapping[int, Sequence[int]]:
    """Return the children of all processes on this machine. This reads one file for each process. The kernel also has
    lists of children, but these are one file for each thread."""
    found: dict[int, list[int]] = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # the process has ended
            stat = Path(f"/proc/{pid}/stat").read_bytes()
            # The name of the command is in brackets, and can contain any character. The state and the parent follow.
            found.setdefault(int(stat.rpartition(b")")[2].split()[1]), []).append(int(pid))
    return found


def _resident_bytes(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * _PAGE_BYTES
    except OSError, IndexError:
        return 0


def used_bytes(pid: int, proc: Path = Path("/proc")) -> int:
    """Return the memory of a process that counts towards the limit, and 0 if the process has ended. This can take some
    milliseconds."""
    try:
        lines = (proc / str(pid) / "smaps_rollup").read_text().splitlines()[1:]
    except OSError:
        return 0
    sizes = {name: int(rest.split()[0]) * 1024 for name, _, rest in (line.partition(":") for line in lines)}
    return sizes.get("Pss_Anon", sizes.get("Pss", 0)) + sizes.get("Pss_Shmem", 0)
