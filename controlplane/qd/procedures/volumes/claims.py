"""Plans and orders the restore of the files of claims."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.client import ApiError, NotFoundError
from controlplane.client.backup_objects import CLAIMS, VOLUMES, give_order, list_backups, list_groups
from controlplane.client.storage_objects import read
from controlplane.kube.backups import (
    DIRECTORY_MISSING,
    RestoreOrder,
    VolumeBackup,
    claim_of,
    is_local,
    moment_text,
    node_of,
    order_of,
)
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.objects import node_serves, queue_key, split_key
from controlplane.kube.volume_groups import groups
from controlplane.kube.volume_lineage import RESTORED_PREFIX
from controlplane.kube.volumes import LOCAL_PROVISIONER, class_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim
from controlplane.qd.cli_common.common import Client
from controlplane.qd.procedures.backups.progress import current_status

__all__ = ["ClaimRestore", "claim_for", "order_claims", "plan_claims"]


@dataclass(frozen=True, slots=True)
class ClaimRestore:
    """The restore of one claim.

    Attributes:
        volume: the volume of the claim if the claim exists.
        group: the same for all claims that are restored together.
        remark: why the claim is restored too, or which claims of its pod are not.
    """

    backup: VolumeBackup
    claim: PersistentVolumeClaim
    volume: PersistentVolume | None
    group: str = ""
    remark: str = ""

    def __str__(self) -> str:
        what = "replace the files of" if self.volume is not None else "create"
        source = f"{self.backup.claim} as of {moment_text(self.backup.time_ms)}"
        return f"{what} claim {queue_key(self.claim)}: {source}{self.remark}"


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
    meta, name = wanted.metadata, queue_key(wanted)
    live = await _get(client, CLAIMS, PersistentVolumeClaim, meta.name, meta.namespace)
    if live is None:
        return ClaimRestore(backup, wanted, None)
    if live.metadata.HasField("deletionTimestamp"):
        raise ConfigError(f"the claim {name} is being deleted; try again when it is gone")
    volume = live.spec.volumeName and await _get(client, VOLUMES, PersistentVolume, live.spec.volumeName)
    # The claim's user may have written the name of any volume.
    if not volume or not is_local(volume) or claim_of(volume) != name:
        raise ConfigError(f"the claim {name} exists without a volume of {LOCAL_PROVISIONER}; delete it, or use --as")
    if (order := order_of(volume)) is not None and not order.lost:
        raise ConfigError(f"the claim {name} is being restored or moved; see `qd backup status`")
    return ClaimRestore(backup, live, volume)


async def plan_claims(
    client: Client, wanted: Sequence[tuple[VolumeBackup, PersistentVolumeClaim]]
) -> list[ClaimRestore]:
    """Plan the restore of claims of one namespace, and of the other claims of their pods from the same snapshots.
    Changes nothing. Raises ConfigError."""
    plans = {queue_key(claim): await _plan(client, backup, claim) for backup, claim in wanted}
    if not plans:
        return []
    backups = await list_backups(client, wanted[0][0].place_id)
    if gone := {backup.name for backup, _ in wanted} - {one.name for one in backups}:
        raise ConfigError(f"the backup {min(gone)} has just left the list, so nothing was changed; try again")
    live = await list_groups(client, backups, wanted[0][1].metadata.namespace)
    live_group = {claim_of(volume): frozenset(map(claim_of, group)) for group in live for volume in group}
    for key, plan in list(plans.items()):
        parts = [one for one in backups if one.snapshot == plan.backup.snapshot and key == plan.backup.claim]
        for part in parts:
            if part.claim not in plans and (plan.volume is None or part.claim in live_group.get(key, ())):
                added = await _plan(client, part, claim_for(part, *split_key(part.claim)))
                plans[part.claim] = replace(added, remark=f", because it belongs to the same pod as {key}")
    new = {plan.backup.snapshot for plan in plans.values() if plan.volume is None}
    ties = {key: [live_group.get(key, key), *({plan.backup.snapshot} & new)] for key, plan in plans.items()}
    for group in groups(ties):
        for key in group:
            plan = plans[key] = replace(plans[key], group=group[0])
            same = {other for other in group if plans[other].backup.snapshot == plan.backup.snapshot}
            if others := sorted({*group, *live_group.get(key, ())} - same):
                plans[key] = replace(plan, remark=f"{plan.remark}; ! that backup lacks {', '.join(others)} of its pod")
    return [_with_damage_noted(plan, backups) for plan in plans.values()]


def _with_damage_noted(plan: ClaimRestore, backups: Sequence[VolumeBackup]) -> ClaimRestore:
    """Say if the volume's next backup is damaged, because the user may have meant that one."""
    own = [one for one in backups if one.volume == plan.backup.volume]
    names = [one.name for one in own]
    following = own[names.index(plan.backup.name) + 1 :]
    if not following or not following[0].damaged:
        return plan
    return replace(plan, remark=f"{plan.remark}; ! the later backup of {moment_text(following[0].time_ms)} is damaged")


