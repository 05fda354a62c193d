"""Leads the runner through the trials of an application, and keeps each trial independent of the earlier ones."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Final

from chaos.app.control import find_idle, play_control, repeat_control
from chaos.app.dependencies import replace_restarted
from chaos.app.placement import Placement, move_address_from, placement_of, restore_placement
from chaos.app.plan import FAULTS, NODE_FAULTS, Conditions, PlannedTrial, Schedule, aimed, experiment_of, left_out
from chaos.cluster.cluster import TestCluster
from chaos.cluster.observe import ObservedPod
from chaos.cluster.workloads import MESSAGES, list_messages, pods_wanted, read_workload
from chaos.experiment.file import Experiment
from chaos.faults.objects import workload_in
from chaos.history import Recorder
from chaos.judge.dependencies import DEPENDENCY
from chaos.judge.objects import POD_LABELS
from chaos.run.app_probes import run_check
from chaos.run.play import TrialLog
from chaos.run.steady_state import SteadyState
from controlplane.base.errors import QuarterdeckError
from controlplane.kube.labels import selector_matches_labels
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget

__all__ = ["AppConductor", "check_without_fault"]

_CHECK_S: Final = 60.0
#: The time for which budgets may refuse a drain: if waiting cannot help, and if pods must leave one after the other.
_BLOCKED_S: Final = 2.0
_IN_TURN_S: Final = 60.0
_ROLLOUT_S: Final = 15.0
#: Nodes avoid a machine that was dead for six seconds after its return. The steady periods cover two of them.
_DISTRUSTED_S: Final = 4.0
_NO_TIME: Final = "--budget was used up"


async def check_without_fault(given: Conditions) -> str:
    """Run the user's check with ``QD_FAULT=none``. Return its failure, or an empty string."""
    variables = {**(given.environment or {}), "QD_FAULT": "none", "QD_SUBJECT": ""}
    return await run_check(given.check, variables, given.slack * _CHECK_S) if given.check else ""


@dataclass(slots=True)
class AppConductor:
    """The conductor of one run. ``deadline_s`` is the end of the trials on the monotonic clock, and ``notes`` has the
    sentences about what is left out."""

    steps: Sequence[PlannedTrial]
    given: Conditions
    notes: list[str]
    deadline_s: float = math.inf
    _is_check_doubted: bool = False
    _calm_at_s: float = 0.0

    async def __call__(
        self,
        cluster: TestCluster,
        steady_state: SteadyState,
        recorder: Recorder,
        play: Callable[[Experiment], Awaitable[TrialLog]],
    ) -> str:
        """Play the control and the trials. Return why some were not played, or an empty string."""
        clock, first = cluster.clock, placement_of(cluster.pods.views())
        schedule, why = Schedule(self._ordered(first)), _NO_TIME
        unchecked: list[PlannedTrial] = []
        playing: PlannedTrial | None = None
        has_hit = False
        for dependency in self.given.dependencies:
            recorder.mark("run", 1, DEPENDENCY, **asdict(dependency))
        try:
            async with asyncio.timeout(min(self.deadline_s - clock.monotonic(), 1e9)):
                await play_control(cluster, recorder)
                # The user's check may depend on any pod, such as a worker.
                idle = [] if self.given.check else await cluster.patiently(lambda: find_idle(cluster))
                recorder.mark("run", 1, "idle", workloads=idle)
                while (step := schedule.next(self.deadline_s - clock.monotonic())) is not None:
                    began_s = clock.monotonic()
                    given = await self._prepare(cluster, steady_state, step, first)
                    unchecked += [step] if given.check != self.given.check else []
                    cluster.say(f"{len(self.steps) - len(schedule.pending) + 1} of {len(self.steps)}: {step}")
                    playing = step
                    has_hit |= step.fault not in ("kill", "rollout", *NODE_FAULTS) or any(
                        step.subject in (pod.node, pod.workload) and pod.workload not in idle
                        for pod in cluster.pods.views()
                    )
                    log = await play(experiment_of(step, given))
                    schedule.played(step, clock.monotonic() - began_s)
                    self._is_check_doubted |= bool(log.deviations)
                    self._calm_at_s = clock.monotonic() + _DISTRUSTED_S * (step.fault == "unplug" and given.on_machines)
                    if not log.recovered and not (schedule.pending and await _recover(cluster, steady_state, step)):
                        why = f"the application did not recover from {step.fault}:{step.subject}"
                        break
                else:
                    await repeat_control(cluster, recorder, self.deadline_s - clock.monotonic())
        except TimeoutError:
            cluster.say(_NO_TIME)
        except QuarterdeckError as error:
            why = f"the next trial could not be prepared ({error})"
        notes = [left_out(rest, why)] if (rest := [one for one in schedule.pending if one != playing]) else []
        if playing is not None and playing in schedule.pending:
            notes.append(f"Cut short, because {why}: {playing.fault}:{playing.subject}.")
        if unchecked:
            names = ", ".join(f"{step.fault}:{step.subject}" for step in unchecked)
            notes.append(f"Judged without --check, because it already failed before the fault: {names}.")
        if not (notes or has_hit):
            notes.append("No fault hit a pod that the requests need; change --only or --url, or give --check.")
        recorder.mark("run", 1, "left-out", items=[*notes, *self.notes], incomplete=bool(notes))
        return why if schedule.pending else " ".join(notes)

    def _ordered(self, first: Placement) -> list[PlannedTrial]:
        """With a limited time, begin the faults of nodes with the node that has the most pods."""
        if self.deadline_s == math.inf:
            return list(self.steps)

        def pods_on(node: str) -> int:
            return sum(count for (_, place), count in first.items() if place == node)

        return sorted(self.steps, key=lambda step: ((DEPENDENCY, *FAULTS).index(step.fault), -pods_on(step.subject)))

    async def _prepare(
        self, cluster: TestCluster, steady_state: SteadyState, step: PlannedTrial, first: Placement
    ) -> Conditions:
        """Undo what earlier trials have changed, and return the conditions of this one."""
        given = self.given
        if given.dependencies and await replace_restarted(cluster, {one.caller for one in given.dependencies}):
            self._is_check_doubted = True
            await steady_state.wait()
        if step.fault in NODE_FAULTS and await restore_placement(cluster, steady_state, first):
            self._is_check_doubted = True
        if step.fault == "drain":
            await move_address_from(cluster, steady_state, step.subject)
        await cluster.clock.sleep(max(0.0, self._calm_at_s - cluster.clock.monotonic()))
        if self._is_check_doubted:
            self._is_check_doubted = bool(await check_without_fault(given))
        if self._is_check_doubted:
            given = replace(given, check="")
        if step.fault == "drain":
            return replace(given, within_s=await cluster.patiently(lambda: _drain_limit_s(cluster, step.subject)))
        if step.fault == "rollout":
            return replace(given, within_s=await cluster.patiently(lambda: _rollout_limit_s(cluster, step, given)))
        backends = await cluster.patiently(lambda: _backends(cluster))
        return aimed(step, given, backends, {url.service for url in cluster.target.urls})


