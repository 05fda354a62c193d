"""This version reads every file that earlier releases wrote to the disk. ``tests/golden/make.py`` creates these files.

The release's own code wrote the files, and ``expected.json`` describes their contents.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from chaos import releases
from chaos.history import load
from controlplane.base.rand import SystemRand
from controlplane.client import OperatorClient
from controlplane.diagnosis import timeline
from controlplane.external_etcd.config import INSTALLATION_FILE
from controlplane.external_etcd.continuity import Continuity
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd import rpc_pb2_grpc
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import ReplicaSpec
from controlplane.qd.machine.settings import MachineSettings
from controlplane.raft.proposals import decode_batch
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery import lost_quorum, snapshot_file
from controlplane.recovery.installation import Installation
from controlplane.store import snapshot
from controlplane.transport.channel import new_channel
from node.layout import Layout, read_json
from node.network.podips import PodIPs
from node.runtime.record import ContainerRecord
from tests.integration.etcd_rig import free_port

GOLDEN = Path(__file__).parents[1] / "golden"
VERSIONS = sorted(path.name for path in GOLDEN.iterdir() if (path / "expected.json").is_file())
assert VERSIONS, f"no release has files under {GOLDEN}: these tests would be skipped"

#: Maps each release to three format versions: the state in its snapshots, that state during a restore into the running
#: cluster (0: not supported), and its log entries.
FORMATS = {
    "0.1.0": (1, 0, 1),
    "0.2.0": (2, 3, 2),
    "0.3.0": (4, 4, 3),
    "0.4.0": (4, 4, 3),
    "0.5.0": (4, 4, 3),
    "0.6.0": (4, 4, 3),
    "0.7.0": (4, 4, 3),
    "0.8.0": (4, 4, 3),
    "0.9.0": (4, 4, 3),
    "0.10.0": (4, 4, 3),
}
#: Releases without machine.json.
WITHOUT_MACHINES = {"0.1.0", "0.2.0"}
#: Releases whose replicas keep no timeline.
WITHOUT_TIMELINE = {"0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"}
#: Releases whose replicas keep no copy of the installation while etcd is the store.
WITHOUT_INSTALLATION = {*WITHOUT_TIMELINE, "0.8.0"}

pytestmark = pytest.mark.parametrize("version", VERSIONS)


@pytest.fixture
def root(version: str, tmp_path: Path) -> Path:
    """A copy of the release's files, as the folder of a local cluster."""
    made = tmp_path / ".quarterdeck"
    shutil.copytree(GOLDEN / version, made)
    return made


def expected(root: Path) -> dict[str, Any]:
    said: dict[str, Any] = json.loads((root / "expected.json").read_text())
    return said


def test_every_release_has_its_files(version: str) -> None:
    assert set(VERSIONS) == set(releases.RELEASES), f"{version}: make the files of a new release with tests.golden.make"


def test_the_plan_of_a_local_cluster_and_the_records_of_its_processes(version: str, root: Path) -> None:
    cluster = LocalCluster.open(root)
    assert cluster.names == ["r1", "node-1"]
    assert cluster.processes.names() == ["gone"]
    assert cluster.processes.pid("gone") is None  # the process ran on another machine, long ago


def test_a_snapshot_file(version: str, root: Path) -> None:
    saved = root / "saved.snapshot"
    info, restored = snapshot_file.verify(saved)
    assert restored.revision == info.header.revision
    assert (info.format_version, restored.state_format) == (1, FORMATS[version][0])
    keys = {row.key.decode(): row for row in snapshot_file.contents(saved) if row.key.startswith(b"g/")}
    assert {k: [r.value.decode(), r.create_revision, r.mod_revision, r.version, r.lease] for k, r in keys.items()} == (
        expected(root)["keys"]
    )


def test_a_snapshot_file_that_was_saved_during_a_restore(version: str, root: Path) -> None:
    wanted = FORMATS[version][1]
    saved = root / "restoring.snapshot"
    assert saved.exists() is bool(wanted)
    if wanted:
        _, chunks = read_snapshot_file(saved)
        state = snapshot.load(chunks)
        assert (state.header.format_version, state.pending and state.pending.progress.next) == (wanted, 1)


