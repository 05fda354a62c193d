"""The API objects in a snapshot: reads them, and compares them with other objects.

Keys outside the resource API's prefix (``/registry/``) are compared as bytes. The control plane's own keys
(``/quarterdeck/``) are left out, because they contain terms and address ranges, not user data.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from controlplane.api.codec import from_dict, read_object, to_dict
from controlplane.api.extension_servers import SETTINGS, is_automanaged
from controlplane.api.flow.defaults import AUTO_UPDATE
from controlplane.api.kinds import BUILT_IN
from controlplane.api.ownership.upgrade import has_unknown_owners
from controlplane.api.registry import KINDS, Kind
from controlplane.api.rules.batch import CONTROLLER_UID
from controlplane.api.stored.encrypted_store import open_values
from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.api.stored.storage import REGISTRY, decode, is_at_old_place, name_in_key, raw_message, read
from controlplane.base.errors import Code
from controlplane.base.formats.json_limits import STORED_DEPTH_MAX, parse_json
from controlplane.client.interface import ApiClient
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.encoding.values import at
from controlplane.kube.errors import ApiError
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.kube.names import check_path_segment
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.recovery.snapshot_file import contents
from controlplane.store.key_classes import ROLES_KEY

_OWN: Final = b"/quarterdeck/"
#: Metadata fields that are set by the server or depend on the time.
_SERVER_METADATA: Final = (
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "selfLink",
    "managedFields",
    "ownerReferences",
)
#: The annotation in which `kubectl apply` stores the last manifest. It is not part of the object's content.
LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
#: Objects of these kinds are created by controllers or by running agents.
_DERIVED_KINDS: Final = frozenset({"Event", "EndpointSlice", "Lease", "Node"})
#: Objects of these kinds change all the time, whatever users do.
_CHANGING_KINDS: Final = frozenset({"EndpointSlice", "Lease"})
#: The label of Endpoints that a controller keeps.
_ENDPOINTS_MANAGER: Final = "endpoints.kubernetes.io/managed-by"
#: The labels in which the server puts the uid of a Job.
_JOB_UID_LABELS: Final = (CONTROLLER_UID, "controller-uid")
#: The order of creation. Namespaces come first, because other objects belong to them. Custom resources need their
#: definition, and follow all of these kinds.
_FIRST: Final = (
    "Namespace",
    "CustomResourceDefinition",
    "ServiceAccount",
    "ConfigMap",
    "Secret",
    "Service",
    "Deployment",
)
#: Kinds by the place of their objects below ``/registry/``, and by their ``apiVersion`` and ``kind`` in manifests.
_BY_PLACE: Final = {kind.prefix or kind.resource: kind for kind in BUILT_IN if not kind.stored_version}
#: Kinds whose objects have another prefix in snapshots of earlier releases.
_MOVED: Final = tuple(kind for kind in BUILT_IN if kind.old_prefix)
_BY_MANIFEST: Final = {(kind.api_version, kind.kind): kind for kind in BUILT_IN}
_BY_GROUP: Final = frozenset((kind.group, kind.kind) for kind in BUILT_IN)


class ObjectId(NamedTuple):
    """Identifies an object. The namespace of a cluster-scoped object is "". For a custom resource, ``kind`` ends with
    the group. For a plain key, ``kind`` is empty and ``name`` is the key."""

    kind: str
    namespace: str
    name: str

    @classmethod
    def of(cls, api_version: str, kind: str, namespace: str, name: str) -> ObjectId:
        """Return the id for the names in a manifest or a reference."""
        group = api_version.rpartition("/")[0]
        return cls(kind if (group, kind) in _BY_GROUP else f"{kind}.{group}", namespace, name)

    @property
    def is_custom(self) -> bool:
        return "." in self.kind

    def __str__(self) -> str:
        if not self.kind:
            return f"key {self.name}"
        return f"{self.kind.lower()}/{self.name}" + (f" in namespace {self.namespace}" if self.namespace else "")


@dataclass(slots=True)
class Contents:
    """The contents of a snapshot: objects as messages, and digests of plain keys.

    ``unreadable`` maps keys below the prefix of objects that cannot be decoded to the reason. ``infos`` contains the
    kind information of objects that are ``Unstructured``. ``roles`` is the value of ``ROLES_KEY``.
    """

    objects: dict[ObjectId, Any] = field(default_factory=dict)
    keys: dict[str, str] = field(default_factory=dict)
    unreadable: dict[str, str] = field(default_factory=dict)
    infos: dict[ObjectId, KindInfo] = field(default_factory=dict)
    roles: bytes = b""

    def info(self, which: ObjectId) -> KindInfo:
        """Return the client's kind information for one of the objects."""
        return self.infos.get(which) or info_of(type(self.objects[which]))

    def unreadable_in(self, namespace: str) -> list[str]:
        """Return the keys of the unreadable objects of a namespace. An empty namespace means all."""
        return [key for key in self.unreadable if namespace in ("", key.split("/")[-2])]

    def ordered(self) -> list[ObjectId]:
        """Return the objects in an order in which they can be created, namespaces first."""
        place = {kind: n for n, kind in enumerate(_FIRST)}
        return sorted(self.objects, key=lambda o: (place.get(o.kind, len(_FIRST)), o.namespace, o.kind, o.name))


