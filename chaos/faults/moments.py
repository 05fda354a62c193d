"""Faults that kill a replica while it writes or receives a snapshot, and a fault that makes replicas write a snapshot.

The moment does not depend on chance or on the load of the machine: a failpoint kills the replica between two steps of
that work. The proof is an unfinished file on the disk, which still has its temporary name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.disks import DiskFault, armed, until_dead
from chaos.faults.fault import Fault
from chaos.judge.claims import RECEIVED_AT_KILL, SNAPSHOT_AT_KILL
from chaos.parameters import Parameter, checked
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.rand import Rand
from controlplane.client.etcd_client import Acknowledged

__all__ = ["AWAY_KEY", "FAULTS"]

#: This key is written while a replica is down, so that the replica lacks an entry.
AWAY_KEY: Final = b"/chaos/while-away"
#: Time for the replica to start and for the leader to send it a snapshot.
_RECEIVES_S: Final = 60.0


class SnapshotWrite(Fault):
    """Replicas write a snapshot now, as with `qd snapshot cut`."""

    name = "snapshot-cut"
    doc = "make control-plane replicas write a snapshot and delete the log that it contains; there is nothing to heal"
    target = "all-replicas"
    params: Mapping[str, Parameter] = {}

    def missing(self, cluster: TestCluster) -> str | None:
        return "the state is in etcd, which writes its own snapshots" if cluster.driver.spec.store else None

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        for name in targets:
            if name not in cluster.seen.replicas:
                raise ConfigError(
                    f"{self.name}: {name} is not a control-plane replica; there are: {', '.join(cluster.seen.replicas)}"
                )
        says = f"{', '.join(targets)} write a snapshot and delete their log"
        return Injection(self.name, tuple(targets), {}, (), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        return {"snapshots_cut": await _cut(cluster, injection.victims)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: an additional snapshot changes no state."""


class KillCutting(DiskFault):
    """A replica is killed while it writes a snapshot."""

    name = "kill-cutting"
    doc = "kill -9 of a control-plane replica while it writes a snapshot; stays down until healed"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        says = f"kill -9 {', '.join(targets)} during a snapshot"
        return self._planned(cluster, targets, {}, [{"name": name} for name in targets], says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        seen = []
        for name in injection.victims:
            armed(cluster, name, await run_in_thread(cluster.processes.arm, name, "snapshot.write.after=kill"))
            asking = asyncio.create_task(_cut_again(cluster, name))
            try:
                await until_dead(cluster, name, "wrote no snapshot")
            finally:
                asking.cancel()
                await asyncio.gather(asking, return_exceptions=True)
            await run_in_thread(cluster.processes.arm, name, "")
            seen.append(_unfinished(cluster, name, ".tmp"))
        return {"proved": {SNAPSHOT_AT_KILL: "; ".join(seen) if all(seen) else ""}}


class KillReceiving(DiskFault):
    """A replica is killed while it receives a snapshot."""

    name = "kill-receiving"
    doc = "kill -9 of a replica, and again while it receives a snapshot after its restart; stays down until healed"
    target = "follower"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        if len(targets) != 1:
            raise ConfigError(f"{self.name}: the target must be one replica, not {', '.join(targets)}")
        says = (
            f"kill -9 {targets[0]}, delete the log of the others, and kill -9 {targets[0]} while it receives a snapshot"
        )
        return self._planned(cluster, targets, {}, [{"name": targets[0]}], says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        name = injection.victims[0]
        await run_in_thread(cluster.processes.kill, name)
        # The replica now lacks an entry that will be in no log any more, so the leader must send a snapshot.
        if not isinstance(await cluster.patiently(lambda: cluster.kv.put(AWAY_KEY, name.encode())), Acknowledged):
            raise FaultError(f"no write succeeded while {name} was away")
        await _cut(cluster, [each for each in cluster.seen.replicas if each != name and each not in cluster.seen.down])
        await run_in_thread(cluster.processes.arm, name, "snapshot.receive.write.after=kill")
        await run_in_thread(cluster.driver.start, name)
        await until_dead(cluster, name, "received no snapshot", _RECEIVES_S)
        await run_in_thread(cluster.processes.arm, name, "")
        return {"proved": {RECEIVED_AT_KILL: _unfinished(cluster, name, ".part")}}


FAULTS: Final[tuple[Fault, ...]] = (SnapshotWrite(), KillCutting(), KillReceiving())


async def _cut_again(cluster: TestCluster, name: str) -> None:
    """Make a replica write snapshots until the failpoint kills it. A replica that has applied nothing since its last
    snapshot writes none, so a key is written before each attempt. The replica may apply that key only before the next
    attempt."""
    while True:
        await cluster.kv.put(AWAY_KEY, name.encode())
        await cluster.replicas.cut_snapshot(name)


async def _cut(cluster: TestCluster, names: Sequence[str]) -> int:
    """Make all these replicas write a snapshot at the same time; return their number. Raises FaultError if one
    fails."""
    try:
        return len(await asyncio.gather(*(cluster.replicas.cut_snapshot(name) for name in names)))
    except StatusError as error:
        raise FaultError(f"no snapshot was written: {error.message}") from error


def _unfinished(cluster: TestCluster, name: str, suffix: str) -> str:
    """Describe the unfinished snapshot file that a dead replica left, or return an empty string if there is none."""
    for path in sorted((cluster.local.replica_dir(name) / "snapshots").glob(f"*{suffix}")):
        return f"{name} died and left {path.name}, {path.stat().st_size} bytes"
    return ""
