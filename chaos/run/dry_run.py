"""Plans the first trial of an experiment without any effect, for ``--dry-run``.

Each fault is planned as if the earlier ones were active. A step is refused only if the real run could not play it
either. So a target that an earlier step may create is reported as unknown.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.driver import ClusterDriver
from chaos.cluster.selectors import ObservedCluster, TargetError
from chaos.cluster.target import Target
from chaos.cluster.undo import JSON, Entry, ImpossibleError, Injection, UndoList
from chaos.experiment.file import RANDOM_FAULTS, Activity, Experiment
from chaos.experiment.providers import PythonCall
from chaos.experiment.schedule import FaultSchedule, ScheduledFault, draw
from chaos.faults import REGISTRY, missing
from chaos.run.actions import trial_rand
from chaos.run.observers import ReplicaObserver
from chaos.run.obstacles import FAULT_ACTIONS, functions_of, obstacles
from chaos.run.runner import check_runnable, check_target
from chaos.run.trial import BlastRadiusError, Trial
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand

__all__ = ["DryRun", "dry_run", "plan_trial"]

#: The faults after which the cluster has members, nodes or pods that it lacks now.
_ADDING: Final = frozenset({"member-add", "node-add", "pod-add", "scale", "kubelet-add", "autoscaled-app"})
#: A budget -> the actions and probes that measure it.
_MEASURED_BY: Final = {
    "leader_s": ["new_leader", "new_store_leader"],
    "replaced_s": ["pods_ready_elsewhere", "kubelet_pod_replaced"],
    "controllers_s": ["controllers_work"],
    "first_write_s": ["restore"],
    "load_recovered_s": ["load_recovers"],
}
#: The budgets that only test machines can measure.
_OF_MACHINES: Final = (
    "address_gap_s",
    "address_settled_s",
    "service_failed",
    "ingress_failed",
    "paths_failed",
    "failing_s",
    "reset_s",
    "kept_pods_ended",
)


@dataclass(slots=True)
class DryRun:
    """The lines that describe the steps of a trial, and the reasons why it could not pass."""

    steps: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


async def dry_run(driver: ClusterDriver, experiment: Experiment, seed: int, target: Target) -> DryRun:
    """Plan the first trial, with the victims that it would choose in the current state of the cluster.

    Raises:
        ConfigError: the real run would refuse to start.
    """
    check_runnable(driver, [experiment])
    async with (
        TestCluster.open(driver, say=lambda _: None, target=target) as cluster,
        ReplicaObserver(cluster.replicas, cluster.clock, lambda *_: None) as lookout,
    ):
        await check_target(cluster)
        return await plan_trial(cluster, lookout, experiment, seed)


async def plan_trial(cluster: TestCluster, lookout: ReplicaObserver, experiment: Experiment, seed: int) -> DryRun:
    """Plan all steps of a trial. The cluster is of no use afterwards, because it has an imagined undo list."""
    rand = trial_rand(seed, experiment.name, 1)
    trial = _ImaginedTrial(cluster, lookout, experiment.name, 1, rand, cluster.seen.wanted, "dry-run")
    planner = _Planner(trial, experiment, seed)
    for activity in experiment.method:
        await planner.plan(activity)
    planner.timeline.heal()
    if experiment.strategies.rollbacks != "never":
        for activity in experiment.rollbacks:
            await planner.plan(activity)
    problems = [*obstacles(cluster, experiment), *_unjudgeable(experiment), *planner.found.problems]
    return DryRun(planner.found.steps, list(dict.fromkeys(problems)))


def _unjudgeable(experiment: Experiment) -> Iterator[str]:
    """Yield the reasons why a trial whose steps are all possible would still be inconclusive."""
    activities = (*experiment.hypothesis, *experiment.method, *experiment.rollbacks, *experiment.safeguards)
    functions = functions_of(experiment, activities)
    if functions.isdisjoint(FAULT_ACTIONS):
        yield "a trial needs one of Quarterdeck's faults; see: qd chaos list --faults"
    for name in (name for name, limit in experiment.settings.budgets.items() if limit is not None):
        if name in _MEASURED_BY and functions.isdisjoint(_MEASURED_BY[name]):
            yield f"nothing measures the budget {name}; add {_MEASURED_BY[name][0]} to the method"
        if name in _OF_MACHINES:
            yield f"the budget {name} needs test machines; add the setting `machines: 3`"
    for activity in activities:
        for call in (activity.call, activity.tolerance_call):
            if isinstance(call, PythonCall) and not _has_module(call):
                yield f"{activity.where}: the module {call.module} is neither installed nor beside the experiment"


def _has_module(call: PythonCall) -> bool:
    """Look only for the outermost package, because a search inside a package would import it."""
    package = call.module.partition(".")[0]
    return bool(package and (PathFinder.find_spec(package, [call.folder]) or find_spec(package)))


class _ImaginedTrial(Trial):
    """A trial whose cluster elects another leader when an imagined fault has taken its leader away."""

    async def look(self) -> ObservedCluster:
        seen = await self.cluster.look()
        if successor := next((name for name in seen.replicas if name not in seen.down), None):
            leader = successor if seen.leader in seen.down else seen.leader
            manager = successor if seen.manager in seen.down else seen.manager
            self.cluster.seen = replace(seen, leader=leader, manager=manager)
        return self.cluster.seen


@dataclass(slots=True)
class _ImaginedFault:
    entry: Entry
    begin_s: float
    end_s: float


class _Timeline(UndoList):
    """An undo list without a file. It has the imagined faults that are certainly active at ``now_s``."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._faults: list[_ImaginedFault] = []

    @property
    def entries(self) -> list[Entry]:
        return [one.entry for one in reversed(self._faults) if one.begin_s <= self.now_s < one.end_s]

    def imagine(self, injection: Injection, for_s: float) -> None:
        self._faults.append(_ImaginedFault(Entry(0, "dry-run", injection), self.now_s, self.now_s + for_s))

    def heal(self, fault: str = "") -> None:
        self._faults = [one for one in self._faults if fault not in ("", one.entry.injection.fault)]

    def wait(self) -> None:
        """Let an unknown time pass, in which every fault with a duration may end."""
        self._faults = [one for one in self._faults if one.end_s == math.inf]


