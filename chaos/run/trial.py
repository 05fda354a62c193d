"""Plays the parts of a trial: it injects and undoes faults through the undo list, waits for conditions, and collects
observations.

A fault is planned, written to the undo list, and only then injected. A fault that would cost the quorum is refused
unless the experiment allows it; this limits the blast radius. Actions and probes work on a Trial. So does Chaos
Toolkit's own `chaos run`, which has neither a load nor a recorder.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.observe import ObservedPod, compare
from chaos.cluster.selectors import MODES, OF_NODES, ObservedCluster, TargetError, resolve
from chaos.cluster.target import TargetUrl
from chaos.cluster.undo import JSON, BlockedError, DeviationError, Entry, FaultError, ImpossibleError, Injection
from chaos.cluster.workloads import list_messages
from chaos.faults import REGISTRY, fault_named, missing
from chaos.history import Mark, Recorder
from chaos.parameters import Number, Parameter, Text, Whole, Word
from chaos.run.monitoring import Monitor
from chaos.run.observers import ReplicaObserver
from chaos.workload.load import Load
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.rand import Rand
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["COMMON", "ActiveFault", "BlastRadiusError", "PodCensus", "Trial", "fault_arguments", "undo_entry"]

POLL_S: Final = 0.02
#: Arguments that every fault accepts in addition to its own parameters.
COMMON: Final[Mapping[str, Parameter]] = {
    "target": Text("a target: leader, follower, majority, node, zone, pod/NAME, …"),
    "labels": Parameter("choose only among pods or nodes with these labels, as in kubectl -l"),
    "mode": Word(", ".join(MODES), MODES),
    "value": Whole("number or percentage of targets, for the mode", 0, 10_000),
    "for_s": Number("seconds until it is undone; default: at the end of the trial", 0, 86_400),
}


class BlastRadiusError(ConfigError):
    """The fault would cost the quorum, and the experiment does not allow that."""

    def __init__(self, injection: Injection) -> None:
        super().__init__(
            f"{injection.says}: the cluster would lose its majority; to allow that, give the experiment "
            "`extensions: [{name: quarterdeck, allow-quorum-loss: true}]` "
            "(under Chaos Toolkit, set QD_CHAOS_ALLOW_QUORUM_LOSS=1)"
        )


@dataclass(slots=True)
class ActiveFault:
    """An active fault of this trial."""

    entry: Entry
    facts: dict[str, JSON] = field(default_factory=dict)


@dataclass(slots=True)
class Trial:
    """The state of a trial, which actions and probes use.

    ``experiment`` is the name of the experiment, and ``n`` the number of the trial, from 1. ``observed`` collects the
    details of the last mark of the trial.
    """

    cluster: TestCluster
    lookout: ReplicaObserver
    experiment: str
    n: int
    rand: Rand
    wanted: int
    by: str
    allow_quorum_loss: bool = False
    recorder: Recorder | None = None
    load: Load | None = None
    monitor: Monitor | None = None
    observed: dict[str, Any] = field(default_factory=dict)
    excused: set[str] = field(default_factory=set)
    active: list[ActiveFault] = field(default_factory=list)
    first_fault_s: float | None = None
    last_fault_s: float = 0.0
    last_heal_s: float = 0.0
    census: PodCensus | None = None
    changes: dict[str, Any] = field(default_factory=dict)
    #: Hashes of the saved snapshot, to compare with the restored data.
    saved: dict[str, Any] = field(default_factory=dict)
    #: The leader and its term before the last fault that hit a leader (or before the first fault of the trial), and the
    #: time of that fault.
    leader_before: str | None = None
    leader_fault_s: float = 0.0
    term_before: int = 0
    #: Probes check only the current state and do not wait. This is true while faults are active.
    at_once: bool = False
    #: The hosts of HTTP activities, resolved once so that a request does not depend on the API during a fault.
    resolved: dict[tuple[str, int], TargetUrl] = field(default_factory=dict)
    #: These functions are called after each injection.
    on_fault: list[Callable[[], None]] = field(default_factory=list)

    def mark(self, name: str, **detail: Any) -> Mark | None:
        """Write a mark to the history, if there is one."""
        if self.recorder is None:
            return None
        mark = self.recorder.mark(self.experiment, self.n, name, **detail)
        if self.monitor is not None:
            self.monitor.follow(mark)
        return mark

    def prove(self, claim: str, seen: str) -> None:
        """Record the evidence for a coincidence that the experiment claims (see ``claims``). An empty ``seen`` means
        that there was no evidence."""
        self.cluster.say(f"proven: {seen}" if seen else f"no proof of {claim}")
        self.mark("proved", what=claim, seen=seen)

    def now_s(self) -> float:
        """Return the current time on the test cluster's clock."""
        return self.cluster.clock.monotonic()

    def since_fault_s(self) -> float:
        """Return the seconds since the first fault of this trial."""
        return self.now_s() - (self.first_fault_s if self.first_fault_s is not None else self.now_s())

    # -- faults ------------------------------------------------------------------------------------------------------

    async def look(self) -> ObservedCluster:
        """Observe the cluster for the plan of a fault."""
        return await self.cluster.look()

    async def plan(self, name: str, arguments: Mapping[str, JSON], rand: Rand | None = None) -> Injection:
        """Plan a fault for the current state of the cluster, without any effect.

        Raises:
            ImpossibleError: the fault is impossible on this cluster.
            ConfigError: an argument is invalid, or the target matches nothing now.
        """
        fault = fault_named(name)
        why = missing(self.cluster, fault)
        if why is not None:
            raise ImpossibleError(f"{name} is not possible here: {why}")
        selector = str(arguments.get("target") or fault.target or "cluster")
        labels = arguments.get("labels")
        nodes = await list_messages(self.cluster.client, Node) if labels and selector in OF_NODES else []
        seen = replace(await self.look(), node_labels={n.metadata.name: n.metadata.labels for n in nodes})
        # There must be no await between here and the write to the undo list. Otherwise two faults that start at the
        # same time could each count the other's victim as part of the majority.
        source = rand or self.rand
        params = {key: value for key, value in arguments.items() if key not in COMMON}
        value = int(arguments.get("value") or 0)
        victims = resolve(seen, selector, source, mode=arguments.get("mode"), value=value, labels=labels)
        return fault.plan(self.cluster, victims, params, source)

    async def inject(
        self, name: str, arguments: Mapping[str, JSON], rand: Rand | None = None, *, is_random: bool = False
    ) -> ActiveFault:
        """Plan a fault, write its undo steps to disk, and inject it.

        ``is_random``: a schedule has drawn the fault. It then spares the last pods of the default target, because such
        a run judges the cluster and needs a Service that can answer.

        Raises:
            BlastRadiusError: the fault would cost the quorum.
            TargetError: the victim no longer existed; the fault was undone.
            ImpossibleError, ConfigError, FaultError: raised by :meth:`plan` or by the fault.
        """
        injection = await self.plan(name, arguments, rand)
        if is_random and name == "node-death" and self.cluster.target.is_default:
            pods = self.cluster.seen.pods
            if pods and {pod.node for pod in pods if pod.ready} <= set(injection.victims):
                raise TargetError(f"all pods are on {', '.join(injection.victims)}, so no pod would be left to serve")
        if injection.quorum_lost and not self.allow_quorum_loss:
            raise BlastRadiusError(injection)
        for_s = arguments.get("for_s")
        until_ms = None if for_s is None else self.cluster.clock.wall_ms() + round(1000 * float(for_s))
        active = ActiveFault(self.cluster.undo.add(self.by, injection, until_ms))
        self.active.append(active)
        self.excused.update(injection.excused)
        self.cluster.say(injection.says)
        seen, now_s = self.cluster.seen, self.now_s()
        if self.first_fault_s is None:
            self.first_fault_s = now_s
        if self.leader_before is None or seen.leader in injection.victims:
            self.leader_before, self.term_before, self.leader_fault_s = seen.leader, seen.term, now_s
        self.last_fault_s = now_s
        began = self.mark(
            "fault", id=active.entry.id, fault=name, victims=list(injection.victims), params=dict(arguments),
            says=injection.says, excused=list(injection.excused),
            **({"prepares": True} if REGISTRY[name].prepares else {}),
            **({"quorum_lost": True} if injection.quorum_lost else {}),
            **({"away": True} if REGISTRY[name].takes_away else {}),
        )  # fmt: skip
        if self.census is not None:
            self.census.include(injection.victims)
        try:
            active.facts = dict(await REGISTRY[name].inject(self.cluster, injection))
        except BlockedError as error:
            self.mark("blocked", **error.detail)
            raise
        except TargetError as error:
            # Nothing was hit, so the fault must not count as active.
            await undo_entry(self.cluster, active.entry)
            self.active.remove(active)
            self.mark("healed", id=active.entry.id, fault=name, proof={"bit": False, "failed": str(error)})
            raise
        except BaseException:
            if name == "restore-live" and began is not None:
                self.mark(
                    "restore-unconfirmed", began_ns=began.at_ns, snapshot_revision=self.cluster.snapshot_revision,
                    snapshot_began_ns=self.observed.get("snapshot_began_ns", 0),
                )  # fmt: skip
            raise
        if self.census is not None and REGISTRY[name].kills_containers:
            self.census.killed(injection.victims)
        self._mark_restore()
        for claim, seen_then in active.facts.pop("proved", {}).items():
            self.prove(claim, seen_then)
        for key, value in active.facts.items():
            old = self.observed.get(key)
            self.observed[key] = old + value if isinstance(old, int) and isinstance(value, int) else value
        for notify in self.on_fault:
            notify()
        return active

    async def undo(self, active: ActiveFault) -> None:
        """Collect the proof of a fault, undo the fault, and remove it from the list. Raises FaultError if that fails;
        the fault then stays on the list."""
        if active not in self.active:
            return
        fault = REGISTRY[active.entry.injection.fault]
        try:
            proof = dict(await fault.proof(self.cluster, active.entry.injection))
        except FaultError as error:
            # The fault reports that it ended early, so it must not count as a fault that lasted.
            proof = {"bit": False, "failed": str(error)}
        except QuarterdeckError as error:
            proof = {"unknown": str(error)}
        if fault.pods_leave == "some":
            self.changes = self.pod_changes()  # compared before some of the pods are deleted
        if self.census is not None and fault.pods_leave == "victims":
            self.census.leave(active.entry.injection.victims)
        if self.load is not None and self.load.fleet is not None:
            self.mark("healing", id=active.entry.id)
        await undo_entry(self.cluster, active.entry)
        self._mark_restore()
        self.last_heal_s = self.now_s()
        if active in self.active:
            self.active.remove(active)
        self.mark("healed", id=active.entry.id, fault=fault.name, proof={**active.facts, **proof})

    def _mark_restore(self) -> None:
        if (restored := self.cluster.restored) is not None:
            self.mark("restored", **restored, snapshot_began_ns=self.observed.get("snapshot_began_ns", 0))
            self.cluster.restored = None

    def pod_changes(self) -> dict[str, Any]:
        """Compare the current pods with those at the beginning, except pods that had a reason to go."""
        if self.changes or self.census is None:
            return self.changes
        return self.census.changes(self.excused)

    async def undo_all(self) -> None:
        """Undo all faults of this trial, the newest first. If some fail, raise the first error after the others are
        undone."""
        failures: list[QuarterdeckError] = []
        for active in reversed(list(self.active)):
            try:
                await self.undo(active)
            except QuarterdeckError as error:
                failures.append(error)
        if failures:
            raise failures[0]

    # -- waits -------------------------------------------------------------------------------------------------------

    async def until(self, holds: Callable[[], bool | Awaitable[bool]], within_s: float, what: str) -> float:
        """Wait until a condition holds; return the seconds that it took.

        Raises:
            DeviationError: the condition did not hold within the time.
        """
        began_s = self.now_s()
        while True:
            found = holds()
            if found if isinstance(found, bool) else await found:
                return self.now_s() - began_s
            if self.now_s() - began_s > within_s:
                raise DeviationError(f"not within {within_s:g} s: {what}")
            if self.load is not None:
                self.load.check()
            await self.cluster.clock.sleep(POLL_S)


