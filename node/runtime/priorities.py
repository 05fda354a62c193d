"""Keeps containers without a control group from starving the machine's other processes of processor time.

The kernel shares processor time by weight, and a nice value sets the weight. With autogroups, it shares the time among
sessions first, and each session has its own nice value. Otherwise it shares the time among threads. So a fixed nice
value is not enough: many sessions or threads outweigh a replica. While the processors are busy, this module divides one
total weight among the busy containers by their requests, and sets the nice values of their sessions and threads.

A plain user may change the nice value of a session only ten times a second, and may never lower that of a thread.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from node.runtime import memory
from node.runtime.control_groups import PODS_SHARES

__all__ = ["BusyContainer", "is_busy", "nice_values", "rebalance", "start_low"]

_NICE_MAX: Final = 19
#: The weight of the nice value 0, and the factor from one nice value to the next.
_WEIGHT, _STEP = 1024, 1.25
#: A container without a request counts like one with this request, in thousandths of a processor.
_MILLIS_MIN: Final = 5
#: Threads that would need this nice value get the policy SCHED_IDLE, whose weight is 3.
_NICE_IDLE: Final = 23
#: The nice value with which a session starts. It is also the lowest one with which a thread starts.
_NICE_START: Final = 10


@dataclass(frozen=True, slots=True)
class BusyContainer:
    """A container's request in thousandths of a processor, and how many of its sessions and threads want to run."""

    millis: int
    sessions: int
    threads: int


def nice_values(containers: Mapping[int, BusyContainer]) -> dict[int, tuple[int, int]]:
    """Return the nice value of each container's sessions and threads, with which all of them together have the weight
    of the pods' control group. Values above 19 do not exist: the weight should be lower than a nice value can make it.
    """
    total = sum(max(one.millis, _MILLIS_MIN) for one in containers.values())
    weights = {key: PODS_SHARES * max(one.millis, _MILLIS_MIN) / total for key, one in containers.items()}
    return {
        key: (_nice_of(weights[key] / one.sessions), _nice_of(weights[key] / one.threads))
        for key, one in containers.items()
    }


def _nice_of(weight: float) -> int:
    return max(0, round(math.log(_WEIGHT / weight, _STEP)))


def start_low(pid: int, millis: int) -> None:
    """Lower the priority of a container's first process, before it has started others."""
    nice = _NICE_MAX - round((_NICE_MAX - _NICE_START) * min(1.0, millis / 1000))
    _lower_thread(pid, nice)
    with contextlib.suppress(OSError):  # the process has ended
        if os.getsid(pid) != os.getsid(0):  # with a terminal, it creates its session a little later
            _set_session(pid, _NICE_START)


def is_busy() -> bool:
    """Return whether more threads want to run than this process has processors."""
    return int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) > len(os.sched_getaffinity(0)) + 1


def rebalance(requests: Mapping[int, int], commands: Mapping[int, Iterable[int]]) -> bool:
    """Set the nice values of the busy containers. Call this in a thread.

    Args:
        requests: the request of each container, by the PID of its first process.
        commands: the PIDs of further processes of these containers.

    Returns:
        False if the kernel has refused a change for now, so that the caller should repeat the call soon.
    """
    own_session = os.getsid(0)
    families = memory.families({pid: [pid, *commands.get(pid, ())] for pid in requests})
    runnable = {first: found for first, pids in families.items() if (found := list(_runnable(pids)))}
    sessions = {first: {session: pid for session, pid, _ in found} for first, found in runnable.items()}
    busy = {first: BusyContainer(requests[first], len(sessions[first]), len(runnable[first])) for first in runnable}
    changes = []
    for first, (of_sessions, of_threads) in nice_values(busy).items():
        for _, _, thread in runnable[first]:
            _lower_thread(thread, of_threads)
        wanted = min(of_sessions, _NICE_MAX)
        for session, pid in sessions[first].items():
            if session != own_session and (nice := _session_nice(pid)) not in (None, wanted):
                changes.append((nice, pid, wanted))
    return all(_set_session(pid, wanted) for _, pid, wanted in sorted(changes))  # the heaviest sessions first


def _runnable(pids: Iterable[int]) -> Iterator[tuple[int, int, int]]:
    """Yield the session, the process and the ID of each thread that runs or waits for a processor."""
    for pid in pids:
        with contextlib.suppress(OSError):  # the process or a thread has ended
            for thread in os.listdir(f"/proc/{pid}/task"):
                fields = Path(f"/proc/{pid}/task/{thread}/stat").read_bytes().rpartition(b")")[2].split()
                if fields[0] == b"R":
                    yield int(fields[3]), pid, int(thread)


def _lower_thread(thread: int, nice: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # it has ended, or is another user's
        if min(nice, _NICE_MAX) > os.getpriority(os.PRIO_PROCESS, thread):
            os.setpriority(os.PRIO_PROCESS, thread, min(nice, _NICE_MAX))
        if nice >= _NICE_IDLE:
            os.sched_setscheduler(thread, os.SCHED_IDLE, os.sched_param(0))


def _session_nice(pid: int) -> int | None:
    try:
        return int(Path(f"/proc/{pid}/autogroup").read_text().split()[-1])
    except OSError, IndexError:  # the process has ended, or the kernel has no autogroups
        return None


def _set_session(pid: int, nice: int) -> bool:
    """Set the nice value of a process's session. Return False if a later attempt may work."""
    try:
        Path(f"/proc/{pid}/autogroup").write_text(str(nice))
    except OSError as error:  # also if the process has ended or is another user's, or the kernel has no autogroups
        return not isinstance(error, BlockingIOError)
    return True
