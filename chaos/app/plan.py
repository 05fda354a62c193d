"""Chooses the trials for an application, turns each into an experiment, and fits them into a time budget. This module
does no I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, Final

from chaos.app.manifests import Application, Manifest
from chaos.cluster.observe import ObservedPod
from chaos.experiment.file import Experiment, parse
from chaos.experiment.slack import eased
from chaos.judge.dependencies import DEPENDENCY, Dependency, dependents
from chaos.run.actions import catalogue
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at

__all__ = [
    "FAULTS",
    "NODE_FAULTS",
    "SETTLE_S",
    "Conditions",
    "PlannedTrial",
    "Schedule",
    "aimed",
    "experiment_of",
    "left_out",
    "plan_steps",
]

#: The kinds of faults, in the order of their trials. A rollout that hangs may end the run, so rollouts come late.
FAULTS: Final = ("kill", "drain", "unplug", "rollout", "restore")
NODE_FAULTS: Final = ("drain", "unplug")
#: Damage may appear late: the replicas of Redis copy an empty primary 5 s after its restart.
SETTLE_S: Final = 10.0
#: After an abrupt fault, requests fail until the other nodes have noticed it, whatever the manifests say.
_KILL_FAILING_S: Final = 2.0
_UNPLUG_FAILING_S: Final = 4.0
#: While another pod serves, a dozen requests in a row almost never go to the killed one.
_KILL_DOWNTIME_S: Final = 0.8
#: An unplugged node stays away for this time beyond the budget, so that an outage until its return exceeds the budget.
_BEYOND_BUDGET_S: Final = 1.5
_STEADY_S: Final = 1.0
_CHECK_WITHIN_S: Final = 3.0
#: All of these runs miss one of two pods in less than one of a hundred trials.
_CHECKS_AGAIN: Final = 7
_WITHIN_S_MAX: Final = 3600.0
#: A replacement may take this much longer to start than the whole application did.
_REPLACED_S: Final = 3.0
#: The expected duration of a trial, until one of its kind has been played.
_USUAL_S: Final = {"kill": 6.0, "drain": 10.0, "unplug": 22.0, "rollout": 10.0, "restore": 25.0, DEPENDENCY: 20.0}
_TITLES: Final = {
    "kill": "kill a pod of {}", "drain": "drain {}", "unplug": "unplug {}", "rollout": "roll out {}",
    "restore": "restore the namespace {}", DEPENDENCY: "interrupt the calls {}",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class PlannedTrial:
    """A fault and its subject. ``subject`` is a workload as ``NAMESPACE/KIND/NAME``, a node, a namespace, or a
    dependency as ``WORKLOAD:NAMESPACE/SERVICE``."""

    fault: str
    subject: str

    def __str__(self) -> str:
        return _TITLES[self.fault].format(self.subject)

    def is_named(self, choice: str) -> bool:
        """Whether ``FAULT[:SUBJECT]`` names this trial. A workload may be named without its namespace and its kind,
        and a dependency by one of its ends."""
        fault, _, subject = choice.lower().partition(":")
        ends = [end.split("/") for end in self.subject.split(":")]
        names = [{"", "/".join(parts), parts[-1], "/".join(parts[1:]), "/".join(parts[::2])} for parts in ends]
        return fault == self.fault and subject in set(map(":".join, product(*names))).union(*names)


def plan_steps(
    application: Application,
    nodes: Sequence[str],
    only: Sequence[str],
    *,
    has_restic: bool,
    shared: Collection[str] = (),
    dependencies: Sequence[Dependency] = (),
) -> tuple[list[PlannedTrial], list[str]]:
    """Return the trials that ``only`` names, or all of them, and a sentence for each trial that is impossible.
    ``shared`` are the namespaces in which prerequisites run.

    Raises:
        ConfigError: an entry of ``only`` names no trial, or no chosen trial is possible.
    """
    workloads = {str(name): one for name, one in application.workloads.items()}
    workloads |= {str(name): {} for name in sorted(application.generated)}
    subjects = {fault: list(nodes if fault in NODE_FAULTS else workloads) for fault in FAULTS}
    subjects["restore"] = sorted({name.partition("/")[0] for name in workloads})
    subjects[DEPENDENCY] = [one.subject for one in dependencies]
    steps = [PlannedTrial(fault, subject) for fault, own in subjects.items() for subject in own]
    for choice in only:
        if (fault := choice.lower().partition(":")[0]) not in subjects:
            raise ConfigError(f"--only {choice}: the fault must be one of {', '.join(subjects)}")
        if not any(step.is_named(choice) for step in steps):
            raise ConfigError(f"--only {choice}: the subject must be one of {', '.join(subjects[fault])}")
    reasons = {
        step: _why_impossible(step, workloads, has_restic, shared)
        for step in steps
        if not only or any(step.is_named(choice) for choice in only)
    }
    notes = [left_out([step], why) for step, why in reasons.items() if why]
    if all(reasons.values()):
        raise ConfigError(f"no chosen trial is possible: {' '.join(notes)}")
    return [step for step, why in reasons.items() if not why], notes


def _why_impossible(
    step: PlannedTrial, workloads: Mapping[str, Manifest], has_restic: bool, shared: Collection[str]
) -> str:
    if step.fault == "rollout" and not workloads[step.subject]:
        return "it is not a Deployment, StatefulSet or DaemonSet of the manifests"
    if step.fault == "restore" and step.subject in shared:
        return "it would also delete a prerequisite"
    if step.fault == "rollout" and at(workloads[step.subject], "spec", "updateStrategy", "type") == "OnDelete":
        return "its update strategy is OnDelete"
    if step.fault == "rollout" and at(workloads[step.subject], "spec", "paused"):
        return "it is paused"
    if step.fault == "restore" and step.subject.startswith("kube-"):
        return "it belongs to the cluster"
    return "restic is not installed" if step.fault == "restore" and not has_restic else ""


def left_out(steps: Sequence[PlannedTrial], why: str) -> str:
    """Return the sentence about trials that were not played. It names them as ``--only`` does."""
    return f"Not played, because {why}: {', '.join(f'{step.fault}:{step.subject}' for step in steps)}."


@dataclass(frozen=True, slots=True)
class Conditions:
    """The facts, besides its step, that shape a trial.

    Attributes:
        start_s: the time that the application needed to become ready.
        within_s: the time limit of a rollout, or the time for which budgets may refuse a drain.
        check: the user's command, and ``environment`` its variables. Empty: there is no check.
        may_split_data: several pods may have different data, so one run of the check is not enough.
        leaves_no_pod: the fault hits all pods of a Service, so even a short outage is the manifest's fault.
        victim: the pod to kill. Empty: any pod of the workload.
        settle_s: the time after the first check until the one that counts.
        watch_s: a further time in which the trial waits for late damage.
    """

    on_machines: bool = True
    start_s: float = 0.0
    within_s: float = 60.0
    slack: float = 1.0
    check: str = ""
    environment: Mapping[str, str] | None = None
    has_urls: bool = True
    may_split_data: bool = False
    leaves_no_pod: bool = False
    victim: str = ""
    dependencies: Sequence[Dependency] = ()
    settle_s: float = 0.0
    watch_s: float = 0.0


def aimed(
    step: PlannedTrial, given: Conditions, backends: Mapping[str, Sequence[ObservedPod]], requested: Collection[str]
) -> Conditions:
    """Choose the victim of a kill, and find out whether a kill or an unplug leaves a Service without a pod.

    A pod that is alone behind a Service is a primary, and the kill of a standby would show little. An unplug also
    disturbs the address of all URLs, so only the ``requested`` Services count for it.
    """
    if step.fault == "kill":
        alone = [pods[0].name for pods in backends.values() if [pod.workload for pod in pods] == [step.subject]]
        return replace(given, victim=min(alone, default=""), leaves_no_pod=bool(alone))
    nodes = [{pod.node for pod in backends.get(service, ())} for service in requested]
    return replace(given, leaves_no_pod={step.subject} in nodes)


def experiment_of(step: PlannedTrial, given: Conditions) -> Experiment:
    """Return the experiment of a trial."""
    method, budgets = _method_of(step, given)
    method += [_action("recover"), *[_probe("urls_answer")] * given.has_urls]
    if given.check:
        variables = {**(given.environment or {}), "QD_FAULT": step.fault, "QD_SUBJECT": step.subject}
        limits = {
            "within_s": _CHECK_WITHIN_S,
            "again": _CHECKS_AGAIN * given.may_split_data,
            "settle_s": given.settle_s,
            "watch_s": given.watch_s,
        }
        method.append(_probe("check_passes", command=given.check, environment=variables, **limits))
    elif given.watch_s:
        method[-1]["pauses"] = {"after": given.watch_s}
    settings = {
        "name": "quarterdeck", "workload": ["urls"] * given.has_urls + ["objects"], "steady_s": _STEADY_S,
        "budgets": {"downtime": True, "pods_restarted": None, **budgets},
    }  # fmt: skip
    raw = {"title": str(step), "description": "A trial of qd chaos app.", "method": method, "extensions": [settings]}
    name = f"{step.fault}-{step.subject.replace('/', '.').replace(':', '-')}"
    found = parse(raw, name, name, catalogue(), allow_commands=True)
    about = {"fault": step.fault, "subject": step.subject} | ({"checked": "yes"} if given.check else {})
    found = replace(found, settings=replace(found.settings, app=about))
    return found if given.slack == 1 else eased(found, given.slack)


def _method_of(step: PlannedTrial, given: Conditions) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Return the activities until the fault is healed, and the budgets."""
    subject, within_s = step.subject, min(_WITHIN_S_MAX, given.slack * given.within_s)
    ready_s = given.slack * (given.start_s + _REPLACED_S)
    graceful, unjudged = {"urls_failed": 0}, {"urls_failed": None}
    no_outage = {"urls_downtime_s": 0.0} if given.leaves_no_pod else {}
    match step.fault:
        case "kill":
            target = f"pod/{given.victim}" if given.victim else f"pod-of/{subject}"
            method = [_action("kill", target=target), _probe("containers_started_again")]
            return method, {
                **unjudged,
                "urls_failing_s": _KILL_FAILING_S,
                "urls_downtime_s": _KILL_DOWNTIME_S,
                **no_outage,
            }
        case "drain":
            method = [_action("drain", target=subject, within_s=within_s), _probe("pods_replaced", within_s=ready_s)]
            return method, graceful
        case "unplug":
            away_s = given.slack * _UNPLUG_FAILING_S + _BEYOND_BUDGET_S
            fault = _action("pull_plug" if given.on_machines else "node_death", target=subject)
            method = [fault, _probe("pods_replaced", within_s=ready_s, at_least_s=away_s)]
            return method, {**unjudged, "urls_failing_s": _UNPLUG_FAILING_S, **no_outage}
        case "rollout":
            return [_action("rollout", workload=subject, within_s=within_s)], graceful
        case "dependency":
            caller, _, service = subject.partition(":")
            callers = dependents(caller, given.dependencies)
            return [_action("dependency_loss", service=service, callers=callers, slack=given.slack)], unjudged
        case _:
            return [_action("restore_namespace", namespace=subject)], unjudged