def contents_of(source: Path | Iterable[KeyValue], encryption_config: Path | None = None) -> Contents:
    """Read the contents of a plain snapshot file, or of a sequence of keys.

    Args:
        encryption_config: a file with the keys for objects that the API server encrypted.

    Raises:
        ConfigError: that file is not a valid EncryptionConfiguration.
        CorruptStateError: the snapshot is damaged.
    """
    kvs = contents(source) if isinstance(source, Path) else source
    encryption = None if encryption_config is None else Encryption.read(encryption_config)
    found = Contents()
    for kv in kvs:
        if encryption is not None:
            open_values(encryption, [kv])
        key = kv.key.decode(errors="backslashreplace")
        if kind := _kind_at(key, kv.value) if key.startswith(REGISTRY) else None:
            try:
                which = _id_of(kind, kv.key)
                if which in found.objects and is_at_old_place(kind, kv.key):
                    continue  # an old copy that was put back after the object had moved; the API does not show it
                raw = read(kind, kv) if kind.is_json else raw_message(kind, kv.key, kv.value)
                found.objects[which] = kind.to_wire(decode(kind, raw, kv.mod_revision))
                if kind.is_json:
                    found.infos[which] = KindInfo.of(kind)
                continue
            except ApiError as error:
                found.unreadable[key] = error.message
        if kv.key == ROLES_KEY:
            found.roles = kv.value
        elif not kv.key.startswith(_OWN):
            found.keys[key] = f"sha256:{hashlib.sha256(kv.value).hexdigest()} ({len(kv.value)} bytes)"
    return found


def _kind_at(key: str, value: bytes) -> Kind | None:
    """Return the kind of the object stored at a key, or None if the key is not an API object. The kind of a custom
    resource is read from its value."""
    if moved := next((kind for kind in _MOVED if is_at_old_place(kind, key.encode())), None):
        return moved
    place, *rest = key.removeprefix(REGISTRY).split("/")
    if kind := _BY_PLACE.get(place) or _BY_PLACE.get("/".join((place, *rest[:1]))):
        return kind
    if "." not in place or len(rest) not in (2, 3) or check_path_segment(place) or check_path_segment(rest[0]):
        return None
    try:
        said = parse_json(value, depth_max=STORED_DEPTH_MAX)
        api_version, name = said["apiVersion"], said["kind"]
    except ValueError, KeyError, TypeError:
        return None
    if not isinstance(name, str) or not name.isalnum() or not str(api_version).startswith(f"{place}/"):
        return None
    return Kind(
        api_version, name, rest[0], (), len(rest) == 3, Unstructured, "unstructured",
        prefix=f"{place}/{rest[0]}", stored_version=api_version,
    )  # fmt: skip


def _kind_name(obj: Any) -> str:
    """Return the kind in the form used by :class:`ObjectId`."""
    if not isinstance(obj, Unstructured):
        return info_of(type(obj)).kind
    custom = (obj.api_version, obj.kind) not in _BY_MANIFEST
    return f"{obj.kind}.{obj.api_version.rpartition('/')[0]}" if custom else obj.kind


def object_of(manifest: Mapping[str, Any]) -> tuple[ObjectId, Any]:
    """Convert a manifest to an object. A manifest of a kind that is not built in is not validated here, but by the
    server.

    Raises:
        ApiError: the manifest cannot be read.
    """
    api_version, name = manifest.get("apiVersion"), manifest.get("kind")
    is_ours = any((kind.api_version, kind.kind) == (api_version, name) for kind in KINDS)
    if is_ours or not (isinstance(api_version, str) and isinstance(name, str) and api_version and name):
        obj = from_dict(manifest)
        if info_of(type(obj)).namespaced:
            obj.metadata.namespace = obj.metadata.namespace or "default"
    else:
        kind = Kind(api_version, name, "", (), True, Unstructured, "unstructured")
        obj = read_object(kind, manifest)
    return ObjectId(_kind_name(obj), obj.metadata.namespace, obj.metadata.name), obj


