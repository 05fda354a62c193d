"""Convert a snapshot of the etcd of a Kubernetes cluster into a snapshot file, from which a cluster can be restored.

The objects keep their bytes, and so their uids and resource versions. The keys with which a kube-apiserver allocates
addresses and finds its peers are replaced by ours. etcd's history is left out. So are its users and roles, unless
the file is of one of our clusters that had authentication on.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.api.admission.addresses import keys_held_by
from controlplane.api.registry import BUILT_IN, Kind, kind_of_resource
from controlplane.api.stored import places, storage
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.external_etcd.keys import RECORD_KEY, is_portable
from controlplane.kube.errors import UnreadableError
from controlplane.pb.etcd import auth_pb2
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import LeaseRecord
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdRecord
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.recovery.bolt_file import BoltReader, open_bolt_file
from controlplane.recovery.snapshot_file import FIRST_SNAPSHOT_INDEX, state_of_keys
from controlplane.store import snapshot
from controlplane.store.auth import OWN_PREFIXES, Auth, Permission, Role, User

__all__ = ["convert_etcd_snapshot"]

_SERVICES: Final = kind_of_resource("services")
_OURS: Final = b"/quarterdeck/"
_OF_KUBE_APISERVER: Final = (b"/registry/masterleases/", b"/registry/peerserverleases/", b"/registry/ranges/")
#: These keys say that the defaults of a new cluster were created already. A moved cluster has its own roles and
#: classes.
_NO_DEFAULTS: Final = (b"/quarterdeck/roles", b"/quarterdeck/storage-class", b"/quarterdeck/ingress-class")
#: A key of etcd's bucket is a revision of this size. One more byte marks a deletion.
_REVISION_BYTES: Final = 17
_REVISION_MAX: Final = 2**62
_TOKEN_KEY_BYTES: Final = 32
_NO_CHECKSUM: Final = "the file has no checksum, so damage may go unnoticed; `etcdctl snapshot save` writes one"
_NO_PASSWORDS: Final = (
    "the etcd API has authentication on, but the file has no passwords: its users need certificates, or an "
    "administrator must add them again"
)


def convert_etcd_snapshot(source: Path, target: Path) -> list[str]:
    """Write the newest state in an etcd snapshot to a snapshot file. Return warnings for the user.

    Raises:
        CorruptStateError: the source is damaged.
        ConfigError: the source contains no Kubernetes cluster.
    """
    with open_bolt_file(source) as database:
        keys, ttls, revision = _newest_state(database)
        if not any(key.startswith(storage.REGISTRY.encode()) for key in keys):
            raise ConfigError(
                f"the etcd snapshot {source} has no Kubernetes objects: no key begins with {storage.REGISTRY}"
            )
        auth = None
        if not any(key.startswith(_OURS) for key in keys):
            keys = {key: kv for key, kv in keys.items() if not key.startswith(_OF_KUBE_APISERVER)}
            for key, value in list(_our_keys(keys)):
                revision += 1
                keys[key] = KeyValue(key=key, value=value, create_revision=revision, mod_revision=revision, version=1)
        elif RECORD_KEY in keys:
            revision += _offset_in(keys[RECORD_KEY])
            keys = {key: kv for key, kv in keys.items() if is_portable(key) or not key.startswith(OWN_PREFIXES)}
        else:
            auth = _auth_in(database)
    header = SnapshotHeader(
        index=FIRST_SNAPSHOT_INDEX, term=1, revision=revision + 1, created_at_ms=int(source.stat().st_mtime * 1000),
        state_format_version=snapshot.FORMAT_VERSION,
    )  # fmt: skip
    with target.open("wb") as file:
        file.writelines(encode_snapshot_file(header, state_of_keys(keys.values(), ttls, header, auth)))
    return [*([] if database.has_checksum else [_NO_CHECKSUM]), *([_NO_PASSWORDS] if auth else []), *_warnings(keys)]


def _newest_state(database: BoltReader) -> tuple[dict[bytes, KeyValue], dict[int, int], int]:
    """The keys, the seconds to live of each lease, and the revision."""
    keys: dict[bytes, KeyValue] = {}
    revision = 0
    try:
        for place, value in database.bucket(b"key"):
            before, revision, kv = revision, int.from_bytes(place[:8], "big"), KeyValue.FromString(value)
            if not before <= revision <= _REVISION_MAX:
                raise ValueError(f"it has the impossible revision {revision}")
            if len(place) > _REVISION_BYTES:
                keys.pop(kv.key, None)
            elif kv.key and kv.version > 0 and 0 < kv.create_revision <= kv.mod_revision <= revision:
                keys[kv.key] = kv
            elif value:  # `etcdutl snapshot restore --bump-revision` leaves an empty entry
                raise ValueError(f"the key of revision {revision} has no name, or impossible revisions")
        # LeaseRecord has the same fields as etcd's own message.
        ttls = {lease.id: lease.ttl_s for lease in (LeaseRecord.FromString(v) for _, v in database.bucket(b"lease"))}
    except DecodeError as error:
        raise ValueError(f"a value after revision {revision} does not decode") from error
    return {key: kv for key, kv in keys.items() if not kv.lease or kv.lease in ttls}, ttls, revision


def _auth_in(database: BoltReader) -> Auth | None:
    """The users and roles of the etcd API, without passwords. None if authentication is off."""
    settings = dict(database.bucket(b"auth"))
    if settings.get(b"authEnabled") != b"\1":
        return None
    try:
        users = [auth_pb2.User.FromString(value) for _, value in database.bucket(b"authUsers")]
        roles = [auth_pb2.Role.FromString(value) for _, value in database.bucket(b"authRoles")]
    except DecodeError as error:
        raise ValueError("a user or a role does not decode") from error
    auth = Auth()
    auth.load(
        enabled=True,
        revision=int.from_bytes(settings.get(b"authRevision", b"\1")[-8:], "big"),
        token_key=SystemRand().token(_TOKEN_KEY_BYTES),
        users=[User(one.name.decode(), "", 1, tuple(sorted(one.roles))) for one in users],
        roles=[Role(one.name.decode(), tuple(map(_permission, one.keyPermission))) for one in roles],
    )
    return auth


def _permission(stored: auth_pb2.Permission) -> Permission:
    return Permission(stored.permType, stored.key, stored.range_end)


def _offset_in(record: KeyValue) -> int:
    """The clients of our replicas have seen revisions that are higher than etcd's by this number."""
    try:
        return EtcdRecord.FromString(record.value).revision_offset
    except DecodeError as error:
        raise ValueError(f"{RECORD_KEY.decode()} does not decode") from error


