"""Finds the workload of a client. Most pods with their own network connect from their own address. For the
others, the kernel names the client's socket, and ``/proc`` shows the process that holds it."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.network.own_user import socket_owner
from node.faults.orders import CallerPod
from node.layout import read_json
from node.proxy.balancer import Endpoint
from node.runtime import procs

__all__ = ["Callers"]

#: The assumed age of the processes that exist at the first check.
_SETTLED_S: Final = 3.0


class Callers:
    """The pods of an order, and their processes."""

    def __init__(self, pods: Sequence[CallerPod] | None, clock: Clock) -> None:
        self._pods, self._clock = pods, clock
        self._by_ip = {pod.ip: pod.workload for pod in pods or () if not pod.records}
        self._on_host = [pod for pod in pods or () if pod.records]
        self._by_pid = {str(pod.helper_pid): pod.workload for pod in pods or () if pod.helper_pid}
        #: The other processes, each with the times of its first and its next check.
        self._others: dict[str, tuple[float, float]] = {}

    def find(self, client: Endpoint, server: Endpoint, protocol: int = socket.IPPROTO_TCP) -> str | None:
        """Return the client's workload, or None if it is not a caller. An order for all clients gives ``""``."""
        if self._pods is None:
            return ""
        if client[0] in self._by_ip or not (self._on_host or self._by_pid):
            return self._by_ip.get(client[0])
        link = f"socket:[{_inode(client, server, protocol)}]"
        processes = chain(self._by_pid.items(), self._new_processes())
        return next((workload for pid, workload in processes if _holds(pid, link)), None)

    def _new_processes(self) -> Iterator[tuple[str, str]]:
        """Servers may overwrite their environment, and probes have their own process group, so both signs count. A new
        process may have neither yet, so it is checked again after growing pauses."""
        now_s, pids = self._clock.monotonic(), set(filter(str.isdigit, os.listdir("/proc")))
        self._by_pid = {pid: name for pid, name in self._by_pid.items() if pid in pids}
        first_s = now_s if self._others else now_s - _SETTLED_S
        self._others = {pid: self._others.get(pid, (first_s, now_s)) for pid in pids - self._by_pid.keys()}
        due = [pid for pid, (_, due_s) in self._others.items() if due_s <= now_s]
        known: dict[object, str] = {}
        for pod in self._on_host if due else ():
            with suppress(FileNotFoundError):  # the pod has gone
                for path in Path(pod.records).glob("*.json"):
                    if (record := read_json(path)) and not record.get("finished_at_ms"):
                        known[path.stem] = known[record.get("pgid") or path.stem] = pod.workload
        for pid in due:
            first_s = self._others[pid][0]
            self._others[pid] = first_s, now_s + (now_s - first_s)
            with suppress(ProcessLookupError):
                if name := known.get(os.getpgid(int(pid))) or known.get(
                    procs.environment_of(int(pid)).get(procs.MARKER)
                ):
                    self._by_pid[pid] = name
        yield from [(pid, self._by_pid[pid]) for pid in due if pid in self._by_pid]


def _inode(client: Endpoint, server: Endpoint, protocol: int) -> int:
    """Return the inode of a client's socket, or 0 if it is closed."""
    try:
        _, inode = socket_owner(client, server, protocol)
    except OSError:  # the kernel does not know the socket
        return 0
    return inode


def _holds(pid: str, link: str) -> bool:
    with suppress(OSError):  # the process has ended, or belongs to another user
        for descriptor in reversed(os.listdir(f"/proc/{pid}/fd")):
            with suppress(FileNotFoundError):
                if os.readlink(f"/proc/{pid}/fd/{descriptor}") == link:
                    return True
    return False
