"""The steady state, which must hold before a fault is injected and again after it is undone. If it did not hold before,
a trial proves nothing.

The steady state is also checked while faults are active. That is judged only if the experiment demands it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Self

from chaos.cluster.cluster import TestCluster
from chaos.cluster.driver import Capability
from chaos.cluster.machine_cluster import MachineCluster, require_machines
from chaos.cluster.observe import POLL_S
from chaos.cluster.undo import ImpossibleError
from chaos.experiment.file import Activity
from chaos.judge.urls import described_failures
from chaos.run.probes import node_ready
from chaos.run.providers import abridged, ask, is_tolerated
from chaos.run.trial import Trial
from chaos.workload.application import move_crowded_pod
from chaos.workload.paths import find_paths, request
from chaos.workload.urls import unanswered_urls
from controlplane.base.clock import run_until_first
from controlplane.base.errors import QuarterdeckError, StatusError

__all__ = ["ActivityResult", "ClusterNotSteadyError", "NotSteadyError", "SteadyState", "SteadyStateWatch"]

_REPLICAS_TIMEOUT_S: Final = 45.0
_NODES_TIMEOUT_S: Final = 30.0
_PODS_TIMEOUT_S: Final = 45.0
_PATHS_TIMEOUT_S: Final = 60.0
_URLS_TIMEOUT_S: Final = 45.0
_URLS_AGAIN_S: Final = 0.2
#: A URL must answer this often in a row, because its requests reach several pods.
_URL_ANSWERS: Final = 3
_MOVES_MAX: Final = 20
_RECOUNT_S: Final = 0.5


class NotSteadyError(QuarterdeckError):
    """The steady state was not reached in time. The message says what is missing, and which command shows more."""


class ClusterNotSteadyError(NotSteadyError):
    """A replica or a node is missing, which is not the fault of an application."""


@dataclass(frozen=True, slots=True)
class SteadyState:
    """The steady state of the whole cluster, independent of the probes of an experiment. ``wanted`` is the number of
    pods that the target requested at the start."""

    cluster: TestCluster
    wanted: int

    async def wait(self) -> None:
        """Wait until every replica serves, every node is Ready, and each workload has exactly the pods that it wants,
        all Ready, none being deleted, and each with a running process. The processes are checked because the API still
        reports pods as Ready for a moment after their node has died. Then wait until the target's URLs answer, or, for
        the default target on test machines, every path to the pods.

        Raises:
            NotSteadyError: the state was not reached in time.
            ProcessError: a process has ended; the message has the end of its log.
        """
        driver, cluster = self.cluster.driver, self.cluster
        if not await cluster.replicas.until_caught_up(_REPLICAS_TIMEOUT_S, lambda: driver.check_alive(driver.names)):
            answers = await cluster.replicas.statuses()
            serving = ", ".join(name for name, answer in answers.items() if answer.ready) or "none"
            raise ClusterNotSteadyError(
                f"after {_REPLICAS_TIMEOUT_S:g} s, only these control-plane replicas serve: {serving}; see: qd status"
            )
        await asyncio.gather(*(self._until_node_ready(node.name) for node in driver.spec.nodes))
        await self._until_pods_settled()
        await self._until_urls_answer()
        if driver.can(Capability.MACHINE_FAULTS):
            machines = require_machines(driver)
            if cluster.target.is_default:
                await self._until_paths_answer(machines)
            machines.away.clear()

    async def prepare(self) -> None:
        """Wait for the steady state before a fault. On test machines, also spread the default target evenly. That
        deletes pods, so it is no part of the recovery from a fault. Raises like :meth:`wait`."""
        await self.wait()
        if not (self.cluster.driver.can(Capability.MACHINE_FAULTS) and self.cluster.target.is_default):
            return
        for _ in range(_MOVES_MAX):
            if not await self.cluster.patiently(lambda: move_crowded_pod(self.cluster)):
                return
            await self.wait()
        raise NotSteadyError(f"the pods are not spread evenly, although {_MOVES_MAX} of them were replaced")

    async def _until_paths_answer(self, machines: MachineCluster) -> None:
        cluster = self.cluster
        deadline_s = cluster.clock.monotonic() + _PATHS_TIMEOUT_S
        while True:
            paths = await find_paths(machines)
            # A machine that has returned may reach some pods before it reaches all of them.
            asked = [path for path in paths for _ in range(2 * self.wanted)]
            results = await asyncio.gather(*(request(machines, path, _ANSWER_S) for path in asked))
            failures = {path.name: why for path, why in zip(asked, results, strict=True) if why}
            if paths and not failures:
                return
            if cluster.clock.monotonic() > deadline_s:
                said = "; ".join(f"{name}: {why}" for name, why in failures.items()) or "no address is published"
                raise NotSteadyError(f"after {_PATHS_TIMEOUT_S:g} s, the application is not served: {said}")
            await cluster.clock.sleep(_EVERY_S)

    async def _until_urls_answer(self) -> None:
        cluster = self.cluster
        deadline_s = cluster.clock.monotonic() + _URLS_TIMEOUT_S
        while failures := await unanswered_urls(cluster.target.urls, cluster.driver, _ANSWER_S, times=_URL_ANSWERS):
            if cluster.clock.monotonic() > deadline_s:
                said = described_failures((one.url for one in cluster.target.urls), failures)
                raise NotSteadyError(f"after {_URLS_TIMEOUT_S:g} s, the pods are Ready, but a URL fails: {said}")
            await cluster.clock.sleep(_URLS_AGAIN_S)

    async def _until_node_ready(self, name: str) -> None:
        deadline_s = self.cluster.clock.monotonic() + _NODES_TIMEOUT_S
        while not await node_ready(self.cluster.client, name):
            if self.cluster.clock.monotonic() > deadline_s:
                raise ClusterNotSteadyError(f"after {_NODES_TIMEOUT_S:g} s, {name} is not Ready; see: qd get nodes")
            await self.cluster.clock.sleep(POLL_S)

    async def _until_pods_settled(self) -> None:
        """Read the wanted numbers repeatedly, because an autoscaler or a returning node may change them."""
        cluster = self.cluster
        deadline_s = cluster.clock.monotonic() + _PODS_TIMEOUT_S
        while True:
            try:
                wanted = await cluster.read_wanted()
            except StatusError as error:
                why = f"the workloads cannot be read: {error.message}"
                await cluster.clock.sleep(_RECOUNT_S)
            else:
                await cluster.pods.until(partial(self._pods_settled, wanted), _RECOUNT_S)
                if not (why := self._unsettled(wanted)):
                    return
            if cluster.clock.monotonic() > deadline_s:
                raise NotSteadyError(f"after {_PODS_TIMEOUT_S:g} s, {why}; see: qd get pods -A")

    def _pods_settled(self, wanted: Mapping[str, int]) -> bool:
        return not self._unsettled(wanted)

    def _unsettled(self, wanted: Mapping[str, int]) -> str:
        """Describe how the pods differ from the steady state. Return an empty string if they do not."""
        pods, ready = self.cluster.pods.views(), self.cluster.pods.ready()
        if any(not pod.workload for pod in pods):  # the pods were chosen by a label
            wanted = {"": self.wanted}
        existing, serving = Counter(pod.workload for pod in pods), Counter(pod.workload for pod in ready)
        if wrong := [name for name, count in wanted.items() if not existing[name] == serving[name] == count]:
            return "; ".join(
                f"{name or 'the workload'} wants {wanted[name]} pods, and {serving[name]} of {existing[name]} are Ready"
                for name in wrong
            )
        running = self.cluster.driver.pod_processes()
        return "; ".join(f"{pod.name} has no running process" for pod in ready if pod.uid not in running)


# -- checks while faults are active ------------------------------------------------------------------------------------

_EVERY_S: Final = 1.0
#: A probe that has not answered within this time counts as out of its tolerance.
_ANSWER_S: Final = 2.0


@dataclass(slots=True)
class ActivityResult:
    """The result of one activity. Times are in wall-clock milliseconds. ``status`` is ``succeeded`` or ``failed``."""

    activity: Activity
    start_ms: int
    end_ms: int = 0
    status: str = "succeeded"
    output: Any = None
    error: str = ""
    #: Whether the output is within the tolerance; only for probes of the steady state.
    tolerated: bool | None = None
    #: The activity cannot be played or judged as it is written, which says nothing about the cluster.
    is_impossible: bool = False


class SteadyStateWatch:
    """Asks the steady-state probes repeatedly. Use it as a context manager around the method. ``samples`` has the
    results of each round. ``every_s`` is the pause between rounds; with None, there is only one round.

    A watch with ``on_miss`` judges: it reports each bad answer at once. Probes keep their pauses, and with
    ``is_patient`` their timeouts. Each fault starts a round, so that none is missed. The last round is awaited.
    """

    def __init__(
        self, trial: Trial, probes: Sequence[Activity], every_s: float | None = _EVERY_S,
        on_miss: Callable[[ActivityResult], None] | None = None, *, is_patient: bool = True,
    ) -> None:  # fmt: skip
        self._trial = replace(trial, at_once=True)
        self._probes, self._every_s, self._on_miss = probes, every_s, on_miss
        self._answer_s = None if on_miss and is_patient else _ANSWER_S
        self._due, self._ending = asyncio.Event(), asyncio.Event()
        if on_miss:
            trial.on_fault.append(self._due.set)
        self.samples: list[list[ActivityResult]] = []
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        if self._probes:
            self._task = asyncio.create_task(self._ask_on())
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._task is not None:
            self._ending.set()
            if exc_info[0] or not self._on_miss:
                self._task.cancel()
            (ended,) = await asyncio.gather(self._task, return_exceptions=True)
            # An exception other than the cancellation is a bug, and is raised unless another
            # exception is already being handled.
            if isinstance(ended, Exception) and exc_info[0] is None:
                raise ended

    async def _ask_on(self) -> None:
        while True:
            self._due.clear()
            clock = self._trial.cluster.clock
            results = [ActivityResult(probe, clock.wall_ms()) for probe in self._probes]
            try:
                # All probes run at the same time, so that a probe that hangs does not delay the others.
                await asyncio.gather(*map(self._ask, results))
            finally:
                if answered := [played for played in results if played.tolerated is not None]:
                    self.samples.append(answered)
            if self._every_s is None:
                return
            await run_until_first(clock.sleep(self._every_s), self._due.wait(), self._ending.wait())
            if self._ending.is_set() and not self._due.is_set():
                return

    async def _ask(self, played: ActivityResult) -> None:
        clock, probe, tolerated = self._trial.cluster.clock, played.activity, False
        if self._on_miss and probe.before_s:
            await clock.sleep(probe.before_s)
        try:
            async with asyncio.timeout(None if probe.runs_commands else self._answer_s):
                played.output = await ask(self._trial, probe)
            tolerated = await is_tolerated(self._trial, probe, played.output)
        except ImpossibleError as error:
            played.status, played.error = "failed", str(error)
            played.is_impossible = True
            if self._on_miss:
                self._on_miss(played)
            return
        except QuarterdeckError as error:
            played.status, played.error = "failed", str(error)
        except TimeoutError:
            played.status, played.error = "failed", f"no answer within {_ANSWER_S:g} s"
        except Exception as error:  # it ends this watch, so no fault may go on
            played.status, played.error = "failed", type(error).__name__
            if self._on_miss:
                self._on_miss(played)
            raise
        played.end_ms, played.tolerated, played.output = clock.wall_ms(), tolerated, abridged(played.output)
        if self._on_miss:
            if not tolerated:
                self._on_miss(played)
            await clock.sleep(probe.after_s)

    def summary(self) -> dict[str, Any]:
        """Return how often each probe was asked, how often it was out of its tolerance, and the longest time from the
        first such answer to the next good one."""
        probes: dict[str, Any] = {}
        for probe in self._probes:
            answers = [played for sample in self.samples for played in sample if played.activity is probe]
            probes[probe.where if probe.name in probes else probe.name] = summarize(answers)
        return {"samples": len(self.samples), "probes": probes, **({"judged": True} if self._on_miss else {})}


def summarize(answers: Sequence[ActivityResult]) -> dict[str, Any]:
    """Summarize the answers of one probe, which are in order of time."""
    longest_ms = 0
    lost_at_ms: int | None = None
    for played in answers:
        if not played.tolerated and lost_at_ms is None:
            lost_at_ms = played.start_ms
        if lost_at_ms is not None:
            longest_ms = max(longest_ms, played.end_ms - lost_at_ms)
        if played.tolerated:
            lost_at_ms = None
    deviated = sum(1 for played in answers if not played.tolerated)
    return {"asked": len(answers), "deviated": deviated, "longest_s": longest_ms / 1000}
