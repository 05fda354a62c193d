"""The processors and the memory that this process may use. In a container they are less than the machine has."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

import psutil

__all__ = ["free_bytes", "slow_step_s", "usable_cores"]

#: The processor time of the longest usual step of an event loop.
_STEP_S: Final = 0.05
#: :func:`slow_step_s` reads the quota once in this time.
_QUOTA_READ_S: Final = 2.0

#: The files with the limit and the usage of memory, and the statistic of reclaimable memory, in cgroup v2 and v1.
_MEMORY: Final = (
    ("memory.max", "memory.current", "inactive_file"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)


def usable_cores(root: Path = Path("/")) -> float:
    """Return the number of processors, or the smallest quota of a control group if that is less."""
    return min(float(len(os.sched_getaffinity(0))), _quota_cores(root))


def slow_step_s(now_s: float) -> float:
    """Return how long a step of an event loop can take under this process's quota, or 0 if the quota allows a whole
    core. A quiet process stays within its quota, so no observed delay shows this before the first long step."""
    cores = _recent_quota_cores(now_s // _QUOTA_READ_S)
    return _STEP_S / cores if cores < 1 else 0.0


@lru_cache(maxsize=1)
def _recent_quota_cores(_period: float) -> float:
    return _quota_cores(Path("/"))


def _quota_cores(root: Path) -> float:
    limits = [math.inf]
    for group in _groups(root, "cpu"):
        match _numbers(group, "cpu.max") or _numbers(group, "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period] if quota > 0:
                limits.append(quota / period)
    return min(limits)


def free_bytes(root: Path = Path("/")) -> int:
    """Return how much more memory the machine and all control groups allow."""
    free = [int(psutil.virtual_memory().available)]
    for group in _groups(root, "memory"):
        for limit_file, usage_file, reclaimable in _MEMORY:
            if numbers := _numbers(group, limit_file, usage_file):
                statistics = dict(line.split() for line in _text(group / "memory.stat").splitlines())
                free.append(numbers[0] - numbers[1] + int(statistics.get(reclaimable, 0)))
    return min(free)


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's control groups and of their ancestors. A container sees only some of them."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(name.lstrip("/"))
            yield from (root / "sys/fs/cgroup" / controllers / one for one in (group, *group.parents))


def _numbers(group: Path, *files: str) -> list[int]:
    """Return the numbers in these files, or nothing if a file is missing or says ``max``."""
    with suppress(OSError, ValueError):
        return [int(word) for name in files for word in (group / name).read_text().split()]
    return []


def _text(file: Path) -> str:
    with suppress(OSError):  # the system has no control groups, or hides them
        return file.read_text()
    return ""
