"""Saves the objects that a restore is about to change, and plans the way back. All coroutines raise ApiError.

A record is compressed JSON in one or more Secrets of ``kube-system``. So it has the same encryption as the Secrets that
it contains, and depends neither on the place nor on the machine that ran the command.
"""

from __future__ import annotations

import base64
import contextlib
import json
import zlib
from dataclasses import dataclass, field, replace
from typing import Any, Final

from controlplane.api.codec import to_dict
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.base.limits import MIB
from controlplane.client import ApiClient, NotFoundError
from controlplane.client.backup_objects import CLAIMS, VOLUMES, list_objects, new_object
from controlplane.kube.backups import NAMESPACE, JsonRecord
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import KindInfo, info_named
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.recovery.objects.plan import ObjectPlan, ObjectStep, find_live, is_deleted, plan_objects, volume_id
from controlplane.recovery.objects.selection import CLAIM, CLASS_FIELDS, UNDO_LABEL, VOLUME
from controlplane.recovery.resources import Contents, ObjectId, object_of

KEEP_DAYS: Final = 14
_BYTES_MAX: Final = 32 * MIB
_PART_BYTES: Final = MIB // 2
_FORMAT: Final = 1
_SECRETS: Final[Any] = info_named("v1", "Secret")
#: An undo does not remove objects of these kinds.
_STAYING: Final = {
    "Namespace": "removing it would also delete the objects that were created since",
    "CustomResourceDefinition": "removing it would delete all objects of its kind",
    VOLUME: "it keeps its files",
    **dict.fromkeys(("ClusterRole", *CLASS_FIELDS.values()), "other namespaces may use it"),
}
#: The kinds between a pod and its topmost owner. Owners precede their dependents.
_OWNED_WORKLOADS: Final = (
    *(info_named("apps/v1", kind) for kind in ("Deployment", "ReplicaSet", "StatefulSet", "DaemonSet")),
    *(info_named("batch/v1", kind) for kind in ("CronJob", "Job")),
    info_named("v1", "ReplicationController"),
)


@dataclass(frozen=True, slots=True)
class UndoRecord(JsonRecord):
    """One run of a restore or an undo. It is an annotation of the first Secret, which is written last.

    Attributes:
        id: shared by a restore, the runs that continue it, and its orders for volumes.
        request: the options, by which a repeated command finds the restore that it continues.
        state_ms: the time of the restored state.
        retained: the retained volumes that claims get back, by claim.
        has_volumes: whether the files of existing claims are replaced.
    """

    id: str = ""
    namespace: str = ""
    time_ms: int = 0
    request: str = ""
    state_ms: int = 0
    retained: dict[str, str] = field(default_factory=dict)
    has_volumes: bool = False
    is_complete: bool = False
    parts: int = 0
    version: int = _FORMAT

    def secret_name(self, part: int) -> str:
        return f"quarterdeck-undo-{self.id}-{self.time_ms}-{part}"


async def save_record(client: ApiClient, record: UndoRecord, plan: ObjectPlan) -> UndoRecord:
    """Save the present state of the objects that a plan changes. Raises ConfigError if they are too large."""
    entries = []
    changed = {step.which: step.info for step in plan.changes}
    for which, info in (changed | dict.fromkeys(await _scaled_away_claims(client, plan), CLAIMS)).items():
        live = await find_live(client, which, info)
        before = None if live is None or is_deleted(live) else to_dict(live)
        entries.append({"id": which, "kind": (info.api_version, info.kind, info.resource), "before": before})
    data = zlib.compress(json.dumps(entries).encode())
    if len(data) > _BYTES_MAX:
        raise ConfigError(f"the objects have {len(data)} bytes after compression, and the limit is {_BYTES_MAX}")
    parts = [data[start : start + _PART_BYTES] for start in range(0, len(data), _PART_BYTES)]
    record = replace(record, parts=len(parts))
    for number in reversed(range(len(parts))):
        fields = {"type": UNDO_LABEL, "data": {"objects": base64.b64encode(parts[number]).decode()}}
        secret = new_object(_SECRETS, record.secret_name(number), fields)
        secret.metadata.namespace, secret.metadata.labels[UNDO_LABEL] = NAMESPACE, record.namespace
        if number == 0:
            secret.metadata.annotations[UNDO_LABEL] = record.encode()
        await client.create(secret)
    return record


