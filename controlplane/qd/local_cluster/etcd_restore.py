"""Restores the etcd cluster of a local control plane from a snapshot that ``etcdctl`` took.

etcd's own restore continues at the snapshot's revision. Revisions that clients have already seen would then return with
other contents, and a watcher would miss changes or mix both histories. To prevent this, the snapshot is first loaded
into a single member that no client can reach. There the revision is increased by :data:`REVISIONS_SKIPPED`, and all
older revisions are compacted. The result is saved as a new snapshot, from which the new members are created. Clients
that watched the lost cluster must list again. (etcd 3.6 can do the same with ``--bump-revision --mark-compacted``.)

All leases are revoked on the way, because they belong to processes of the lost cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, cast

import grpc

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import SystemRand
from controlplane.base.security import identity
from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.continuity import forget_cluster
from controlplane.external_etcd.kv import RemoteKV
from controlplane.local.ports import free_port
from controlplane.local.processes import ProcessError
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.rpc_pb2_grpc import LeaseStub
from controlplane.qd.local_cluster import etcd, etcdctl
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.etcd import initial_cluster, peer_url, program, tls_flags
from controlplane.qd.local_cluster.replaced import keep_data
from controlplane.recovery.restore import Restored
from controlplane.transport.channel import new_channel
from controlplane.transport.tls import Reloader, TlsFiles

#: Must exceed the number of revisions written between a snapshot and the loss of the cluster.
REVISIONS_SKIPPED: Final = 5_000
_AT_ONCE: Final = 250
_START_TIMEOUT_S: Final = 15.0
_SKIP_KEY: Final = b"/quarterdeck/restored"


def save_store(cluster: LocalCluster, path: Path) -> None:
    """Save a snapshot of a running member with ``etcdctl snapshot save``. Raises ProcessError."""
    member = next((m for m in cluster.spec.store if cluster.processes.pid(m.name) is not None), None)
    if member is None:
        raise ProcessError("no member of the store runs, so no snapshot can be taken")
    tls = cluster.pki.admin if cluster.spec.tls else None
    etcdctl.run(*etcdctl.flags(member.client, tls=tls), "snapshot", "save", str(path))


def snapshot_revision(path: Path) -> int:
    """Verify a snapshot file, and return its revision. Raises ProcessError."""
    return int(json.loads(etcdctl.run_on_snapshot("status", path, "--write-out=json"))["revision"])


def save_kept_store(kept: Path, target: Path) -> None:
    """Write the newest database in a folder of ``replaced`` to a snapshot file. Raises ProcessError."""
    newest = max(kept.glob("*/member/snap/db"), key=snapshot_revision, default=None)
    if newest is None:
        raise ProcessError(f"{kept} has no data of etcd; give a file of `etcdctl snapshot save`")
    shutil.copyfile(newest, target)
    with target.open("r+b") as file:  # a snapshot of etcd is its database, followed by a checksum
        file.write(hashlib.file_digest(file, "sha256").digest())


def restore_store(cluster: LocalCluster, path: Path) -> Restored:
    """Create new data for every store member, then start the whole control plane. Does not wait until it serves. Uses
    its own event loop, so call it from a thread without one.

    Raises:
        ProcessError: a process of the control plane is running, or etcd's tools failed.
    """
    cluster.renew_token()
    running = [m.name for m in cluster.spec.store if cluster.processes.pid(m.name) is not None]
    if running:
        raise ProcessError(f"still running: {', '.join(running)}; stop or kill them first")
    with tempfile.TemporaryDirectory(dir=cluster.root) as work:
        moved_on = Path(work) / "moved-on.db"
        # The temporary member uses TLS too: the snapshot's data is as secret there as in the cluster.
        first = cluster.spec.store[0]
        tls = cluster.certificate(identity.member(first.name), first.client, first.peer)
        restored = _move_on(path, moved_on, Path(work) / "alone", tls)
        keep_data(cluster)
        for member in cluster.spec.store:
            etcdctl.run_on_snapshot(
                "restore", moved_on,
                "--name", member.name,
                "--data-dir", str(cluster.store_dir(member.name)),
                "--initial-cluster", initial_cluster(cluster.spec),
                "--initial-cluster-token", cluster.spec.token,
                "--initial-advertise-peer-urls", peer_url(member, cluster.spec),
            )  # fmt: skip
    for member in cluster.spec.store:
        cluster.start(member.name)
    for replica in cluster.spec.replicas:
        forget_cluster(cluster.replica_dir(replica.name))
        cluster.start(replica.name)
    return restored


def _move_on(path: Path, to: Path, data_dir: Path, tls: TlsFiles | None) -> Restored:
    port, peer = free_port(), f"127.0.0.1:{free_port()}"
    client = f"localhost:{port}"  # every certificate has this name
    scheme = "http" if tls is None else "https"
    etcdctl.run_on_snapshot(
        "restore", path, "--name", "alone", "--data-dir", str(data_dir),
        "--initial-cluster", f"alone={scheme}://{peer}", "--initial-advertise-peer-urls", f"{scheme}://{peer}",
    )  # fmt: skip
    with _alone(data_dir, f"{scheme}://127.0.0.1:{port}", f"{scheme}://{peer}", tls):
        restored = asyncio.run(_skip_revisions(client, tls))
        etcdctl.run(*etcdctl.flags(client, tls=tls), "snapshot", "save", str(to))
    return restored


@contextmanager
def _alone(data_dir: Path, client: str, peer: str, tls: TlsFiles | None) -> Iterator[None]:
    """Run the restored member on ports that no client knows."""
    process = subprocess.Popen(
        [
            program("etcd"), "--name", "alone", "--data-dir", str(data_dir),
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", f"alone={peer}",
            "--heartbeat-interval", "10", "--election-timeout", "100", "--log-level", "error",
            *([] if tls is None else tls_flags(tls)),
        ],
        env=etcd.environment(), stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        yield
    finally:
        process.kill()
        process.wait()


async def _skip_revisions(endpoint: str, tls: TlsFiles | None) -> Restored:
    """Revoke all leases, increase the revision and compact the history. Return the resulting state."""
    there = StoreConfig((endpoint,)) if tls is None else StoreConfig((endpoint,), tls.ca, tls.cert, tls.key)
    connection = EtcdConnection(there, clock=SystemClock(), rand=SystemRand())
    kv = RemoteKV(connection, clock=SystemClock(), rand=SystemRand())
    try:
        began = await kv.range(e.RangeRequest(key=_SKIP_KEY, count_only=True), timeout_ms=int(_START_TIMEOUT_S * 1000))
        snapshot_revision = began.header.revision
        credentials = None if tls is None else Reloader(tls)
        async with new_channel(endpoint, credentials=credentials) as channel:
            leases = await cast(Any, LeaseStub(channel)).LeaseLeases(e.LeaseLeasesRequest())
        for lease in leases.leases:
            await kv.lease_revoke(e.LeaseRevokeRequest(ID=lease.ID))
        skip = e.PutRequest(key=_SKIP_KEY)
        for _ in range(REVISIONS_SKIPPED // _AT_ONCE):
            await asyncio.gather(*(kv.put(skip) for _ in range(_AT_ONCE)))
        ended = await kv.delete_range(e.DeleteRangeRequest(key=_SKIP_KEY))
        revision = ended.header.revision
        await kv.compact(e.CompactionRequest(revision=revision, physical=True))
        everything = await kv.range(e.RangeRequest(key=b"\0", range_end=b"\0"))
    except (StatusError, grpc.aio.AioRpcError) as error:
        raise ProcessError(f"restoring the snapshot failed: {error}") from error
    finally:
        with keep_cancellation():
            await connection.close()
    hasher = hashlib.sha256()
    for found in everything.kvs:
        hasher.update(found.SerializeToString(deterministic=True))
    return Restored(snapshot_revision, revision, len(everything.kvs), hasher.hexdigest(), index=0, term=0)
