"""A snapshot of the etcd of a Kubernetes cluster becomes the state of a cluster."""

from __future__ import annotations

import random
import struct
from hashlib import sha256
from pathlib import Path

import pytest

from controlplane.api.registry import kind_of
from controlplane.api.stored import storage
from controlplane.api.stored.objects import put_op
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.kube.errors import InvalidError
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import TxnRequest
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import LeaseRecord
from controlplane.qd.procedures.snapshots.source import Source, snapshot_file
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery.bolt_file import open_bolt_file
from controlplane.recovery.etcd_snapshot import convert_etcd_snapshot
from controlplane.recovery.restore import plan_of
from controlplane.recovery.snapshot_file import contents
from tests.unit.api.support import Cluster
from tests.unit.etcd.export_support import bolt
from tests.unit.qd.cli.commands import qd

LEASE = 7


def etcd_snapshot(folder: Path, *writes: tuple[bytes, bytes | None]) -> Path:
    """A file as ``etcdctl snapshot save`` writes it. The value None deletes a key; Events have a lease."""
    entries = {}
    for revision, (key, value) in enumerate(writes, start=2):
        place = revision.to_bytes(8, "big") + b"_" + bytes(8) + (b"t" if value is None else b"")
        kv = KeyValue(key=key, value=value, create_revision=revision, mod_revision=revision, version=1)
        kv.lease = LEASE if b"/events/" in key else 0
        entries[place] = kv.SerializeToString()
    lease = LeaseRecord(id=LEASE, ttl_s=3600).SerializeToString()
    data = bolt({b"key": entries, b"lease": {LEASE.to_bytes(8, "big"): lease}})
    path = folder / "etcd.db"
    path.write_bytes(data + sha256(data).digest())
    return path


def service(name: str, address: str = "", node_port: int = 0) -> Service:
    made = Service(metadata=ObjectMeta(name=name, namespace="default"))
    made.spec.type, made.spec.clusterIP = "NodePort", address
    made.spec.ports.add(port=80, nodePort=node_port)
    return made


def stored(obj: Service) -> tuple[bytes, bytes]:
    kind = kind_of(obj)
    return storage.storage_key(kind, "default", obj.metadata.name), storage.encode(kind, obj)[0]


async def test_commands_get_the_newest_value_of_each_key_with_its_revision_and_lease(tmp_path: Path) -> None:
    many = [(b"/registry/example.com/things/%03d" % n, b"x" * 500) for n in range(300)]  # the tree has branch pages
    source = etcd_snapshot(
        tmp_path, (b"/a", b"old"), (b"/gone", b"1"), (b"/a", b"new"), (b"/gone", None), (b"/x/events/e", b"e"),
        (b"/registry/masterleases/10.0.0.1", b"1"), *many,
    )  # fmt: skip
    async with snapshot_file(Source(str(source))) as path:
        found = {kv.key: kv for kv in contents(path) if not kv.key.startswith(b"/quarterdeck/")}
        assert plan_of(path).keys > len(found)
    assert found.keys() == {b"/a", b"/x/events/e", *dict(many)}
    assert (found[b"/a"].value, found[b"/a"].mod_revision) == (b"new", 4)
    assert found[b"/x/events/e"].lease == LEASE


@pytest.mark.parametrize("command", ["inspect", "verify"])
def test_a_sound_snapshot_is_not_called_damaged(tmp_path: Path, command: str) -> None:
    result = qd("snapshot", command, str(etcd_snapshot(tmp_path, stored(service("web", "10.0.0.1")))))
    assert result.exit_code == 0, result.stderr


async def test_a_moved_cluster_keeps_its_addresses_and_gets_no_open_binding_or_class(tmp_path: Path) -> None:
    source = etcd_snapshot(tmp_path, stored(service("web", "127.96.0.9", 30_080)))
    assert convert_etcd_snapshot(source, tmp_path / "out") == []
    cluster = Cluster()
    for _ in range(2):  # the log reaches the index of the snapshot
        await cluster.kv.txn(TxnRequest(success=[put_op(b"/replaced", b"1")]))
    cluster.store.restore(read_snapshot_file(tmp_path / "out")[1])
    await cluster.start()
    assert await cluster.names("services") == ["web"]
    for other in (service("other", address="127.96.0.9"), service("other", node_port=30_080)):
        with pytest.raises(InvalidError, match="already allocated"):
            await cluster.create(other)
    assert "users-may-do-everything" not in await cluster.names("clusterrolebindings")
    assert await cluster.names("storageclasses") == await cluster.names("ingressclasses") == []