async def complete_record(client: ApiClient, record: UndoRecord) -> None:
    """Note that the restore has succeeded, and delete the records that have expired by the server's clock."""
    patch = {"metadata": {"annotations": {UNDO_LABEL: replace(record, is_complete=True).encode()}}}
    newest = await client.patch(_SECRETS, record.secret_name(0), patch, namespace=NAMESPACE)
    for meta in await _list(client, UNDO_LABEL):
        if newest.metadata.creationTimestamp.seconds - meta.creationTimestamp.seconds > KEEP_DAYS * 86_400:
            with contextlib.suppress(NotFoundError):  # another command has deleted it
                await client.delete(_SECRETS, meta.name, namespace=NAMESPACE)


async def _list(client: ApiClient, selector: str) -> list[Any]:
    found, token = [], ""
    while True:
        page = await client.list(_SECRETS, namespace=NAMESPACE, label_selector=selector, limit=4, continue_token=token)
        found += [one.metadata for one in page.items]
        if not (token := page.continue_token):
            return found


async def list_records(client: ApiClient, namespace: str) -> list[UndoRecord]:
    """Return the records of a namespace, the oldest first."""
    texts = [meta.annotations.get(UNDO_LABEL, "") for meta in await _list(client, f"{UNDO_LABEL}={namespace}")]
    return sorted(filter(None, map(UndoRecord.decode, texts)), key=lambda one: one.time_ms)


async def _entries(client: ApiClient, record: UndoRecord) -> Any:
    where = f"the record {NAMESPACE}/{record.secret_name(0)}"
    if record.version > _FORMAT:
        raise ConfigError(f"{where} has format version {record.version}; use the newer program that wrote it")
    try:
        parts = [await client.get(_SECRETS, record.secret_name(n), namespace=NAMESPACE) for n in range(record.parts)]
        return json.loads(zlib.decompress(b"".join(base64.b64decode(to_dict(one)["data"]["objects"]) for one in parts)))
    except (NotFoundError, KeyError, ValueError, zlib.error) as error:
        raise CorruptStateError(f"{where} is damaged; restore the earlier state with --to-time") from error


async def plan_undo(client: ApiClient, runs: list[UndoRecord], *, now_ms: int) -> ObjectPlan:
    """Plan the return to the state before the first run of a restore. Raises ConfigError and CorruptStateError."""
    before = Contents()
    for entry in [entry for run in runs for entry in await _entries(client, run)]:
        which, (api_version, kind, resource) = ObjectId(*entry["id"]), entry["kind"]
        if which not in before.infos:
            custom = KindInfo(Unstructured, kind, api_version, resource, "unstructured", bool(which.namespace))
            before.infos[which] = custom if which.is_custom else info_named(api_version, kind)
            if entry["before"] is not None:
                before.objects[which] = object_of(entry["before"])[1]
    plan = await plan_objects(client, before, before.objects, now_ms=now_ms)
    # Owners go first, or they would create their dependents again. Operators must still run to finalize their objects.
    created = [which for which in reversed(before.infos) if which not in before.objects]
    for which in sorted(created, key=lambda one: not one.is_custom):
        live = await find_live(client, which, before.infos[which])
        if live is None or (which.kind, which.name) == ("ServiceAccount", "default"):
            continue
        if which.kind in _STAYING:
            plan.left_out[which] = _STAYING[which.kind]
        else:
            plan.steps.append(ObjectStep(which, before.infos[which], live, "remove", live_uid=live.metadata.uid))
    await _check_claims_unused(client, plan)
    return plan


