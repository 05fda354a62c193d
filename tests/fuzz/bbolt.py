"""A snapshot of etcd is refused with a documented error, or quickly becomes the state of a store.
The reader of bbolt also returns the entries that our writer has written.

Each piece of an input is a page without the zeros at its end. For the writer, each piece is a key.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from controlplane.api.registry import kind_of
from controlplane.api.stored import storage
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.etcd.database import PAGE_BYTES
from controlplane.external_etcd.keys import RECORD_KEY
from controlplane.pb.etcd.auth_pb2 import Role, User
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import LeaseRecord
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdRecord
from controlplane.recovery.bolt_file import is_bolt_file, open_bolt_file
from controlplane.recovery.etcd_snapshot import convert_etcd_snapshot
from controlplane.recovery.snapshot_file import contents
from tests.fuzz.support import CUT, STEPS_S
from tests.unit.api.support import within
from tests.unit.etcd.export_support import bolt

_PAGES_MAX = 32
_SERVICE = Service(
    metadata={"name": "web", "namespace": "a"},
    spec={"type": "NodePort", "clusterIP": "127.96.0.9", "ports": [{"port": 80, "nodePort": 30_080}]},
)
_STORED_SERVICE = storage.encode(kind_of(_SERVICE), _SERVICE)[0]
_ROLE = Role(name=b"root", keyPermission=[{"permType": 2, "key": b"a", "range_end": b"b"}])
_AUTH = {
    b"auth": {b"authEnabled": b"\1", b"authRevision": (3).to_bytes(8)},
    b"authUsers": {b"root": User(name=b"root", roles=["root"]).SerializeToString()},
    b"authRoles": {b"root": _ROLE.SerializeToString()},
}


def _seed(values: dict[bytes, bytes]) -> bytes:
    keys = {}
    for revision, (key, value) in enumerate(values.items(), start=2):
        kv = KeyValue(key=key, value=value, create_revision=revision, mod_revision=revision, version=1)
        kv.lease = 7 if b"/events/" in key else 0
        keys[revision.to_bytes(8) + b"_" + bytes(8)] = kv.SerializeToString()
    leases = {(7).to_bytes(8): LeaseRecord(id=7, ttl_s=60).SerializeToString()}
    file = bolt({b"key": keys, b"lease": leases, **_AUTH})
    return CUT.join(file[at : at + PAGE_BYTES].rstrip(b"\0") for at in range(0, len(file), PAGE_BYTES))


SEEDS = [
    _seed({b"/registry/services/specs/a/web": _STORED_SERVICE, b"/registry/events/a/e": b"e"}),
    _seed({b"/registry/a": bytes(5000), b"/registry/pods/a/b": bytes(3000)}),  # has a branch and an overflow page
    _seed({b"/registry/a": b"1", b"/quarterdeck/roles": b"1"}),
    _seed({b"/registry/a": b"1", RECORD_KEY: EtcdRecord(revision_offset=1 << 62).SerializeToString()}),
]


def _check_conversion(pieces: list[bytes], file: Path) -> None:
    file.write_bytes(b"".join(piece[:PAGE_BYTES].ljust(PAGE_BYTES, b"\0") for piece in pieces))
    if not is_bolt_file(file):
        return
    converted = file.with_name("converted")
    try:
        with within(STEPS_S):
            convert_etcd_snapshot(file, converted)
            restored = contents(converted)
    except CorruptStateError, ConfigError:
        return
    assert all(0 < kv.create_revision <= kv.mod_revision and kv.version > 0 for kv in restored)


def _check_round_trip(pieces: list[bytes], file: Path) -> None:
    entries = {piece: piece * piece[0] for piece in pieces if piece}
    file.write_bytes(bolt({b"key": entries}))
    with open_bolt_file(file) as database:
        assert list(database.bucket(b"key")) == sorted(entries.items())


def check(data: bytes) -> None:
    pieces = data.split(CUT)[:_PAGES_MAX]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        _check_conversion(pieces, Path(folder, "db"))
        _check_round_trip(pieces, Path(folder, "db"))
