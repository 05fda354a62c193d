"""Reads and writes the objects of ``kube.backups``. All coroutines raise ApiError."""

from __future__ import annotations

import base64
import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.base.errors import QuarterdeckError
from controlplane.base.rand import SystemRand
from controlplane.base.timing.witnessed_time import WitnessedTime
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import ApiClient, ConflictError, NotFoundError
from controlplane.client.storage_objects import read
from controlplane.kube.backups import (
    GROUP,
    NAME,
    NAMESPACE,
    NEXT_RESTORE,
    RESTORE,
    BackupSettings,
    BackupStatus,
    JsonRecord,
    RestoreOrder,
    VolumeBackup,
    claim_of,
    complete_backups,
    current_backup,
    handle_of,
    is_ephemeral,
    is_local,
    moment_text,
    open_orders,
    order_of,
    size_text,
)
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.kube.objects import MIRROR_ANNOTATION, pod_is_finished, queue_key
from controlplane.kube.volume_groups import claim_keys, volume_groups
from controlplane.kube.volume_history import history_of
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

log = logging.getLogger("quarterdeck.backup")


def _kind(name: str) -> KindInfo:
    return KindInfo(Unstructured, name, f"{GROUP}/v1", f"{name.lower()}s.v1.{GROUP}", "unstructured", namespaced=False)


VOLUME_BACKUPS: Final[Any] = _kind("VolumeBackup")
OBJECT_BACKUPS: Final[Any] = _kind("ObjectBackup")
VOLUMES: Final[Any] = info_of(PersistentVolume).as_type
CLAIMS: Final[Any] = info_of(PersistentVolumeClaim).as_type
_SECRETS: Final[Any] = info_of(Secret).as_type
_SETTINGS_KEY: Final = "settings.json"
_PAGE: Final = 500
_ORDER_TRIES: Final = 10
#: The columns of ``kubectl get``: heading, type and field of the spec.
_COLUMNS: Final = {
    VOLUME_BACKUPS: (
        ("Claim", "string", "claim"), ("Time", "string", "time"), ("Size", "string", "size"),
        ("Method", "string", "method"), ("Pause-ms", "integer", "pauseMs"), ("Node", "string", "node"),
        ("Damaged", "boolean", "damaged"),
    ),
    OBJECT_BACKUPS: (("Revision", "integer", "revision"), ("Time", "string", "time")),
}  # fmt: skip


ObjectClient = ApiClient | FencedClient


def definitions() -> list[dict[str, Any]]:
    """The manifests of the two kinds. ``kubectl get backups`` lists both."""
    return [_definition(kind) for kind in _COLUMNS]


def _definition(kind: KindInfo) -> dict[str, Any]:
    columns = [{"name": name, "type": type_, "jsonPath": f".spec.{key}"} for name, type_, key in _COLUMNS[kind]]
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "additionalPrinterColumns": columns}
    names = {"kind": kind.kind, "plural": f"{kind.kind.lower()}s", "categories": ["backups"]}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": kind.qualified},
        "spec": {"group": GROUP, "scope": "Cluster", "names": names, "versions": [version]},
    }


def new_object(kind: KindInfo, name: str, fields: Mapping[str, Any]) -> Unstructured:
    made = Unstructured(api_version=kind.api_version, kind=kind.kind)
    made.metadata.name = name
    set_fields(made, fields)
    return made


def backup_object(backup: VolumeBackup) -> Unstructured:
    shown = {"time": moment_text(backup.time_ms), "size": size_text(backup.size_bytes)}
    return new_object(VOLUME_BACKUPS, backup.name, {"spec": backup.to_json() | shown})


async def list_objects(client: ObjectClient, kind: Any, namespace: str = "") -> list[Any]:
    """List all objects of a kind, page by page."""
    found, token = [], ""
    while True:
        if isinstance(client, FencedClient):
            page = await client.list(kind, namespace=namespace, limit=_PAGE, token=token)
        else:
            page = await client.list(kind, namespace=namespace, limit=_PAGE, continue_token=token)
        found += page.items
        if not (token := page.continue_token):
            return found


async def list_backups(client: ObjectClient, place_id: str) -> list[VolumeBackup]:
    """List the backups of volumes in a place, the oldest first."""
    return complete_backups(await list_records(client, place_id))


async def list_records(client: ObjectClient, place_id: str) -> list[VolumeBackup]:
    """Like :func:`list_backups`, but include the snapshots of which only some volumes are recorded."""
    try:
        objects = await list_objects(client, VOLUME_BACKUPS)
    except NotFoundError:  # a user has deleted the definition
        return []
    found = (backup for backup in map(backup_in, objects) if backup is not None and backup.place_id == place_id)
    return sorted(found, key=lambda one: one.rank)


def backup_in(obj: Unstructured) -> VolumeBackup | None:
    """Parse a VolumeBackup. If it is invalid, log an error and return None."""
    try:
        return VolumeBackup.from_json(fields_of(obj).get("spec"))
    except ValueError as error:
        log.error("event=unusable_object kind=%s key=%s reason=%s", obj.kind, obj.metadata.name, error)
        return None


async def list_local_volumes(client: ObjectClient) -> list[PersistentVolume]:
    volumes = (read(one, PersistentVolume) for one in await list_objects(client, VOLUMES))
    return [volume for volume in volumes if volume is not None and is_local(volume)]


async def list_groups(
    client: ObjectClient, backups: Sequence[VolumeBackup], namespace: str = ""
) -> list[list[PersistentVolume]]:
    """List the bound local volumes of a namespace, or of all, in the groups that change together. Volumes
    that end with their pod are left out."""
    pods = defaultdict(list)
    for pod in await list_objects(client, Pod, namespace):
        for claim in claim_keys(pod):
            pods[claim].append(pod)
    bound = (one for one in await list_local_volumes(client) if one.status.phase == "Bound")
    lasting = {queue_key(one) for one in await list_objects(client, CLAIMS, namespace) if not is_ephemeral(one)}
    volumes = [one for one in bound if claim_of(one) in lasting]
    return volume_groups(volumes, lambda one: pods[claim_of(one)], lambda one: current_backup(one, backups))


