"""The local volumes with their claims, pods and nodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from controlplane.client.backup_objects import VOLUMES
from controlplane.client.storage_objects import StorageObjects, read
from controlplane.controllers.base import Environment
from controlplane.kube.backups import VolumeBackup, claim_of, is_excluded, is_local
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import node_is_ready, node_is_simulated, node_serves, pod_is_finished
from controlplane.kube.volume_groups import claim_keys
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume

__all__ = ["VolumeInventory", "claim_keys", "saved_volume", "version_of"]

_BY_CLAIM: Final = "backup-claim"


def saved_volume(backup: VolumeBackup) -> SavedVolume:
    return SavedVolume(
        snapshot=backup.snapshot, handle=backup.handle, size_bytes=backup.size_bytes, files=backup.files,
        sparse=backup.sparse, claim=backup.claim,
    )  # fmt: skip


def version_of(obj: PersistentVolume | Node) -> int:
    return int(obj.metadata.resourceVersion)


class VolumeInventory:
    """Reads the caches, and changes volumes.

    Args:
        changed: is called with each volume, claim or class that changes.
    """

    def __init__(self, env: Environment, changed: Callable[[Any], None]) -> None:
        self._env = env
        self._changed = changed
        self.nodes = env.caches.of(Node)
        self._pods = env.caches.of(Pod)
        self._pods.add_index(_BY_CLAIM, claim_keys)
        self._cached: dict[str, PersistentVolume] = {}
        #: The results of this term's patches, until the cache has them.
        self._written: dict[str, PersistentVolume] = {}
        self._stored = StorageObjects(env.caches)
        self._stored.follow(self._follow)

    def _follow(self, old: Any, new: Any) -> None:
        if isinstance(obj := old if new is None else new, PersistentVolume):
            name = obj.metadata.name
            if new is not None and is_local(new):
                self._cached[name] = new
            else:
                self._cached.pop(name, None)
            if name in self._written and (new is None or version_of(new) >= version_of(self._written[name])):
                del self._written[name]
        self._changed(obj)

    def forget_writes(self) -> None:
        """Call this when a term begins. The restore of a snapshot may have undone earlier patches."""
        self._written.clear()

    def volumes(self) -> dict[str, PersistentVolume]:
        return self._cached | self._written

    async def patch(
        self, volume: PersistentVolume, annotations: Mapping[str, str | None], spec: Mapping[str, Any] | None = None
    ) -> PersistentVolume:
        """Change a volume, and return its new state. Raises ApiError; ConflictError if ``volume`` is outdated."""
        meta = volume.metadata
        patch = {"metadata": {"resourceVersion": meta.resourceVersion, "annotations": annotations}, "spec": spec or {}}
        new: PersistentVolume = read(await self._env.client.patch(VOLUMES, meta.name, patch), PersistentVolume)
        if version_of(self._cached.get(meta.name, new)) < version_of(new):
            self._written[meta.name] = new
        return new

    def event(self, volume: PersistentVolume, type_: str, reason: str, text: str) -> None:
        claim = self.claim(volume)
        self._env.events.event(volume if claim is None else claim, type_, reason, text)

    def foreign_volumes(self) -> list[PersistentVolume]:
        """The claimed volumes that agents do not manage, such as host paths and NFS."""
        foreign = (volume for name, volume in self._stored.volumes.items() if name not in self._cached)
        return [volume for volume in foreign if self.claim(volume) is not None]

    def claim(self, volume: PersistentVolume) -> PersistentVolumeClaim | None:
        claim = self._stored.claims.get(claim_of(volume))
        return claim if claim is not None and claim.spec.volumeName == volume.metadata.name else None

    def pods(self, *volumes: PersistentVolume) -> Sequence[Pod]:
        """The unfinished pods that use any of the volumes."""
        claims = (claim_of(volume) for volume in volumes if self.claim(volume) is not None)
        pods = {pod.metadata.uid: pod for claim in claims for pod in self._pods.by_index(_BY_CLAIM, claim)}
        return [pod for pod in pods.values() if not pod_is_finished(pod)]

    def has_all_volumes(self, pod: Pod) -> bool:
        """Whether the caches show each claim of the pod bound to a volume."""
        claims = map(self._stored.claims.get, claim_keys(pod))
        return all(claim is not None and claim.spec.volumeName in self._stored.volumes for claim in claims)

    def has_opted_out(self, volume: PersistentVolume) -> bool:
        claim = self.claim(volume)
        return claim is not None and is_excluded(claim)

    def is_ready(self, name: str) -> bool:
        node = self.nodes.get(name)
        return node is not None and node_is_ready(node)

    def agents(self) -> list[Node]:
        """The nodes that can take jobs."""
        return [
            one for one in self.nodes.list() if node_serves(one) and not (has_kubelet(one) or node_is_simulated(one))
        ]
