"""Carries out restore orders. An order gives a PersistentVolume a new directory, in steps that are stored in the order:

1. The volume gets a new handle, and loses its node unless the order names one. No directory has that handle, and agents
   start no pod without its directory. So from now on no new pod can use the old files, or start on incomplete ones.
2. ``stopping``: the claim's pods are deleted. Their controllers replace them, and the scheduler chooses a node.
3. ``saving``: the old directory is backed up, unless it is lost. A move restores this backup. After a restore to an
   earlier time, it lets the user go back.
4. ``restoring``: the volume is bound to the node of its pod, whose agent builds the directory.
5. The old directory is removed, unless it is lost. If its machine returns, no volume refers to that directory.

If a step fails and the old directory is not lost, the volume gets the old directory back (``undoing``). Otherwise the
restore is repeated.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from controlplane.client.backup_objects import VOLUMES, list_objects, recreated_pod
from controlplane.client.interface import AlreadyExistsError, ApiError, ConflictError, FencedError, NotFoundError
from controlplane.controllers.backups.agents import AgentJob, AgentJobs
from controlplane.controllers.backups.inventory import VolumeInventory, claim_keys, saved_volume
from controlplane.controllers.base import Environment
from controlplane.kube.backups import (
    FAILOVER_S,
    RESTORE,
    RESTORED,
    WAITS_FOR_POD,
    RestoreOrder,
    claim_of,
    handle_of,
    moment_text,
    node_of,
    order_of,
    wants_failover,
)
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import RestoreVolume, VolumeJob

__all__ = ["ORDER_JOB", "VolumeRestores"]

#: The prefix of the ids of the jobs that belong to orders.
ORDER_JOB: Final = "order-"
_HOSTNAME: Final = "kubernetes.io/hostname"
#: A move waits this long for a pod of the claim. Then the controller chooses the node.
_POD_WAIT_S: Final = 10.0
_RETRY_S: Final = 15.0


@dataclass(slots=True)
class _Progress:
    """What this term knows about an order. ``pods`` are the pods that must stop, by UID."""

    pods: dict[str, Pod] | None = None
    podless_since_s: float | None = None
    attempts: int = 0
    retry_at_s: float = 0.0
    failure: str = ""
    jobs: list[AgentJob] = field(default_factory=list)


class VolumeRestores:
    """The orders of one term. ``progress`` and ``failures`` have messages by claim."""

    def __init__(self, env: Environment, inventory: VolumeInventory, agents: AgentJobs) -> None:
        self._env = env
        self._inventory = inventory
        self._agents = agents
        self._orders: dict[tuple[str, str], _Progress] = {}
        #: The versions of volumes that this controller has changed. The cache may still show them.
        self._outdated: dict[str, str] = {}
        self._down_since_s: dict[str, float] = {}
        self.progress: dict[str, str] = {}
        self.failures: dict[str, str] = {}

    async def advance(self, volumes: Mapping[str, PersistentVolume]) -> None:
        """Take the next step of each order, and note which nodes are down. Raises FencedError."""
        down = {node for node in map(node_of, volumes.values()) if node and not self._inventory.is_ready(node)}
        self._down_since_s = {node: self._down_since_s.get(node, self._env.clock.monotonic()) for node in down}
        orders = {(name, order.id): order for name, one in volumes.items() if (order := order_of(one)) is not None}
        for key in self._orders.keys() - orders.keys():
            self._drop_jobs(self._orders.pop(key))
        self._outdated = {name: version for name, version in self._outdated.items() if name in volumes}
        self.progress, self.failures = {}, {}
        for key, order in orders.items():
            volume, known = volumes[key[0]], self._orders.setdefault(key, _Progress())
            text = "starting"
            try:
                if self._outdated.get(key[0]) != volume.metadata.resourceVersion:
                    text = await self._step(volume, order, known)
            except FencedError:
                raise
            except ConflictError:
                text = "starting"  # the cache will show the change, and the step is repeated
            except ApiError as error:
                self.failures[claim_of(volume)] = f"the restore cannot go on: {error}"
            self.progress[claim_of(volume)] = text
            if known.failure:
                self.failures[claim_of(volume)] = f"the restore failed, and is repeated: {known.failure}"

    async def _step(self, volume: PersistentVolume, order: RestoreOrder, known: _Progress) -> str:
        match order.step:
            case "":
                return await self._detach(volume, order)
            case "stopping":
                if not await self._stop_pods(volume, order, known):
                    return "stopping its pods"
                await self._store(volume, replace(order, step="restoring" if order.lost else "saving"))
                return "stopping its pods"
            case "saving":
                return await self._save(volume, order, known)
            case "restoring":
                return await self._restore(volume, order, known)
            case _:
                if await self._stop_pods(volume, order, known):
                    await self._end(volume, order)
                return "going back to the old directory"

    async def _detach(self, volume: PersistentVolume, order: RestoreOrder) -> str:
        terms = volume.spec.nodeAffinity.required.nodeSelectorTerms
        values = (one.values for term in terms for one in term.matchExpressions if one.key == _HOSTNAME)
        hostname = next((names[0] for names in values if names), node_of(volume))
        order = replace(
            order, step="stopping", old_node=node_of(volume), old_hostname=hostname, old_handle=handle_of(volume)
        )
        handle = f"{volume.metadata.name[:200]}.{self._env.rand.token(4).hex()}"
        await self._store(volume, order, self._location(order.node, handle))
        return "stopping its pods"

    def _location(self, node: str, handle: str, hostname: str = "") -> dict[str, Any]:
        """The patch of a volume's spec for a directory on a node. Without a node, every agent is allowed."""
        nodes = self._inventory.nodes
        if node:
            found = nodes.get(node)
            names = [hostname or (found.metadata.labels.get(_HOSTNAME, node) if found is not None else node)]
        else:
            names = [one.metadata.labels.get(_HOSTNAME, one.metadata.name) for one in nodes.list() if has_kubelet(one)]
        term = {"matchExpressions": [{"key": _HOSTNAME, "operator": "In" if node else "NotIn", "values": names}]}
        affinity = {"required": {"nodeSelectorTerms": [term]}} if names else None
        return {"csi": {"volumeHandle": handle, "volumeAttributes": {"node": node}}, "nodeAffinity": affinity}

    async def _stop_pods(self, volume: PersistentVolume, order: RestoreOrder, known: _Progress) -> bool:
        """Delete the pods that had a node when the volume changed. Return whether they are gone. They are listed after
        the change and without a cache, so that no pod that has seen the old handle is missed."""
        listed = await list_objects(self._env.client, Pod, volume.spec.claimRef.namespace) if claim_of(volume) else []
        users = {pod.metadata.uid: pod for pod in listed if pod.spec.nodeName and claim_of(volume) in claim_keys(pod)}
        if known.pods is None:
            known.pods = users if self._inventory.claim(volume) is not None else {}
        for uid, first_seen in list(known.pods.items()):
            pod = users.get(uid)
            if pod is not None and not _is_over(pod):
                await self._delete(pod, at_once=order.lost and not self._inventory.is_ready(pod.spec.nodeName))
                continue
            if (again := recreated_pod(first_seen)) is not None:
                with contextlib.suppress(AlreadyExistsError):
                    await self._env.client.create(again)
            del known.pods[uid]
        if known.pods:
            return False
        known.pods = None
        return True

    async def _delete(self, pod: Pod, *, at_once: bool) -> None:
        meta = pod.metadata
        if at_once or not meta.HasField("deletionTimestamp"):
            with contextlib.suppress(NotFoundError):
                await self._env.client.delete(
                    Pod, meta.name, namespace=meta.namespace, uid=meta.uid, grace_period_s=0 if at_once else None
                )

    async def _save(self, volume: PersistentVolume, order: RestoreOrder, known: _Progress) -> str:
        message = self._inventory.save_job(f"{ORDER_JOB}{handle_of(volume)}-save", [volume], [order.old_handle])
        message.save.unused = True
        status = self._job(order.old_node, message, volume, known).status
        if status.error:
            await self._undo(volume, order, f"the old directory cannot be backed up: {status.error}")
        elif status.done:
            (made,) = await self._inventory.record([volume], order.old_node, status.saved)
            await self._store(volume, replace(order, step="restoring", backup=order.backup or made.name))
        return f"saving the old directory: {status.progress}"

    async def _restore(self, volume: PersistentVolume, order: RestoreOrder, known: _Progress) -> str:
        node, now_s = node_of(volume), self._env.clock.monotonic()
        if not node:
            return await self._place(volume, order, known)
        for pod in self._inventory.pods(volume):  # scheduled before the volume had its node
            if pod.spec.nodeName not in ("", node) and not _is_over(pod):
                await self._delete(pod, at_once=not self._inventory.is_ready(pod.spec.nodeName))
        if now_s < known.retry_at_s:
            return "waiting to try again"
        failure = f"the backup {order.backup} does not exist"
        if (backup := self._inventory.backups.get(order.backup)) is not None:
            restore = RestoreVolume(source=saved_volume(backup), handle=handle_of(volume))
            message = VolumeJob(id=f"{ORDER_JOB}{handle_of(volume)}-{known.attempts}", restore=restore)
            status = self._job(node, message, volume, known).status
            if not status.done:
                return f"on {node}: {status.progress}"
            if not (failure := status.error):
                known.failure = ""
                await self._finish(volume, order, f"restored on {node} as of {moment_text(backup.time_ms)}")
                return "finishing"
        if order.lost:
            known.attempts, known.retry_at_s, known.failure = known.attempts + 1, now_s + _RETRY_S, failure
            self._drop_jobs(known)
        else:
            await self._undo(volume, order, failure)
        return "failed"

    async def _place(self, volume: PersistentVolume, order: RestoreOrder, known: _Progress) -> str:
        """Bind the volume to the node of its pod. So the pod's selectors, affinities and requests choose the node."""
        inventory, now_s = self._inventory, self._env.clock.monotonic()
        pods = [one for one in inventory.pods(volume) if not (pod_is_finished(one) or _is_deleted(one))]
        node = next((pod.spec.nodeName for pod in pods if inventory.is_ready(pod.spec.nodeName)), "")
        known.podless_since_s = None if pods else known.podless_since_s or now_s
        # A move must end, because its old node is about to leave.
        if not order.lost and known.podless_since_s is not None and now_s - known.podless_since_s >= _POD_WAIT_S:
            counts = Counter(map(node_of, inventory.volumes().values()))
            free = (one.metadata.name for one in inventory.agents() if not one.spec.unschedulable)
            node = min(free, key=lambda name: (counts[name], name), default="")
        if not node:
            return "waiting for a node that can run its pod" if pods or not order.lost else WAITS_FOR_POD
        await self._store(volume, order, self._location(node, handle_of(volume)))
        return f"on {node}: starting"

    async def _finish(self, volume: PersistentVolume, order: RestoreOrder, text: str) -> None:
        old_node = self._inventory.nodes.get(order.old_node)
        if not order.lost and old_node is not None:
            try:
                await self._agents.remove_directory(old_node, order.old_handle)
            except ApiError as error:
                text += f"; the old directory {order.old_handle} remains on {order.old_node}: {error}"
        await self._end(volume, order)
        self._tell(volume, "Normal", "VolumeRestored", text)

    async def _undo(self, volume: PersistentVolume, order: RestoreOrder, why: str) -> None:
        """Go back to the old directory. No pod has used the new one, because it has never existed."""
        location = self._location(order.old_node, order.old_handle, order.old_hostname)
        await self._store(volume, replace(order, step="undoing", backup="", error=why), location)
        self._tell(volume, "Warning", "VolumeRestoreFailed", why)

    async def _end(self, volume: PersistentVolume, order: RestoreOrder) -> None:
        if order.error and (before := order_of(volume, RESTORED)) is not None:
            order = replace(order, backup=before.backup)  # the old directory still stems from that backup
        await self._patch(volume, {RESTORE: None, RESTORED: replace(order, step="").encode()})

    async def fail_over(self, volumes: Mapping[str, PersistentVolume]) -> None:
        """Order the restore of the volumes of failed nodes, if their claims ask for it. Call this only while backups
        are made: otherwise the last one may be months old. Raises ApiError."""
        inventory, now_s = self._inventory, self._env.clock.monotonic()
        for volume in volumes.values() if self._down_since_s and inventory.agents() else ():
            claim, node = inventory.claim(volume), node_of(volume)
            if claim is None or not wants_failover(claim) or now_s - self._down_since_s.get(node, now_s) < FAILOVER_S:
                continue
            if (backup := inventory.current(volume)) is not None and not inventory.has_opted_out(volume):
                order = RestoreOrder(id=self._env.rand.token(4).hex(), backup=backup.name, lost=True)
                with contextlib.suppress(ConflictError, NotFoundError):  # decided again when the cache has the change
                    await self._store(volume, order)
                    why = f"node {node} has failed; the volume moves as of {moment_text(backup.time_ms)}"
                    self._tell(volume, "Warning", "VolumeFailover", why)

    def _job(self, node: str, message: VolumeJob, volume: PersistentVolume, known: _Progress) -> AgentJob:
        if message.id not in self._agents.jobs:
            self._drop_jobs(known)
            known.jobs.append(self._agents.start(node, message, [volume.metadata.name]))
        return self._agents.jobs[message.id]

    def _drop_jobs(self, known: _Progress) -> None:
        while known.jobs:
            self._agents.drop(known.jobs.pop())

    def _tell(self, volume: PersistentVolume, type_: str, reason: str, text: str) -> None:
        claim = self._inventory.claim(volume)
        self._env.events.event(volume if claim is None else claim, type_, reason, text)

    async def _store(self, volume: PersistentVolume, order: RestoreOrder, spec: dict[str, Any] | None = None) -> None:
        await self._patch(volume, {RESTORE: order.encode()}, spec)

    async def _patch(
        self, volume: PersistentVolume, annotations: dict[str, Any], spec: dict[str, Any] | None = None
    ) -> None:
        meta = volume.metadata
        patch = {"metadata": {"resourceVersion": meta.resourceVersion, "annotations": annotations}, "spec": spec or {}}
        await self._env.client.patch(VOLUMES, meta.name, patch)
        self._outdated[meta.name] = meta.resourceVersion


def _is_deleted(pod: Pod) -> bool:
    return pod.metadata.HasField("deletionTimestamp")


def _is_over(pod: Pod) -> bool:
    """Whether only finalizers keep the pod's object."""
    return _is_deleted(pod) and not pod.metadata.deletionGracePeriodSeconds
