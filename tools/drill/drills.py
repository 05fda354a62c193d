"""The drills, which all run on one fleet. Each causes a disaster and recovers from it. A drill raises DrillFailedError
if the recovery is not as required."""

from __future__ import annotations

import asyncio
import json
import os
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from typing import Any, Final

from controlplane.client import EtcdClient
from tools.drill.bucket import SlowBucket
from tools.drill.fleet import DrillFailedError, Fleet
from tools.drill.row import DrillRow
from tools.harness.cluster import OWN, CommandResult
from tools.harness.waiting import until
from tools.harness.writer import TimedWrite, TimedWriter

__all__ = ["DRILLS"]

_LOAD_S: Final = 2.0
#: The load during a restore into the running cluster: its key range, and the number of its clients.
_LOAD, _LOAD_END, _LOAD_CLIENTS = b"load/", b"load0", 6
_ARCHIVED_S: Final = 2.5
#: After this time, all replicas have read new backup settings, or have got used to a new leader.
_READY_S: Final = 10.0
#: The archive is written every second. The remaining time is a tolerance for a busy machine.
_POINT_MAX_S: Final = 3.0
#: One object of every kind that users create, in a namespace that will be deleted.
_TEAM: Final = """\
apiVersion: v1
kind: Namespace
metadata: {name: team, labels: {floor: "3"}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: team, annotations: {by: drill}}
data: {colour: blue, size: "7"}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: texts, namespace: team}
data: {hello: "hello, world"}
---
apiVersion: v1
kind: Service
metadata: {name: shop, namespace: team}
spec:
  selector: {app: shop}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop, namespace: team}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: shop, image: host, command: [sleep, "3600"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: alone, namespace: team}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: alone, image: host, command: [sleep, "3600"]}]
"""
_TEAM_PODS: Final = 3
OWNED: Final = ("ReplicaSet", "Pod")
#: Objects of the Deployment with this name prefix get new names and new owners when it creates them again, so they are
#: not compared.
_MADE_AGAIN: Final = "shop-"
_OTHERS: Final = """\
apiVersion: v1
kind: Namespace
metadata: {name: others}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: changed, namespace: others}
data: {is: old}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: goes, namespace: others}
data: {is: there}
"""
#: Objects that are written after the moment to which the namespace is restored.
_LATER: Final = """\
apiVersion: v1
kind: ConfigMap
metadata: {name: changed, namespace: others}
data: {is: new}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: comes, namespace: others}
data: {is: there}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: team}
data: {colour: red}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: late, namespace: team}
data: {is: too late}
"""


async def all_lost(fleet: Fleet, row: DrillRow, folder: Path) -> None:
    """All replicas and their disks are lost while pods run."""
    file = folder / "all-lost.qdsnap"
    row.point = "the snapshot"
    async with _ticks(fleet, b"all-lost/") as ticks:
        await ticks.more(1)
        began_s = time.monotonic()
        await fleet.ok("snapshot", "save", str(file))
        await asyncio.sleep(_LOAD_S)
        before = fleet.processes()
        dead_s = await fleet.lose_everything()
        ticks.abandon()
    await _restored(fleet, row, dead_s, str(file))
    row.point_s = recovery_point_s(await ticks.lost(fleet.client()), dead_s)
    if row.point_s > dead_s - began_s:
        raise DrillFailedError("a write that was acknowledged before the snapshot began is missing from it")
    await _as_it_was(fleet, row, file, before)


