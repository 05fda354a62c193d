"""Limits the processor time of machines, with a control group of version 1 or 2 for each."""

from __future__ import annotations

import math
import os
import signal
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.errors import ConfigError
from controlplane.base.host.mount_table import read_mounts
from node.runtime.control_groups import hierarchies

__all__ = ["CORES_MIN", "Quotas", "quotas"]

#: A short period makes a machine evenly slow. The kernel's default of 100 ms would add long pauses.
_PERIOD_US: Final = 20_000
#: The kernel accepts no smaller quota, so fewer cores need a longer period.
_QUOTA_US_MIN: Final = 1_000
CORES_MIN: Final = 0.005
#: The weight of all groups together, in units of an ordinary program. So other programs cannot take the quotas away.
_WEIGHT: Final = 40
_REMOVAL_S: Final = 10.0


class Quotas:
    """The control groups in the folder ``top``, by name. ``unified``: they have version 2."""

    def __init__(self, top: Path, names: Iterable[str], *, unified: bool) -> None:
        self._top = top
        self._unified = unified
        if unified:
            (top / "cpu.weight").write_text(str(100 * _WEIGHT))
            (top / "cgroup.subtree_control").write_text("+cpu")
        else:
            (top / "cpu.shares").write_text(str(1024 * _WEIGHT))
        for name in names:
            (top / name).mkdir()

    def add(self, name: str, pid: int) -> None:
        """Move a running process and its descendants into a group."""
        members = self._top / name / "cgroup.procs"
        members.write_text(str(pid))
        for child in psutil.Process(pid).children(recursive=True):
            with suppress(ProcessLookupError):
                members.write_text(str(child.pid))

    def enter(self, name: str) -> list[str]:
        """Return the prefix of a command that runs in a group from its first instruction."""
        return ["/bin/sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self._top / name / "cgroup.procs")]

    def limit(self, name: str, cores: float | None) -> None:
        """Give a group this share of a core. None removes the limit."""
        group = self._top / name
        period_us = _PERIOD_US if cores is None else max(_PERIOD_US, math.ceil(_QUOTA_US_MIN / cores))
        quota_us = None if cores is None else round(cores * period_us)
        if self._unified:
            (group / "cpu.max").write_text(f"{quota_us or 'max'} {period_us}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(period_us))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us or -1))

    def spent_s(self, name: str) -> float:
        """Return the processor time that the running processes of a group have used so far."""
        times = [psutil.Process(pid).cpu_times() for pid in _members(self._top / name)]
        return sum(one.user + one.system for one in times)


@contextmanager
def quotas(names: Iterable[str]) -> Iterator[Quotas]:
    """Create groups without limits. At the end, kill the processes in them, and remove them.

    Raises:
        ConfigError: this process cannot create control groups.
    """
    unified, mount, _ = next(hierarchies(read_mounts(), "cpu"), (False, None, ""))
    if mount is None:
        raise ConfigError("this machine has no control groups, which limit the processor time of the replicas")
    try:
        if unified:
            (mount / "cgroup.subtree_control").write_text("+cpu")
        top = Path(tempfile.mkdtemp(prefix="quarterdeck-overload-", dir=mount))
    except OSError as error:
        raise ConfigError(f"cannot create a control group in {mount}: {error.strerror}; run this as root") from error
    try:
        yield Quotas(top, names, unified=unified)
    finally:
        for group in filter(Path.is_dir, top.iterdir()):
            _remove(group)
        top.rmdir()


def _members(group: Path) -> list[int]:
    return [int(pid) for pid in (group / "cgroup.procs").read_text().split()]


def _remove(group: Path) -> None:
    end_s = time.monotonic() + _REMOVAL_S
    while (pids := _members(group)) and time.monotonic() < end_s:
        for pid in filter(None, pids):  # version 2 lists a process of another PID namespace as 0
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)
    group.rmdir()
