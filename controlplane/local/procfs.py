"""Identifies processes by more than their pid: also by start time and boot id, from /proc.

The system reuses the pid of a process that has ended. The pid, the start time in ticks since boot and the boot id
together identify a process permanently, even if the wall clock changes.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

__all__ = ["ProcessStat", "began_s", "boot_id", "catches", "has_ended", "own_process", "stat_of"]


@dataclass(frozen=True, slots=True)
class ProcessStat:
    """A process's state. ``state`` is the letter of its first thread from proc(5) (Z: ended, not yet waited for; T:
    stopped). ``start_ticks`` counts from the boot."""

    state: str
    start_ticks: int
    threads: int = 1

    @property
    def alive(self) -> bool:
        """Whether the process has not ended. A stopped process is alive. So is a process whose first thread has ended
        while another thread is still in the kernel. That thread holds the process's files and ports, so a new process
        would find the ports in use."""
        return self.state not in {"Z", "X"} or self.threads > 1


def boot_id() -> str:
    """Return the id of the machine's current boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def own_process() -> str:
    """Return a name of this process that is unique among all hosts. It is empty on a system without /proc."""
    stat = stat_of(os.getpid())
    return f"{boot_id()}/{os.readlink('/proc/self/ns/pid')} {os.getpid()} {stat.start_ticks}" if stat else ""


def has_ended(process: str) -> bool:
    """Whether a result of :func:`own_process` names a process of this host and boot that has certainly ended."""
    match process.split():
        case [host, pid, start_ticks] if pid.isdecimal() and own_process().startswith(f"{host} "):
            stat = stat_of(int(pid))
            return stat is None or not stat.alive or str(stat.start_ticks) != start_ticks
    return False


def began_s(pid: int) -> float:
    """Return the start time of a process, as wall clock seconds with a precision of about 0.01 s. Return infinity if
    there is no such process."""
    stat = stat_of(pid)
    if stat is None:
        return float("inf")
    lines = Path("/proc/stat").read_text().splitlines()
    booted_s = next(int(line.split()[1]) for line in lines if line.startswith("btime "))
    return booted_s + stat.start_ticks / os.sysconf("SC_CLK_TCK")


def catches(pid: int, signum: int) -> bool:
    """Whether a process has a handler for a signal."""
    try:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return False
    mask = next((line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")), "0")
    return bool(int(mask, 16) >> (signum - 1) & 1)


def stat_of(pid: int) -> ProcessStat | None:
    """Parse fields 3, 20 and 22 of /proc/PID/stat. Return None if there is no such process."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return None
    # The command's name, field 2, is in parentheses and may itself contain spaces and parentheses.
    fields = stat.rpartition(")")[2].split()
    return ProcessStat(fields[0], int(fields[19]), int(fields[17]))