def settings_data(settings: BackupSettings) -> dict[str, str]:
    """The field ``data`` of the Secret."""
    return {_SETTINGS_KEY: base64.b64encode(settings.encode().encode()).decode()}


def settings_in(secret: Unstructured) -> BackupSettings | None:
    """Parse the Secret. Return None if it is invalid."""
    text = (fields_of(secret).get("data") or {}).get(_SETTINGS_KEY, "")
    return BackupSettings.decode(base64.b64decode(text).decode(errors="replace"))


async def read_settings(client: ObjectClient) -> BackupSettings | None:
    """Return None if backups have never been enabled."""
    try:
        return settings_in(await client.get(_SECRETS, NAME, namespace=NAMESPACE))
    except NotFoundError:
        return None


async def write_settings(client: ApiClient, settings: BackupSettings, *, before: BackupSettings | None = None) -> None:
    """Store the settings, and then their copy in the ConfigMap, which makes the cluster read them.

    Args:
        before: the settings from which the new ones were made, or the defaults if none were stored.

    Raises:
        ApiError, QuarterdeckError: the stored settings are no longer ``before``, and stay as they are.
    """
    try:
        secret = await client.get(_SECRETS, NAME, namespace=NAMESPACE)
    except NotFoundError:
        secret = None
    stored = settings_in(secret) if secret is not None else None
    if before is not None and before != (stored or BackupSettings()):
        raise QuarterdeckError("somebody has changed the settings of the backups meanwhile; repeat the command")
    data = {"data": settings_data(settings)}
    if secret is None:
        made = new_object(_SECRETS, NAME, data)
        made.metadata.namespace = NAMESPACE
        await client.create(made)
    else:
        unchanged = {"metadata": {"resourceVersion": secret.metadata.resourceVersion}}
        await client.patch(_SECRETS, NAME, data | unchanged, namespace=NAMESPACE)
    plan = {"plan": settings.plan.encode()}
    try:
        await client.patch(ConfigMap, NAME, {"data": plan}, namespace=NAMESPACE)
    except NotFoundError:
        await client.create(ConfigMap(metadata=ObjectMeta(name=NAME, namespace=NAMESPACE), data=plan))


async def give_order(client: ApiClient, volume: PersistentVolume, order: RestoreOrder) -> None:
    """Give a volume an order, which supersedes an order in progress. One write gives it to its whole group.

    Raises:
        ConflictError: the volume has got another directory since it was read.
    """
    order = order if order.id else replace(order, id=SystemRand().token(4).hex())
    for tries_left in reversed(range(_ORDER_TRIES)):
        live = read(await client.get(VOLUMES, volume.metadata.name), PersistentVolume)
        seen = live if live is not None and handle_of(live) == handle_of(volume) else volume
        annotations = {RESTORE if order_of(seen) is None else NEXT_RESTORE: order.encode()}
        patch = {"metadata": {"resourceVersion": seen.metadata.resourceVersion, "annotations": annotations}}
        try:
            await client.patch(VOLUMES, volume.metadata.name, patch)
        except ConflictError:
            if seen is not live or not tries_left:
                raise
        else:
            return


async def are_volumes_settled(client: ApiClient) -> bool:
    """Whether all volumes would keep their directories if the objects were rewound now."""
    if (status := await read_status(client)) is None:
        return True
    volumes = await list_local_volumes(client)
    return not open_orders(volumes) and all(history_of(one).changed_ms <= status.volumes.settled_ms for one in volumes)


async def claim_place(client: ObjectClient, cluster_id: str) -> None:
    """Record which cluster writes to the place, unless the settings name one."""
    secret = await client.get(_SECRETS, NAME, namespace=NAMESPACE)
    settings = settings_in(secret)
    if settings is not None and not settings.cluster_id:
        data = settings_data(replace(settings, cluster_id=cluster_id))
        patch = {"metadata": {"resourceVersion": secret.metadata.resourceVersion}, "data": data}
        await client.patch(_SECRETS, NAME, patch, namespace=NAMESPACE)


async def read_status(client: ObjectClient) -> BackupStatus | None:
    """Return None if backups have never been enabled."""
    try:
        return BackupStatus.of((await client.get(ConfigMap, NAME, namespace=NAMESPACE)).data)
    except NotFoundError:
        return None


async def write_status(client: ObjectClient, key: str, value: JsonRecord | WitnessedTime) -> None:
    """Replace one key of the ConfigMap."""
    await client.patch(ConfigMap, NAME, {"data": {key: value.encode()}}, namespace=NAMESPACE)


def recreated_pod(pod: Pod) -> Pod | None:
    """Return the pod to create in place of one that must be deleted for a restore. None if a controller replaces the
    pod, or if it has ended or was being deleted anyway."""
    meta = pod.metadata
    is_owned = any(owner.controller for owner in meta.ownerReferences) or MIRROR_ANNOTATION in meta.annotations
    if is_owned or pod_is_finished(pod) or meta.HasField("deletionTimestamp"):
        return None
    kept = ObjectMeta(
        name=meta.name, namespace=meta.namespace, labels=meta.labels, annotations=meta.annotations,
        ownerReferences=meta.ownerReferences,
    )  # fmt: skip
    again = Pod(metadata=kept, spec=pod.spec)
    again.spec.ClearField("nodeName")
    again.spec.ClearField("ephemeralContainers")
    return again
