"""The taint eviction controller. It deletes pods from a node with a ``NoExecute`` taint when they do not tolerate the
taint, or no longer do.

The node lifecycle controller deletes the pods of silent agents, because no agent there can stop them.
``tolerationSeconds`` is measured with the monotonic clock of this process, from the moment when a manager first saw the
pod together with the taint. The next manager finds that moment in the Node (``taint_times``).

Pods stay for 300 s on a node that is not ready but whose agent is heard, because new pods get a toleration for that
time. Pods from earlier releases have no such toleration, but are treated in the same way. If the node's disk has
failed, the pods that are replaced at once on a dead node are marked as lost after some seconds. They stay for the 300 s
too, because the disk may recover.

Pods also stay for 300 s on a node whose kubelet is unreachable, as in Kubernetes. The default toleration of 0 s for
that taint is meant for agents.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable, Sequence
from typing import Final

from controlplane.base.timing.default_timeouts import BAD_DISK_EVICTION_S
from controlplane.client.interface import ApiError, FencedError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_NODE
from controlplane.controllers.nodes.nodelifecycle_decide import NOT_READY_TAINT, UNREACHABLE_TAINT, given_up_after_s
from controlplane.controllers.nodes.taint_times import (
    TAINTED_SINCE,
    Together,
    encode_times,
    stored_times,
    together,
    unreachable_entry,
)
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import (
    OUT_OF_SERVICE,
    node_has_bad_disk,
    node_is_silent,
    node_is_suspect,
    pod_is_finished,
)
from controlplane.kube.pod_mobility import is_interchangeable, lost_mark, with_lost_mark
from controlplane.kube.tolerations import FAILED_NODE_S, TaintKey, patient_toleration_s, tolerates_node
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Taint
from controlplane.pb.quarterdeck.v1.api_pb2 import Disruption

__all__ = ["TaintEviction"]

log = logging.getLogger("quarterdeck.tainteviction")

_RETRY_S: Final = 2.0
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
        #: Node -> a taint and a pod -> the monotonic time when a manager first saw them together.
        self._since: dict[str, dict[Together, float]] = {}
        self._nodes.on_change(self._node_changed)
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return [node.metadata.name for node in self._nodes.list() if any(_concerns(node))]

    def on_lead(self) -> None:
        self._since.clear()

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        node = old if new is None else new
        if node is not None and (_concerns(old) != _concerns(new) or node_has_bad_disk(node)):
            self.enqueue(node.metadata.name)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if new is None or not new.spec.nodeName or (old is not None and old.spec == new.spec):
            return
        if _driving(self._nodes.get(new.spec.nodeName)):
            self.enqueue(new.spec.nodeName)

    async def reconcile(self, key: str) -> float | None:
        now_s = self.env.clock.monotonic()
        before = self._since.pop(key, None)
        node = self._nodes.get(key)
        if node is None or not any(_concerns(node)):
            return None
        taints = _driving(node)
        if before is None:  # later in the term, the annotation may describe a taint that was removed and added again
            before = {entry: now_s - self.time.age_s(at_s) for entry, at_s in stored_times(node).items()}
        since = self._since[key] = {}
        running: list[Together] = []
        doomed: list[Pod] = []
        lost: list[Pod] = []
        next_s = math.inf
        keeps_finished = all(taint.key != OUT_OF_SERVICE for taint in taints)  # users may want to read their logs
        for pod in self._pods.by_index(BY_NODE, key):
            if (keeps_finished and pod_is_finished(pod)) or pod.metadata.HasField("deletionTimestamp"):
                continue
            left_s = math.inf
            until_lost_s = math.inf
            for taint in taints:
                entry = together(taint, pod)
                since[entry] = before.get(entry, now_s)
                tolerated_s = patient_toleration_s(pod.spec.tolerations, _key_of(taint))
                if 0 < tolerated_s < math.inf:
                    running.append(entry)
                left_s = min(left_s, since[entry] + tolerated_s - now_s)
                if self._is_replaced_early(pod, _key_of(taint)):
                    until_lost_s = since[entry] + BAD_DISK_EVICTION_S - now_s
            if left_s <= 0:
                doomed.append(pod)
            elif until_lost_s <= 0:
                lost.append(pod)
                next_s = min(next_s, left_s)
            else:
                next_s = min(next_s, left_s, until_lost_s)
        if self._pods.by_index(BY_NODE, key) and (own := unreachable_entry(node)):
            running.append(own)
        storing = self._store_times(node, running)
        is_stored, *_ = await asyncio.gather(storing, *map(self._evict, doomed), *map(self._mark_lost, lost))
        if not is_stored:
            next_s = min(next_s, _RETRY_S)
        return None if next_s == math.inf else next_s

    async def _store_times(self, node: Node, running: Sequence[Together]) -> bool:
        """Write the annotation if it lacks a running toleration, or names a taint that has none. Returns False if that
        failed, which must not delay an eviction."""
        stored = stored_times(node)
        if stored.keys() >= set(running) and {taint for taint, _ in stored} == {taint for taint, _ in running}:
            return True
        now_s = self.time.now_s()
        text = encode_times({entry: stored.get(entry, now_s) for entry in running})
        try:
            await self.env.client.patch(Node, node.metadata.name, {"metadata": {"annotations": {TAINTED_SINCE: text}}})
        except FencedError:
            raise
        except ApiError as error:
            log.info("event=taint_times_not_stored node=%s reason=%s", node.metadata.name, error)
            return False
        return True

    def _is_replaced_early(self, pod: Pod, taint: TaintKey) -> bool:
        """Whether the pod is on a failed disk, and a replacement would run on another node."""
        node = self._nodes.get(pod.spec.nodeName)
        if node is None or (taint[0], taint[2]) != NOT_READY_TAINT or not node_has_bad_disk(node):
            return False
        if lost_mark(pod) is not None or not is_interchangeable(pod) or tolerates_node(pod.spec.tolerations, node):
            return False
        others = (one for one in self._nodes.list() if one is not node)
        is_stateless = not given_up_after_s(pod, lambda _: any(selects_node(pod.spec, one) for one in others))
        return is_stateless and patient_toleration_s(pod.spec.tolerations, taint) == FAILED_NODE_S

    async def _mark_lost(self, pod: Pod) -> None:
        """The pod stays ready, so that it gets traffic while its Service has no other. Raises ApiError."""
        lost = with_lost_mark(pod, "DiskFailed", self.env.clock.wall_ms())
        await self.env.client.update_status(lost)
        log.info("event=pod_lost pod=%s/%s node=%s", pod.metadata.namespace, pod.metadata.name, pod.spec.nodeName)
        self.env.events.event(pod, "Warning", "PodLost", lost.status.conditions[-1].message)

    async def _evict(self, pod: Pod) -> None:
        meta = pod.metadata
        if not await self.env.client.discard(Pod, meta, disruption=_DISRUPTION):
            return
        log.info("event=pod_evicted pod=%s/%s node=%s reason=taint", meta.namespace, meta.name, pod.spec.nodeName)
        why = f"node {pod.spec.nodeName} has a NoExecute taint that the pod does not tolerate, or no longer tolerates"
        self.env.events.event(pod, "Normal", "TaintManagerEviction", f"Deleted pod {meta.name}: {why}")


def _key_of(taint: Taint) -> TaintKey:
    return taint.key, taint.value, taint.effect


def _concerns(node: Node | None) -> tuple[object, ...]:
    """The parts of a node that a reconcile acts on."""
    if node is None:
        return ()
    return _driving(node), unreachable_entry(node), node.metadata.annotations.get(TAINTED_SINCE)


def _driving(node: Node | None) -> list[Taint]:
    """The taints that evict pods. The taint ``unreachable`` counts only while a kubelet is silent. The node lifecycle
    controller handles silent agents, and a node that has returned keeps the taint until the next write."""
    if node is None or not node.spec.taints:
        return []
    taints = [taint for taint in node.spec.taints if taint.effect == "NoExecute"]
    is_silent_kubelet = node_is_silent(node) and not node_is_suspect(node)
    return [t for t in taints if is_silent_kubelet or (t.key, t.effect) != UNREACHABLE_TAINT]
