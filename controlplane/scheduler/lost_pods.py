"""The lost pods (``kube.pod_mobility``) that the scheduler knows.

A lost pod counts only while its node serves, so its anti-affinity blocks no replacement. Its replacement preempts no
pod, because the suspicion may be wrong.
"""

from __future__ import annotations

from collections import Counter

from controlplane.kube.objects import pod_is_finished
from controlplane.kube.pod_mobility import is_lost
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["LostPods"]


class LostPods:
    def __init__(self) -> None:
        self._by_node: dict[str, dict[str, Pod]] = {}
        self._by_controller: Counter[str] = Counter()

    def add_if_lost(self, pod: Pod) -> bool:
        """Remember a pod if it is lost, and return whether it is."""
        if not is_lost(pod) or pod_is_finished(pod):
            return False
        self._by_node.setdefault(pod.spec.nodeName, {})[pod.metadata.uid] = pod
        self._by_controller.update(_controllers(pod))
        return True

    def discard(self, pod: Pod) -> bool:
        """Forget a pod, and return whether it was lost."""
        known = self._by_node.get(pod.spec.nodeName, {}).pop(pod.metadata.uid, None)
        if known is None:
            return False
        if not self._by_node[pod.spec.nodeName]:
            del self._by_node[pod.spec.nodeName]
        for uid in _controllers(known):
            self._by_controller[uid] -= 1
            if not self._by_controller[uid]:
                del self._by_controller[uid]
        return True

    def on_node(self, name: str) -> list[Pod]:
        return list(self._by_node.get(name, {}).values())

    def has_any_of(self, controller_uid: str) -> bool:
        """Whether this controller has a lost pod."""
        return controller_uid in self._by_controller


def _controllers(pod: Pod) -> list[str]:
    return [owner.uid for owner in pod.metadata.ownerReferences if owner.controller]