def find_kind(contents: Contents, obj: Any) -> KindInfo | None:
    """Return the client's kind information for the object of a manifest. None for a custom resource whose definition is
    not among ``contents``."""
    if not isinstance(obj, Unstructured):
        return info_of(type(obj))
    if kind := _BY_MANIFEST.get((obj.api_version, obj.kind)):
        return KindInfo.of(kind)
    group, _, version = obj.api_version.rpartition("/")
    for which, definition in contents.objects.items():
        if which.kind == "CustomResourceDefinition" and which.name.partition(".")[2] == group:
            spec = fields_of(definition).get("spec")
            if at(spec, "names", "kind") == obj.kind:
                resource = f"{which.name.partition('.')[0]}.{version}.{group}"
                namespaced = at(spec, "scope") == "Namespaced"
                return KindInfo(Unstructured, obj.kind, obj.api_version, resource, "unstructured", namespaced)
    return None


def _id_of(kind: Kind, key: bytes) -> ObjectId:
    """Return the id of the object at a key. Raises ApiError if no object can have that name. Such a name could also
    lead out of the folder to which objects are exported."""
    namespace, name = name_in_key(kind, key)
    for part in (namespace, name) if kind.namespaced else (name,):
        if problem := check_path_segment(part):
            raise ApiError(Code.INTERNAL, f"{part!r} is not a valid name of a {kind.kind}: it {problem}")
    return ObjectId(f"{kind.kind}.{kind.group}" if kind.stored_version else kind.kind, namespace, name)


def is_derived(obj: Any) -> bool:
    """Whether a controller or an agent creates the object again by itself."""
    owned = any(reference.controller for reference in obj.metadata.ownerReferences)
    is_default = obj.metadata.annotations.get(AUTO_UPDATE) == "true"  # a FlowSchema or a priority level
    is_default |= (_kind_name(obj), obj.metadata.name) == ("ServiceCIDR", "kubernetes")
    return owned or is_default or _kind_name(obj) in _DERIVED_KINDS or is_made_endpoints(obj) or _is_of_aggregator(obj)


def _is_of_aggregator(obj: Any) -> bool:
    """Whether the object is a local APIService, or the ConfigMap with the authorities that extension servers trust."""
    if _kind_name(obj) == "APIService":
        return is_automanaged(obj)
    return _kind_name(obj) == "ConfigMap" and (obj.metadata.namespace, obj.metadata.name) == SETTINGS


def is_made_endpoints(obj: Any) -> bool:
    """Whether the object is an Endpoints of a Service that a controller keeps, not one that a user made by hand."""
    meta = obj.metadata
    is_made = _ENDPOINTS_MANAGER in meta.labels or (meta.namespace, meta.name) == ("default", "kubernetes")
    return is_made and _kind_name(obj) == "Endpoints"


def without_server_fields(obj: Any) -> Any:
    """Return a copy with only the fields that users set: without status, server metadata, the node chosen by the
    scheduler, or the labels with a Job's uid."""
    copy = type(obj)()
    copy.CopyFrom(obj)
    for name in _SERVER_METADATA:
        copy.metadata.ClearField(name)
    copy.metadata.annotations.pop(LAST_APPLIED, None)
    if "status" in copy.DESCRIPTOR.fields_by_name:
        copy.ClearField("status")
    if info_of(type(obj)).kind == "Pod":
        copy.spec.ClearField("nodeName")
    elif _kind_name(obj) == "Job":
        take_uid_labels(copy, Unstructured())
    return copy


def take_uid_labels(job: Unstructured, source: Unstructured) -> None:
    """Replace the generated labels with a Job's uid by those of ``source``, also in the selector and the template. The
    server refuses a Job that has the uid of another one."""
    fields, given = fields_of(job), fields_of(source)
    if at(fields, "spec", "manualSelector"):
        return
    paths = ("spec", "selector", "matchLabels"), ("spec", "template", "metadata", "labels")
    pairs: list[tuple[Any, Any]] = [(at(fields, *path), at(given, *path) or {}) for path in paths]
    for ours, theirs in (*pairs, (job.metadata.labels, source.metadata.labels)):
        for key in _JOB_UID_LABELS if isinstance(ours, MutableMapping) else ():
            ours.pop(key, None)
            if key in theirs:
                ours[key] = theirs[key]
    set_fields(job, fields)


