"""The controller for PersistentVolumeClaims and PersistentVolumes. ``volumes_decide`` makes the decisions.

It binds claims to volumes, asks the agents of the nodes to create and remove volumes, and protects claims and volumes
that are in use. It also keeps cluster-autoscaler from removing a node with volumes. Its keys are
``claims|namespace/name``, ``volumes|name`` and ``nodes|name``.

The data of a volume is deleted together with its object. A stale cache must never cause that. So before the controller
treats a claim as gone, or reclaims a volume, it asks the API.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from controlplane.client.interface import AlreadyExistsError, ApiError, NotFoundError
from controlplane.client.storage_objects import StorageObjects, read
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.storage.volumes_decide import (
    Bind,
    Lose,
    Provision,
    Reselect,
    Wait,
    autoscaler_annotations,
    decide_claim,
    has_outgrown,
    new_volume,
    phase_of,
    provisioned_name,
)
from controlplane.kube.backups import order_of
from controlplane.kube.encoding.jsonpb import time_text, to_json
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import REMOVAL_TAINT, node_serves, pod_is_finished, queue_key, split_key
from controlplane.kube.tolerations import tolerates_node
from controlplane.kube.volume_groups import claim_keys
from controlplane.kube.volumes import (
    BOUND_BY_US,
    CLAIM_FINALIZER,
    DEFAULT_CLASS_MARKS,
    LOCAL_PROVISIONER,
    SELECTED_NODE,
    VOLUME_FINALIZER,
    claim_reference,
    class_of,
    is_bound,
    is_free,
    names_class,
    newest_marked,
)
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from controlplane.pb.quarterdeck.v1.node_pb2 import VolumeRequest

__all__ = ["NodeCalls", "VolumeController"]

log = logging.getLogger("quarterdeck.volumes")

_CLAIMS: Final = "claims"
_VOLUMES: Final = "volumes"
_NODES: Final = "nodes"
#: Index: claim → pods that use it and have a node.
_BY_CLAIM: Final = "claim"
#: Index: claim → pods that need it and have no node yet.
_WAITING: Final = "waiting"
_CLAIM_ROW: Final[Any] = info_of(PersistentVolumeClaim).as_type
_VOLUME_ROW: Final[Any] = info_of(PersistentVolume).as_type
#: Timeout for a request to an agent. The agent answers when the directory is created or moved out of sight,
#: and deletes its content later.
_AGENT_S: Final = 5.0
_BIND_COMPLETED: Final = "pv.kubernetes.io/bind-completed"
_PROVISIONED_BY: Final = "pv.kubernetes.io/provisioned-by"
#: Annotations by which external provisioners find their claims.
_PROVISIONER: Final = ("volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner")
#: Condition of a claim that requests more storage than its volume has yet.
_RESIZING: Final = "Resizing"


class NodeCalls(Protocol):
    """Calls to agents. ``method`` is the name of a method of ``quarterdeck.v1.Agent``."""

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        """Send a request to the agent of a node and return its answer. Raises ApiError."""
        ...


class VolumeController(Controller):
    """Bind claims to volumes, and provision and reclaim volumes. ``cluster_id`` returns the id by which agents know
    this cluster."""

    name = "persistentvolume"
    workers = 8  # an agent that does not answer blocks one worker

    def __init__(self, env: Environment, agents: NodeCalls, cluster_id: Callable[[], str]) -> None:
        super().__init__(env)
        self._agents = agents
        self._cluster_id = cluster_id
        self._nodes = env.caches.of(Node)
        #: (node, handle) of a directory → number of volumes that use it.
        self._directories: Counter[tuple[str, str]] = Counter()
        self._stored = StorageObjects(env.caches)
        self._stored.follow(self._changed)
        self._nodes.on_change(self._node_changed)
        self._pods = env.caches.of(Pod)
        self._pods.add_index(_BY_CLAIM, _claims_in_use)
        self._pods.add_index(_WAITING, lambda pod: () if pod.spec.nodeName else claim_keys(pod))
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return [
            *(f"{_CLAIMS}|{key}" for key in self._stored.claims),
            *(f"{_VOLUMES}|{name}" for name in self._stored.volumes),
            *(f"{_NODES}|{node.metadata.name}" for node in self._nodes.list() if node.spec.providerID),
        ]

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _changed(self, old: Any, new: Any) -> None:
        now = new if new is not None else old
        if isinstance(now, StorageClass):
            self._wake_unbound()
        elif isinstance(now, PersistentVolume):
            self._directories.subtract(_directory(old))
            self._directories.update(_directory(new))
            for directory in _directory(old):
                if not self._directories[directory]:
                    del self._directories[directory]
            for node, _ in set(_directory(old)) ^ set(_directory(new)):
                self.enqueue(f"{_NODES}|{node}")
            self.enqueue(f"{_VOLUMES}|{now.metadata.name}")
            if now.spec.HasField("claimRef"):
                self.enqueue(f"{_CLAIMS}|{now.spec.claimRef.namespace}/{now.spec.claimRef.name}")
            elif new is None:  # a user may have cleared ``claimRef`` of a bound volume
                for key, claim in self._stored.claims.items():
                    if claim.spec.volumeName == now.metadata.name:
                        self.enqueue(f"{_CLAIMS}|{key}")
            elif is_free(new):
                if old is not None and old.spec.HasField("claimRef"):  # that claim may still be bound to it
                    self.enqueue(f"{_CLAIMS}|{old.spec.claimRef.namespace}/{old.spec.claimRef.name}")
                self._wake_unbound()
        else:
            self.enqueue(f"{_CLAIMS}|{queue_key(now)}")
            if now.spec.volumeName:
                self.enqueue(f"{_VOLUMES}|{now.spec.volumeName}")
            if new is None:  # the claim may have been deleted before it was bound to its volume
                self.enqueue(f"{_VOLUMES}|{provisioned_name(now)}")

    def _wake_unbound(self) -> None:
        for key, claim in self._stored.claims.items():
            if not is_bound(claim):
                self.enqueue(f"{_CLAIMS}|{key}")

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if new is not None and new.spec.providerID and (old is None or _cloud_facts(old) != _cloud_facts(new)):
            self.enqueue(f"{_NODES}|{new.metadata.name}")
        if old is not None and new is not None and _takes_pods(old) == _takes_pods(new):
            return
        self._wake_unbound()
        for name, volume in self._stored.volumes.items():
            if volume.status.phase == "Released":
                self.enqueue(f"{_VOLUMES}|{name}")

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if old is not None and (new is None or _is_over(new)):
            for key in _claims_in_use(old):
                self.enqueue(f"{_CLAIMS}|{key}")
        elif new is not None and (old is None or not old.spec.nodeName):
            for key in _claims_in_use(new):
                if (claim := self._stored.claims.get(key)) is not None and not is_bound(claim):
                    self.enqueue(f"{_CLAIMS}|{key}")

    # -- claims --------------------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        kind, _, name = key.partition("|")
        try:
            if kind == _CLAIMS and (claim := self._stored.claims.get(name)) is not None:
                await self._settle_claim(claim)
            elif kind == _VOLUMES and (volume := self._stored.volumes.get(name)) is not None:
                await self._settle_volume(volume)
            elif kind == _NODES and (node := self._nodes.get(name)) is not None and node.spec.providerID:
                await self._settle_node(node)
        except NotFoundError:
            log.debug("object was deleted in the meantime key=%s", key)
        return None

    async def _settle_node(self, node: Node) -> None:
        meta = node.metadata
        has_volumes = any(name == meta.name for name, _ in self._directories)
        if changes := autoscaler_annotations(meta.annotations, has_volumes=has_volumes):
            patch = {"metadata": {"annotations": changes, "resourceVersion": meta.resourceVersion}}
            await self.env.client.patch(Node, meta.name, patch)

    async def _settle_claim(self, claim: PersistentVolumeClaim) -> None:
        meta = claim.metadata
        if meta.HasField("deletionTimestamp"):
            if CLAIM_FINALIZER in meta.finalizers and not await self._is_used(claim):
                await self._change(claim, metadata={"finalizers": _without(claim, CLAIM_FINALIZER)})
            elif is_bound(claim) and (own := self._stored.volumes.get(claim.spec.volumeName)) and is_free(own):
                await self._bind(claim, own)  # a user cleared ``claimRef``, and no other claim may get a volume in use
            return
        if CLAIM_FINALIZER not in meta.finalizers:  # old format: a claim stored before the API added the finalizer
            await self._change(claim, metadata={"finalizers": [*meta.finalizers, CLAIM_FINALIZER]})
            return
        default = "" if names_class(claim) or claim.spec.volumeName else self._default_class()
        if default:  # no default class existed when the claim was created
            await self._change(claim, spec={"storageClassName": default})
            return
        storage_class = self._stored.classes.get(class_of(claim))
        there = () if claim.spec.volumeName else self._nodes.list()  # most claims are already bound and need no nodes
        nodes = {node.metadata.name: node for node in there if _takes_pods(node)}
        selected = self._nodes.get(meta.annotations.get(SELECTED_NODE, ""))
        if selected is not None and self._is_tolerated(selected, claim):
            nodes[selected.metadata.name] = selected
        match decide_claim(claim, self._stored.volumes, storage_class, nodes, self._pod_node(claim)):
            case Bind(volume):
                if has_outgrown(claim, volume):
                    await self._grow(claim, volume)
                await self._bind(claim, volume)
            case Provision(node) if storage_class is not None:
                await self._provision(claim, storage_class, nodes[node])
            case Reselect(message):
                if SELECTED_NODE in meta.annotations:
                    log.info("event=node_not_taken claim=%s/%s reason=%s", meta.namespace, meta.name, message)
                    await self._change(claim, metadata={"annotations": {SELECTED_NODE: None}})
            case Lose(reason, message):
                name = claim.spec.volumeName
                if claim.status.phase != "Lost" and await self._is_as_read(name, self._stored.volumes.get(name)):
                    self.env.events.event(claim, "Warning", reason, message)
                    await self._set_status(claim, {"phase": "Lost", "accessModes": None, "capacity": None})
            case Wait(reason, message, type_):
                await self._wait(claim, storage_class, reason, message, type_)

    def _is_tolerated(self, node: Node, claim: PersistentVolumeClaim) -> bool:
        """Whether a pod that needs the claim tolerates the state of this node. For example, pods of DaemonSets run on
        cordoned nodes. A machine that is being removed never gets a volume."""
        if any(taint.key == REMOVAL_TAINT for taint in node.spec.taints):
            return False
        pods = self._pods.by_index(_WAITING, f"{claim.metadata.namespace}/{claim.metadata.name}")
        return any(tolerates_node(pod.spec.tolerations, node) for pod in pods)

    def _pod_node(self, claim: PersistentVolumeClaim) -> str:
        """The node of a pod that uses the claim, or an empty string.

        This is needed because the scheduler does not annotate the claim if the pod was created with a node, or was
        scheduled by an earlier release.
        """
        pods = self._pods.by_index(_BY_CLAIM, f"{claim.metadata.namespace}/{claim.metadata.name}")
        return next((pod.spec.nodeName for pod in pods if not pod_is_finished(pod)), "")

    def _default_class(self) -> str:
        return newest_marked((one.metadata for one in self._stored.classes.values()), DEFAULT_CLASS_MARKS)

    async def _wait(
        self, claim: PersistentVolumeClaim, storage_class: StorageClass | None, reason: str, message: str, type_: str
    ) -> None:
        if reason:
            self.env.events.event(claim, type_, reason, message)
        if not claim.status.phase:
            await self._set_status(claim, {"phase": "Pending"})
        if reason == "ExternalProvisioning" and storage_class is not None:
            provisioner = storage_class.provisioner
            if any(claim.metadata.annotations.get(key) != provisioner for key in _PROVISIONER):
                await self._change(claim, metadata={"annotations": dict.fromkeys(_PROVISIONER, provisioner)})

    async def _is_used(self, claim: PersistentVolumeClaim) -> bool:
        """Whether a pod with a node still uses the claim. The use ends when the node has stopped the pod for good."""
        meta = claim.metadata
        pods = await self.env.client.list(Pod, namespace=meta.namespace)
        return any(f"{meta.namespace}/{meta.name}" in _claims_in_use(pod) and not _is_over(pod) for pod in pods.items)

    async def _provision(self, claim: PersistentVolumeClaim, storage_class: StorageClass, node: Node) -> None:
        """Create a volume that is reserved for the claim. The claim is bound when the cache shows the volume. Raises
        ApiError."""
        volume = new_volume(claim, storage_class, node)
        name = volume.metadata.name
        try:
            if not has_kubelet(node):
                await self._ask(node, "MakeVolume", name)
        except ApiError as error:
            why = f'failed to provision volume with StorageClass "{storage_class.metadata.name}": {error}'
            self.env.events.event(claim, "Warning", "ProvisioningFailed", why)
            raise
        try:
            await self.env.client.create(as_unstructured(volume, "v1"))
        except AlreadyExistsError:
            return  # an earlier attempt with an unknown outcome created it
        self.env.events.event(claim, "Normal", "ProvisioningSucceeded", f"Successfully provisioned volume {name}")

    async def _bind(self, claim: PersistentVolumeClaim, volume: PersistentVolume) -> None:
        """Bind the claim and the volume to each other: update the volume, the claim and the claim's status, as far as
        necessary."""
        meta, ref = claim.metadata, volume.spec.claimRef
        if ref.uid != meta.uid:
            ours = {} if volume.spec.HasField("claimRef") else {"annotations": {BOUND_BY_US: "yes"}}
            await self._change(volume, metadata=ours, spec={"claimRef": claim_reference(claim)})
        if claim.spec.volumeName != volume.metadata.name or _BIND_COMPLETED not in meta.annotations:
            notes = {_BIND_COMPLETED: "yes"} | ({} if claim.spec.volumeName else {BOUND_BY_US: "yes"})
            await self._change(claim, metadata={"annotations": notes}, spec={"volumeName": volume.metadata.name})
        said = to_json(volume.spec)
        status = {"phase": "Bound", "accessModes": said.get("accessModes")}
        is_ours = volume.spec.persistentVolumeSource.csi.driver == LOCAL_PROVISIONER
        if claim.status.phase != "Bound":
            status["currentVolumeAttributesClassName"] = said.get("volumeAttributesClassName")
        if claim.status.phase != "Bound" or is_ours:  # other drivers report a new size when the file system has grown
            status["capacity"] = said.get("capacity")
        has_grown = is_ours and _is_resizing(claim) and not has_outgrown(claim, volume)
        if has_grown:
            others = [one for one in to_json(claim.status)["conditions"] if one["type"] != _RESIZING]
            status["conditions"] = others or None
        if {name: to_json(claim.status).get(name) for name in status} != status:
            await self._set_status(claim, status)
        if has_grown:
            self.env.events.event(claim, "Normal", "VolumeResizeSuccessful", "Resize volume succeeded")

    async def _grow(self, claim: PersistentVolumeClaim, volume: PersistentVolume) -> None:
        """Expand a volume to the size that its claim requests.

        A directory can use the whole disk anyway, so only the stated capacity changes and no agent is called. The
        claim's status is updated when the cache shows the new capacity.
        """
        name = volume.metadata.name
        if volume.spec.persistentVolumeSource.csi.driver != LOCAL_PROVISIONER:
            why = "waiting for an external controller to expand this PVC"
            self.env.events.event(claim, "Normal", "ExternalExpanding", why)
            return
        if not _is_resizing(claim):
            self.env.events.event(claim, "Normal", "Resizing", f"External resizer is resizing volume {name}")
            now = time_text(self.env.clock.wall_ms() // 1000)
            others = to_json(claim.status).get("conditions", [])
            resizing = {"type": _RESIZING, "status": "True", "lastTransitionTime": now}
            await self._set_status(claim, {"conditions": [*others, resizing]})
        capacity = {"storage": claim.spec.resources.requests["storage"].string}
        await self._change(volume, spec={"capacity": capacity})

    # -- volumes -------------------------------------------------------------------------------------------------------

    async def _settle_volume(self, volume: PersistentVolume) -> None:
        meta, ref = volume.metadata, volume.spec.claimRef
        going = meta.HasField("deletionTimestamp")
        if VOLUME_FINALIZER not in meta.finalizers and not going:  # old format: stored without the finalizer
            await self._change(volume, metadata={"finalizers": [*meta.finalizers, VOLUME_FINALIZER]})
            return
        claim = await self._claim_of(volume)
        phase, reason, why = phase_of(volume, claim), "", ""
        if phase == "Released" and volume.spec.persistentVolumeReclaimPolicy == "Delete":
            if await self._reclaim(volume):
                return
            if not volume.metadata.annotations.get(_PROVISIONED_BY):
                phase, reason, why = "Failed", "VolumeFailedDelete", "no deletable volume plugin matched"
        elif phase == "Released" and volume.spec.persistentVolumeReclaimPolicy == "Recycle":
            phase, reason, why = "Failed", "VolumeFailedRecycle", "volumes are not recycled; the data remain"
        if going and phase != "Bound":
            await self._let_go(volume)
        elif volume.status.phase != phase:
            if why:
                self.env.events.event(volume, "Warning", reason, why)
            await self._set_status(volume, {"phase": phase, "message": why or None})
        if claim is not None and not claim.spec.volumeName:
            self.enqueue(f"{_CLAIMS}|{ref.namespace}/{ref.name}")

    async def _claim_of(self, volume: PersistentVolume) -> PersistentVolumeClaim | None:
        """The claim that the volume is bound to, or None if the API confirms that the claim is gone."""
        ref = volume.spec.claimRef
        if not ref.uid:
            return None
        claim = self._stored.claims.get(f"{ref.namespace}/{ref.name}")
        if claim is not None and claim.metadata.uid == ref.uid and claim.spec.volumeName in ("", volume.metadata.name):
            return claim
        found = await self.env.client.find(_CLAIM_ROW, ref.name, namespace=ref.namespace)
        if found is None or found.metadata.uid != ref.uid:
            return None
        claim = read(found, PersistentVolumeClaim)
        if claim is None:  # the claim exists, although its content is invalid
            claim = PersistentVolumeClaim(metadata=found.metadata)
            claim.spec.volumeName = volume.metadata.name
        return claim

    async def _is_as_read(self, name: str, volume: PersistentVolume | None) -> bool:
        """Whether the API and the cache agree about a volume, including that it does not exist. If they differ, the
        cache will receive an event, which causes another reconcile."""
        try:
            found = await self.env.client.get(_VOLUME_ROW, name)
        except NotFoundError:
            return volume is None
        return volume is not None and found.metadata.resourceVersion == volume.metadata.resourceVersion

    async def _reclaim(self, volume: PersistentVolume) -> bool:
        """Delete the data and the object of a released volume. Returns False if another provisioner manages the volume.

        Raises:
            ApiError: the node cannot delete the data now. The reconcile is retried.
        """
        source = volume.spec.persistentVolumeSource.csi
        if source.driver != LOCAL_PROVISIONER:
            return False
        if order_of(volume) is not None and not volume.metadata.HasField("deletionTimestamp"):
            await self._say_released(volume, "a restore or a move of the volume must end first")
            return True
        if not await self._is_as_read(volume.metadata.name, volume):
            return True  # somebody may have changed the reclaim policy, or given the volume to another claim
        node_name = source.volumeAttributes.get("node", "")
        node = self._nodes.get(node_name)
        is_shared = any(self._directories[one] > 1 for one in _directory(volume))  # with a volume that a user created
        if node is not None and not is_shared:
            try:
                await self._ask(node, "RemoveVolume", source.volumeHandle)
            except ApiError as error:
                await self._say_released(volume, str(error))
                raise
        elif node is None and not volume.metadata.HasField("deletionTimestamp"):
            why = f'node "{node_name}" not found; if the node will not return, delete the volume'
            await self._say_released(volume, why)
            return True
        if not volume.metadata.HasField("deletionTimestamp"):
            await self.env.client.delete(_VOLUME_ROW, volume.metadata.name, uid=volume.metadata.uid)
        await self._let_go(volume, fresh=False)
        return True

    async def _say_released(self, volume: PersistentVolume, why: str) -> None:
        self.env.events.event(volume, "Warning", "VolumeFailedDelete", why)
        if volume.status.phase != "Released":
            await self._set_status(volume, {"phase": "Released"})

    async def _let_go(self, volume: PersistentVolume, *, fresh: bool = True) -> None:
        if VOLUME_FINALIZER in volume.metadata.finalizers:
            await self._change(volume, metadata={"finalizers": _without(volume, VOLUME_FINALIZER)}, fresh=fresh)

    async def _ask(self, node: Node, method: str, handle: str) -> None:
        request = VolumeRequest(handle=handle, cluster_id=self._cluster_id())
        await self._agents.ask(node, method, request, timeout_s=_AGENT_S)

    # -- writes --------------------------------------------------------------------------------------------------------

    async def _change(
        self,
        obj: PersistentVolume | PersistentVolumeClaim,
        *,
        metadata: dict[str, Any] | None = None,
        spec: dict[str, Any] | None = None,
        fresh: bool = True,
    ) -> None:
        """Patch these fields. With ``fresh``, the patch applies only if the object has not changed since it was read.
        Raises ConflictError."""
        condition = {"uid": obj.metadata.uid} | ({"resourceVersion": obj.metadata.resourceVersion} if fresh else {})
        patch = {"metadata": {**(metadata or {}), **condition}} | ({"spec": spec} if spec else {})
        await self._patch(obj, patch, "")

    async def _set_status(self, obj: PersistentVolume | PersistentVolumeClaim, status: dict[str, Any]) -> None:
        await self._patch(obj, {"metadata": {"uid": obj.metadata.uid}, "status": status}, "status")

    async def _patch(self, obj: Any, patch: dict[str, Any], subresource: str) -> None:
        row = _VOLUME_ROW if isinstance(obj, PersistentVolume) else _CLAIM_ROW
        namespace, name = split_key(queue_key(obj))
        await self.env.client.patch(row, name, patch, namespace=namespace, subresource=subresource)


def _directory(volume: PersistentVolume | None) -> list[tuple[str, str]]:
    """The node and the handle of a volume that an agent created; an empty list for other volumes."""
    if volume is None or volume.spec.persistentVolumeSource.csi.driver != LOCAL_PROVISIONER:
        return []
    source = volume.spec.persistentVolumeSource.csi
    return [(source.volumeAttributes.get("node", ""), source.volumeHandle)]


def _cloud_facts(node: Node) -> tuple[str, dict[str, str]]:
    return node.spec.providerID, dict(node.metadata.annotations)


def _is_resizing(claim: PersistentVolumeClaim) -> bool:
    return any(one.type == _RESIZING for one in claim.status.conditions)


def _claims_in_use(pod: Pod) -> list[str]:
    """Keys of the claims that a pod uses, or an empty list while the pod has no node."""
    return claim_keys(pod) if pod.spec.nodeName else []


def _is_over(pod: Pod) -> bool:
    """Whether the pod has been stopped for good and only finalizers keep its object. It may be waiting until its
    ephemeral claims are deleted."""
    return pod.metadata.HasField("deletionTimestamp") and not pod.metadata.deletionGracePeriodSeconds


def _takes_pods(node: Node) -> bool:
    return node_serves(node) and not node.spec.unschedulable


def _without(obj: Any, finalizer: str) -> list[str]:
    return [one for one in obj.metadata.finalizers if one != finalizer]
