"""The nodes and the pods on them at one moment, in the form that the plugins read.

The properties of nodes are stored as sets of rows, and as numbers for every row (``nodesets``). These are labels, the
facts that the plugins give, free amounts, and the number of pods in each *group* (same namespace, labels and
controller).

A :class:`Snapshot` shares the data that only changes of nodes affect, and copies the data that placing a pod affects.
It must be used synchronously, before an event can change a node.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeVar

from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodAffinityTerm
from controlplane.scheduler.nodesets import FreeAmounts, Planes, add, counted, take_one
from controlplane.scheduler.resources import CPU, MEMORY, PODS, pod_requests, scoring_requests

__all__ = [
    "FULL",
    "AntiTerm",
    "Group",
    "HostPort",
    "LabelIndex",
    "Loads",
    "PodFacts",
    "Snapshot",
    "load_of",
    "shape_of",
]

#: The load of a node when all of its CPU and all of its memory are used. Each counts for one half.
FULL = 2000

#: (host IP, protocol, port). An empty IP means every address of the host.
HostPort = tuple[str, str, int]

K = TypeVar("K", bound=Hashable)


class Group(NamedTuple):
    """A set of pods that all selectors treat alike."""

    namespace: str
    labels: frozenset[tuple[str, str]]
    controller_uid: str
    #: Whether these pods are terminating. They still use resources, but no longer count for constraints between pods.
    going: bool = False

    @property
    def label_map(self) -> dict[str, str]:
        return dict(self.labels)


#: The pods of a workload share one instance, because its labels take more memory than all other facts of a pod.
_shared_group: Final = lru_cache(maxsize=1_024)(Group)


class AntiTerm(NamedTuple):
    """A required anti-affinity term of placed pods. It keeps matching pods out of their topology domains."""

    namespace: str
    term: bytes  # a serialized PodAffinityTerm


@dataclass(frozen=True, slots=True)
class PodFacts:
    """The data of a pod that affects the table. It is computed once for each pod."""

    uid: str
    requests: Mapping[str, int]
    scoring_cpu: int
    scoring_memory: int
    group: Group
    host_ports: tuple[HostPort, ...]
    anti_terms: tuple[AntiTerm, ...]
    name: str = ""
    priority: int = 0
    #: The keys of its PersistentVolumeClaims.
    claims: tuple[str, ...] = ()

    @staticmethod
    def of(pod: Pod) -> PodFacts:
        """Compute the data of a pod."""
        requests = pod_requests(pod)
        cpu, memory = scoring_requests(pod, requests)
        meta = pod.metadata
        controller = next((ref.uid for ref in meta.ownerReferences if ref.controller), "")
        terms = pod.spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution
        return PodFacts(
            uid=meta.uid,
            requests=requests,
            scoring_cpu=cpu,
            scoring_memory=memory,
            group=_shared_group(
                meta.namespace, frozenset(meta.labels.items()), controller, going=meta.HasField("deletionTimestamp")
            ),
            host_ports=tuple(_host_ports(pod)),
            anti_terms=tuple(AntiTerm(meta.namespace, _term_bytes(t)) for t in terms),
            name=meta.name,
            priority=pod.spec.priority,
            claims=tuple([f"{meta.namespace}/{name}" for name in claims_of(pod)]),
        )


def _term_bytes(term: PodAffinityTerm) -> bytes:
    return term.SerializeToString(deterministic=True)


def _host_ports(pod: Pod) -> Iterable[HostPort]:
    sidecars = [c for c in pod.spec.initContainers if c.restartPolicy == "Always"]
    for container in (*pod.spec.containers, *sidecars):
        for port in container.ports:
            number = port.hostPort or (port.containerPort if pod.spec.hostNetwork else 0)
            if number:
                ip = "" if port.hostIP in ("", "0.0.0.0", "::") else port.hostIP
                yield ip, port.protocol or "TCP", number


class LabelIndex:
    """The nodes that have a label key, and the nodes for each of its values."""

    __slots__ = ("nodes", "values")

    def __init__(self) -> None:
        self.nodes = 0
        self.values: dict[str, int] = {}

    @property
    def one_each(self) -> bool:
        """Whether every node has a different value."""
        return len(self.values) == self.nodes.bit_count()

    def flip(self, value: str, node: int) -> None:
        """Add the value to a node, or remove it if the node has it."""
        self.nodes ^= node
        _flip(self.values, value, node)


def _flip[K: Hashable](sets: dict[K, int], key: K, node: int) -> None:
    """Add the node to the set under ``key``, or remove it if it is in the set. Empty sets are deleted."""
    nodes = sets.get(key, 0) ^ node
    if nodes:
        sets[key] = nodes
    else:
        del sets[key]


#: The size of a node for scoring: how much one thousandth of a core and one byte of memory add to its load.
Shape = tuple[float, float]


def shape_of(amounts: Mapping[str, int]) -> Shape:
    return _load_per_unit(amounts.get(CPU, 0)), _load_per_unit(amounts.get(MEMORY, 0))


def _load_per_unit(total: int) -> float:
    """The load for each unit of a resource. The total is rounded to three digits, so that machines of nearly the same
    size get the same shape. If the total is 0, any usage counts as full."""
    return FULL / 2 / float(f"{total:.3g}") if total > 0 else FULL / 2


def load_of(shape: Shape, cpu: int, memory: int) -> int:
    """The load of a node with this usage, from 0 to ``FULL``. CPU and memory each count for one half."""
    per_cpu, per_memory = shape
    by_cpu, by_memory = int(cpu * per_cpu), int(memory * per_memory)
    return (min(FULL // 2, by_cpu)) + (min(FULL // 2, by_memory))


class Loads:
    """The nodes of one shape, grouped by load."""

    __slots__ = ("nodes", "order")

    def __init__(self) -> None:
        self.nodes: dict[int, int] = {}
        self.order: list[int] = []  # all existing loads in ascending order

    def copy(self) -> Loads:
        made = Loads()
        made.nodes, made.order = self.nodes.copy(), self.order.copy()
        return made

    def flip(self, load: int, node: int) -> None:
        """Add the node to this load, or remove it if it has this load."""
        before = self.nodes.get(load, 0)
        after = before ^ node
        if not before:
            insort(self.order, load)
        if after:
            self.nodes[load] = after
        else:
            del self.nodes[load]
            del self.order[bisect_left(self.order, load)]


@dataclass(slots=True)
class Snapshot:
    """The nodes at one moment. Each plan uses and modifies its own snapshot. Lists are indexed by row, and sets contain
    rows."""

    names: list[str] = field(default_factory=list)
    rows: dict[str, int] = field(default_factory=dict)
    present: int = 0
    #: The nodes that have each of the facts that the plugins give, by the type of the fact.
    facts: dict[type, dict[Any, int]] = field(default_factory=dict)
    labels: dict[str, LabelIndex] = field(default_factory=dict)
    #: Namespace → its labels.
    namespaces: dict[str, Mapping[str, str]] = field(default_factory=dict)
    shapes: list[Shape] = field(default_factory=list)
    #: Free amounts, by resource.
    left: dict[str, FreeAmounts] = field(default_factory=lambda: {PODS: FreeAmounts(0)})
    #: Usage for scoring, by row.
    cpu: list[int] = field(default_factory=list)
    memory: list[int] = field(default_factory=list)
    load: list[int] = field(default_factory=list)
    loads: dict[Shape, Loads] = field(default_factory=dict)
    groups: dict[Group, Planes] = field(default_factory=dict)
    #: Number of pods of each controller, by its uid. Terminating pods are not included.
    controllers: dict[str, Planes] = field(default_factory=dict)
    host_ports: dict[HostPort, Planes] = field(default_factory=dict)
    anti_terms: dict[AntiTerm, Planes] = field(default_factory=dict)
    claims: dict[str, Planes] = field(default_factory=dict)
    #: Number of pods of each priority.
    priorities: dict[int, Planes] = field(default_factory=dict)

    def copy(self) -> Snapshot:
        """A copy in which pods can be placed without changing this snapshot."""
        return replace(
            self,
            left={name: amounts.copy() for name, amounts in self.left.items()},
            cpu=self.cpu.copy(),
            memory=self.memory.copy(),
            load=self.load.copy(),
            loads={shape: loads.copy() for shape, loads in self.loads.items()},
            groups=self.groups.copy(),
            controllers=self.controllers.copy(),
            host_ports=self.host_ports.copy(),
            anti_terms=self.anti_terms.copy(),
            claims=self.claims.copy(),
            priorities=self.priorities.copy(),
        )

    def having(self, fact: Hashable) -> int:
        """The nodes that have this fact."""
        return self.by_fact(type(fact)).get(fact, 0)

    def by_fact(self, kind: type[K]) -> Mapping[K, int]:
        """The nodes that have each fact of this type."""
        return self.facts.get(kind, {})

    def flip_fact(self, fact: Hashable, row: int) -> None:
        """Add the fact to a node, or remove it if the node has it."""
        _flip(self.facts.setdefault(type(fact), {}), fact, 1 << row)

    @property
    def node_count(self) -> int:
        return len(self.rows)

    def place(self, pod: PodFacts, row: int) -> None:
        """Count a pod on a node."""
        self._count(pod, row, 1)

    def remove(self, pod: PodFacts, row: int) -> None:
        """Stop counting a pod on a node."""
        self._count(pod, row, -1)

    def terminate(self, old: PodFacts, new: PodFacts, row: int) -> None:
        """Replace a running pod by its terminating copy."""
        _tally(self.groups, old.group, 1 << row, -1)
        _tally(self.groups, new.group, 1 << row, 1)
        if old.group.controller_uid:
            _tally(self.controllers, old.group.controller_uid, 1 << row, -1)

    def _count(self, pod: PodFacts, row: int, sign: int) -> None:
        for name, amount in pod.requests.items():
            self.amounts(name).change(row, -sign * amount)
        self.left[PODS].change(row, -sign)
        self.cpu[row] += sign * pod.scoring_cpu
        self.memory[row] += sign * pod.scoring_memory
        node = 1 << row
        self._weigh(row, node)
        _tally(self.groups, pod.group, node, sign)
        if pod.group.controller_uid and not pod.group.going:
            _tally(self.controllers, pod.group.controller_uid, node, sign)
        for port in pod.host_ports:
            _tally(self.host_ports, port, node, sign)
        for term in pod.anti_terms:
            _tally(self.anti_terms, term, node, sign)
        for claim in pod.claims:
            _tally(self.claims, claim, node, sign)
        _tally(self.priorities, pod.priority, node, sign)

    def _weigh(self, row: int, node: int) -> None:
        shape = self.shapes[row]
        load = load_of(shape, self.cpu[row], self.memory[row])
        if load != self.load[row]:
            loads = self.loads[shape]
            loads.flip(self.load[row], node)
            loads.flip(load, node)
            self.load[row] = load

    def with_lower(self, priority: int) -> int:
        """Nodes that run a pod of lower priority."""
        nodes = 0
        for other, pods in self.priorities.items():
            if other < priority:
                nodes |= counted(pods)
        return nodes

    def amounts(self, resource: str) -> FreeAmounts:
        """The free amounts of a resource. They are 0 everywhere if no node has the resource."""
        amounts = self.left.get(resource)
        if amounts is None:
            amounts = self.left[resource] = FreeAmounts(len(self.names))
        return amounts

    def reshape(self, row: int, shape: Shape | None) -> None:
        """Set the shape of a node, or remove the node from all loads if ``shape`` is None."""
        node = 1 << row
        if self.present & node:
            loads = self.loads[self.shapes[row]]
            loads.flip(self.load[row], node)
            if not loads.order:
                del self.loads[self.shapes[row]]
        if shape is not None:
            self.shapes[row] = shape
            self.load[row] = load_of(shape, self.cpu[row], self.memory[row])
            self.loads.setdefault(shape, Loads()).flip(self.load[row], node)


def _tally[K: Hashable](counts: dict[K, Planes], key: K, node: int, sign: int) -> None:
    numbers = add(counts.get(key, ()), node) if sign > 0 else take_one(counts[key], node)
    if numbers:
        counts[key] = numbers
    else:
        del counts[key]