# -- comparison ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Difference:
    """The difference of one object between two sets. ``change`` is ``removed`` (only in the first set), ``added`` (only
    in the second) or ``changed``. For ``changed``, ``fields`` contains (path, first value, second value) of every
    changed field. A value of None means that the field is missing."""

    id: ObjectId
    change: str
    fields: tuple[tuple[str, Any, Any], ...] = ()

    def as_json(self) -> dict[str, Any]:
        """The document for ``-o json``."""
        return {
            "change": self.change,
            "kind": self.id.kind or "Key",
            "namespace": self.id.namespace,
            "name": self.id.name,
            "fields": [{"path": path, "snapshot": before, "live": after} for path, before, after in self.fields],
        }


def differences(
    first: Contents, second: Contents, *, status: bool = False, events: bool = False
) -> Iterator[Difference]:
    """Yield the differences between two sets, sorted by kind, namespace and name.

    Args:
        status: also compare statuses, identities (uid, generation, times), Leases, EndpointSlices and the Endpoints of
            Services, not only the fields that users set.
        events: also compare Events.
    """

    def shown(obj: Any) -> Any:
        document = to_dict(_told(obj if status else _said(obj)))
        document.get("metadata", {}).pop("resourceVersion", None)
        return document

    for which in sorted({*first.objects, *second.objects}):
        before, after = first.objects.get(which), second.objects.get(which)
        changes_alone = which.kind in _CHANGING_KINDS or is_made_endpoints(before or after)
        if (which.kind == "Event" and not events) or (changes_alone and not status):
            continue
        if before is None or after is None:
            yield Difference(which, "added" if before is None else "removed")
        elif before != after and (fields := tuple(_fields("", shown(before), shown(after)))):
            yield Difference(which, "changed", fields)
    for key in sorted({*first.keys, *second.keys}):
        here, there = first.keys.get(key), second.keys.get(key)
        if here != there:
            change = "added" if here is None else "removed" if there is None else "changed"
            fields = (("value", here, there),) if change == "changed" else ()
            yield Difference(ObjectId("", "", key), change, fields)


def changed_fields(before: Any, after: Any) -> tuple[tuple[str, Any, Any], ...]:
    """Return the path and both values of each changed field that users set. Secrets show only digests."""
    return tuple(_fields("", to_dict(_told(_said(before))), to_dict(_told(_said(after)))))


def _said(obj: Any) -> Any:
    copy = without_server_fields(obj)
    copy.metadata.ownerReferences.extend(obj.metadata.ownerReferences)
    if info_of(type(obj)).kind == "Pod":
        copy.spec.nodeName = obj.spec.nodeName
    return copy


def _told(obj: Any) -> Any:
    """Return the object for display. The values of a Secret are replaced by their digests."""
    if not (isinstance(obj, Unstructured) and _kind_name(obj) == "Secret"):
        return obj
    copy, fields = Unstructured(), fields_of(obj)
    copy.CopyFrom(obj)
    copy.metadata.annotations.pop(LAST_APPLIED, None)  # it contains the values too
    data = {name: f"sha256:{hashlib.sha256(str(value).encode()).hexdigest()}"
            for name, value in (fields.get("data") or {}).items()}  # fmt: skip
    set_fields(copy, {**fields, "data": data})
    return copy


def _fields(path: str, before: Any, after: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield the paths at which two documents differ, with both values."""
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        for name in sorted({*before, *after}):
            step = f"[{name!r}]" if "." in name or "/" in name else f".{name}"
            yield from _fields(f"{path}{step}", before.get(name), after.get(name))
    elif isinstance(before, list) and isinstance(after, list):
        for n in range(max(len(before), len(after))):
            here = before[n] if n < len(before) else None
            there = after[n] if n < len(after) else None
            yield from _fields(f"{path}[{n}]", here, there)
    elif before != after:
        yield path.removeprefix("."), before, after


# -- field owners -----------------------------------------------------------------------------------------------------


async def restore_field_owners(client: ApiClient, obj: Any, info: KindInfo) -> None:
    """Give the live object the ``managedFields`` of its saved copy ``obj``. Raises ApiError.

    The client that restores an object becomes the owner of the fields that it writes. The next server-side apply of
    Flux or Helm would then conflict with that client, and remove no field.
    """
    meta = obj.metadata
    # The entries of an object from an earlier release may let an apply remove what controllers have set. The server
    # prevents that only while the object has its old uid.
    if meta.managedFields and not has_unknown_owners(obj, ()):
        patch = {"metadata": {"managedFields": to_dict(obj)["metadata"]["managedFields"]}}
        await client.patch(info.as_type, meta.name, patch, namespace=meta.namespace)