def test_the_entry_that_raises_the_revision_of_a_restored_etcd_is_no_key(tmp_path: Path) -> None:
    kv = KeyValue(key=b"/registry/a", value=b"1", create_revision=2, mod_revision=2, version=1)
    entries = {2: kv.SerializeToString(), 10**9: b""}
    places = {revision.to_bytes(8, "big") + b"_" + bytes(8): value for revision, value in entries.items()}
    (tmp_path / "db").write_bytes(bolt({b"key": places, b"lease": {}}))
    convert_etcd_snapshot(tmp_path / "db", tmp_path / "out")
    found = list(contents(tmp_path / "out"))
    assert [one for one in found if not one.key.startswith(b"/quarterdeck/")] == [kv]
    assert max(one.mod_revision for one in found) > 10**9


def test_objects_that_cannot_be_read_are_reported(tmp_path: Path) -> None:
    source = etcd_snapshot(tmp_path, (b"/registry/secrets/a/b", b"k8s:enc:aescbc:"), (b"/registry/pods/a/b", b"?"))
    pods, secrets = sorted(convert_etcd_snapshot(source, tmp_path / "out"))
    assert pods.startswith("1 of the pods cannot be read")
    assert "--encryption-provider-config" in secrets


def test_a_snapshot_without_kubernetes_objects_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has no Kubernetes objects"):
        convert_etcd_snapshot(etcd_snapshot(tmp_path, (b"/other/pods/a", b"1")), tmp_path / "out")


@pytest.mark.parametrize(
    ("damage", "why"),
    [
        (lambda data: data.replace(b"value", b"VALUE"), "checksum"),
        (lambda data: data[:8192], "truncated"),
        (lambda data: data[:8192] + bytes(len(data) - 8192 - 32), "not part of a tree"),
        (lambda data: data[:-32].replace(bytes(7) + b"\x02_", b"\xff" * 8 + b"_"), "impossible revision"),
        (lambda data: data[:-32].replace(b"\x18\x02\x20\x01", b"\x18\x7f\x20\x01"), "impossible revisions"),
    ],
)
def test_a_damaged_snapshot_is_refused(tmp_path: Path, damage, why: str) -> None:
    source = etcd_snapshot(tmp_path, (b"/registry/a", b"value"))
    source.write_bytes(damage(source.read_bytes()))
    with pytest.raises(CorruptStateError, match=why):
        convert_etcd_snapshot(source, tmp_path / "out")


def test_a_service_whose_address_is_not_text_is_refused(tmp_path: Path) -> None:
    """Regression: AttributeError."""
    source = etcd_snapshot(tmp_path, stored(service("web", "127.96.0.9")))
    source.write_bytes(source.read_bytes()[:-32].replace(b"127.96", b"127.\xff6"))
    with pytest.raises(CorruptStateError, match="the clusterIP in /registry/services/specs/default/web is not text"):
        convert_etcd_snapshot(source, tmp_path / "out")


@pytest.mark.parametrize("seed", range(3))
def test_random_damage_without_a_checksum_is_refused_or_converted_with_a_warning(tmp_path: Path, seed: int) -> None:
    source = etcd_snapshot(
        tmp_path, stored(service("web", "127.96.0.9", 30_080)), (b"/registry/events/a/e", b"e"), (b"/a", b"1"),
        (b"/a", None),
    )  # fmt: skip
    data, rand = source.read_bytes()[:-32], random.Random(seed)
    used = [at for at in range(24, len(data)) if any(data[at - 4 : at + 5])]
    refusals = []
    for _ in range(50):
        damaged = bytearray(data)
        for at in rand.sample(used, rand.randint(1, 3)):
            damaged[at] = rand.choice((0, 0xFF, rand.randrange(256)))
        source.write_bytes(damaged)
        try:
            warnings = convert_etcd_snapshot(source, tmp_path / "out")
        except (CorruptStateError, ConfigError) as error:
            refusals.append(str(error))
        else:
            assert "no checksum" in warnings[0]
            assert all(0 < kv.mod_revision < 2**63 and kv.version > 0 for kv in contents(tmp_path / "out"))
    assert refusals
    assert all(text.startswith(f"the etcd snapshot {source} ") for text in refusals)


def test_entries_that_overlap_cannot_yield_more_bytes_than_the_file_has(tmp_path: Path) -> None:
    data = bolt({b"key": {b"%03d" % n: b"1234567" for n in range(100)}})
    (tmp_path / "db").write_bytes(data.replace(struct.pack("<II", 3, 7), struct.pack("<II", 3, 1000)))
    with pytest.raises(CorruptStateError, match="overlap"), open_bolt_file(tmp_path / "db") as database:
        list(database.bucket(b"key"))