async def _check_claims_unused(client: ApiClient, plan: ObjectPlan) -> None:
    """Raise ConfigError if a pod that stays uses a claim to remove. Its deletion could neither end nor be undone."""
    claims = {step.which for step in plan.steps if step.action == "remove" and step.which.kind == CLAIM}
    for namespace in {which.namespace for which in claims}:
        ending = {step.live_uid for step in plan.changes if _may_release_claims(step)}
        for kind in _OWNED_WORKLOADS:
            for one in await list_objects(client, kind, namespace):
                if any(owner.uid in ending for owner in one.metadata.ownerReferences):
                    ending.add(one.metadata.uid)
        for pod in await list_objects(client, info_named("v1", "Pod"), namespace):
            meta = pod.metadata
            if (
                is_deleted(pod)
                or not pod.spec.nodeName
                or any(one.uid in ending for one in (meta, *meta.ownerReferences))
            ):
                continue
            for volume in at(to_dict(pod), "spec", "volumes") or ():
                if (claim := ObjectId(CLAIM, namespace, at(volume, "persistentVolumeClaim", "claimName"))) in claims:
                    raise ConfigError(
                        f"nothing was changed, because the undo would remove {claim}, which the pod {meta.name} uses; "
                        "scale its workload to zero or delete the pod, and repeat the command"
                    )


def _may_release_claims(step: ObjectStep) -> bool:
    """Whether a step may end the pods of its object, or give them other volumes."""
    paths = ("spec",) if step.which.is_custom else ("spec.replicas", "spec.ordinals", "spec.template.spec.volumes")
    return step.action in ("remove", "replace") or any(path.startswith(paths) for path, _, _ in step.fields)


async def _scaled_away_claims(client: ApiClient, plan: ObjectPlan) -> list[ObjectId]:
    """Return the claims that StatefulSets with ``whenScaled: Delete`` may delete when they get their saved size."""
    found = []
    for step in plan.changes:
        spec = to_dict(step.saved)["spec"] if step.which.kind == "StatefulSet" and step.action != "remove" else {}
        if at(spec, "persistentVolumeClaimRetentionPolicy", "whenScaled") != "Delete":
            continue
        prefixes = {f"{one['metadata']['name']}-{step.which.name}" for one in spec.get("volumeClaimTemplates", ())}
        start = at(spec, "ordinals", "start") or 0
        for claim in await list_objects(client, CLAIMS, step.which.namespace):
            prefix, _, ordinal = claim.metadata.name.rpartition("-")
            if prefix in prefixes and ordinal.isdigit() and not 0 <= int(ordinal) - start < spec.get("replicas", 1):
                found.append(ObjectId(CLAIM, step.which.namespace, claim.metadata.name))
    return found


async def endangered_volumes(client: ApiClient, plan: ObjectPlan, namespace: str) -> dict[str, str]:
    """Return the volumes whose files a plan could delete, each with the name of its claim.

    After a removal, the garbage collector may delete any claim that has an owner, and an operator any claim at all.
    """
    removed = {step.which for step in plan.steps if step.action == "remove"}
    owners = {step.live_uid for step in plan.steps if step.action == "remove"}
    has_operator, found = any(which.is_custom for which in removed), {}
    doomed = removed.union(await _scaled_away_claims(client, plan))
    for claim in await list_objects(client, CLAIMS, namespace) if doomed else ():
        meta, which = claim.metadata, volume_id(claim)
        is_owned = bool(removed) and any(one.kind != "Pod" or one.uid in owners for one in meta.ownerReferences)
        if which.name and (has_operator or is_owned or ObjectId(CLAIM, namespace, meta.name) in doomed):
            volume = await find_live(client, which, VOLUMES)
            if volume is not None and at(to_dict(volume), "spec", "persistentVolumeReclaimPolicy") != "Retain":
                found[which.name] = meta.name
    return found
