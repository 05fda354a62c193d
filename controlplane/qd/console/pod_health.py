"""Judges which pods can serve. The Ready condition alone is not enough: it stays True for a while after a node has
failed, and a crashing container without a readiness probe is Ready for a moment in each run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from controlplane.api.columns import pod_status
from controlplane.diagnosis.workload import needs_attention, trouble_of
from controlplane.kube.objects import node_relays, pod_is_finished, pod_is_ready, queue_key
from controlplane.kube.pod_mobility import lost_mark
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.console.rows import BAD, GOOD, IDLE, UNSURE

__all__ = ["PodHealth"]


class PodHealth:
    """The states of all pods at one time.

    Attributes:
        states: NAMESPACE/NAME → the state of the pod's row. A pod that starts or ends is ``UNSURE``.
    """

    def __init__(self, pods: Sequence[Pod], nodes: Sequence[Node], now_ms: int) -> None:
        self.now_ms = now_ms
        self._lost_nodes = {node.metadata.name for node in nodes if not node_relays(node)}
        self.states: dict[str, str] = {}
        self._owned: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
        for pod in pods:
            self.states[queue_key(pod)] = state = self._state(pod)
            if not pod_is_finished(pod) and lost_mark(pod) is None:
                self._owned[pod.metadata.namespace, *_workload_of(pod)].append(state)

    def of_workload(self, namespace: str, kind: str, name: str) -> Sequence[str]:
        """The states of the unfinished pods of a workload, without those that are marked as lost."""
        return self._owned.get((namespace, kind, name), ())

    def says(self, pod: Pod) -> str:
        """The state of a pod in a word or two."""
        if self._is_lost(pod):
            return "node is down"
        state, status = self.states[queue_key(pod)], pod_status(pod)
        if state == BAD:
            return trouble_of(pod, self.now_ms)
        return "ready" if state == GOOD else "not ready" if status == "Running" else status

    def _is_lost(self, pod: Pod) -> bool:
        return pod.spec.nodeName in self._lost_nodes and not pod_is_finished(pod)

    def _state(self, pod: Pod) -> str:
        if self._is_lost(pod) or needs_attention(pod, self.now_ms):
            return BAD
        if pod_is_finished(pod):
            return IDLE
        return GOOD if pod_is_ready(pod) and not pod.metadata.HasField("deletionTimestamp") else UNSURE


def _workload_of(pod: Pod) -> tuple[str, str]:
    """The kind and name of a pod's workload. A Deployment appends the hash of its template to the names of its
    ReplicaSets."""
    owner = next((one for one in pod.metadata.ownerReferences if one.controller), None)
    if owner is None:
        return "", ""
    if owner.kind == "ReplicaSet" and (suffix := pod.metadata.labels.get("pod-template-hash")):
        return "Deployment", owner.name.removesuffix(f"-{suffix}")
    return owner.kind, owner.name