async def order_claims(client: Client, plans: Sequence[ClaimRestore], restore_id: str, *, is_alone: bool) -> list[str]:
    """Order the restores, and return the names of their volumes. ``is_alone``: no pods are restored with the claims."""
    names = []
    for group in dict.fromkeys(plan.group for plan in plans):
        names += await _order(client, [plan for plan in plans if plan.group == group], restore_id, is_alone=is_alone)
    return names


async def _is_usable(client: Client, node: str) -> bool:
    try:
        return bool(node) and node_serves(await client.get(Node, node))
    except NotFoundError:
        return False


async def _order(client: Client, plans: Sequence[ClaimRestore], restore_id: str, *, is_alone: bool) -> list[str]:
    """Order the restore of the claims of one group. Return the names of their volumes."""
    failures = (await current_status(client)).volumes.failures
    existing = [plan.volume for plan in plans if plan.volume is not None]
    # A new claim that is restored alone may never get a pod, so it goes to the node of its backup.
    node = node_of(existing[0]) if existing else plans[0].backup.node if is_alone else ""
    node = node if await _is_usable(client, node) else ""
    volumes = [plan.volume or await _create(client, plan) for plan in plans]
    lost = not node or any(
        node_of(one) != node or order_of(one) or DIRECTORY_MISSING in failures.get(claim_of(one), "") for one in volumes
    )
    group = {volume.metadata.name: plan.backup.name for volume, plan in zip(volumes, plans, strict=True)}
    await give_order(client, volumes[0], RestoreOrder(restore_id, plans[0].backup.name, lost, node, group=group))
    return list(group)


async def _create(client: Client, one: ClaimRestore) -> PersistentVolume:
    """Create a claim with a volume that has no directory yet."""
    await client.get(Namespace, one.claim.metadata.namespace)  # fail before a volume is left without its claim
    volume = _new_volume(one)
    one.claim.spec.volumeName = volume.metadata.name
    await client.create(as_unstructured(volume, "v1"))
    try:
        await client.create(as_unstructured(one.claim, "v1"))
    except ApiError as error:
        if not error.unknown_outcome:
            await client.delete(VOLUMES, volume.metadata.name)
        raise
    return volume


def _new_volume(one: ClaimRestore) -> PersistentVolume:
    """A volume that is reserved for a claim. Its directory does not exist until the order is carried out."""
    volume, claim = PersistentVolume(), one.claim
    meta, spec = volume.metadata, volume.spec
    meta.name = f"{RESTORED_PREFIX}{SystemRand().token(8).hex()}"
    meta.annotations["pv.kubernetes.io/provisioned-by"] = LOCAL_PROVISIONER
    spec.capacity["storage"].CopyFrom(claim.spec.resources.requests["storage"])
    spec.accessModes.extend(claim.spec.accessModes)
    spec.storageClassName, spec.persistentVolumeReclaimPolicy = class_of(claim), one.backup.reclaim_policy
    spec.claimRef.namespace, spec.claimRef.name = claim.metadata.namespace, claim.metadata.name
    spec.persistentVolumeSource.csi.driver, spec.persistentVolumeSource.csi.volumeHandle = LOCAL_PROVISIONER, meta.name
    return volume