def test_the_settings_of_a_machine(version: str, root: Path) -> None:
    machine = MachineSettings.load(root)
    assert (machine is None) is (version in WITHOUT_MACHINES)
    if machine is not None:
        machine.validate()
        assert (machine.name, machine.replica_args) == ("m1", ("--snapshot-entries", "100"))


def test_the_entries_of_a_log(version: str, root: Path) -> None:
    entries = lost_quorum.inspect(root / "replicas" / "r1").entries
    formats = {decode_batch(command[1:]).format_version for command, _, _ in entries if command[:1] == b"\x00"}
    assert formats - {0} == {FORMATS[version][2]}


def test_the_timeline_of_a_replica(version: str, root: Path) -> None:
    """An unreadable timeline counts as empty, so the start of a replica would not reveal a changed format."""
    copy = timeline.load_copy(root / "replicas" / "r1" / timeline.FILE)
    assert bool(timeline.ClusterTimeline(copy.entries).entries) is (version not in WITHOUT_TIMELINE)


def test_the_files_of_a_replica_on_etcd(version: str, root: Path) -> None:
    """A replica only logs that it cannot read these files, so its start would not reveal a changed format."""
    folder = root / "replica-on-etcd"
    assert folder.exists() is (version not in WITHOUT_INSTALLATION)
    if folder.exists():
        assert Installation.read(folder / INSTALLATION_FILE).keys
        assert Continuity(Mock(), folder, SystemRand(), Mock(), Mock()).has_run_before


def test_the_state_of_a_node_agent(version: str, root: Path) -> None:
    layout = Layout(root / "nodes" / "node-1")
    layout.prepare()
    assert PodIPs(layout.root / "podips.json").cidr.endswith("/24")
    (uid,) = layout.pod_uids()
    pod = Pod.FromString(layout.pod_manifest(uid).read_bytes())
    assert (pod.metadata.name, pod.metadata.uid) == ("golden", uid)
    facts = read_json(layout.pod_facts(uid))
    assert facts is not None
    assert facts["ip"]
    (path,) = layout.records(uid).glob("*.json")
    record = ContainerRecord.from_json(read_json(path) or {})
    assert record is not None
    assert (record.name, record.attempt, record.pod_uid) == ("main", 0, uid)
    assert record.pid > 0


def test_the_history_of_a_chaos_run(version: str, root: Path) -> None:
    history = load(root / "history.jsonl")
    assert [(op.kind, op.outcome, op.key, op.value) for op in history.ops] == [
        ("put", "ok", "p/a", "v"),
        ("get", "ok", "p/a", "v"),
    ]
    assert [listing.reason for listing in history.listings] == ["start", "final"]
    assert (len(history.events), [mark.name for mark in history.marks]) == (1, ["begin"])


@pytest.fixture
async def replica(root: Path) -> AsyncIterator[ReplicaSpec]:
    """A replica of this version on the release's data directory."""
    cluster = LocalCluster.open(root)
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    me = ReplicaSpec("r1", *addresses)
    cluster.spec = replace(cluster.spec, replicas=(me,))
    cluster.start("r1")
    try:
        yield me
    finally:
        await asyncio.to_thread(cluster.down)


@pytest.mark.slow
async def test_the_log_and_the_snapshots_of_a_replica(version: str, root: Path, replica: ReplicaSpec) -> None:
    channel = new_channel(replica.client)
    try:
        kv, lease = rpc_pb2_grpc.KVStub(channel), rpc_pb2_grpc.LeaseStub(channel)
        whole = await kv.Range(e.RangeRequest(key=b"g/", range_end=b"g0"), timeout=60, wait_for_ready=True)
        assert {
            row.key.decode(): [row.value.decode(), row.create_revision, row.mod_revision, row.version, row.lease]
            for row in whole.kvs
        } == expected(root)["keys"]
        left = await lease.LeaseTimeToLive(e.LeaseTimeToLiveRequest(ID=77, keys=True), timeout=60)
        told = expected(root)["lease"]
        assert (left.grantedTTL, [key.decode() for key in left.keys]) == (told["ttl"], told["keys"])
        # The replica continues from this state, and new writes use this version's format.
        put = await kv.Put(e.PutRequest(key=b"g/new", value=b"new"), timeout=60)
        assert put.header.revision > whole.header.revision - 1
        async with OperatorClient(replica.client, timeout_ms=60_000) as operator:
            assert (await operator.status()).state_hash
    finally:
        await channel.close()
