"""Runs a release and keeps its durable files as fixtures: ``python -m tests.golden.make VERSION``.

The release's own code writes the files: one replica and one agent as processes, and a script in its source tree for the
files of the local cluster's programs. ``tests/golden/VERSION/`` keeps everything that a later version must read, and
``expected.json`` describes the contents. Run this program once for each release, as root. Existing fixtures are
never created again, because a release cannot change.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import grpc

from chaos import releases
from controlplane.base.files.directories import unmount_below
from controlplane.client import OperatorClient
from controlplane.external_etcd.config import INSTALLATION_FILE, REVISION_FILE
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd import rpc_pb2_grpc
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.qd.local_cluster.spec import ClusterSpec, plan
from controlplane.recovery.restore import plan_of
from controlplane.transport.channel import new_channel
from tests.golden.make_place import make_place
from tools.harness.waiting import until

FOLDER_HERE = Path(__file__).parent
#: Some records contain absolute paths. These replace the folder and the interpreter that were used.
ROOT, PYTHON = "/var/lib/quarterdeck-golden", "/usr/bin/python3"
PORT_BASE = int(os.environ.get("PORT_BASE", "13000"))
_TIMEOUT_S = 60.0
#: The time in which a new leader writes the keys of a new cluster.
_SETTLE_S = 3.0
_LEFT_OUT = ("lock", "LOCK", "*.log", "*.sock", ".volumes", ".etc", "main")
_RESTORE_ID = b"golden restore 1"

#: A script that runs with the release's own source tree first in the path. It writes the plan of a local cluster, a
#: process record, the history of a chaos run, and a machine's settings. It uses the present names of the
#: modules, because it runs right after a release.
_SCRIPT = """
import sys
from pathlib import Path
from chaos.history import Event, Header, ListedKey, Listing, Op, Recorder
from controlplane.base.clock import SystemClock
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.machine.settings import MachineSettings

root = Path(sys.argv[1])
cluster = LocalCluster.create(root, plan(replicas=1, nodes=1, port_base=int(sys.argv[2])))
cluster.processes.start("gone", ["true"], env={}, cwd=root)
header = Header("golden", "p/", "2026-11-22T00:00:00Z", ["127.0.0.1:1"])
with Recorder(root / "history.jsonl", header, SystemClock()) as r:
    r.listing(Listing("start", 1, 1, 1, []))
    r.op(Op(1, "w1", "put", "127.0.0.1:1", "p/a", 1, 2, "ok", "v", revision=2))
    r.op(Op(2, "r1", "get", "127.0.0.1:1", "p/a", 3, 4, "ok", "v", revision=2, mod_revision=2, version=1))
    r.event(Event(1, "p/a", "v", 2, 1, 3))
    r.mark("leader-kill", 1, "begin")
    r.listing(Listing("final", 0, 2, 9, [ListedKey("p/a", "v", 2, 2, 1)]))
MachineSettings("m1", "192.0.2.1", cluster_token="golden", replica_args=("--snapshot-entries", "100")).save(root)
"""

_POD = """
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {colour: green}
---
apiVersion: v1
kind: Pod
metadata: {name: golden, labels: {app: golden}}
spec:
  containers:
    - name: main
      image: host
      command: ["sleep", "600"]
