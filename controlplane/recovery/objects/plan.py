"""Compares saved objects with the cluster, and plans their restore. Planning changes nothing, and raises ApiError."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from controlplane.api.codec import to_dict
from controlplane.base.errors import Code, ConfigError
from controlplane.base.formats.wording import some_of
from controlplane.client import ApiClient, ApiError, ConflictError, InvalidError, NotFoundError, UnavailableError
from controlplane.client.backup_objects import VOLUMES, list_objects
from controlplane.client.storage_objects import read
from controlplane.kube.backups import NAMESPACE as SYSTEM_NAMESPACE
from controlplane.kube.backups import is_excluded, is_local, node_of
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import DEFINITIONS, KindInfo, info_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume
from controlplane.pb.k8s.meta_v1_pb2 import OwnerReference
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.recovery.carry_over import with_present_settings
from controlplane.recovery.objects import manifests, selection
from controlplane.recovery.objects.selection import CLAIM, VOLUME
from controlplane.recovery.resources import Contents, ObjectId, changed_fields, find_kind

#: These kinds are deleted and created again if an immutable field differs, with this policy for their dependents.
#: Deleting a claim or a custom resource could destroy data.
REPLACEABLE: Final = {
    **dict.fromkeys(("ConfigMap", "Secret", "RoleBinding", "ResourceClaimTemplate", "StatefulSet"), "Orphan"),
    **dict.fromkeys(("Service", "Pod", "Job", "Deployment", "DaemonSet", "ReplicaSet", "ResourceQuota"), "Background"),
}
#: A line of the plan names at most this many fields or objects.
_NAMED_MAX: Final = 5
_CONFLICTS_MAX: Final = 10


@dataclass(slots=True)
class ObjectStep:
    """The action of a restore for one object.

    Attributes:
        fields: the path, the present value and the saved value of each field that is reset.
        owners: the saved references to the owners that will exist, by owner.
        volume: the retained volume to which a new claim is bound.
        live_uid: the uid of the object that is replaced or removed.
    """

    which: ObjectId
    info: KindInfo
    saved: Any
    action: Literal["create", "reset", "replace", "remove", "keep"] = "create"
    notes: list[str] = field(default_factory=list)
    fields: tuple[tuple[str, Any, Any], ...] = ()
    owners: dict[ObjectId, OwnerReference] = field(default_factory=dict)
    volume: str = ""
    live_uid: str = ""

    def __str__(self) -> str:
        details = "; ".join(filter(None, [some_of([path for path, _, _ in self.fields], _NAMED_MAX), *self.notes]))
        return f"{self.action} {self.which}" + (f": {details}" if details else "")


@dataclass(slots=True)
class ObjectPlan:
    """The steps of a restore, in order.

    Attributes:
        left_out: the reason for each saved object that needs no restore.
        problems: what cannot come back. The command fails after it has restored the rest.
        uids: the uids of the owners that exist.
        suspended: the CronJobs and Jobs of a copy that would otherwise repeat the work of their originals.
    """

    steps: list[ObjectStep] = field(default_factory=list)
    left_out: dict[ObjectId, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    uids: dict[ObjectId, str] = field(default_factory=dict)
    suspended: list[ObjectId] = field(default_factory=list)

    @property
    def changes(self) -> list[ObjectStep]:
        return [step for step in self.steps if step.action != "keep"]

    def lines(self) -> Iterator[str]:
        yield from (str(step) for step in self.steps if step.action != "keep" or step.notes)
        groups = defaultdict(list)
        for which, why in sorted(self.left_out.items()):
            groups[which.kind.lower(), why].append(which.name)
        for (kind, why), names in groups.items():
            labels = [f"{kind}/{name}" for name in names]
            named = f"{len(names)} events" if kind == "event" else some_of(labels, _NAMED_MAX)
            yield f"leave out {named}: {why}"
        yield from (f"! {problem}" for problem in self.problems)

    def references(self, step: ObjectStep) -> list[OwnerReference]:
        """Return the references to the owners that exist. The garbage collector deletes an object with a stale uid."""
        found = []
        for owner, saved in step.owners.items():
            if owner in self.uids:
                found.append(reference := OwnerReference())
                reference.CopyFrom(saved)
                reference.uid = self.uids[owner]
        return found

    def wanted(self, step: ObjectStep, live: Any | None) -> Any:
        obj = manifests.wanted(step.which, step.saved, live)
        obj.metadata.ownerReferences.extend(self.references(step))
        return obj


async def find_live(client: ApiClient, which: ObjectId, info: KindInfo) -> Any | None:
    """Return the object in the cluster, or None if the object or its kind is missing."""
    try:
        return await client.get(info.as_type, which.name, namespace=which.namespace)
    except NotFoundError:
        return None


def is_deleted(live: Any | None) -> bool:
    return live is None or bool(live.metadata.HasField("deletionTimestamp"))


def volume_id(claim: Any) -> ObjectId:
    return ObjectId(VOLUME, "", at(to_dict(claim), "spec", "volumeName") or "")


def names_foreign_volume(saved: Contents, claim: Any) -> bool:
    """Whether a saved claim names a volume of another namespace. Its user may write any name there."""
    which = volume_id(claim)
    volume = read(saved.objects[which], PersistentVolume) if which in saved.objects else None
    return volume is not None and volume.spec.claimRef.namespace not in ("", claim.metadata.namespace)


async def is_retained(client: ApiClient, claim: ObjectId, volume: ObjectId) -> bool:
    """Whether the volume of a deleted claim still has its files, and no other claim has taken it."""
    found = await find_live(client, volume, VOLUMES)
    live = None if found is None or is_deleted(found) else read(found, PersistentVolume)
    if live is None or (is_local(live) and node_of(live) and not await _has_node(client, node_of(live))):
        return False
    reference = live.spec.claimRef
    # The cluster deletes only the volumes that a provisioner has created.
    is_provisioned = is_local(live) or "pv.kubernetes.io/provisioned-by" in live.metadata.annotations
    is_doomed = reference.uid and is_provisioned and live.spec.persistentVolumeReclaimPolicy == "Delete"
    return not is_doomed and (reference.namespace, reference.name) in (("", ""), (claim.namespace, claim.name))


async def _has_node(client: ApiClient, name: str) -> bool:
    return await find_live(client, ObjectId("Node", "", name), info_of(Node)) is not None


async def plan_namespace(
    client: ApiClient,
    saved: Contents,
    namespace: str,
    *,
    now_ms: int,
    target: str = "",
    with_files: Collection[str] | None = None,
) -> ObjectPlan:
    """Plan the restore of a namespace. Raises ConfigError if the namespace is being deleted.

    Args:
        target: the namespace of a copy.
        with_files: the claims whose files the caller restores. None: the user has not asked for files.
    """
    target = target or namespace
    contents = saved if target == namespace else _copy_of(saved, namespace, target)
    planner = _Planner(client, contents, now_ms, with_files, is_copy=target != namespace)
    planner.plan.problems += [
        f"{key} cannot be read; if it is encrypted, give --encryption-provider-config"
        for key in saved.unreadable
        if key.split("/")[-2] == namespace
    ]
    for which in sorted(selection.in_namespace(contents, target), key=selection.rank_of):
        await planner.add_unless_left_out(which)
    for which, is_shared in selection.attached_to(saved, namespace):
        if target != namespace:
            planner.plan.left_out[which] = f"such cluster-wide objects serve only the original, {namespace}"
        elif not is_shared:
            await planner.add_needed(which, f"it serves the namespace {namespace}")
        elif await planner.is_missing(which):
            planner.plan.left_out[which] = "it also concerns others; restore it with `qd snapshot restore --object`"
    return await planner.finish()


async def plan_objects(client: ApiClient, saved: Contents, named: Collection[ObjectId], *, now_ms: int) -> ObjectPlan:
    """Plan the restore of single objects, and of the missing objects that they own. Raises ConfigError."""
    planner = _Planner(client, saved, now_ms, None, is_copy=False)
    for which in named:
        if (why := selection.why_left_out(saved, which)) in (selection.FINISHED, selection.INSTALLATION):
            planner.plan.left_out[which] = why
        else:
            await planner.add(which)
    dependents, owners = selection.dependents_by_owner(saved, saved.objects), list(planner.steps)
    while owners:
        for which in dependents.pop(owners.pop(), ()):
            if await find_live(client, which, saved.info(which)) is None:
                await planner.add_unless_left_out(which)
                owners.append(which)
    return await planner.finish()


def _copy_of(saved: Contents, old: str, new: str) -> Contents:
    copy = Contents({which: obj for which, obj in saved.objects.items() if not which.namespace}, infos={**saved.infos})
    for original in selection.in_namespace(saved, old):
        if (old, original.name) == ("default", "kubernetes") and original.kind in (
            "Service",
            "Endpoints",
            "EndpointSlice",
        ):
            continue  # the API's own Service exists only there
        which, obj = manifests.moved(original, saved.objects[original], old, new)
        copy.objects[which], copy.infos[which] = obj, saved.info(original)
    return copy


class _Planner:
    def __init__(
        self, client: ApiClient, saved: Contents, now_ms: int, with_files: Collection[str] | None, *, is_copy: bool
    ) -> None:
        self.plan = ObjectPlan()
        self.steps: dict[ObjectId, ObjectStep] = {}
        self._client = client
        self._saved = saved
        self._now_ms = now_ms
        self._with_files = with_files
        self._is_copy = is_copy
        self._live: dict[ObjectId, Any | None] = {}
        self._definitions: Contents | None = None

    async def _find(self, which: ObjectId, info: KindInfo) -> Any | None:
        if which not in self._live:
            self._live[which] = await find_live(self._client, which, info)
        return self._live[which]

    async def add_unless_left_out(self, which: ObjectId) -> None:
        if which in self.steps:
            return
        if why := selection.why_left_out(self._saved, which) or await self._why_obsolete(which):
            self.plan.left_out[which] = why
        else:
            await self.add(which)

    async def _why_obsolete(self, which: ObjectId) -> str:
        saved = self._saved
        live = await self._find(which, saved.info(which))
        if live is not None and selection.HELD in live.metadata.annotations:
            return ""
        if self._is_copy and manifests.runs_once(which, saved.objects[which]):
            return "a copy does not repeat the work of pods that run once"
        if which.kind == "Lease" and live is not None:
            return "an existing lease stays with its present holder"
        if which.kind == "Job" and manifests.has_expired(saved.objects[which], self._now_ms):
            return "ttlSecondsAfterFinished has passed"
        if (owner := selection.history_owner(saved, which)) is None:
            return ""
        if is_deleted(saved.objects.get(owner)):
            return "the owner was deleted at that time"
        is_unlinked = which.kind == "Job" and live is not None and not live.metadata.ownerReferences
        if not is_unlinked and not is_deleted(await self._find(owner, saved.info(owner))):
            return "an existing workload keeps its present history"
        return ""

    async def add(self, which: ObjectId) -> ObjectStep:
        step = self.steps[which] = ObjectStep(which, self._saved.info(which), self._saved.objects[which])
        if which.is_custom:
            await self._use_served_version(step)
        live = self._live[which] = self._live.get(which) or await find_live(self._client, which, step.info)
        if which.kind == "Namespace" and live is not None and is_deleted(live):
            raise ConfigError(f"{which} is being deleted, so nothing was changed; try again when it is gone")
        if (which.kind, which.name) == ("Namespace", SYSTEM_NAMESPACE) and live is not None:
            step.saved = with_present_settings(step.saved, live)
        if which.kind == "Pod" and (node := step.saved.spec.nodeName):
            is_kept = manifests.is_pinned(step.saved) and await _has_node(self._client, node)
            step.saved = manifests.with_spec(step.saved, nodeName=node if is_kept else None)
        if self._is_copy and manifests.starts_jobs(which, step.saved):
            step.saved = manifests.with_spec(step.saved, suspend=True)
            step.notes.append("it is suspended in the copy")
            self.plan.suspended.append(which)
        for needed in selection.needs_of(self._saved, which):
            await self.add_needed(needed, f"{which._replace(namespace='')} needs it")
        if is_deleted(live):
            await self._prepare_creation(step, is_waiting=live is not None)
        elif self._lacks_files(step) and _is_bound(step.saved) and not _is_bound(live):
            self.plan.problems.append(
                f"{which} exists without its volume {volume_id(step.saved).name}; if that is Released, delete the "
                "claim and repeat the command"
            )
        elif which.kind == CLAIM and which.name not in (self._with_files or ()) and _is_bound(live):
            step.notes.append("its files are not restored, and stay as they are")
        return step

    def _lacks_files(self, step: ObjectStep) -> bool:
        """Whether the user expects the files of a claim, and no backup provides them."""
        if step.which.kind != CLAIM or self._with_files is None:
            return False
        return step.which.name not in self._with_files and not is_excluded(step.saved)

    async def _use_served_version(self, step: ObjectStep) -> None:
        """An object may be stored in a version that its definition no longer serves."""
        which = ObjectId(DEFINITIONS.kind, "", step.info.qualified)
        definition = await self._find(which, DEFINITIONS) or self._saved.objects.get(which)
        spec = definition and to_dict(definition)["spec"]
        served = [one["name"] for one in at(spec, "versions") or () if one.get("served")]
        group, _, version = step.info.api_version.partition("/")
        if served and version not in served and at(spec, "conversion", "strategy") != "Webhook":
            resource = f"{which.name.partition('.')[0]}.{served[-1]}.{group}"
            step.info = replace(step.info, api_version=f"{group}/{served[-1]}", resource=resource)
            step.saved = Unstructured.FromString(step.saved.SerializeToString())
            step.saved.api_version = step.info.api_version

    async def is_missing(self, which: ObjectId) -> bool:
        """Whether a cluster-scoped object is known to be missing. The user may have rights only in the namespace."""
        try:
            return is_deleted(await self._find(which, self._saved.info(which)))
        except ApiError as error:
            if error.code is not Code.PERMISSION_DENIED:
                raise
        self.plan.left_out[which] = "you lack the right to check whether it exists"
        return False

    async def add_needed(self, which: ObjectId, why: str) -> None:
        """Add a cluster-scoped object if it is missing. It is never reset, because other namespaces use it too."""
        if which in self.steps or which not in self._saved.objects:
            return
        if await self.is_missing(which):
            step = await self.add(which)
            step.notes.append(why)
            if (plain := manifests.not_default(step.saved)) is not None:
                step.saved = plain
                step.notes.append("it does not become the default of the cluster again")

    async def _prepare_creation(self, step: ObjectStep, *, is_waiting: bool) -> None:
        if is_waiting:
            step.notes.append("after its deletion has ended")
        if step.which.kind == CLAIM and volume_id(step.saved).name:
            await self._choose_volume(step)
        elif manifests.is_token(step.which, step.saved):
            step.notes.append("it gets a new token")
        elif step.which.kind == "Job" and step.which not in self.plan.suspended:
            is_finished = manifests.result_of(step.saved) is not None
            step.notes.append("it stays finished" if is_finished else "it continues with its unfinished work")

    async def _choose_volume(self, step: ObjectStep) -> None:
        which = volume_id(step.saved)
        if step.which.name not in (self._with_files or ()):
            if not self._is_copy and names_foreign_volume(self._saved, step.saved):
                step.notes.append(f"it waits for the volume {which.name} of another namespace, as it did at that time")
                return
            if not self._is_copy and await self._has_retained_files(step.which, which):
                step.volume = which.name
                step.notes.append(f"it gets the retained volume {which.name} with its present files")
                return
            if not self._is_copy and which not in self._saved.objects:
                step.notes.append(f"it waits for the volume {which.name}, as it did at that time")
                return
            step.notes.append("its files are not restored")
            if self._lacks_files(step):
                self.plan.problems.append(
                    f"the files of {step.which} are in no backup, and the volume {which.name} is gone or belongs to "
                    "another claim; provide a volume with these files"
                )
        step.saved = manifests.with_spec(step.saved, volumeName=None)

    async def _has_retained_files(self, claim: ObjectId, which: ObjectId) -> bool:
        if await self._find(which, VOLUMES) is not None:
            return await is_retained(self._client, claim, which)
        volume = read(self._saved.objects[which], PersistentVolume) if which in self._saved.objects else None
        if volume is None or volume.spec.persistentVolumeReclaimPolicy != "Retain":
            return False
        await self.add_needed(which, f"{claim._replace(namespace='')} needs it")
        return True

    async def finish(self) -> ObjectPlan:
        existing = {which: live for which in self.steps if not is_deleted(live := self._live[which])}
        for which in selection.in_order(self._saved, self.steps, existing):
            self.plan.steps.append(step := self.steps[which])
            for reference in step.saved.metadata.ownerReferences:
                await self._find_owner(step, reference, existing.get(which))
            if which in existing:
                await self._compare(step, existing[which])
        return self.plan

    async def _find_owner(self, step: ObjectStep, reference: OwnerReference, live: Any | None) -> None:
        owner = selection.owner_id(self._saved, step.which.namespace, reference)
        info = self._saved.info(owner) if owner in self._saved.objects else await self._kind_of(owner, reference)
        if info is None:  # an extension server may serve the kind
            if live is not None and reference in live.metadata.ownerReferences:
                self.plan.uids[owner] = reference.uid
        else:
            owner = owner if info.namespaced else owner._replace(namespace="")
            if (found := await self._find(owner, info)) is not None and not is_deleted(found):
                self.plan.uids[owner] = found.metadata.uid
        if owner in self.plan.uids or owner in self.steps:
            step.owners[owner] = reference
        else:
            step.notes.append(f"without its missing owner {owner._replace(namespace='')}")

    async def _kind_of(self, owner: ObjectId, reference: OwnerReference) -> KindInfo | None:
        if owner.is_custom and self._definitions is None:
            listed = await list_objects(self._client, DEFINITIONS)
            self._definitions = Contents({ObjectId(DEFINITIONS.kind, "", one.metadata.name): one for one in listed})
        named = Unstructured(api_version=reference.apiVersion, kind=reference.kind)
        return find_kind(self._definitions or Contents(), named)

    async def _compare(self, step: ObjectStep, live: Any) -> None:
        for _ in range(_CONFLICTS_MAX):
            wanted, is_immutable = self.plan.wanted(step, live), False
            try:
                if _differences(step.which, live, wanted):  # the server's defaults may remove them
                    wanted = await self._client.update(wanted, dry_run=True)
            except ConflictError:
                live = await find_live(self._client, step.which, step.info) or live
                continue
            except UnavailableError:
                raise
            except ApiError as error:  # the real write reports the error if it lasts
                is_immutable = isinstance(error, InvalidError) and _needs_replacement(step.which, error)
            break
        step.fields, step.live_uid = _differences(step.which, live, wanted), live.metadata.uid
        is_unlinked = not step.owners.keys() <= self.plan.uids.keys()
        if is_unlinked:
            step.notes.append("it gets its owner back")
        if is_incomplete := lacks_status(step, live):
            step.notes.append("it gets its status back")
        if is_immutable:
            step.notes.append("a field is immutable, so the object is deleted first")
        step.action = "replace" if is_immutable else "reset" if step.fields or is_unlinked or is_incomplete else "keep"


def _is_bound(claim: Any) -> bool:
    return bool(at(to_dict(claim), "status", "phase") == "Bound")


def _differences(which: ObjectId, live: Any, wanted: Any) -> tuple[tuple[str, Any, Any], ...]:
    fields = changed_fields(live, wanted)
    present, saved = (to_dict(one).get("status") if which.is_custom else None for one in (live, wanted))
    return fields if present == saved else (*fields, ("status", present, saved))


def _needs_replacement(which: ObjectId, error: InvalidError) -> bool:
    if which.kind == "StatefulSet" and any(cause.field == "spec.selector" for cause in error.causes):
        return False  # the new StatefulSet could not adopt the pods
    signs = ("immutable", "may not change", "cannot change", "are forbidden")
    return which.kind in REPLACEABLE and any(sign in cause.message for cause in error.causes for sign in signs)


def lacks_status(step: ObjectStep, live: Any) -> bool:
    """Whether an object was created again, and has not got its saved status yet."""
    if step.which.kind == "Job":
        return selection.HELD in live.metadata.annotations and manifests.result_of(live) is None
    return bool(to_dict(live).get("status", {}) == {} and manifests.lasting_status(step.which, step.saved) != {})