async def undo_entry(cluster: TestCluster, entry: Entry) -> None:
    """Undo one fault, beginning with its last step, and remove it from the list. Any process can do this.

    Raises:
        FaultError: the fault could not be undone; it stays on the list.
        ConfigError: this program does not know the fault.
    """
    for undo in reversed(entry.injection.undo):
        try:
            await fault_named(undo.fault).undo(cluster, undo)
        except FaultError, ConfigError:
            raise
        except (QuarterdeckError, OSError) as error:
            raise FaultError(f"{entry.injection.says}: undoing failed: {error}") from error
    cluster.undo.remove(entry)


def fault_arguments() -> dict[str, Mapping[str, Parameter]]:
    """Return action -> argument -> declaration, for all faults."""
    return {
        name.replace("-", "_"): {**(COMMON if fault.target else {"for_s": COMMON["for_s"]}), **fault.params}
        for name, fault in REGISTRY.items()
    }


# -- pods at the beginning of a trial ----------------------------------------------------------------------------------


class PodCensus:
    """The pods that existed at the beginning of a trial. Pods that were created later are only counted after a call of
    :meth:`include`."""

    def __init__(self, cluster: TestCluster) -> None:
        self._cluster = cluster
        self._pods: list[ObservedPod] = list(cluster.pods.views())
        self._processes: dict[str, Sequence[int]] = dict(cluster.driver.pod_processes())
        self._containers: dict[str, Mapping[str, int]] = dict(cluster.driver.pod_containers())
        #: (pod name, container) -> how often the container was killed.
        self._killed: Counter[tuple[str, str]] = Counter()
        #: Changes of pods that have left as planned, counted when they left.
        self._left: Counter[str] = Counter()

    def on(self, nodes: Collection[str]) -> int:
        """Count the pods that were on these nodes."""
        return sum(1 for pod in self._pods if pod.node in nodes)

    def include(self, victims: Sequence[str]) -> None:
        """Start counting the pods to which these victims belong, if the victims are containers and the pods are not
        counted yet. The other containers of those pods have no reason to stop."""
        names, known = {pod for pod, _ in _containers(victims)}, {pod.uid for pod in self._pods}
        for pod in self._cluster.pods.views():
            if pod.name in names and pod.uid not in known:
                self._pods.append(pod)
                self._processes[pod.uid] = self._cluster.driver.pod_processes().get(pod.uid, ())
                self._containers[pod.uid] = self._cluster.driver.pod_containers().get(pod.uid, {})

    def killed(self, victims: Sequence[str]) -> None:
        """Count one more kill for each victim that is a container."""
        self._killed.update(_containers(victims))

    def leave(self, pods: Sequence[str]) -> None:
        """Stop counting pods (``pod/NAME``) that are about to leave as planned. Their changes until now are kept."""
        going = [pod for pod in self._pods if f"pod/{pod.name}" in pods]
        self._left.update(self._compared(going, ()))
        self._pods = [pod for pod in self._pods if pod not in going]

    def changes(self, excused: Collection[str]) -> dict[str, Any]:
        """Count the changes of pods that had no reason to stop. ``excused`` has nodes, ``pod/NAME``, or ``*`` for all
        pods."""
        found = self._compared(self._pods, excused)
        if self._killed:
            found["containers_killed"] = self._killed.total()
        return {name: count + self._left[name] for name, count in found.items()}

    def _compared(self, pods: Sequence[ObservedPod], excused: Collection[str]) -> dict[str, int]:
        gone = {pod.uid for pod in pods if "*" in excused or pod.node in excused or f"pod/{pod.name}" in excused}
        found = compare(pods, self._cluster.pods.views(), excused=gone, killed=self._killed)
        now = self._cluster.driver.pod_processes()
        mine = [pod for pod in pods if pod.uid not in gone]
        ended = sum(1 for pod in mine if not self._spared(pod) <= set(now.get(pod.uid, ())))
        return {
            "pods_watched": found.watched,
            "pods_restarted": found.restarted,
            "pods_replaced_without_need": found.replaced,
            "processes_ended": ended,
            "pods_excused": len(gone),
            "containers_restarts_expected": found.expected,
            "containers_restarts_seen": found.seen,
        }

    def started_again(self) -> bool:
        """Report whether the API shows the restart of every killed container."""
        found = compare(self._pods, self._cluster.pods.views(), killed=self._killed)
        return found.seen >= found.expected

    def _spared(self, pod: ObservedPod) -> set[int]:
        """Return the process groups that the pod had, without those of killed containers."""
        containers = self._containers.get(pod.uid, {})
        lost = {group for name, group in containers.items() if self._killed[pod.name, name]}
        return set(self._processes.get(pod.uid, ())) - lost


def _containers(victims: Sequence[str]) -> list[tuple[str, str]]:
    """Return (pod name, container) for each ``container/POD/NAME``."""
    return [(parts[1], parts[2]) for parts in (v.split("/") for v in victims if v.startswith("container/"))]