async def newest_is_damaged(fleet: Fleet, row: DrillRow, folder: Path) -> None:
    """All replicas are lost, and the newest backup has a flipped bit."""
    file = folder / "before-damage.qdsnap"
    row.point = "the last archived write"
    await fleet.ok("snapshot", "save", str(file))
    cluster_id = _cluster_id(await fleet.ok("snapshot", "verify", str(file)))
    await until("two snapshots are archived", lambda: len(_archived(fleet, cluster_id)) >= 2, timeout_s=60.0)
    await fleet.ok("snapshot", "save", str(file))
    async with _ticks(fleet, b"damaged/") as ticks:
        await ticks.more(1)
        await asyncio.sleep(_ARCHIVED_S)
        before = fleet.processes()
        dead_s = await fleet.lose_everything()
        ticks.abandon()
    newest = _archived(fleet, cluster_id)[-1]
    data = bytearray(newest.read_bytes())
    data[len(data) // 2] ^= 0x10
    newest.chmod(0o644)
    newest.write_bytes(data)
    done = await _restored(fleet, row, dead_s, str(fleet.archive), "--cluster", cluster_id)
    if newest.name not in done.err or "taking the snapshot before it" not in done.err:
        raise DrillFailedError(f"the command did not report the damage: {done.err.strip()}")
    row.notes.append("the damaged snapshot was reported, and the one before it was restored, with the log")
    row.point_s = recovery_point_s(await ticks.lost(fleet.client()), dead_s)
    if row.point_s > _POINT_MAX_S:
        raise DrillFailedError(f"a write acknowledged {row.point_s:.2f} s before the loss is missing")
    await _as_it_was(fleet, row, file, before)


def _ticks(fleet: Fleet, prefix: bytes) -> TimedWriter:
    """Return a writer whose lost writes show the recovery point, with a resolution of 20 ms."""
    return TimedWriter([fleet.client()], OWN + prefix, pause_s=0.02)


def recovery_point_s(lost: Sequence[TimedWrite], disaster_s: float) -> float:
    """Return how long before the disaster the oldest lost write was acknowledged, or 0 if no write was lost."""
    return max((disaster_s - write.ended_s for write in lost), default=0.0)


async def _restored(fleet: Fleet, row: DrillRow, dead_s: float, *source: str) -> CommandResult:
    """Restore everything from this source while clients wait for the first write. Return the result of the command."""

    async def first_write_s() -> float:
        await fleet.serving(must_run=False)
        return time.monotonic() - dead_s

    row.recovery_s, done = await asyncio.gather(first_write_s(), fleet.ok("snapshot", "restore", *source, "--yes"))
    row.command_s = done.seconds
    row.notes.append(f"{_keys(done)} keys restored and compared")
    return done


async def _as_it_was(fleet: Fleet, row: DrillRow, file: Path, before: Mapping[str, Sequence[int]]) -> None:
    """Check that all objects and keys match the file, except the drill's own keys, and that no pod was restarted.
    Raises DrillFailedError if not."""
    await fleet.settled()
    await fleet.equals(file, OWN.decode())
    row.restarts = await fleet.restarts(before)
    _no_restarts(row)


def _keys(done: CommandResult) -> int:
    found = re.search(r"restored (\d+) keys", done.err)
    if found is None or not int(found[1]):
        raise DrillFailedError(f"the restore did not report the number of keys: {done.err.strip()}")
    return int(found[1])


def _no_restarts(row: DrillRow) -> None:
    if row.restarts:
        raise DrillFailedError(f"{row.restarts} pods were restarted")


async def namespace_deleted(fleet: Fleet, row: DrillRow, folder: Path) -> None:
    """A user changes a namespace and then deletes it. All its objects are restored to their state before the change,
    and later writes in other namespaces are kept."""
    manifest, later = folder / "team.yaml", folder / "later.yaml"
    manifest.write_text(f"{_TEAM}---\n{_OTHERS}")
    later.write_text(_LATER)
    await fleet.ok("apply", "-f", str(manifest))
    await _team_runs(fleet)
    then, before = folder / "then.qdsnap", folder / "before.qdsnap"
    await fleet.ok("snapshot", "save", str(then))
    moment, moment_s = datetime.now(UTC).isoformat(timespec="milliseconds"), time.monotonic()
    await asyncio.sleep(1.0)
    await fleet.ok("apply", "-f", str(later))
    await fleet.ok("delete", "configmap", "goes", "-n", "others")
    row.point, row.point_s = "the moment before", time.monotonic() - moment_s
    await fleet.ok("delete", "namespace", "team")
    await fleet.gone("namespace", "team")
    await asyncio.sleep(_ARCHIVED_S)
    await fleet.ok("snapshot", "save", str(before))
    processes = fleet.processes()
    cluster_option = await _cluster_option(fleet, folder)
    began_s = time.monotonic()
    done = await fleet.ok(
        "snapshot", "restore", str(fleet.archive), "--to-time", moment, "--namespace", "team",
        *cluster_option,
    )  # fmt: skip
    row.command_s = done.seconds
    await _team_runs(fleet)
    row.recovery_s = time.monotonic() - began_s
    _nothing_of(inside(await fleet.differences(then), "team"), "differ from their state at that time")
    changed = [d for d in await fleet.differences(before) if not d["name"].startswith("quarterdeck-undo-")]
    _nothing_of(outside(changed, "team"), "outside the namespace were changed")
    # This also compares uids and timestamps, which only stay the same if an object was not written again.
    kept = await fleet.differences(before, "--status")
    _nothing_of([d for d in kept if d["namespace"] == "others"], "of another namespace were written")
    row.restarts = await fleet.restarts(processes)
    _no_restarts(row)
    kinds = sorted(re.findall(r"^[+] (\w+)", done.out, re.MULTILINE))
    row.notes.append(f"{len(kinds)} objects were restored: {', '.join(kinds)}")
    for namespace in ("team", "others"):
        await fleet.ok("delete", "namespace", namespace)
        await fleet.gone("namespace", namespace)


def inside(found: Sequence[Mapping[str, Any]], namespace: str) -> list[Mapping[str, Any]]:
    """Return the differences in one namespace, including the Namespace object. Objects that controllers create again
    and the nodes of pods are ignored."""
    return [
        d
        for d in found
        if (d["namespace"] == namespace and not _made_again(d)) or (d["kind"], d["name"]) == ("Namespace", namespace)
    ]


def _made_again(difference: Mapping[str, Any]) -> bool:
    if difference["kind"] in OWNED and difference["name"].startswith(_MADE_AGAIN):
        return True
    return difference["kind"] == "Pod" and [field["path"] for field in difference["fields"]] == ["spec.nodeName"]


def outside(found: Sequence[Mapping[str, Any]], namespace: str) -> list[Mapping[str, Any]]:
    """Return the differences outside a namespace, including plain keys."""
    return [d for d in found if d["namespace"] != namespace and (d["kind"], d["name"]) != ("Namespace", namespace)]


def _nothing_of(found: Sequence[Mapping[str, Any]], what: str) -> None:
    if found:
        shown = ", ".join(f"{d['change']} {d['kind']} {d['namespace']}/{d['name']}" for d in found[:5])
        raise DrillFailedError(f"{len(found)} objects {what}: {shown}")


async def _team_runs(fleet: Fleet) -> None:
    async def all_run() -> bool:
        pods = json.loads((await fleet.ok("get", "pods", "-n", "team", "-o", "json")).out)["items"]
        return len(pods) == _TEAM_PODS and all(pod["status"].get("phase") == "Running" for pod in pods)

    await fleet.ok("rollout", "status", "deployment/shop", "-n", "team", "--timeout", "60s")
    await until(f"{_TEAM_PODS} pods run in the namespace", all_run, 0.1, timeout_s=30.0)


async def swapped_live(fleet: Fleet, row: DrillRow, folder: Path) -> None:
    """The state is reset to a snapshot while clients write and watch."""
    file = folder / "swap.qdsnap"
    row.point = "the snapshot"
    saved_s = time.monotonic()
    await fleet.ok("snapshot", "save", str(file))
    before = fleet.processes()
    endpoints = fleet.clients
    clients = [EtcdClient(endpoints[number % len(endpoints) :]) for number in range(_LOAD_CLIENTS)]
    watching, began_s = asyncio.create_task(_watch_until_compacted(fleet)), time.monotonic()
    try:
        async with TimedWriter(clients, _LOAD, value_bytes=200) as load:
            await asyncio.sleep(_LOAD_S)
            row.point_s = time.monotonic() - saved_s
            done = await fleet.ok("snapshot", "restore", str(file), "--yes")
            found = re.search(r"going on at revision (\d+)", done.err)
            if found is None:
                raise DrillFailedError(f"the restore did not report its new revision: {done.err.strip()}")
            await asyncio.sleep(_LOAD_S)
            row.gap_s = load.longest_gap_s(began_s, time.monotonic())
    finally:
        watching.cancel()
        (watched,) = await asyncio.gather(watching, return_exceptions=True)
    row.command_s = row.recovery_s = done.seconds
    lost = sum(write.revision >= int(found[1]) for write in await load.lost(fleet.client()))
    row.notes.append(f"{_keys(done)} keys restored and compared")
    acknowledged = len(load.acknowledged)
    row.notes.append(f"{acknowledged} writes acknowledged; {lost} of them were lost after the state was replaced")
    if lost or load.unacknowledged:
        raise DrillFailedError(f"{lost} acknowledged writes are missing, {len(load.unacknowledged)} writes failed")
    if watched is not None:
        raise DrillFailedError(f"the watcher was not told to list again; it ended with {watched!r}")
    async with fleet.client() as client:
        await client.delete(_LOAD, range_end=_LOAD_END)
    await _as_it_was(fleet, row, file, before)


async def _watch_until_compacted(fleet: Fleet) -> None:
    """Watch the keys of the load until the cluster tells the watcher to list again. Raises ApiError."""
    async with fleet.client() as client, client.watch(_LOAD, range_end=_LOAD_END) as stream:
        async for response in stream:
            if response.compact_revision > 0:
                return


def _archived(fleet: Fleet, cluster_id: str) -> list[Path]:
    """Return the snapshots of this cluster in the archive, the newest last. Their names begin with the Raft index of
    the snapshot."""
    mine = [folder for folder in fleet.archive.iterdir() if int(folder.name.split("-")[0], 16) == int(cluster_id, 16)]
    return sorted((path for folder in mine for path in folder.rglob("*.qdsnap")), key=lambda path: path.name)


async def _cluster_option(fleet: Fleet, folder: Path) -> list[str]:
    file = folder / "which.qdsnap"
    await fleet.ok("snapshot", "save", str(file))
    return ["--cluster", _cluster_id(await fleet.ok("snapshot", "verify", str(file)))]


def _cluster_id(verified: CommandResult) -> str:
    found = re.search(r"^cluster:\s+([0-9a-f]+)$", verified.out, re.MULTILINE)
    if found is None:
        raise DrillFailedError("qd snapshot verify did not report the cluster of the snapshot")
    return found[1]


async def slow_bucket(fleet: Fleet, row: DrillRow, folder: Path) -> None:
    """The backups go to a bucket that answers in 200 ms, and all replicas are lost at the end.

    The recovery point is that of the worst moment: the longest time from the acknowledgement of a write until the
    bucket had it. The run includes a change of leader, a snapshot, a trial, and the merges of segments.
    """
    row.point = "the bucket, at the worst moment"
    secret = folder / "secret"
    with SlowBucket() as bucket:
        secret.touch(0o600)
        secret.write_text((await fleet.ok("backup", "enable", bucket.url, "--keep", "last=1")).out)
        await asyncio.sleep(_READY_S)
        async with _ticks(fleet, b"bucket/") as ticks:
            await ticks.more(50)
            changed_s = time.monotonic()
            await fleet.stop(leader := await fleet.leader())
            await fleet.restart(leader)
            await fleet.ok("backup", "now")
            await fleet.ok("backup", "trial")
            await asyncio.sleep(changed_s + 60 * float(os.environ.get("BUCKET_MINUTES", "5.5")) - time.monotonic())
            before = fleet.processes()
            dead_s = await fleet.lose_everything()
            ticks.abandon()
        delays_s = {one.ended_s: min(bucket.stored_s(one.revision), dead_s) - one.ended_s for one in ticks.acknowledged}
        if not bucket.has_merged():
            raise DrillFailedError("no segments were merged; that takes more than five minutes")
        done = await _restored(fleet, row, dead_s, bucket.url, "--key-file", str(secret))
        await fleet.ok("backup", "disable")
    lost_s = recovery_point_s(await ticks.lost(fleet.client()), dead_s)
    worst_s = max(delays_s, key=delays_s.__getitem__)
    row.point_s = max(delays_s[worst_s], lost_s)
    later_s = max(delay_s for at_s, delay_s in delays_s.items() if at_s > changed_s + _READY_S)
    row.notes.append(
        f"{len(delays_s)} writes waited a median of {median(delays_s.values()):.2f} s; the slowest came "
        f"{worst_s - changed_s:.0f} s after the leader's stop; without that change, at most {later_s:.2f} s; the "
        f"disaster lost {lost_s:.2f} s"
    )
    if row.point_s > _POINT_MAX_S:
        raise DrillFailedError(f"a disaster could have lost the writes of {row.point_s:.2f} s")
    if "backups continue" not in done.err:
        raise DrillFailedError(f"the restored cluster does not continue the backups: {done.err.strip()}")
    await fleet.settled()
    row.restarts = await fleet.restarts(before)
    _no_restarts(row)


Drill = Callable[[Fleet, DrillRow, Path], Awaitable[None]]

#: The drills, in an order in which one fleet can run all of them.
DRILLS: Final[dict[str, Drill]] = {
    "namespace deleted": namespace_deleted,
    "swapped live": swapped_live,
    "all replicas lost": all_lost,
    "newest backup damaged": newest_is_damaged,
    "slow bucket": slow_bucket,
}
