"""Faults of a replica's manager process, which runs the controllers and the scheduler. The replica itself keeps
running.

After its manager was killed, a replica starts another one; meanwhile the leader appoints the manager of another
replica. A target is the replica whose manager is hit. The selector ``manager`` means the replica whose manager is
appointed.

``kill-binding`` and ``spin-binding`` use a failpoint to hit the manager after the scheduler has chosen nodes for pods
and before it has written them. They return before that moment, so the experiment must create pods to bind afterwards.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.managers import appointment, manager_process
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.disks import armed
from chaos.faults.fault import Fault
from chaos.parameters import Parameter, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.local.procfs import catches, stat_of

__all__ = ["FAULTS"]

_WAIT_S: Final = 10.0
_POLL_S: Final = 0.02
_STOPPED: Final = frozenset({"T", "gone"})


class ManagerFault(Fault):
    """A fault of manager processes. The plan records their process ids, so that a manager started later is not hit
    instead."""

    target = "manager"
    params: Mapping[str, Parameter] = {}
    #: Start of the line for people; the names of the victims follow.
    says: str

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        processes: dict[str, JSON] = {}
        for name in targets:
            if name not in cluster.seen.replicas:
                raise ConfigError(
                    f"{self.name}: {name} is not a control-plane replica; there are: {', '.join(cluster.seen.replicas)}"
                )
            if (found := manager_process(cluster.local, name)) is None:
                raise TargetError(f"{self.name}: {name} has no manager process on this machine now")
            processes[name] = found
        who = ", ".join(f"{name}, the appointed one" if name == cluster.seen.manager else name for name in targets)
        return Injection(
            self.name, tuple(targets), {"processes": processes}, self._undone_by(processes), quorum_lost=False,
            says=f"{self.says} {who}",
        )  # fmt: skip

    def _undone_by(self, processes: Mapping[str, JSON]) -> tuple[Undo, ...]:
        return ()

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Report whether all chosen managers have ended."""
        alive = [name for name, process in injection.args["processes"].items() if _state(process) != "gone"]
        return {"bit": not alive, "alive": alive}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: the replica starts another manager by itself."""


class KillManager(ManagerFault):
    """Kill the manager with SIGKILL."""

    name = "kill-manager"
    doc = "kill -9 of a replica's manager process (controllers, scheduler); the replica starts a new one"
    says = "kill -9 the manager of"

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        for name, process in injection.args["processes"].items():
            _hit(name, process, signal.SIGKILL)
            await _until(cluster, partial(_is_in, process, {"gone"}), f"the manager of {name} ends")
        return {}


class PauseManager(ManagerFault):
    """Pause the manager with SIGSTOP, and continue it with SIGCONT when the fault is undone."""

    name = "pause-manager"
    doc = "SIGSTOP of a replica's manager process, until healed (SIGCONT)"
    says = "SIGSTOP the manager of"

    def _undone_by(self, processes: Mapping[str, JSON]) -> tuple[Undo, ...]:
        return tuple(Undo(self.name, {"continue": name, "process": process}) for name, process in processes.items())

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        for name, process in injection.args["processes"].items():
            _hit(name, process, signal.SIGSTOP)
            await _until(cluster, partial(_is_in, process, _STOPPED), f"the manager of {name} stops")
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Report whether all managers are still stopped. A manager may also have ended with its replica."""
        states = {name: _state(process) for name, process in injection.args["processes"].items()}
        return {"bit": set(states.values()) <= _STOPPED, "states": states}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        _signal(undo.args["process"], signal.SIGCONT)


class KillBinding(ManagerFault):
    """The manager is killed after the scheduler has chosen nodes for pods and before it has written them."""

    name = "kill-binding"
    doc = "kill -9 of a replica's manager process just before its scheduler binds pods to nodes"
    target = "scheduler"
    says = "kill -9, before its next bind, the manager of"
    #: Action of the failpoint.
    act = "kill"

    def _undone_by(self, processes: Mapping[str, JSON]) -> tuple[Undo, ...]:
        return tuple(Undo(self.name, {"name": name}) for name in processes)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        last = await cluster.patiently(lambda: appointment(cluster.kv))
        for name, process in injection.args["processes"].items():
            armed(cluster, name, await run_in_thread(cluster.processes.arm, name, f"bind.before={self.act}"))
            # Without a handler for this signal, the process would be terminated by it.
            listens = partial(catches, process[0], signal.SIGUSR2)
            await _until(cluster, listens, f"the manager of {name} takes failpoints")
            _hit(name, process, signal.SIGUSR2)
        return {"office_at_kill": str(last.revision if last is not None else 0)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """Disarm the failpoints, also in a manager that was started since."""
        name = undo.args["name"]
        if name not in cluster.driver.names:
            return
        await run_in_thread(cluster.processes.arm, name, "")
        process = manager_process(cluster.local, name)
        # A manager that has no signal handler yet reads the file when it installs the handler.
        if process is not None and catches(process[0], signal.SIGUSR2):
            _signal(process, signal.SIGUSR2)


class SpinBinding(KillBinding):
    """The manager enters an endless loop after the scheduler has chosen nodes for pods and before it has written
    them."""

    name = "spin-binding"
    doc = "make a replica's manager process run in an endless loop just before its scheduler binds pods to nodes"
    says = "endless loop, before its next bind, in the manager of"
    act = "spin"


FAULTS: Final[tuple[Fault, ...]] = (KillManager(), PauseManager(), KillBinding(), SpinBinding())


def _state(process: JSON) -> str:
    """Return the state letter from proc(5) of a process (pid, start time), or ``gone`` if it has ended."""
    pid, start_ticks = process
    stat = stat_of(pid)
    return stat.state if stat is not None and stat.alive and stat.start_ticks == start_ticks else "gone"


def _is_in(process: JSON, states: Collection[str]) -> bool:
    return _state(process) in states


def _signal(process: JSON, signum: signal.Signals) -> bool:
    """Send a signal to a process. Return whether the process still ran."""
    if _state(process) == "gone":
        return False
    with contextlib.suppress(ProcessLookupError):  # it ended after the check
        os.kill(process[0], signum)
        return True
    return False


def _hit(replica: str, process: JSON, signum: signal.Signals) -> None:
    """Send a signal to a manager. Raises TargetError if the manager has ended."""
    if not _signal(process, signum):
        raise TargetError(f"the manager of {replica} has ended since it was chosen")


async def _until(cluster: TestCluster, holds: Callable[[], bool], what: str) -> None:
    """Wait until a signal has taken effect, which can take a while on a busy machine. Raises FaultError on timeout."""
    deadline_s = cluster.clock.monotonic() + _WAIT_S
    while not holds():
        if cluster.clock.monotonic() > deadline_s:
            raise FaultError(f"not within {_WAIT_S:g} s: {what}")
        await cluster.clock.sleep(_POLL_S)
