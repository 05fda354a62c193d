"""``qd backup restore`` restores a namespace or a claim in the running cluster.

Claims come first, each with a restore order. So no controller creates an empty claim in place of a missing one, and no
pod starts before its files are complete. Nothing is changed unless every claim has a backup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.cli.backup.common import connected, current_status
from controlplane.cli.backup.orders import follow_orders, wait_until_detached
from controlplane.cli.common import Client, CommandError, api_error_text, coroutine, err, settings_of
from controlplane.cli.options import offer_namespaces
from controlplane.cli.snapshot.source import encryption_option, parse_time_ms
from controlplane.client import ApiError, NotFoundError, UnavailableError
from controlplane.client.backup_objects import CLAIMS, VOLUMES, give_order, list_backups, read_settings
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
from controlplane.kube.names import check_name_label, check_name_subdomain
from controlplane.kube.objects import node_serves
from controlplane.kube.volumes import LOCAL_PROVISIONER, class_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim

if TYPE_CHECKING:
    from controlplane.cli.backup.namespaces import SavedNamespace

__all__ = ["restore"]


@dataclass(frozen=True, slots=True)
class _ClaimRestore:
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


@click.command()
@click.option("--namespace", "-n", shell_complete=offer_namespaces, help="The namespace, or that of the claim.")
@click.option("--claim", help="Restore only the files of this claim.")
@click.option("--to-time", metavar="TIME", help="The state at this time: 2026-01-31T12:00:00Z, or local time.")
@click.option("--as", "new_name", metavar="NAME", help="Restore into the namespace or claim with this name.")
@encryption_option
@click.option("--dry-run", is_flag=True, help="Only show what would be restored.")
@click.option("--yes", is_flag=True, help="Do not ask before the files of an existing claim are replaced.")
@click.pass_context
@coroutine
async def restore(
    context: click.Context,
    namespace: str | None,
    claim: str | None,
    to_time: str | None,
    new_name: str | None,
    encryption_provider_config: Path | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Restore a namespace with its volumes, or one claim, from the newest backup or that of an earlier time.

    Missing objects are created and changed ones are reset; none are deleted. The pods of an existing claim are
    restarted, and its present files are backed up first, so that you can go back.
    """
    namespace = namespace or settings_of(context).namespace or ("default" if claim else "")
    if not namespace:
        raise ConfigError("give --namespace or --claim; to restore the whole cluster, use `qd server --restore PLACE`")
    if new_name is not None and (check_name_subdomain if claim else check_name_label)(new_name):
        raise ConfigError(f"--as {new_name!r}: must be a name of lower-case letters, digits and '-'")
    time_ms = None if to_time is None else parse_time_ms(to_time)
    async with connected(context) as client:
        backups = await list_backups(client, (await current_status(client)).plan.place_id)
        backups = [one for one in backups if time_ms is None or one.time_ms <= time_ms]
        saved = None
        if claim:
            backup = _newest([one for one in backups if one.claim == f"{namespace}/{claim}"], f"{namespace}/{claim}")
            claims = [await _plan(client, backup, _claim_for(backup, namespace, new_name or claim))]
        else:
            from controlplane.cli.backup.namespaces import read_namespace  # a slow import that a claim does not need

            if (settings := await read_settings(client)) is None:
                raise ConfigError(
                    "the Secret with the settings is missing; run `qd backup enable PLACE --key-file FILE`"
                )
            saved = await asyncio.to_thread(
                read_namespace, settings, namespace, new_name or namespace, time_ms, backups, encryption_provider_config
            )
            click.echo(f"objects of {namespace}: revision {saved.revision}, {moment_text(saved.time_ms)}")
            claims = []
            for volume, wanted in saved.claims.items():
                backup = _newest(
                    [one for one in backups if one.volume == volume], f"{namespace}/{wanted.metadata.name}"
                )
                claims.append(await _plan(client, backup, wanted))
        for one in claims:
            click.echo(str(one))
        if not (yes or dry_run) and any(one.volume is not None for one in claims):
            click.confirm("Restart the pods of these claims with the earlier files?", abort=True, err=True)
        await _restore(client, saved, claims, dry_run=dry_run)


def _newest(backups: Sequence[VolumeBackup], claim: str) -> VolumeBackup:
    if not backups:
        raise ConfigError(
            f"the claim {claim} has no backup of that time or before, so nothing was changed; see `qd backup list`. "
            "`qd snapshot restore` restores objects without their volumes"
        )
    return backups[-1]


