"""Leads the runner through the trials of an application, and keeps each trial independent of the earlier ones."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Final

from chaos.app.control import find_unreached, play_control, repeat_control
from chaos.app.dependencies import replace_restarted
from chaos.app.placement import Placement, move_address_from, placement_of, restore_placement
from chaos.app.plan import (
    FAULTS,
    NODE_FAULTS,
    SETTLE_S,
    Conditions,
    PlannedTrial,
    Schedule,
    aimed,
    experiment_of,
    left_out,
)
from chaos.app.suspects import Attribution, attribute_damage
from chaos.causes import AppTrial, explain
from chaos.cluster.cluster import TestCluster
from chaos.cluster.observe import ObservedPod
from chaos.cluster.workloads import MESSAGES, list_messages, pods_wanted, read_workload
from chaos.faults.objects import workload_in
from chaos.history import Recorder, load
from chaos.judge.dependencies import DEPENDENCY
from chaos.judge.objects import POD_LABELS
from chaos.judge.verdict import judge_history
from chaos.run.app_probes import run_check
from chaos.run.runner import PlayTrial
from chaos.run.steady_state import SteadyState
from controlplane.base.errors import QuarterdeckError
from controlplane.kube.labels import selector_matches_labels
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget

__all__ = ["AppConductor", "check_without_fault"]

_CHECK_S: Final = 60.0
#: A check that fails without a fault is repeated for this time.
_REPEAT_CHECK_S, _CHECK_PAUSE_S = 15.0, 1.0
#: The time for which budgets may refuse a drain: if waiting cannot help, and if pods must leave one after the other.
_BLOCKED_S: Final = 2.0
_IN_TURN_S: Final = 60.0
_ROLLOUT_S: Final = 15.0
#: Nodes avoid a machine that was dead for six seconds after its return. The steady periods cover two of them.
_DISTRUSTED_S: Final = 4.0
_NO_TIME: Final = "--budget was used up"


async def check_without_fault(given: Conditions) -> str:
    """Run the user's check with ``QD_FAULT=none`` until it passes, because replicas may still be copying their data.
    Return its last failure, or an empty string."""
    variables = {**(given.environment or {}), "QD_FAULT": "none", "QD_SUBJECT": ""}
    deadline_s = time.monotonic() + given.slack * _REPEAT_CHECK_S
    while why := await run_check(given.check, variables, given.slack * _CHECK_S) if given.check else "":
        if time.monotonic() > deadline_s:
            break
        await asyncio.sleep(_CHECK_PAUSE_S)
    return why


@dataclass(frozen=True, slots=True)
class _Played:
    """A trial that has ended, the pod that it killed, and the monotonic times of its recovery and its end."""

    step: PlannedTrial
    victim: str
    recovered_s: float
    ended_s: float


@dataclass(frozen=True, slots=True)
class _Stage:
    """What the runner gives a conductor, and the first placement of the pods."""

    cluster: TestCluster
    steady_state: SteadyState
    recorder: Recorder
    play: PlayTrial
    first: Placement


@dataclass(slots=True)
class AppConductor:
    """The conductor of one run.

    Attributes:
        notes: the sentences about what is left out.
        deadline_s: the end of the trials on the monotonic clock.
        settle_s: the time that a checked trial waits for late damage. Without a check, only the last trial waits,
            because the requests of the next trial would find the damage.
        untested: the sentences about what the trials cannot show.
    """

    steps: Sequence[PlannedTrial]
    given: Conditions
    notes: list[str]
    deadline_s: float = math.inf
    settle_s: float = SETTLE_S
    untested: Sequence[str] = ()
    _is_check_doubted: bool = False
    _is_broken: bool = False
    _calm_at_s: float = 0.0
    _played: list[_Played] = field(default_factory=list)
    _blame: Attribution = field(default_factory=Attribution)

    async def __call__(
        self, cluster: TestCluster, steady_state: SteadyState, recorder: Recorder, play: PlayTrial
    ) -> str:
        """Play the control and the trials. Return why some were not played, or an empty string."""
        clock, first = cluster.clock, placement_of(cluster.pods.views())
        stage = _Stage(cluster, steady_state, recorder, play, first)
        usual_s = self.settle_s if self.given.check else 0.0
        schedule, why = Schedule(self._ordered(first), usual_s), _NO_TIME
        unchecked: list[PlannedTrial] = []
        playing: PlannedTrial | None = None
        has_hit = False
        for dependency in self.given.dependencies:
            recorder.mark("run", 1, DEPENDENCY, **asdict(dependency))
        try:
            async with asyncio.timeout(min(self.deadline_s - clock.monotonic(), 1e9)):
                await play_control(cluster, recorder)
                unreached, uncalled = await cluster.patiently(lambda: find_unreached(cluster))
                # The user's check may depend on any pod, such as a worker.
                idle = [] if self.given.check else unreached
                recorder.mark("run", 1, "idle", workloads=idle, unreached=unreached)
                if uncalled and not self.given.dependencies:
                    self.untested = [f"No request or call was seen to the Services {', '.join(uncalled)}; see --url."]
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
                    given = replace(given, settle_s=usual_s)
                    if len(schedule.pending) == 1:  # no later trial can find the damage of this one
                        given = self._watched_longer(given, clock.monotonic() + schedule.expected_s(step.fault))
                    await self._play(stage, step, given)
                    schedule.played(step, clock.monotonic() - began_s - given.watch_s)
                    if schedule.pending:
                        await self._recover_if_broken(stage, step)
                    if self._is_broken:
                        why = f"the application did not recover from {step.fault}:{step.subject}"
                        break
                if not (schedule.pending or self._is_broken):
                    await repeat_control(cluster, recorder, self.deadline_s - clock.monotonic())
                if len(self._played) > 1:
                    repeat = partial(self._repeat, stage)
                    await attribute_damage(await _trials_of(recorder), repeat, self._blame)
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
        recorder.mark("run", 1, "attributed", **asdict(self._blame))
        recorder.mark(
            "run", 1, "left-out", items=[*notes, *self.notes], incomplete=bool(notes), untested=list(self.untested)
        )
        return why if schedule.pending else " ".join(notes)

    def _watched_longer(self, given: Conditions, ends_s: float) -> Conditions:
        """Return the conditions of the last trial, which is expected to end at this time."""
        wanted_s = self.settle_s + given.settle_s
        if (watch_s := min(wanted_s, max(0.0, self.deadline_s - ends_s) / 2)) < wanted_s:
            self.untested = [*self.untested, "Late damage of the last fault, because --budget left too little time."]
        return replace(given, watch_s=watch_s)

    async def _play(self, stage: _Stage, step: PlannedTrial, given: Conditions) -> None:
        cluster = stage.cluster
        pods = {pod.name for pod in cluster.pods.views()}
        log = await stage.play(experiment_of(step, given), 1 + sum(one.step == step for one in self._played))
        now_s = cluster.clock.monotonic()
        outputs = (one.output for one in log.run if isinstance(one.output, dict))
        victims = (str(name).rpartition("/")[2] for output in outputs for name in output.get("victims", ()))
        victim = next((name for name in victims if name in pods), "")
        self._played.append(_Played(step, victim, now_s - given.settle_s - given.watch_s, now_s))
        self._is_check_doubted |= bool(log.deviations)
        self._calm_at_s = now_s + _DISTRUSTED_S * (step.fault == "unplug" and given.on_machines)
        self._is_broken = not log.recovered

    async def _repeat(self, stage: _Stage, index: int, until: int) -> tuple[int, AppTrial] | None:
        """See ``RepeatTrial``."""
        cluster, old = stage.cluster, self._played[index]
        waits_s = round(self._played[until].ended_s - old.recovered_s) + self.settle_s * (index != until)
        ends_s = cluster.clock.monotonic() + Schedule((), waits_s).expected_s(old.step.fault)
        if self._is_broken or ends_s > self.deadline_s:
            return None
        self._is_check_doubted = True
        given = await self._prepare(cluster, stage.steady_state, old.step, stage.first)
        if given.check != self.given.check:
            return None
        if not given.victim and any(pod.name == old.victim for pod in cluster.pods.views()):
            given = replace(given, victim=old.victim)
        cluster.say(f"alone, because damage may appear late: {old.step}")
        self._blame.set_aside.append(number := len(self._played))
        settle_s = self.settle_s if given.check else 0.0
        await self._play(stage, old.step, replace(given, settle_s=settle_s, watch_s=max(0.0, waits_s - settle_s)))
        await self._recover_if_broken(stage, old.step)
        return number, (await _trials_of(stage.recorder))[number]

    async def _recover_if_broken(self, stage: _Stage, step: PlannedTrial) -> None:
        self._is_broken = self._is_broken and not await _recover(stage.cluster, stage.steady_state, step)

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


async def _trials_of(recorder: Recorder) -> Sequence[AppTrial]:
    """Judge the trials that have been played."""

    def judged() -> Sequence[AppTrial]:
        history = load(recorder.path)
        return explain(judge_history(history), history).trials

    return await asyncio.to_thread(judged)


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
