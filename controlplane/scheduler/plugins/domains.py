"""Count pods in topology domains.

A domain is the set of nodes with the same value of a topology label. Nodes without the label belong to no domain.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice

from controlplane.kube.labels import Labels
from controlplane.scheduler.nodesets import Planes, counted, levels, plus
from controlplane.scheduler.snapshot import Group, LabelIndex, Snapshot

__all__ = ["Census", "by_pods", "domains_of", "matches_nothing", "with_pods"]

_NO_DOMAINS = LabelIndex()


def matches_nothing(labels: Labels) -> bool:
    """The predicate of a missing selector."""
    return False


class Census:
    """Count the pods on every node that match a predicate."""

    def __init__(self, covers: Callable[[Group, Mapping[str, Labels]], bool]) -> None:
        self._covers = covers
        self._groups: list[Group] = []
        self._seen = 0

    def take(self, snapshot: Snapshot) -> Planes:
        """Count the matching pods in the snapshot. Only new groups are checked against the predicate; this relies on
        the insertion order of dicts."""
        if len(snapshot.groups) > self._seen:
            new = islice(snapshot.groups, self._seen, None)
            self._groups.extend(group for group in new if self._covers(group, snapshot.namespaces))
            self._seen = len(snapshot.groups)
        total: Planes = ()
        for group in self._groups:
            total = plus(total, snapshot.groups.get(group, ()))
        return total


def domains_of(snapshot: Snapshot, topology_key: str) -> LabelIndex:
    """The domains of a topology key."""
    return snapshot.labels.get(topology_key) or _NO_DOMAINS


def with_pods(domains: LabelIndex, pods: Planes) -> int:
    """The nodes whose domain contains any of these pods."""
    there = counted(pods) & domains.nodes
    if not there or domains.one_each:
        return there
    found = 0
    for nodes in domains.values.values():
        if nodes & there:
            found |= nodes
    return found


def by_pods(domains: LabelIndex, pods: Planes) -> dict[int, int]:
    """Group nodes by the number of these pods in their domain. Nodes without a domain are omitted."""
    if domains.one_each:
        return levels(pods, domains.nodes)
    found: dict[int, int] = {}
    for nodes in domains.values.values():
        count = sum((plane & nodes).bit_count() << digit for digit, plane in enumerate(pods))
        found[count] = found.get(count, 0) | nodes
    return found