def _action(func: str, **arguments: Any) -> dict[str, Any]:
    provider = {"type": "python", "module": "chaos.ctk.actions", "func": func, "arguments": arguments}
    return {"type": "action", "name": func.replace("_", " "), "provider": provider}


def _probe(func: str, **arguments: Any) -> dict[str, Any]:
    provider = {"type": "python", "module": "chaos.ctk.probes", "func": func, "arguments": arguments}
    return {"type": "probe", "name": func.replace("_", " "), "provider": provider, "tolerance": True}


class Schedule:
    """Decides which trial comes next. With a limited time, one trial of each kind takes precedence over further trials
    of a kind. Restores always come last. ``pending`` has the trials that were not played, and ``settle_s`` is the
    time that each trial waits for late damage."""

    def __init__(self, steps: Sequence[PlannedTrial], settle_s: float = 0.0) -> None:
        self.pending = list(steps)
        self._settle_s = settle_s
        self._took_s: dict[str, list[float]] = {}

    def next(self, left_s: float = math.inf) -> PlannedTrial | None:
        """Return the trial to play now, or None if no pending trial fits into the time."""
        has_restored = "restore" in self._took_s
        steps = [step for step in self.pending if step.fault == "restore" or not has_restored]
        if left_s != math.inf:
            steps.sort(key=lambda step: (step.fault == "restore", len(self._took_s.get(step.fault, ()))))
        for step in steps:
            # Time is set aside only for the restore, because the other kinds come first if they fit.
            is_repeat = step.fault in self._took_s and not has_restored
            reserved_s = self.expected_s("restore") if is_repeat and self._can_restore(left_s) else 0
            if self.expected_s(step.fault) + reserved_s <= left_s:
                return step
        return None

    def played(self, step: PlannedTrial, took_s: float) -> None:
        """Record the duration of a trial."""
        self.pending.remove(step)
        self._took_s.setdefault(step.fault, []).append(took_s)

    def _can_restore(self, left_s: float) -> bool:
        return any(step.fault == "restore" for step in self.pending) and self.expected_s("restore") <= left_s

    def expected_s(self, fault: str) -> float:
        """Return how long a trial of this kind will take."""
        return max(self._took_s.get(fault, [_USUAL_S[fault] + self._settle_s]))