"""


async def make(version: str, into: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="quarterdeck-golden-") as folder:
        source = releases.source_of(version, Path(folder) / "source")
        root = Path(folder) / FOLDER
        # The working directory must not contain a source tree, because Python would import that one first.
        environment = {**os.environ, "PYTHONPATH": str(source)}
        command = [sys.executable, "-c", _SCRIPT, str(root), str(PORT_BASE)]
        await asyncio.to_thread(subprocess.run, command, env=environment, cwd=folder, check=True)
        written = (root / "cluster.json").read_bytes()
        cluster = LocalCluster(root, ClusterSpec.load(root / "cluster.json"))
        # Snapshots are frequent, so that the data directory has both a snapshot and a log with later entries.
        object.__setattr__(cluster.spec, "extra_replica_args", ("--snapshot-entries", "100"))
        for name in cluster.names:
            cluster.sources[name] = source
            cluster.start(name)
        try:
            expected = await _fill(cluster)
            cluster.kill("node-1")
            cluster.kill("r1", signal.SIGKILL)
        finally:
            cluster.down()
            unmount_below(root)  # the killed agent has left its pod's token in memory
        (root / "cluster.json").write_bytes(written)
        _keep(root, into, folder)
        (into / "expected.json").write_text(json.dumps(expected, indent=1, sort_keys=True) + "\n")
        await make_place(source, into, PORT_BASE + 200)
        await _keep_replica_on_etcd(source, Path(folder) / "on-etcd", into / "replica-on-etcd")


async def _keep_replica_on_etcd(source: Path, root: Path, into: Path) -> None:
    """Keep the data directory of a replica whose store is an external etcd."""
    cluster = LocalCluster.create(root, plan(replicas=1, nodes=0, port_base=PORT_BASE + 400, store="etcd"))
    cluster.sources["r1"] = source
    files = [cluster.replica_dir("r1") / name for name in (INSTALLATION_FILE, REVISION_FILE)]
    try:
        for name in cluster.names:
            cluster.start(name)
        await until("the replica has written its files", lambda: all(path.exists() for path in files))
        await asyncio.sleep(_SETTLE_S)
    finally:
        cluster.down()
    shutil.copytree(cluster.replica_dir("r1"), into, ignore=shutil.ignore_patterns(*_LEFT_OUT))


async def _fill(cluster: LocalCluster) -> dict[str, Any]:
    """Write everything that a log and a snapshot can contain: versions, deletions, several keys in one revision,
    leases, a compaction. Return the cluster's answers about these data."""
    endpoint = cluster.spec.endpoints[0]
    channel = new_channel(endpoint)
    kv, lease = rpc_pb2_grpc.KVStub(channel), rpc_pb2_grpc.LeaseStub(channel)
    try:
        await _served(kv)
        manifest = cluster.root / "pod.yaml"
        manifest.write_text(_POD)
        qd = [sys.executable, "-c", "from controlplane.qd.cli.main import main; main()", "--endpoints", endpoint]
        await asyncio.to_thread(subprocess.run, [*qd, "apply", "-f", str(manifest)], check=True)
        for n in range(40):
            await kv.Put(e.PutRequest(key=b"g/%02d" % (n % 20), value=b"value %d" % n))
        granted = await lease.LeaseGrant(e.LeaseGrantRequest(ID=77, TTL=6_000))
        await kv.Put(e.PutRequest(key=b"g/leased", value=b"x", lease=granted.ID))
        await kv.DeleteRange(e.DeleteRangeRequest(key=b"g/03"))
        # The keys are deliberately not in order.
        both = [e.RequestOp(request_put=e.PutRequest(key=key, value=b"together")) for key in (b"g/z", b"g/a", b"g/m")]
        txn = await kv.Txn(e.TxnRequest(success=both))
        await kv.Compact(e.CompactionRequest(revision=txn.header.revision - 5))
        async with asyncio.timeout(_TIMEOUT_S):
            while not list((cluster.replica_dir("r1") / "snapshots").glob("*")):
                await kv.Put(e.PutRequest(key=b"g/until", value=b"a snapshot is cut"))
        for n in range(10):
            await kv.Put(e.PutRequest(key=b"g/behind", value=b"%d" % n))
        records = cluster.node_dir("node-1") / "pods"
        async with asyncio.timeout(_TIMEOUT_S):
            while not any(  # noqa: ASYNC110 - until another process has started a container
                json.loads(path.read_text())["pid"] for path in records.glob("*/.agent/containers/*.json")
            ):
                await asyncio.sleep(0.2)
        async with OperatorClient(endpoint) as operator:
            await _save(operator, cluster.root / "saved.snapshot")
            await _begin_restore(operator, cluster.root / "saved.snapshot")
            await _save(operator, cluster.root / "restoring.snapshot")
        whole = await kv.Range(e.RangeRequest(key=b"g/", range_end=b"g0"))
        left = await lease.LeaseTimeToLive(e.LeaseTimeToLiveRequest(ID=77, keys=True))
        return {
            "keys": {
                row.key.decode(): [row.value.decode(), row.create_revision, row.mod_revision, row.version, row.lease]
                for row in whole.kvs
            },
            "txn_revision": txn.header.revision,
            "lease": {"id": 77, "ttl": left.grantedTTL, "keys": [key.decode() for key in left.keys]},
        }
    finally:
        await channel.close()


async def _save(operator: OperatorClient, into: Path) -> None:
    with into.open("wb") as file:
        async for chunk in operator.snapshot():
            file.write(chunk.data)


async def _begin_restore(operator: OperatorClient, snapshot: Path) -> None:
    """Send the first chunk of a restore to the running cluster. Its state then contains an unfinished restore."""
    plan = plan_of(snapshot)
    begin = operator_pb2.RestoreBegin(
        header=plan.info.header.SerializeToString(deterministic=True), file_sha256=bytes.fromhex(plan.info.sha256),
        total_bytes=plan.total_bytes, state_bytes=plan.state_bytes,
    )  # fmt: skip
    chunk = operator_pb2.RestoreChunk(number=0, records=plan.pieces[0])
    for request in (
        operator_pb2.RestoreRequest(id=_RESTORE_ID, begin=begin),
        operator_pb2.RestoreRequest(id=_RESTORE_ID, chunk=chunk),
    ):
        await operator.restore(request, timeout_ms=10_000)


async def _served(kv: Any) -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        while True:
            try:
                await kv.Range(e.RangeRequest(key=b"x"), timeout=2)
            except grpc.aio.AioRpcError:
                await asyncio.sleep(0.1)
            else:
                return


def _keep(root: Path, into: Path, folder: str) -> None:
    """Copy the files that later versions read, without this machine's paths and the pod's token."""
    shutil.rmtree(into, ignore_errors=True)
    kept = [
        "cluster.json", "machine.json", "history.jsonl", "saved.snapshot", "restoring.snapshot", "run/gone.json",
        "replicas/r1", "nodes/node-1",
    ]  # fmt: skip
    for name in kept:
        source, target = root / name, into / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, target, ignore=shutil.ignore_patterns(*_LEFT_OUT))
        else:
            shutil.copy(source, target)
    for path in into.rglob("*.json"):
        path.write_text(path.read_text().replace(folder, ROOT).replace(sys.executable, PYTHON))


if __name__ == "__main__":
    target = FOLDER_HERE / sys.argv[1]
    if target.exists():
        sys.exit(f"{target} is there: a release's files are made once")
    os.environ["PATH"] = "/usr/sbin:/usr/bin:/sbin:/bin"  # the record of a container includes this variable
    asyncio.run(make(sys.argv[1], target))