def _claim_for(backup: VolumeBackup, namespace: str, name: str) -> PersistentVolumeClaim:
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


async def _plan(client: Client, backup: VolumeBackup, wanted: PersistentVolumeClaim) -> _ClaimRestore:
    meta = wanted.metadata
    name = f"{meta.namespace}/{meta.name}"
    live = await _get(client, CLAIMS, PersistentVolumeClaim, meta.name, meta.namespace)
    if live is None:
        return _ClaimRestore(backup, wanted, None)
    if live.metadata.HasField("deletionTimestamp"):
        raise ConfigError(f"the claim {name} is being deleted; try again when it is gone")
    volume = live.spec.volumeName and await _get(client, VOLUMES, PersistentVolume, live.spec.volumeName)
    if not volume or not is_local(volume):
        raise ConfigError(f"the claim {name} exists without a volume of {LOCAL_PROVISIONER}; delete it, or use --as")
    if (order := order_of(volume)) is not None and not order.lost:
        raise ConfigError(f"the claim {name} is being restored or moved; see `qd backup status`")
    return _ClaimRestore(backup, live, volume)


async def _restore(
    client: Client, saved: SavedNamespace | None, claims: Sequence[_ClaimRestore], *, dry_run: bool
) -> None:
    objects = list(saved.objects) if saved is not None else []
    refused = await _put_back(client, objects[:1], dry_run=dry_run)  # the namespace
    if refused:
        raise CommandError(refused[0])
    volumes = [] if dry_run else [await _order(client, one, is_alone=saved is None) for one in claims]
    await wait_until_detached(client, volumes)
    refused = await _put_back(client, objects[1:], dry_run=dry_run)
    for text in refused:
        err.print(text)
    await follow_orders(client, volumes)
    if refused:
        raise CommandError(f"error: {len(refused)} objects were refused; all others are restored")


async def _put_back(client: Client, objects: Sequence[tuple[Any, Any, Any]], *, dry_run: bool) -> list[str]:
    """Return the messages about the objects that were refused."""
    refused = []
    for which, obj, info in objects:
        from controlplane.recovery.resources import put_back  # a slow import that a claim does not need

        try:
            done = await put_back(client, which, obj, dry_run=dry_run, info=info)
        except UnavailableError:
            raise
        except ApiError as error:
            refused.append(api_error_text(error, f"{which}: "))
            continue
        if done.change == "deleting":
            refused.append(f"error: {which} is being deleted; try again when it is gone")
        elif done.change != "unchanged":
            click.echo(f"{which} {'created' if done.change == 'created' else 'reset'}{' (dry run)' if dry_run else ''}")
    return refused


async def _is_usable(client: Client, node: str) -> bool:
    try:
        return bool(node) and node_serves(await client.get(Node, node))
    except NotFoundError:
        return False


async def _order(client: Client, one: _ClaimRestore, *, is_alone: bool) -> str:
    """Order the restore of a claim. Return the name of its volume."""
    if (volume := one.volume) is not None:
        claim = f"{one.claim.metadata.namespace}/{one.claim.metadata.name}"
        is_missing = DIRECTORY_MISSING in (await current_status(client)).volumes.failures.get(claim, "")
        stays = await _is_usable(client, node_of(volume))
        lost = is_missing or not stays or order_of(volume) is not None
        await give_order(
            client, volume, RestoreOrder(backup=one.backup.name, lost=lost, node=node_of(volume) if stays else "")
        )
        return volume.metadata.name
    await client.get(Namespace, one.claim.metadata.namespace)  # fail before a volume is left without its claim
    # A claim that is restored alone may never get a pod, so it goes to the node of its backup.
    node = one.backup.node if is_alone and await _is_usable(client, one.backup.node) else ""
    volume = _new_volume(one, RestoreOrder(SystemRand().token(4).hex(), one.backup.name, lost=True, node=node))
    one.claim.spec.volumeName = volume.metadata.name
    await client.create(as_unstructured(volume, "v1"))
    try:
        await client.create(as_unstructured(one.claim, "v1"))
    except ApiError as error:
        if not error.unknown_outcome:
            await client.delete(VOLUMES, volume.metadata.name)
        raise
    return volume.metadata.name


def _new_volume(one: _ClaimRestore, order: RestoreOrder) -> PersistentVolume:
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
