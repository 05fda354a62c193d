"""Measures the memory that pods can still get. The limits of control groups count too, because the agent may run in a
container."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import psutil

from node.rules.pressure import Observation
from node.runtime.control_groups import own_groups

__all__ = ["available_memory"]

#: The files with the limit and the usage, and the prefix of the statistics that include the groups below, in control
#: groups of version 2 and 1.
_FILES: Final = (("memory.max", "memory.current", ""), ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"))


def available_memory(groups: Iterable[Path] | None = None) -> Observation:
    """Return the available memory and the capacity of the machine, or of the one of ``groups`` that has the least
    available. The page cache counts as available. ``groups`` defaults to those that contain this process."""
    machine = psutil.virtual_memory()
    limits = (
        one for group in (own_groups("memory") if groups is None else groups) for one in _of(group, machine.total)
    )
    return min([Observation(machine.available, machine.total), *limits], key=lambda one: one.available)


def _of(group: Path, machine_bytes: int) -> Iterator[Observation]:
    for limit_file, usage_file, prefix in _FILES:
        try:
            limit = int((group / limit_file).read_text())
            if limit >= machine_bytes:
                return
            usage = int((group / usage_file).read_text())
            stat = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        except OSError, ValueError:
            continue  # the group has the other version, or the limit "max"
        cache = sum(int(stat.get(f"{prefix}{name}", 0)) for name in ("active_file", "inactive_file"))
        yield Observation(max(0, limit - usage + cache), limit)
