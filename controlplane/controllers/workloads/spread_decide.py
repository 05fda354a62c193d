"""Choose the pods that a shrinking workload deletes, so that the others stay spread. All functions are pure.

Kubernetes ignores topology spread constraints when it shrinks a workload, and can empty a zone. Here, each pod is taken
from the fullest domains, and the next choice counts it as gone. The pods that a constraint selects count as they do in
the scheduler, so the pods of other ReplicaSets count during a rollout.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

from controlplane.base.event_loop.cooperative import Parts
from controlplane.kube.labels import Labels, compile_spread_selector
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodTemplateSpec, TopologySpreadConstraint

__all__ = ["NO_SURROUNDINGS", "Surroundings", "keep_spread"]

#: A node's value of the topology key of each constraint, or None if the node lacks that label.
_Place = tuple[str | None, ...]
#: The pods of each place that may be deleted, each with its position in the order of deletion.
_Candidates = dict[_Place, deque[tuple[int, Pod]]]


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The other pods and the nodes around a workload.

    Attributes:
        pods_with: the active pods of the workload's namespace. It may leave out those that lack the given labels.
        node_labels: the labels of the named node.
    """

    pods_with: Callable[[Labels], Iterable[Pod]]
    node_labels: Callable[[str], Labels]


NO_SURROUNDINGS = Surroundings(lambda _labels: (), lambda _node: {})


@dataclass(frozen=True, slots=True)
class _Spread:
    """A constraint, and the number of its pods in each domain."""

    max_skew: int
    is_hard: bool
    pods: Counter[str | None]


def keep_spread(
    order: Sequence[Pod], count: int, cost: Callable[[Pod], object], template: PodTemplateSpec, around: Surroundings
) -> Parts[list[Pod]]:
    """Choose ``count`` pods to delete. Yields after each small step, so that other tasks can run.

    Args:
        order: the workload's pods, sorted by ``cost`` first. The order decides if the constraints do not.
        count: the number of pods to delete.
        cost: what the deletion of a pod costs. The constraints choose only among pods of equal cost.
        template: the template of the workload, with its constraints.
        around: the other pods and the nodes.
    """
    labels = template.metadata.labels
    rules = [one for one in template.spec.topologySpreadConstraints if compile_spread_selector(one, labels)(labels)]
    if not rules or not 0 < count < len(order):
        return list(order[:count])
    spreads = []
    for rule in rules:
        spread = yield from _count(rule, labels, around)
        spreads.append(spread)
    chosen: list[Pod] = []
    for _, equal in groupby(order, cost):
        places: _Candidates = defaultdict(deque)
        for rank, pod in enumerate(equal):
            yield
            node = around.node_labels(pod.spec.nodeName)
            places[tuple(node.get(rule.topologyKey) for rule in rules)].append((rank, pod))
        chosen += yield from _take(places, min(count - len(chosen), sum(map(len, places.values()))), spreads)
        if len(chosen) == count:
            break
    return chosen


def _take(places: _Candidates, count: int, spreads: Sequence[_Spread]) -> Parts[list[Pod]]:
    """Take pods from the fullest places. With several constraints, an early choice may prove wrong, so each choice is
    then undone and made a second time."""
    taken: deque[tuple[_Place, tuple[int, Pod]]] = deque()
    for _ in range(count if len(spreads) == 1 else 2 * count):
        if len(taken) == count:
            place, candidate = taken.popleft()
            places[place].appendleft(candidate)
            _add(spreads, place, 1)
        place = yield from _fullest(places, spreads)
        taken.append((place, places[place].popleft()))
        _add(spreads, place, -1)
    return [pod for _, (_, pod) in taken]


def _add(spreads: Sequence[_Spread], place: _Place, pods: int) -> None:
    for spread, domain in zip(spreads, place, strict=True):
        if domain is not None:
            spread.pods[domain] += pods


def _count(rule: TopologySpreadConstraint, labels: Labels, around: Surroundings) -> Parts[_Spread]:
    matches = compile_spread_selector(rule, labels)
    pods: Counter[str | None] = Counter()
    for pod in around.pods_with(rule.labelSelector.matchLabels):
        yield
        domain = around.node_labels(pod.spec.nodeName).get(rule.topologyKey)
        if domain is not None and matches(pod.metadata.labels):
            pods[domain] += 1
    return _Spread(rule.maxSkew or 1, rule.whenUnsatisfiable != "ScheduleAnyway", pods)


def _fullest(places: _Candidates, spreads: Sequence[_Spread]) -> Parts[_Place]:
    """The place that can best spare a pod. A violation of a hard constraint counts first, then that of a soft one, and
    then the distance from the fullest domains."""
    most = [max(spread.pods.values(), default=0) for spread in spreads]
    harms: dict[_Place, tuple[int, ...]] = {}
    for place, pods in places.items():
        yield
        hard = 0
        soft = 0
        skews = 0
        for spread, fullest, domain in zip(spreads, most, place, strict=True):
            skew = 0 if domain is None else fullest - (spread.pods[domain] - 1)
            skews += skew
            if spread.is_hard:
                hard += max(0, skew - spread.max_skew)
            else:
                soft += max(0, skew - spread.max_skew)
        if pods:
            harms[place] = hard, soft, skews, pods[0][0]
    return min(harms, key=harms.__getitem__)
