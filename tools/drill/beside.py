"""Compares the recovery of our store and etcd: the same data are lost and restored on both, one after the other, on
this machine.

Both clusters have three members without TLS, with default settings and fsync on. Our cluster is restored by one ``qd
snapshot restore``. etcd is restored as its manual describes: by one ``snapshot restore`` for each member, which
run at the same time, and by starting the three members.
"""

from __future__ import annotations

import asyncio
import hashlib
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from controlplane.pb.etcd import rpc_pb2
from tools.bench.load import connected, fill
from tools.bench.peers import OURS, PEER, RANGE, BenchCluster, started
from tools.drill.fleet import DrillFailedError
from tools.drill.row import DrillRow

__all__ = ["BOTH", "beside_etcd", "drill_of"]

BOTH: Final = (OURS, PEER)
_VALUE_BYTES = 1_000
_PREFIX, _PREFIX_END = b"fill/", b"fill0"
_PAGE = 1_000


def drill_of(kind: str) -> str:
    """Return the name of the drill for this system in the table."""
    return f"all lost, {kind}"


async def beside_etcd(rows: list[DrillRow], kinds: Sequence[str], keys: int, port_base: int) -> None:
    """Run the drill for each of these systems and add its row.

    Raises:
        DrillFailedError: a system has lost data; its row says so.
    """
    for n, kind in enumerate(kinds):
        row = DrillRow(drill_of(kind), keys, point="the snapshot")
        rows.append(row)
        with tempfile.TemporaryDirectory(prefix="qd-drill-") as folder:
            async with started(kind, Path(folder), port_base + 100 * n) as peer:
                await _lose_and_restore(row, peer, Path(folder))


async def _lose_and_restore(row: DrillRow, peer: BenchCluster, folder: Path) -> None:
    await fill(peer.clients, row.keys, _VALUE_BYTES)
    before = await _content(peer)
    file = folder / "backup"
    save_s = time.monotonic()
    await peer.save_snapshot(file)
    row.notes.append(f"snapshot saved in {time.monotonic() - save_s:.2f} s")
    dead_s = await peer.lose_everything()
    commands = asyncio.create_task(_restore(peer, file))
    serving = asyncio.create_task(_first_write(peer, commands))
    await asyncio.gather(commands, serving)
    row.point_s, row.recovery_s, row.command_s = dead_s - save_s, serving.result() - dead_s, time.monotonic() - dead_s
    after = await _content(peer)
    if after != before:
        raise DrillFailedError(f"{peer.kind} has {after[0]} of {before[0]} keys after the restore, or other contents")
    row.notes.append(f"{after[0]} keys are equal")


async def _content(peer: BenchCluster) -> tuple[int, str]:
    """Return the number of keys of the load, and a digest of their names, values and revisions."""
    digest, found, key, revision = hashlib.sha256(), 0, _PREFIX, 0
    async with connected(peer.clients, 1) as (client,):
        more = True
        while more:
            request = rpc_pb2.RangeRequest(key=key, range_end=_PREFIX_END, limit=_PAGE, revision=revision)
            page = rpc_pb2.RangeResponse.FromString(await client.unary(RANGE, request.SerializeToString()))
            for kv in page.kvs:
                digest.update(b"%d %b %d %d %d %d " % (len(kv.key), kv.key, kv.create_revision, kv.mod_revision,
                                                       kv.version, len(kv.value)))  # fmt: skip
                digest.update(kv.value)
            found += len(page.kvs)
            more, revision = page.more, revision or page.header.revision
            key = page.kvs[-1].key + b"\0" if page.kvs else key
    return found, digest.hexdigest()


async def _first_write(peer: BenchCluster, commands: asyncio.Task[None]) -> float:
    """Return the time at which the first write was acknowledged. Members are only asked after all of them run."""
    while not all(peer.pid(name) for name in peer.endpoints):
        if commands.done():
            commands.result()
        await asyncio.sleep(0.005)
    await peer.serving()
    return time.monotonic()


async def _restore(peer: BenchCluster, file: Path) -> None:
    if peer.kind == OURS:
        await peer.ok("snapshot", "restore", str(file), "--yes")
    else:
        await peer.restore_snapshot(file)
        await peer.start()
