"""Finds the pods of an autoscaler's target, and the other autoscalers that control the same pods."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from controlplane.client.caches import Cache
from controlplane.controllers.indexes import BY_LABEL, label_key
from controlplane.kube.objects import split_key
from controlplane.kube.selector_text import LabelTest, label_requirements, parse_label_selector
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["TargetSelectors"]


class _Selector(NamedTuple):
    """``labels`` has the index keys of the labels that every selected pod has. ``group`` is the key under which the
    selector is found: one of ``labels``, or the namespace if there is none."""

    matches: LabelTest
    labels: list[str]
    group: str


class TargetSelectors:
    """The selector of each autoscaler's target, by the key of the autoscaler."""

    def __init__(self, pods: Cache[Pod]) -> None:
        self._pods = pods
        self._selectors: dict[str, _Selector] = {}
        self._groups: dict[str, set[str]] = {}

    def put(self, key: str, text: str) -> None:
        """Set the selector of an autoscaler. Raises ApiError if it is malformed."""
        self.remove(key)
        namespace, _ = split_key(key)
        equalities = (one for one in label_requirements(text) if one.operator == "=")
        labels = [label_key(namespace, one.key, *one.values) for one in equalities]
        group = min(labels, key=lambda label: len(self._groups.get(label, ())), default=namespace)
        self._selectors[key] = _Selector(parse_label_selector(text), labels, group)
        self._groups.setdefault(group, set()).add(key)

    def remove(self, key: str) -> None:
        if (selector := self._selectors.pop(key, None)) is not None:
            self._groups[selector.group].remove(key)
            if not self._groups[selector.group]:
                del self._groups[selector.group]

    def pods_of(self, key: str) -> list[Pod]:
        """Return the pods that the target of an autoscaler selects, sorted by name."""
        selector, (namespace, _) = self._selectors[key], split_key(key)
        found = min((self._pods.by_index(BY_LABEL, label) for label in selector.labels), key=len, default=None)
        pods = (pod for pod in (self._pods.list() if found is None else found) if pod.metadata.namespace == namespace)
        return sorted((pod for pod in pods if selector.matches(pod.metadata.labels)), key=lambda pod: pod.metadata.name)

    def controlling(self, pods: Iterable[Pod]) -> list[str]:
        """Return the sorted keys of the autoscalers whose targets select one of these pods."""
        found: set[str] = set()
        for pod in pods:
            namespace, labels = pod.metadata.namespace, pod.metadata.labels
            for group in (namespace, *(label_key(namespace, *label) for label in labels.items())):
                others = self._groups.get(group, set()) - found
                found.update(key for key in others if self._selectors[key].matches(labels))
        return sorted(found)
