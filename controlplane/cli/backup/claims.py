"""Plans and orders the restore of the files of claims."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.cli.backup.common import current_status
from controlplane.cli.common import Client
from controlplane.client import ApiError, NotFoundError
from controlplane.client.backup_objects import CLAIMS, VOLUMES, give_order
from controlplane.client.storage_objects import read
from controlplane.kube.backups import (
    DIRECTORY_MISSING,
    RESTORE,
    RestoreOrder,
    VolumeBackup,
    is_local,
    moment_text,
    node_of,
    order_of,
)
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.objects import node_serves
from controlplane.kube.volumes import LOCAL_PROVISIONER, class_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim

__all__ = ["ClaimRestore", "claim_for", "newest_backup", "order_claims", "plan_claims"]


@dataclass(frozen=True, slots=True)
class ClaimRestore:
    """The restore of one claim. ``volume`` is the volume of the claim if the claim exists."""

    backup: VolumeBackup
    claim: PersistentVolumeClaim
    volume: PersistentVolume | None

    def __str__(self) -> str:
        meta = self.claim.metadata
        what = "replace the files of" if self.volume is not None else "create"
        return (
            f"{what} claim {meta.namespace}/{meta.name}: {self.backup.claim} as of {moment_text(self.backup.time_ms)}"
        )


def newest_backup(backups: Sequence[VolumeBackup], claim: str) -> VolumeBackup:
    if not backups:
        raise ConfigError(
            f"the claim {claim} has no backup of that time or before, so nothing was changed; see `qd backup list`. "
            "`qd snapshot restore` restores objects without their volumes"
        )
    return backups[-1]


def claim_for(backup: VolumeBackup, namespace: str, name: str) -> PersistentVolumeClaim:
    claim = PersistentVolumeClaim()
    claim.metadata.namespace, claim.metadata.name = namespace, name
    claim.spec.accessModes.append("ReadWriteOnce")
    claim.spec.storageClassName = backup.storage_class
    claim.spec.resources.requests["storage"].string = backup.capacity or str(max(1, backup.size_bytes))
    return claim


async def _get(client: Client, kind: Any, message: type[Any], name: str, namespace: str = "") -> Any:
    try:
        return read(await client.get(kind, name, namespace=namespace), message)
    except NotFoundError:
        return None


async def _plan(client: Client, backup: VolumeBackup, wanted: PersistentVolumeClaim) -> ClaimRestore:
    meta = wanted.metadata
    name = f"{meta.namespace}/{meta.name}"
    live = await _get(client, CLAIMS, PersistentVolumeClaim, meta.name, meta.namespace)
    if live is None:
        return ClaimRestore(backup, wanted, None)
    if live.metadata.HasField("deletionTimestamp"):
        raise ConfigError(f"the claim {name} is being deleted; try again when it is gone")
    volume = live.spec.volumeName and await _get(client, VOLUMES, PersistentVolume, live.spec.volumeName)
    if not volume or not is_local(volume):
        raise ConfigError(f"the claim {name} exists without a volume of {LOCAL_PROVISIONER}; delete it, or use --as")
    if (order := order_of(volume)) is not None and not order.lost:
        raise ConfigError(f"the claim {name} is being restored or moved; see `qd backup status`")
    return ClaimRestore(backup, live, volume)


async def plan_claims(
    client: Client, wanted: Sequence[tuple[VolumeBackup, PersistentVolumeClaim]]
) -> list[ClaimRestore]:
    """Plan the restore of claims from backups. Changes nothing. Raises ConfigError."""
    return [await _plan(client, backup, claim) for backup, claim in wanted]


async def order_claims(client: Client, plans: Sequence[ClaimRestore], restore_id: str, *, is_alone: bool) -> list[str]:
    """Order the restores, and return the names of their volumes. ``is_alone``: no pods are restored with the claims."""
    return [await _order(client, one, restore_id, is_alone=is_alone) for one in plans]


async def _is_usable(client: Client, node: str) -> bool:
    try:
        return bool(node) and node_serves(await client.get(Node, node))
    except NotFoundError:
        return False


async def _order(client: Client, one: ClaimRestore, restore_id: str, *, is_alone: bool) -> str:
    """Order the restore of a claim. Return the name of its volume."""
    if (volume := one.volume) is not None:
        claim = f"{one.claim.metadata.namespace}/{one.claim.metadata.name}"
        is_missing = DIRECTORY_MISSING in (await current_status(client)).volumes.failures.get(claim, "")
        stays = await _is_usable(client, node_of(volume))
        lost = is_missing or not stays or order_of(volume) is not None
        await give_order(
            client, volume, RestoreOrder(restore_id, one.backup.name, lost=lost, node=node_of(volume) if stays else "")
        )
        return volume.metadata.name
    await client.get(Namespace, one.claim.metadata.namespace)  # fail before a volume is left without its claim
    # A claim that is restored alone may never get a pod, so it goes to the node of its backup.
    node = one.backup.node if is_alone and await _is_usable(client, one.backup.node) else ""
    volume = _new_volume(one, RestoreOrder(restore_id, one.backup.name, lost=True, node=node))
    one.claim.spec.volumeName = volume.metadata.name
    await client.create(as_unstructured(volume, "v1"))
    try:
        await client.create(as_unstructured(one.claim, "v1"))
    except ApiError as error:
        if not error.unknown_outcome:
            await client.delete(VOLUMES, volume.metadata.name)
        raise
    return volume.metadata.name


def _new_volume(one: ClaimRestore, order: RestoreOrder) -> PersistentVolume:
    """A volume that is reserved for a claim. Its directory does not exist until the order is carried out."""
    volume, claim = PersistentVolume(), one.claim
    meta, spec = volume.metadata, volume.spec
    meta.name = f"restored-{SystemRand().token(8).hex()}"
    meta.annotations.update({"pv.kubernetes.io/provisioned-by": LOCAL_PROVISIONER, RESTORE: order.encode()})
    spec.capacity["storage"].CopyFrom(claim.spec.resources.requests["storage"])
    spec.accessModes.extend(claim.spec.accessModes)
    spec.storageClassName, spec.persistentVolumeReclaimPolicy = class_of(claim), one.backup.reclaim_policy
    spec.claimRef.namespace, spec.claimRef.name = claim.metadata.namespace, claim.metadata.name
    spec.persistentVolumeSource.csi.driver, spec.persistentVolumeSource.csi.volumeHandle = LOCAL_PROVISIONER, meta.name
    return volume