def _our_keys(keys: Mapping[bytes, KeyValue]) -> Iterator[tuple[bytes, bytes]]:
    """The keys that our replicas expect beside the objects. Raises ValueError for a Service with a damaged address."""
    yield places.LAYOUT_KEY, places.MOVED
    yield from ((key, b"1") for key in _NO_DEFAULTS)
    for key, kv in keys.items():
        if key.startswith(storage.prefix_of(_SERVICES)) and not _problem(_SERVICES, kv):
            service = storage.decode(_SERVICES, storage.read(_SERVICES, kv), kv.mod_revision)
            if not isinstance(service.spec.clusterIP, str):  # protobuf returns bytes for text that is not UTF-8
                raise ValueError(f"the clusterIP in {key.decode(errors='replace')} is not text")
            yield from keys_held_by(service).items()


def _warnings(keys: Mapping[bytes, KeyValue]) -> list[str]:
    """One line for each built-in kind with objects that the replicas cannot read as they are."""
    warnings = []
    # Kinds that share their keys are read in the form of the kind that is stored.
    for kind in (kind for kind in BUILT_IN if kind.stored_kind is None):
        prefix = storage.prefix_of(kind)
        problems = [why for key, kv in keys.items() if key.startswith(prefix) and (why := _problem(kind, kv))]
        if problems:
            warnings.append(f"{len(problems)} of the {kind.qualified} cannot be read; the first: {problems[0]}")
    return warnings


def _problem(kind: Kind, kv: KeyValue) -> str:
    if kv.value.startswith(storage.ENCRYPTED):
        return "it is encrypted, so the replicas need the --encryption-provider-config of the kube-apiserver"
    try:
        storage.read(kind, kv)
    except UnreadableError as error:
        return error.message
    return ""
