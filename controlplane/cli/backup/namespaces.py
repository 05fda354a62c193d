"""Reads the objects of a namespace from the place, and adapts them to their new namespace."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import NotCoveredError
from controlplane.cli.common import err
from controlplane.cli.snapshot.place import scratch_folder
from controlplane.client.storage_objects import read
from controlplane.kube.backups import BackupSettings, VolumeBackup, is_excluded, is_local
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, PersistentVolumeClaim, Service
from controlplane.recovery.names import RestoreTarget
from controlplane.recovery.place import BackupPlace, keys_of
from controlplane.recovery.point_in_time import choose_cluster, restore_state
from controlplane.recovery.repository import Repository, clusters
from controlplane.recovery.resources import (
    LAST_APPLIED,
    Contents,
    ObjectId,
    contents_of,
    of_namespace,
    without_server_fields,
)

__all__ = ["SavedNamespace", "read_namespace"]

_CLAIM: Final = "PersistentVolumeClaim"
#: Annotations that tie a claim to its old volume or node.
_BINDING: Final = ("pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner")
#: The search for a deleted namespace looks at this many snapshots, and then narrows the time down to this span.
_SNAPSHOTS_MAX: Final = 40
_SPAN_MS: Final = 1_000


@dataclass(frozen=True, slots=True)
class SavedNamespace:
    """A namespace in a backup.

    Attributes:
        objects: the objects to put back, the namespace first.
        claims: the claims whose files must be restored, without their binding, by the name of their old volume.
    """

    revision: int
    time_ms: int
    objects: list[tuple[ObjectId, Any, KindInfo]]
    claims: dict[str, PersistentVolumeClaim]


@dataclass(frozen=True, slots=True)
class _State:
    revision: int
    time_ms: int
    contents: Contents
    notes: Sequence[str]

    def has(self, namespace: str) -> bool:
        found = self.contents.objects.get(ObjectId("Namespace", "", namespace))
        return found is not None and not found.metadata.HasField("deletionTimestamp")


def read_namespace(
    settings: BackupSettings,
    namespace: str,
    target: str,
    time_ms: int | None,
    backups: Sequence[VolumeBackup],
    encryption_config: Path | None,
) -> SavedNamespace:
    """Read a namespace as it was at a time, or last, and rename it to ``target``. Blocks.

    Raises:
        NotCoveredError: the backups do not have the namespace.
        ConfigError, CorruptStateError, StorageError: see ``recovery.point_in_time``.
    """
    place = BackupPlace(settings)
    choose_cluster(place, None)  # refuses an empty place
    # A restored cluster has a new folder. Earlier times are in the folders of its predecessors.
    repositories = (Repository(place, name, keys_of(settings)) for name in clusters(place))
    snapshots = sorted(
        ((one.created_at_ms, r) for r in repositories for one in r.snapshots()), key=lambda pair: -pair[0]
    )

    def state_at(at_ms: int | None) -> _State:
        repository = next((r for saved_ms, r in snapshots if at_ms is None or saved_ms <= at_ms), None)
        if repository is None:
            raise NotCoveredError(f"{place.url} has no backup of that time; see `qd backup list`")
        with scratch_folder() as scratch:
            found = restore_state(repository, RestoreTarget(time_ms=at_ms), scratch)
            return _State(found.revision, found.time_ms, contents_of(found.path, encryption_config), found.notes)

    state = state_at(time_ms)
    if time_ms is None and not state.has(namespace):
        err.print(f"searching the last state of the deleted namespace {namespace}")
        hints = [one.time_ms for one in backups if one.claim.startswith(f"{namespace}/")][-1:]
        times = sorted([*hints, *(saved_ms for saved_ms, _ in snapshots[:_SNAPSHOTS_MAX])], reverse=True)
        state = _last_with(namespace, state, [one for one in times if one >= snapshots[-1][0]], state_at)
    if not state.has(namespace):
        raise NotCoveredError(
            f"the backups have no namespace {namespace!r} at that time; give another time with --to-time"
        )
    for note in state.notes:
        err.print(note)
    if lost := [key for key in state.contents.unreadable if f"/{namespace}/" in key]:
        raise NotCoveredError(f"{lost[0]} cannot be read; if it is encrypted, give --encryption-provider-config")
    return _adapted(state, namespace, target, {one.volume for one in backups})


def _last_with(namespace: str, newest: _State, times: Sequence[int], state_at: Callable[[int], _State]) -> _State:
    """Return the last state that has a namespace, or ``newest`` if none of the times has it."""
    without_ms = newest.time_ms
    for with_ms in times:
        if (state := state_at(with_ms)).has(namespace):
            break
        without_ms = with_ms
    else:
        return newest
    while without_ms - with_ms > _SPAN_MS:
        middle_ms = (with_ms + without_ms) // 2
        try:
            middle = state_at(middle_ms)
        except NotCoveredError:  # the log has a gap there
            break
        if middle.has(namespace):
            state, with_ms = middle, middle_ms
        else:
            without_ms = middle_ms
    return state


def _adapted(state: _State, namespace: str, target: str, backed_up: set[str]) -> SavedNamespace:
    contents = state.contents
    chosen = [which for which in of_namespace(contents, namespace)[0] if which.kind != _CLAIM]
    objects = [_renamed(which, contents.objects[which], contents.info(which), namespace, target) for which in chosen]
    claims = {}
    for which, claim, volume in _claims(contents, namespace):
        is_ours = volume is not None and is_local(volume)
        if is_ours and (claim.spec.volumeName in backed_up or not is_excluded(claim)):
            claims[claim.spec.volumeName] = _unbound(claim, target)
        elif not any(owner.kind == "Pod" for owner in claim.metadata.ownerReferences):
            if volume is not None:
                err.print(f"the files of claim {which.namespace}/{which.name} are in no backup")
            again = _unbound(claim, target)
            if volume is not None and not is_ours and target == namespace:
                again.spec.volumeName = volume.metadata.name
            objects.insert(1, (which._replace(namespace=target), as_unstructured(again, "v1"), contents.info(which)))
    return SavedNamespace(state.revision, state.time_ms, objects, claims)


def _claims(
    contents: Contents, namespace: str
) -> Iterator[tuple[ObjectId, PersistentVolumeClaim, PersistentVolume | None]]:
    """Yield all claims with their volumes, also those that a StatefulSet owns and would create again, empty."""
    for which, obj in contents.objects.items():
        if (which.kind, which.namespace) == (_CLAIM, namespace) and (claim := read(obj, PersistentVolumeClaim)):
            volume = contents.objects.get(ObjectId("PersistentVolume", "", claim.spec.volumeName))
            yield which, claim, volume and read(volume, PersistentVolume)


def _unbound(saved: PersistentVolumeClaim, namespace: str) -> PersistentVolumeClaim:
    claim: PersistentVolumeClaim = without_server_fields(saved)
    claim.metadata.namespace = namespace
    claim.spec.ClearField("volumeName")
    for key in [key for key in claim.metadata.annotations if key.startswith(_BINDING)]:
        del claim.metadata.annotations[key]
    return claim


def _renamed(which: ObjectId, obj: Any, info: KindInfo, old: str, new: str) -> tuple[ObjectId, Any, KindInfo]:
    """Move an object to another namespace. It loses the addresses and ports that the original still has."""
    if old == new:
        return which, obj, info
    obj.metadata.annotations.pop(LAST_APPLIED, None)
    if which.kind == "Namespace":
        obj.metadata.name = obj.metadata.labels["kubernetes.io/metadata.name"] = new
        return which._replace(name=new), obj, info
    obj.metadata.namespace = new
    if isinstance(obj, Service):
        if obj.spec.clusterIP != "None":
            obj.spec.ClearField("clusterIP")
            obj.spec.ClearField("clusterIPs")
        obj.spec.ClearField("healthCheckNodePort")
        for port in obj.spec.ports:
            port.ClearField("nodePort")
    elif info.kind == "RoleBinding":
        values = fields_of(obj)
        subjects = [
            one | {"namespace": new} if one.get("namespace") == old else one for one in values.get("subjects") or ()
        ]
        set_fields(obj, {**values, "subjects": subjects})
    return which._replace(namespace=new), obj, info
