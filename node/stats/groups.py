"""Reads the figures of a container's own control groups, of version 1 or 2."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.host.mount_table import read_mounts
from node.runtime.control_groups import hierarchies

__all__ = ["CpuLimit", "DeviceIo", "GroupReader", "Memory", "lines_of", "numbers_in"]

_CONTROLLERS: Final = ("cpu", "cpuacct", "memory", "blkio")


@dataclass(frozen=True, slots=True)
class Memory:
    """The memory of a container or machine in bytes, and its page faults. None: the figure is unknown."""

    working_set: int
    usage: int | None = None
    rss: int | None = None
    cache: int | None = None
    swap: int | None = None
    page_faults: int | None = None
    major_page_faults: int | None = None


@dataclass(frozen=True, slots=True)
class CpuLimit:
    """A CPU quota that the kernel enforces, and how often it has stopped the container."""

    quota_us: int
    period_us: int
    periods: int
    throttled_periods: int
    throttled_s: float


@dataclass(frozen=True, slots=True)
class DeviceIo:
    """The bytes and operations that have reached a disk. An empty ``device`` stands for all disks."""

    device: str
    read_bytes: int
    written_bytes: int
    reads: int | None = None
    writes: int | None = None


def _text_of(path: str) -> str:
    """Return the content of a kernel's file. Empty if the file is gone, or this user may not read it."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode(errors="replace")
    except OSError:
        return ""


def lines_of(path: str) -> list[str]:
    """Return the lines of a kernel's file. ``str.splitlines`` would also split names that have control characters."""
    return [line for line in _text_of(path).split("\n") if line]


def numbers_in(path: str) -> dict[str, int]:
    """Return the first number of each line of a kernel's file, by the line's first word without a colon."""
    lines = (line.split() for line in lines_of(path))
    return {words[0].rstrip(":"): int(words[1]) for words in lines if len(words) > 1 and words[1].isdecimal()}


def _number_in(path: str) -> int | None:
    text = _text_of(path).strip()
    return int(text) if text.isdecimal() else None


class GroupReader:
    """Reads control groups during one measurement. The keys of ``groups`` are controllers, and "" for version 2."""

    def __init__(self, proc: Path) -> None:
        self._proc = proc
        try:
            mounts = read_mounts(proc / "self")
        except OSError:  # the system is not Linux, so it has no groups
            mounts = []
        self._mounts = {
            "" if unified else controller: (mount, root)
            for controller in _CONTROLLERS
            for unified, mount, root in hierarchies(mounts, controller)
        }

    def groups_of(self, container_id: str, pid: int) -> dict[str, str]:
        """Return the directories of the groups that only this container uses. All runtimes put its ID in their name."""
        found = {}
        for line in lines_of(f"{self._proc}/{pid}/cgroup"):
            _, controllers, path = line.split(":", 2)
            above, has_id, rest = path.partition(container_id)
            own = above + has_id + rest.partition("/")[0]  # the process may be in a group below the container's
            for controller in self._mounts.keys() & controllers.split(",") if has_id else ():
                mount, root = self._mounts[controller]
                found[controller] = os.path.join(mount, os.path.relpath(own, root))
        return found

    def cpu_ns(self, groups: dict[str, str]) -> int | None:
        """Return the processor time of a container."""
        if "cpuacct" in groups:
            return _number_in(f"{groups['cpuacct']}/cpuacct.usage")
        used_us = numbers_in(f"{groups['']}/cpu.stat").get("usage_usec") if "" in groups else None
        return None if used_us is None else used_us * 1000

    def cpu_limit(self, groups: dict[str, str]) -> CpuLimit | None:
        """Return the quota of a container. None: it has none."""
        if group := groups.get("cpu"):
            limit = [_text_of(f"{group}/cpu.cfs_{name}_us").strip() for name in ("quota", "period")]
        elif group := groups.get(""):
            limit = _text_of(f"{group}/cpu.max").split()
        else:
            return None
        if len(limit) != 2 or not all(map(str.isdecimal, limit)):
            return None
        stat = numbers_in(f"{group}/cpu.stat")
        if "nr_periods" not in stat:
            return None  # the group has just been removed
        throttled_s = stat["throttled_usec"] / 1e6 if "throttled_usec" in stat else stat["throttled_time"] / 1e9
        return CpuLimit(int(limit[0]), int(limit[1]), stat["nr_periods"], stat["nr_throttled"], throttled_s)

    def memory(self, groups: dict[str, str]) -> Memory | None:
        """Return the memory of a container. As in the kubelet, the working set lacks only the inactive page cache."""
        if group := groups.get("memory"):
            usage = _number_in(f"{group}/memory.usage_in_bytes")
            totals = numbers_in(f"{group}/memory.stat").items()
            stat = {name.removeprefix("total_"): value for name, value in totals if name.startswith("total_")}
            rss, cache, swap = stat.get("rss"), stat.get("cache"), stat.get("swap")
        elif group := groups.get(""):
            usage, stat = _number_in(f"{group}/memory.current"), numbers_in(f"{group}/memory.stat")
            rss, cache, swap = stat.get("anon"), stat.get("file"), _number_in(f"{group}/memory.swap.current")
        else:
            return None
        if usage is None or "inactive_file" not in stat:
            return None
        working_set = max(usage - stat["inactive_file"], 0)
        return Memory(working_set, usage, rss, cache, swap, stat.get("pgfault"), stat.get("pgmajfault"))

    def io(self, groups: dict[str, str]) -> list[DeviceIo]:
        """Return the disk traffic of a container. Empty if its groups count none."""
        if group := groups.get("blkio"):
            sizes = _by_operation(f"{group}/blkio.throttle.io_service_bytes_recursive")
            counts = _by_operation(f"{group}/blkio.throttle.io_serviced_recursive")
            return [
                DeviceIo(
                    _device_name(number), size, written, counts.get((number, "Read")), counts.get((number, "Write"))
                )
                for (number, operation), size in sizes.items()
                if operation == "Read" and (written := sizes.get((number, "Write"))) is not None
            ]
        return list(_unified_io(groups[""])) if "" in groups else []


def _by_operation(path: str) -> dict[tuple[str, str], int]:
    lines = (line.split() for line in lines_of(path))
    return {(words[0], words[1]): int(words[2]) for words in lines if len(words) == 3}


def _unified_io(group: str) -> Iterator[DeviceIo]:
    for number, *words in map(str.split, lines_of(f"{group}/io.stat")):
        stat = dict(word.partition("=")[::2] for word in words)
        if "rbytes" in stat:
            yield DeviceIo(_device_name(number), *(int(stat[name]) for name in ("rbytes", "wbytes", "rios", "wios")))


def _device_name(number: str) -> str:
    with suppress(OSError):  # the device has been removed
        return f"/dev/{os.path.basename(os.readlink(f'/sys/dev/block/{number}'))}"
    return number
