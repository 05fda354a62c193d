"""Limits the processor time of processes with control groups.

Each token has its own group, which is created inside the current group of the process. So the process keeps its other
limits and can be moved back. The group is found again by its name. Version 2 is not used: there a process is in only
one group for all controllers, so moving it would take it away from its service manager.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from chaos.cluster.undo import FaultError
from controlplane.base.errors import ConfigError

__all__ = ["PREFIX", "CpuGroup"]

#: Prefix of the names of all groups that are created here.
PREFIX: Final = "qd-"

_PERIOD_US: Final = 100_000
_ROOT: Final = Path("/sys/fs/cgroup/cpu")


class CpuGroup:
    """A control group that limits its processes to a share of one processor. Methods raise FaultError if the kernel
    refuses.

    Args:
        token: name of the group, which begins with :data:`PREFIX`.
    """

    def __init__(self, token: str) -> None:
        if not token.startswith(PREFIX):
            raise ConfigError(f"control group {token!r}: the name must begin with {PREFIX}")
        self._token = token

    @staticmethod
    def missing() -> str | None:
        """Return the reason why control groups cannot be used here, or None if they can."""
        if os.geteuid() != 0:
            return "control groups need root"
        if not (_ROOT / "cpu.cfs_quota_us").exists() and not (_ROOT / "cgroup.procs").exists():
            return "this machine has no control groups of version 1 for the processor"
        return None if os.access(_ROOT, os.W_OK) else "control groups are read-only here"

    def throttle(self, pids: Sequence[int], percent: int) -> None:
        """Limit these processes to some percent of one processor. Processes of the same group share that limit.

        Raises:
            FaultError: the kernel refused, or a process is already in another such group. A group inside that one could
                not get more processor time, and the outer group could not be removed first.
        """
        quota = max(1000, _PERIOD_US * percent // 100)
        try:
            for pid in pids:
                now = _ROOT / _path_of(pid).lstrip("/")
                if now.name.startswith(PREFIX) and now.name != self._token:
                    raise FaultError(f"process {pid} is throttled already, by {now.name}: heal that first")
                group = now if now.name == self._token else now / self._token
                group.mkdir(exist_ok=True)
                (group / "cpu.cfs_period_us").write_text(str(_PERIOD_US))
                (group / "cpu.cfs_quota_us").write_text(str(quota))
                (group / "cgroup.procs").write_text(str(pid))
        except OSError as error:
            raise FaultError(f"control group {self._token}: {error.strerror or error}") from error

    def throttled(self) -> int:
        """Return in how many periods the processes wanted more time than they got."""
        lines = [line for group in self._groups() for line in (group / "cpu.stat").read_text().splitlines()]
        return sum(int(line.split()[1]) for line in lines if line.startswith("nr_throttled "))

    def release(self) -> None:
        """Move the processes back to their previous groups and remove the groups. This can be repeated."""
        try:
            for group in self._groups():
                for pid in (group / "cgroup.procs").read_text().split():
                    try:
                        (group.parent / "cgroup.procs").write_text(pid)
                    except ProcessLookupError:
                        pass  # the process ended meanwhile
                group.rmdir()
        except OSError as error:
            raise FaultError(f"control group {self._token}: {error.strerror or error}") from error

    def _groups(self) -> list[Path]:
        return [Path(folder) / self._token for folder, names, _ in os.walk(_ROOT) if self._token in names]


def _path_of(pid: int) -> str:
    """Return the control group that a process is in now. Raises OSError."""
    lines = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if "cpu" in controllers.split(","):
            return path
    return "/"