async def _backends(cluster: TestCluster) -> dict[str, list[ObservedPod]]:
    """Return the application's Ready pods behind each Service, by its ``NAMESPACE/NAME``."""
    labels = {pod.metadata.uid: set(pod.metadata.labels.items()) for pod in await list_messages(cluster.client, Pod)}
    return {
        f"{one.metadata.namespace}/{one.metadata.name}": [
            pod
            for pod in cluster.pods.ready()
            if pod.namespace == one.metadata.namespace and labels.get(pod.uid, set()) >= set(one.spec.selector.items())
        ]
        for one in await list_messages(cluster.client, Service)
        if one.spec.selector and not one.spec.selector.keys() & POD_LABELS
    }


async def _drain_limit_s(cluster: TestCluster, node: str) -> float:
    """Return how long budgets may refuse. A budget that allows no disruption while all pods are Ready never will,
    unless an operator owns it, and can move its primary."""
    pods = (await cluster.client.list(Pod, field_selector=f"spec.nodeName={node}")).items
    budgets = await list_messages(cluster.client, PodDisruptionBudget)
    if any(budget.metadata.ownerReferences and _guards(budget, pod) for budget in budgets for pod in pods):
        return _IN_TURN_S
    guarded = [
        (count, budget.status.disruptionsAllowed)
        for budget in budgets
        if (count := sum(_guards(budget, pod) for pod in pods))
    ]
    is_in_turn = all(allowed for _, allowed in guarded) and any(count > allowed for count, allowed in guarded)
    return _IN_TURN_S if is_in_turn else _BLOCKED_S


def _guards(budget: PodDisruptionBudget, pod: Pod) -> bool:
    is_near = budget.metadata.namespace == pod.metadata.namespace and budget.spec.HasField("selector")
    return is_near and selector_matches_labels(budget.spec.selector, pod.metadata.labels)


async def _rollout_limit_s(cluster: TestCluster, step: PlannedTrial, given: Conditions) -> float:
    """Return the time in which all pods can be replaced one after the other."""
    workload = await read_workload(cluster.client, workload_in({"workload": step.subject}))
    grace_s, pods = workload.spec.template.spec.terminationGracePeriodSeconds, pods_wanted(workload)
    waits = (workload.spec.strategy.type == "Recreate") if isinstance(workload, Deployment) else pods
    return _ROLLOUT_S + pods * (given.start_s + workload.spec.minReadySeconds) + waits * grace_s


async def _recover(cluster: TestCluster, steady_state: SteadyState, step: PlannedTrial) -> bool:
    """Take back a rollout that hangs, or replace crashed callers. Return whether the steady state is back."""
    if step.fault == DEPENDENCY and await replace_restarted(cluster, set(map(str, cluster.target.workloads))):
        await steady_state.wait()
        return True
    if step.fault != "rollout":
        return False
    name = workload_in({"workload": step.subject})
    cluster.say(f"undoing the rollout of {name}")
    patch = {"spec": {"template": {"metadata": {"annotations": {"quarterdeck.dev/restarted-at": None}}}}}
    await cluster.patiently(
        lambda: cluster.client.patch(MESSAGES[name.kind], name.name, patch, namespace=name.namespace)
    )
    await steady_state.wait()
    return True
