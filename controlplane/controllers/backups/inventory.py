"""The local volumes with their claims, pods, nodes and backups."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.client.backup_objects import VOLUME_BACKUPS, backup_object, list_backups
from controlplane.client.interface import AlreadyExistsError, NotFoundError
from controlplane.client.storage_objects import StorageObjects
from controlplane.controllers.base import Environment
from controlplane.kube.backups import VolumeBackup, claim_of, current_backup, is_excluded, is_local
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import node_is_ready, node_is_simulated, node_serves
from controlplane.kube.volumes import claim_name, claims_of, class_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume, SaveResult, SaveVolumes, VolumeJob

__all__ = ["VolumeInventory", "claim_keys", "saved_volume"]

_BY_CLAIM: Final = "backup-claim"
#: Velero's annotation of a pod, with the names of volumes to leave out.
_VOLUME_EXCLUDES: Final = "backup.velero.io/backup-volumes-excludes"


def claim_keys(pod: Pod) -> list[str]:
    return [f"{pod.metadata.namespace}/{name}" for name in claims_of(pod)]


def saved_volume(backup: VolumeBackup) -> SavedVolume:
    return SavedVolume(
        snapshot=backup.snapshot, handle=backup.handle, size_bytes=backup.size_bytes, files=backup.files,
        sparse=backup.sparse, claim=backup.claim,
    )  # fmt: skip


class VolumeInventory:
    """Reads the caches, and keeps the VolumeBackups, which only this controller writes. The coroutines raise ApiError.

    Args:
        changed: is called with each volume, claim or class that changes.
    """

    def __init__(self, env: Environment, changed: Callable[[Any], None]) -> None:
        self._env = env
        self.nodes = env.caches.of(Node)
        self._pods = env.caches.of(Pod)
        self._pods.add_index(_BY_CLAIM, claim_keys)
        self._stored = StorageObjects(env.caches)
        self._stored.follow(lambda old, new: changed(old if new is None else new))
        self._place_id = ""
        self.backups: dict[str, VolumeBackup] = {}
        self._by_volume: dict[str, dict[str, VolumeBackup]] = {}

    def volumes(self) -> dict[str, PersistentVolume]:
        return {name: volume for name, volume in self._stored.volumes.items() if is_local(volume)}

    def foreign_claims(self) -> list[str]:
        """The claims of volumes that agents do not manage, such as host paths and NFS."""
        bound = (volume for volume in self._stored.volumes.values() if self.claim(volume) is not None)
        return [claim_of(volume) for volume in bound if not is_local(volume)]

    def claim(self, volume: PersistentVolume) -> PersistentVolumeClaim | None:
        claim = self._stored.claims.get(claim_of(volume))
        return claim if claim is not None and claim.spec.volumeName == volume.metadata.name else None

    def pods(self, volume: PersistentVolume) -> Sequence[Pod]:
        return self._pods.by_index(_BY_CLAIM, claim_of(volume)) if self.claim(volume) is not None else ()

    def has_opted_out(self, volume: PersistentVolume) -> bool:
        if (claim := self.claim(volume)) is None:
            return False
        return is_excluded(claim) or any(_excludes(pod, claim.metadata.name) for pod in self.pods(volume))

    def is_ready(self, name: str) -> bool:
        node = self.nodes.get(name)
        return node is not None and node_is_ready(node)

    def agents(self) -> list[Node]:
        """The nodes that can take jobs."""
        return [
            one for one in self.nodes.list() if node_serves(one) and not (has_kubelet(one) or node_is_simulated(one))
        ]

    # -- backups -----------------------------------------------------------------------------------------------------

    async def load(self, place_id: str) -> None:
        backups = await list_backups(self._env.client, place_id)
        self._place_id, self.backups, self._by_volume = place_id, {}, {}
        for backup in backups:
            self._remember(backup)

    def _remember(self, backup: VolumeBackup) -> None:
        self.backups[backup.name] = self._by_volume.setdefault(backup.volume, {})[backup.name] = backup

    def current(self, volume: PersistentVolume) -> VolumeBackup | None:
        """See ``current_backup``. The backups of other volumes are searched only if the volume has no suitable one."""
        own = self._by_volume.get(volume.metadata.name, {})
        return current_backup(volume, own.values()) or current_backup(volume, self.backups.values())

    def save_job(self, job_id: str, volumes: Sequence[PersistentVolume], handles: Sequence[str]) -> VolumeJob:
        parents = [one for volume in volumes for one in self._by_volume.get(volume.metadata.name, {}).values()]
        parent = max((one for one in parents if one.handle in handles), key=lambda one: one.time_ms, default=None)
        tags = [f"claim={claim_of(volume)}" for volume in volumes]
        return VolumeJob(
            id=job_id, save=SaveVolumes(handles=handles, tags=tags, parent=parent.snapshot if parent else "")
        )

    async def record(self, volumes: Iterable[PersistentVolume], node: str, result: SaveResult) -> list[VolumeBackup]:
        """Store the result of a job that has saved these volumes."""
        made = [
            VolumeBackup(
                volume=volume.metadata.name, claim=claim_of(volume), node=node, handle=saved.handle,
                place_id=self._place_id, snapshot=saved.snapshot, time_ms=result.time_ms, size_bytes=saved.size_bytes,
                files=saved.files, sparse=saved.sparse, method=result.method, pause_ms=result.pause_ms,
                added_bytes=result.added_bytes, draft=result.draft, capacity=volume.spec.capacity["storage"].string,
                storage_class=class_of(volume), reclaim_policy=volume.spec.persistentVolumeReclaimPolicy,
            )
            for volume, saved in zip(volumes, result.volumes, strict=True)
        ]  # fmt: skip
        for backup in made:
            with contextlib.suppress(AlreadyExistsError):  # an attempt with an unknown outcome has created it
                await self._env.client.create(backup_object(backup))
            self._remember(backup)
        return made

    async def remove(self, backup: VolumeBackup) -> None:
        with contextlib.suppress(NotFoundError):
            await self._env.client.delete(VOLUME_BACKUPS, backup.name)
        self.backups.pop(backup.name, None)
        self._by_volume.get(backup.volume, {}).pop(backup.name, None)

    async def clear_draft(self, backup: VolumeBackup) -> None:
        with contextlib.suppress(NotFoundError):
            await self._env.client.patch(VOLUME_BACKUPS, backup.name, {"spec": {"draft": None}})
        self._remember(replace(backup, draft=""))


def _excludes(pod: Pod, claim: str) -> bool:
    names = {name.strip() for name in pod.metadata.annotations.get(_VOLUME_EXCLUDES, "").split(",")}
    return any(volume.name in names and claim_name(pod, volume) == claim for volume in pod.spec.volumes)
