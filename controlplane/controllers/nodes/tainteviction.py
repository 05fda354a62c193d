"""The taint eviction controller. It deletes pods from a node with a ``NoExecute`` taint when they do not tolerate the
taint, or no longer do.

The node lifecycle controller deletes the pods of silent agents, because no agent there can stop them.
``tolerationSeconds`` is measured with the monotonic clock of this process, from the moment when it first saw the pod
together with the taint. A new leader starts counting again.

Pods stay for 300 s on a node that is not ready but whose agent is heard, because new pods get a toleration for that
time. Pods from earlier releases have no such toleration, but are treated in the same way. If the node's disk has
failed, the pods that would leave a dead node at once leave after some seconds. But a disk that only hangs may recover,
so it keeps the pods with an ``emptyDir``, whose files an eviction would delete.

Pods also stay for 300 s on a node whose kubelet is unreachable, as in Kubernetes. The default toleration of 0 s for
that taint is meant for agents.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from typing import Final

from controlplane.base.failure_timings import BAD_DISK_EVICTION_S
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_NODE
from controlplane.controllers.nodes.nodelifecycle_decide import NOT_READY_TAINT, UNREACHABLE_TAINT, stays_s
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import (
    HUNG_DISK,
    OUT_OF_SERVICE,
    node_has_bad_disk,
    node_is_silent,
    node_is_suspect,
    pod_is_finished,
)
from controlplane.kube.tolerations import FAILED_NODE_S, TaintKey, patient_toleration_s
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Disruption

__all__ = ["TaintEviction"]

log = logging.getLogger("quarterdeck.tainteviction")

_DISRUPTION: Final = Disruption(
    reason="DeletionByTaintManager", message="Taint manager: deleting due to NoExecute taint"
)


class TaintEviction(Controller):
    """Evict pods from tainted nodes. The keys are node names."""

    name = "tainteviction"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._nodes = env.caches.of(Node)
        self._pods = env.caches.of(Pod)
        #: Node -> (pod uid, taint) -> the time when this process first saw them together.
        self._since: dict[str, dict[tuple[str, TaintKey], float]] = {}
        self._nodes.on_change(self._node_changed)
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return [node.metadata.name for node in self._nodes.list() if _driving(node)]

    def on_lead(self) -> None:
        self._since.clear()

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        node = old if new is None else new
        if node is not None and (_driving(old) != _driving(new) or node_has_bad_disk(node)):
            self.enqueue(node.metadata.name)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if new is None or not new.spec.nodeName or (old is not None and old.spec == new.spec):
            return
        if _driving(self._nodes.get(new.spec.nodeName)):
            self.enqueue(new.spec.nodeName)

    async def reconcile(self, key: str) -> float | None:
        now_s = self.env.clock.monotonic()
        before = self._since.pop(key, {})
        taints = _driving(self._nodes.get(key))
        if not taints:
            return None
        since = self._since[key] = {}
        doomed: list[Pod] = []
        next_s = math.inf
        keeps_finished = all(taint[0] != OUT_OF_SERVICE for taint in taints)  # users may want to read their logs
        for pod in self._pods.by_index(BY_NODE, key):
            if (keeps_finished and pod_is_finished(pod)) or pod.metadata.HasField("deletionTimestamp"):
                continue
            left_s = math.inf
            for taint in taints:
                together = (pod.metadata.uid, taint)
                since[together] = before.get(together, now_s)
                left_s = min(left_s, since[together] + self._stays_s(pod, taint) - now_s)
            if left_s <= 0:
                doomed.append(pod)
            else:
                next_s = min(next_s, left_s)
        await asyncio.gather(*(self._evict(pod) for pod in doomed))
        return None if next_s == math.inf else next_s

    def _stays_s(self, pod: Pod, taint: TaintKey) -> float:
        tolerated_s, node = patient_toleration_s(pod.spec.tolerations, taint), self._nodes.get(pod.spec.nodeName)
        if node is None or (taint[0], taint[2]) != NOT_READY_TAINT or not node_has_bad_disk(node):
            return tolerated_s
        only_hangs = any(HUNG_DISK in one.message for one in node.status.conditions if one.type == "Ready")
        if only_hangs and any(volume.volumeSource.HasField("emptyDir") for volume in pod.spec.volumes):
            return tolerated_s
        others = (one for one in self._nodes.list() if one is not node)
        is_stateless = not stays_s(pod, lambda _: any(selects_node(pod.spec, one) for one in others))
        return BAD_DISK_EVICTION_S if is_stateless and tolerated_s == FAILED_NODE_S else tolerated_s

    async def _evict(self, pod: Pod) -> None:
        meta = pod.metadata
        if not await self.env.client.discard(Pod, meta, disruption=_DISRUPTION):
            return
        log.info("event=pod_evicted pod=%s/%s node=%s reason=taint", meta.namespace, meta.name, pod.spec.nodeName)
        why = f"node {pod.spec.nodeName} has a NoExecute taint that the pod does not tolerate, or no longer tolerates"
        self.env.events.event(pod, "Normal", "TaintManagerEviction", f"Deleted pod {meta.name}: {why}")


def _driving(node: Node | None) -> list[TaintKey]:
    """The taints that evict pods. The taint ``unreachable`` counts only while a kubelet is silent. The node lifecycle
    controller handles silent agents, and a node that has returned keeps the taint until the next write."""
    if node is None or not node.spec.taints:
        return []
    taints = [(taint.key, taint.value, taint.effect) for taint in node.spec.taints]
    is_silent_kubelet = node_is_silent(node) and not node_is_suspect(node)
    return [t for t in taints if t[2] == "NoExecute" and (is_silent_kubelet or (t[0], t[2]) != UNREACHABLE_TAINT)]
