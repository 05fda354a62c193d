"""The facts that a history has about an application's objects, and their state at any moment of the run.

The load part ``objects`` records only these fields. None of them holds a Secret, an environment variable, a command or
the output of a program. A workload is named ``NAMESPACE/KIND/NAME``, with the kind in lower case.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final

from chaos.history import ObjectSeen
from controlplane.base.errors import ConfigError

__all__ = ["POD_LABELS", "Life", "Objects", "RecordedBudget", "RecordedPod", "RecordedService", "RecordedWorkload"]

#: A Service that selects by these labels is for one pod of a StatefulSet, and is down by design while this pod is.
POD_LABELS: Final = ("statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index")


@dataclass(frozen=True, slots=True)
class RecordedWorkload:
    """A Deployment, a StatefulSet, a DaemonSet, a Job, another owner of pods, or a pod without an owner.

    Attributes:
        labels: ``KEY=VALUE`` for each label of its pods.
        max_unavailable: as written in the manifest.
        surges: a rollout may start an extra pod before it ends an old one.
        pinned_by: the fields of the pod spec that restrict the nodes of its pods.
        container: the container that gets the requests.
        unprobed: that container, if it has neither a readiness nor a startup probe.
        readiness: the type of the readiness probe, such as ``tcpSocket``.
        probe_delay_s: the longest ``initialDelaySeconds`` of its readiness and startup probes.
        pre_stop_s: the seconds of a preStop sleep.
        empty_dirs, claims, host_paths: the volumes of these types that a container may write.
        own_claims: each pod has its own claims.
        init_writers: the init containers that may write files in a claim.
        autoscaler: the name of the HorizontalPodAutoscaler that sets the replicas.
        scratch_dirs: the ``empty_dirs`` that are mounted where temporary files, caches or logs belong.
        store: the name of a well-known program that keeps data, if the pods run one.
        open_file: a file that a process held open for writing before the faults, other than logs and temporary files.
        answers: the URL's scheme and path, as ``http:/cart``, that ``port`` answered well before the faults.
        operated_by: ``KIND/NAME`` of the custom resource that owns the workload, or that is the workload.
        is_prerequisite: the workload was installed before the application, and is not a part of it.
    """

    replicas: int = 1
    labels: Sequence[str] = ()
    strategy: str = ""
    max_unavailable: str = ""
    surges: bool = False
    pinned_by: Sequence[str] = ()
    container: str = ""
    port: int = 0
    unprobed: str = ""
    readiness: str = ""
    pre_stop: bool = False
    pre_stop_s: int = 0
    grace_s: int = 30
    requests: str = ""
    empty_dirs: Sequence[str] = ()
    claims: Sequence[str] = ()
    host_paths: Sequence[str] = ()
    own_claims: bool = False
    init_writers: Sequence[str] = ()
    autoscaler: str = ""
    scratch_dirs: Sequence[str] = ()
    store: str = ""
    open_file: str = ""
    answers: str = ""
    operated_by: str = ""
    is_prerequisite: bool = False
    probe_delay_s: int = 0


@dataclass(frozen=True, slots=True)
class RecordedPod:
    """The state of a pod.

    Attributes:
        unschedulable: the scheduler's message, while the pod fits on no node.
        ended: a container of the pod has terminated, and has not been started again.
        exit_code, reason: of the container that terminated last.
        waiting: the reason why a container does not run, such as ``CrashLoopBackOff``.
        killed_by: ``liveness`` or ``startup``, if such a probe has ended a container.
        labels: ``KEY=VALUE`` for each label. An operator changes them to move a Service to another pod.
    """

    workload: str = ""
    node: str = ""
    ready: bool = False
    deleting: bool = False
    unschedulable: str = ""
    restarts: int = 0
    ended: bool = False
    exit_code: int = 0
    reason: str = ""
    waiting: str = ""
    killed_by: str = ""
    labels: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class RecordedService:
    """A Service. ``selector`` has ``KEY=VALUE`` for each label."""

    selector: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class RecordedBudget:
    """A PodDisruptionBudget. ``rule`` is its field with the value, and the numbers are those of its status."""

    rule: str = ""
    expected: int = 0
    healthy: int = 0
    required: int = 0


@dataclass(slots=True)
class Life[F]:
    """The recorded states of one object, oldest first. ``gone_ns`` is None if the object existed until the end."""

    kind: str
    namespace: str
    name: str
    states: list[tuple[int, F]] = field(default_factory=list)
    gone_ns: int | None = None

    @property
    def first_ns(self) -> int:
        """The time at which the object was first seen."""
        return self.states[0][0]

    @property
    def last(self) -> F:
        """The last recorded state."""
        return self.states[-1][1]

    def at(self, at_ns: int) -> F | None:
        """Return the state at a moment, or None if the object did not exist then."""
        if self.gone_ns is not None and self.gone_ns <= at_ns:
            return None
        return next((facts for seen_ns, facts in reversed(self.states) if seen_ns <= at_ns), None)


_FACTS: Final[Mapping[str, type[Any]]] = {
    "Pod": RecordedPod,
    "Service": RecordedService,
    "PodDisruptionBudget": RecordedBudget,
    **dict.fromkeys(("Deployment", "StatefulSet", "DaemonSet", "Job", "BarePod", "Owner"), RecordedWorkload),
}


class Objects:
    """The lives of all recorded objects."""

    def __init__(self, records: Iterable[ObjectSeen]) -> None:
        """Raises ConfigError if a record is damaged."""
        lives: dict[tuple[str, str], Life[Any]] = {}
        for seen in records:
            key = (seen.kind, seen.uid)
            if seen.gone and key in lives:
                lives[key].gone_ns = seen.at_ns
            elif not seen.gone and seen.kind in _FACTS:
                life = lives.setdefault(key, Life(seen.kind, seen.namespace, seen.name))
                life.states.append((seen.at_ns, _facts_of(seen)))
                life.gone_ns = None
        self.pods: list[Life[RecordedPod]] = [life for life in lives.values() if life.kind == "Pod"]
        self._named: dict[str, list[Life[Any]]] = {}
        for life in lives.values():
            if life.kind != "Pod":
                kind = "pod" if life.kind == "BarePod" else life.kind.lower()
                name = life.name if life.kind == "Owner" else f"{kind}/{life.name}"  # an owner's name has its kind
                self._named.setdefault(f"{life.namespace}/{name}", []).append(life)

    def _latest(self, name: str, at_ns: int) -> Any:
        states = [state for life in self._named.get(name, ()) for state in life.states]
        return next((facts for seen_ns, facts in reversed(states) if seen_ns <= at_ns), None)

    def workload(self, name: str, at_ns: int) -> RecordedWorkload | None:
        """Return the last facts of a workload that were recorded until a moment."""
        found = self._latest(name, at_ns)
        return found if isinstance(found, RecordedWorkload) else None

    def budget(self, name: str, at_ns: int) -> RecordedBudget | None:
        """Return the last facts of the budget ``NAMESPACE/NAME`` that were recorded until a moment."""
        found: RecordedBudget | None = self._latest(name.replace("/", "/poddisruptionbudget/", 1), at_ns)
        return found

    def pods_of(self, workload: str) -> list[Life[RecordedPod]]:
        """Return all pods that the workload has had."""
        return [pod for pod in self.pods if pod.last.workload == workload]

    def selectors(self, namespace: str, at_ns: int) -> dict[str, set[str]]:
        """Return the selector of each Service of a namespace that has one, by the Service's name."""
        prefix = f"{namespace}/service/"
        services = {name: self._latest(name, at_ns) for name in self._named if name.startswith(prefix)}
        return {
            name.removeprefix(prefix): set(one.selector)
            for name, one in services.items()
            if isinstance(one, RecordedService) and one.selector
        }

    def has_service(self, workload: str, at_ns: int) -> bool:
        """Report whether a Service selects pods of the workload."""
        labelled = [self.workload(workload, at_ns), *(pod.at(at_ns) for pod in self.pods_of(workload))]
        selectors = self.selectors(workload.partition("/")[0], at_ns).values()
        return any(selector <= set(one.labels) for one in labelled if one for selector in selectors)


def _facts_of(seen: ObjectSeen) -> Any:
    """Convert the facts of a record. Fields of later releases are ignored."""
    kind, values = _FACTS[seen.kind], {}
    for known in fields(kind):
        value = values[known.name] = seen.facts.get(known.name, known.default)
        if isinstance(known.default, tuple):
            valid = isinstance(value, list | tuple) and all(isinstance(item, str) for item in value)
        else:
            valid = type(value) is type(known.default)
        if not valid:
            raise ConfigError(f"the record of {seen.kind} {seen.name} is damaged: {known.name} is {value!r:.60}")
    return kind(**values)