class _Planner:
    def __init__(self, trial: Trial, experiment: Experiment, seed: int) -> None:
        self.found = DryRun()
        self.timeline = _Timeline()
        self._trial = trial
        self._experiment = experiment
        self._seed = seed
        self._earlier: list[str] = []
        self._has_user_acted = False
        trial.cluster.undo = self.timeline
        trial.cluster.snapshot = Path("the snapshot saved before")

    async def plan(self, activity: Activity) -> None:
        timeline, began_s = self.timeline, self.timeline.now_s
        timeline.now_s += activity.before_s
        if (name := activity.func.replace("_", "-")) in REGISTRY:
            await self._plan_fault(name, activity)
        else:
            self.found.steps.append(f"{activity.kind}  {activity.name}")
            await self._plan_other(activity)
        timeline.now_s += activity.arguments.get("for_s", 0) + activity.after_s
        if activity.background:
            timeline.now_s = began_s

    async def _plan_other(self, activity: Activity) -> None:
        if activity.func in ("heal", "recover"):
            self.timeline.heal(activity.arguments.get("fault", ""))
        elif activity.func == "restore":
            self.timeline.heal("lose-control-plane")
        elif activity.func == "store_leader_kill" and not self._trial.cluster.driver.spec.store:
            self.found.problems.append(f"{activity.where}: store_leader_kill needs a cluster with the store etcd")
        elif activity.func == RANDOM_FAULTS and self._experiment.schedule is not None:
            await self._plan_schedule(self._experiment.schedule)
        self._has_user_acted |= activity.call is not None and activity.kind == "action"
        if not activity.background:
            self.timeline.wait()

    async def _plan_fault(self, name: str, activity: Activity) -> None:
        injection = await self._injection(name, activity.arguments, activity.name)
        self._earlier.append(name)
        if injection is None:
            return
        self._describe(injection, activity.name)
        if injection.quorum_lost and not self._experiment.settings.allow_quorum_loss:
            self.found.problems.append(f"{activity.name}: {BlastRadiusError(injection)}")
        if "down" not in injection.args and not activity.background:  # such as a rollout, which takes its time
            self.timeline.wait()
        self.timeline.imagine(injection, activity.arguments.get("for_s", math.inf))

    async def _plan_schedule(self, schedule: FaultSchedule) -> None:
        """Plan the drawn faults. Also try each required choice, because another seed may draw it."""
        name = self._experiment.name
        choices = [one for one in schedule.faults if missing(self._trial.cluster, REGISTRY[one.fault]) is None]
        if left_out := [one.fault for one in schedule.faults if one.optional and one not in choices]:
            self.found.steps.append(f"skipped, because they are not possible here: {', '.join(left_out)}")
        for choice in (one for one in choices if not one.optional):
            arguments = ScheduledFault(0, 0, 0, choice).arguments
            await self._injection(choice.fault, arguments, f"random {choice.fault}", trial_rand(self._seed, name, 0))
        injected = 0
        for drawn in draw(schedule, choices, trial_rand(self._seed, f"{name}/schedule", 1)):
            heading = f"at {drawn.at_s:.2f} s for {drawn.for_s:.2f} s"
            rand = trial_rand(self._seed, f"{name}/schedule/{drawn.number}", 1)
            injection = await self._injection(drawn.choice.fault, drawn.arguments, heading, rand, may_skip=True)
            if injection is not None:
                self._describe(injection, heading)
                injected += self._experiment.settings.allow_quorum_loss or not injection.quorum_lost
        if not (injected or self._earlier or self._has_user_acted):
            self.found.problems.append(f"{RANDOM_FAULTS} would inject no fault with this seed")

    async def _injection(
        self, name: str, arguments: Mapping[str, JSON], heading: str, rand: Rand | None = None, may_skip: bool = False
    ) -> Injection | None:
        """Plan a fault. If that fails, record why, and return None."""
        cluster = self._trial.cluster
        try:
            injection = await self._trial.plan(name, arguments, rand)
            if not self._has_user_acted:
                await REGISTRY[name].check(cluster, injection)
        except ImpossibleError as error:
            self.found.steps.append(f"fault   {heading}: impossible: {error}")
            self.found.problems.append(str(error))
        except ConfigError as error:
            if self._may_become_possible(name, error):
                self.found.steps.append(
                    f"fault   {heading}: unknown, because it depends on earlier steps; now: {error}"
                )
                return None
            self.found.steps.append(f"fault   {heading}: not possible now: {error}")
            if not (may_skip and isinstance(error, TargetError)):
                self.found.problems.append(str(error))
        else:
            return injection
        return None

    def _may_become_possible(self, name: str, error: ConfigError) -> bool:
        if name == "move-leader" and self._earlier:  # nobody knows which replica will lead
            return True
        return not _ADDING.isdisjoint(self._earlier) or (self._has_user_acted and isinstance(error, TargetError))

    def _describe(self, injection: Injection, heading: str) -> None:
        self.found.steps.append(f"fault   {heading}: {injection.says}")
        if injection.quorum_lost:
            is_allowed = self._experiment.settings.allow_quorum_loss
            consequence = "which this experiment allows" if is_allowed else "so it would be refused"
            self.found.steps.append(f"        costs the majority, {consequence}")
        for undo in injection.undo:
            said = ", ".join(f"{key} {value}" for key, value in undo.args.items())
            self.found.steps.append(f"        undone by: {undo.fault}: {said}")
