"""Create and delete the VolumeAttachments for the pods of kubelets. The attacher of a CSI driver carries them out.

A kubelet adds a volume to ``volumesInUse``, and mounts it only if it then finds it in ``volumesAttached``. So a volume
leaves ``volumesAttached`` before it is detached, in a write that fails if the Node has changed. The controller has one
worker, and reads the attachments from the store before it writes, so that it never gives two nodes an exclusive volume.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_NODE
from controlplane.controllers.storage import attachments_decide as decide
from controlplane.kube.encoding.messages import as_unstructured, read_message
from controlplane.kube.kinds import info_of
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import node_is_out_of_service, node_is_ready, pod_is_finished
from controlplane.kube.volumes import LOCAL_PROVISIONER, claims_of, is_bound, is_for
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import CSIDriver, VolumeAttachment

__all__ = ["AttachDetachController"]

_ATTACHMENTS: Final[Any] = info_of(VolumeAttachment).as_type
#: Attachments with other names belong to other programs.
_OURS: Final = re.compile("csi-[0-9a-f]{64}")


class AttachDetachController(Controller):
    """The keys are the names of nodes."""

    name = "attachdetach"
    reads_all_kinds = True

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._nodes, self._pods = env.caches.of(Node), env.caches.of(Pod)
        kinds = (PersistentVolumeClaim, PersistentVolume, CSIDriver, VolumeAttachment)
        self._caches: dict[type, Any] = {kind: env.caches.of(info_of(kind).as_type) for kind in kinds}
        #: By node, since when no pod has wanted each attachment.
        self._unwanted: dict[str, dict[str, float]] = {}
        #: The nodes that wait for the binding of a claim, or for a volume that another node has.
        self._waiting: set[str] = set()
        self._has_kubelets = False
        self._caches[VolumeAttachment].add_index(BY_NODE, _nodes_of)
        self._caches[VolumeAttachment].on_change(lambda old, new: self._wake(_nodes_of(new or old), waiting=not new))
        self._caches[CSIDriver].on_change(lambda _old, _new: self._wake(self.keys()))
        for kind in kinds[:2]:
            self._caches[kind].on_change(lambda _old, _new: self._wake(()))
        self._nodes.on_change(self._node_changed)
        self._pods.on_change(self._pod_changed)

    def on_lead(self) -> None:
        self._unwanted.clear()

    def keys(self) -> Iterable[str]:
        kubelets = (node.metadata.name for node in self._nodes.list() if has_kubelet(node))
        return [*kubelets, *self._caches[VolumeAttachment].index_keys(BY_NODE)]

    def _wake(self, nodes: Iterable[str], *, waiting: bool = True) -> None:
        for name in (*nodes, *self._waiting) if waiting else nodes:
            self.enqueue(name)

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if (node := new or old) and has_kubelet(node) and (old and _state(old)) != (new and _state(new)):
            self._has_kubelets = True
            self.enqueue(node.metadata.name)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        for pod in (old, new) if self._has_kubelets else ():
            if pod and (node := self._nodes.get(pod.spec.nodeName)) and has_kubelet(node) and claims_of(pod):
                self.enqueue(pod.spec.nodeName)

    async def reconcile(self, key: str) -> float | None:
        if not all(cache.resource_version for cache in self._caches.values()):
            return 1.0
        self._waiting.discard(key)
        node, now_s, before = self._nodes.get(key), self.env.clock.monotonic(), self._unwanted.pop(key, {})
        if node is not None and not has_kubelet(node):
            return None
        uses = list(self._uses(key)) if node else []
        wanted = {name: volume for name, volume, _ in uses}
        present = _parsed(self._caches[VolumeAttachment].by_index(BY_NODE, key))
        if since := {name: before.get(name, now_s) for name in present.keys() - wanted.keys()}:
            self._unwanted[key] = since
        left_s = {name: since_s + decide.FORCE_DETACH_S - now_s for name, since_s in since.items()}
        overdue, held = {name for name in left_s if left_s[name] <= 0}, set[str]()
        if decide.plan_attachments(node, wanted, present, overdue) != (None, [], []):
            held = await self._write(key, wanted, overdue)
        for name, volume, pod in uses:
            if name in held:
                text = f'Multi-Attach error for volume "{volume.metadata.name}": it is still attached to another node'
            elif name in present and (error := present[name].status.attachError.message):
                text = f'AttachVolume.Attach failed for volume "{volume.metadata.name}": {error}'
            else:
                continue
            self.env.events.event(pod, "Warning", "FailedAttachVolume", text)
        return min((one for one in left_s.values() if one > 0), default=None)

    async def _write(self, key: str, wanted: Mapping[str, PersistentVolume], overdue: set[str]) -> set[str]:
        """Plan again from the store, and write. Return the attachments whose volume another node holds."""
        client, held, was_waiting = self.env.client, set(), key in self._waiting
        self._waiting.add(key)  # the other node's attachment may go while this reads
        stored, node = _parsed((await client.list(_ATTACHMENTS)).items), await client.find(Node, key)
        present = {name: one for name, one in stored.items() if one.spec.nodeName == key}
        plan = decide.plan_attachments(node, wanted, present, overdue)
        if node is not None and plan.reported is not None:
            patch = {"metadata": {"resourceVersion": node.metadata.resourceVersion}}
            await client.patch(Node, key, {**patch, "status": {"volumesAttached": plan.reported}}, subresource="status")
        for name in plan.detach:
            with suppress(NotFoundError):
                await client.delete(_ATTACHMENTS, name, uid=present[name].metadata.uid)
        others = {one.spec.nodeName for one in stored.values()}
        for name in plan.attach:
            volume = wanted[name]
            elsewhere = (decide.attachment_name(decide.volume_name(volume), other) for other in others)
            if decide.is_for_one_node(volume) and not stored.keys().isdisjoint(elsewhere):
                held.add(name)
                continue
            new = VolumeAttachment()
            new.metadata.name, new.spec.nodeName = name, key
            new.spec.attacher = volume.spec.persistentVolumeSource.csi.driver
            new.spec.source.persistentVolumeName = volume.metadata.name
            await client.create(as_unstructured(new, "storage.k8s.io/v1"))
        if not (held or was_waiting):
            self._waiting.discard(key)
        return held

    def _uses(self, node: str) -> Iterator[tuple[str, PersistentVolume, Pod]]:
        """Yield the name and the volume of each attachment that a pod of the node needs."""
        for pod in self._pods.by_index(BY_NODE, node):
            has_ended = pod_is_finished(pod) or (pod.metadata.HasField("deletionTimestamp") and not decide.may_run(pod))
            for name in () if has_ended else claims_of(pod):
                claim = self._get(PersistentVolumeClaim, name, pod.metadata.namespace)
                volume = claim and is_bound(claim) and self._get(PersistentVolume, claim.spec.volumeName)
                if not (volume and is_for(volume, claim)):
                    self._waiting.add(node)
                    continue
                driver = volume.spec.persistentVolumeSource.csi.driver
                if driver not in ("", LOCAL_PROVISIONER) and decide.attaches(self._get(CSIDriver, driver)):
                    yield decide.attachment_name(decide.volume_name(volume), node), volume, pod

    def _get(self, kind: type[Any], name: str, namespace: str = "") -> Any:
        return (found := self._caches[kind].get(name, namespace)) and read_message(found, kind)[0]


def _parsed(objects: Iterable[Any]) -> dict[str, VolumeAttachment]:
    ours = (one for one in objects if _OURS.fullmatch(one.metadata.name))
    return {one.metadata.name: read_message(one, VolumeAttachment)[0] for one in ours}


def _nodes_of(attachment: Any) -> list[str]:
    return [one.spec.nodeName for one in _parsed([attachment]).values()]


def _state(node: Node) -> tuple[object, ...]:
    volumes = (*node.status.volumesInUse, *node.status.volumesAttached)
    return has_kubelet(node), node_is_ready(node), node_is_out_of_service(node), volumes
