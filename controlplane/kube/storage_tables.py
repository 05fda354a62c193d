"""The claims, volumes and storage classes of a cluster, by name."""

from __future__ import annotations

from collections.abc import Iterable

from controlplane.kube.volumes import fits, is_bound, is_for, is_free, smallest
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, PersistentVolumeClaim
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = ["StorageTables"]


class StorageTables:
    """Claims by ``namespace/name``, and volumes and storage classes by name."""

    def __init__(
        self,
        claims: Iterable[PersistentVolumeClaim] = (),
        volumes: Iterable[PersistentVolume] = (),
        classes: Iterable[StorageClass] = (),
    ) -> None:
        self.claims = {f"{one.metadata.namespace}/{one.metadata.name}": one for one in claims}
        self.volumes = {one.metadata.name: one for one in volumes}
        self.classes = {one.metadata.name: one for one in classes}

    def available(self, claim: PersistentVolumeClaim) -> list[PersistentVolume]:
        """The volumes that the claim can get: the one that is reserved for it, or else all free ones that match."""
        there = [one for one in self.volumes.values() if not one.metadata.HasField("deletionTimestamp")]
        reserved = smallest(one for one in there if is_for(one, claim))
        wanted = [reserved] if reserved is not None else filter(is_free, there)
        return [one for one in wanted if not fits(one, claim)]

    def bound(self, claim_keys: Iterable[str]) -> list[PersistentVolume]:
        """The volumes to which these claims are bound."""
        claims = filter(is_bound, filter(None, map(self.claims.get, claim_keys)))
        return list(filter(None, (self.volumes.get(claim.spec.volumeName) for claim in claims)))
