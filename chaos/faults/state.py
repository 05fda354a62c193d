"""Faults of the whole state: its history is compacted, it is rewound, or all replicas are lost with their disks.

The last two faults need a snapshot that was saved before (the action ``snapshot_save``), and are refused without it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.parameters import Parameter, Whole, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.qd.local_cluster.etcd_restore import restore_store
from controlplane.qd.local_cluster.restore import restore_replicas
from controlplane.qd.local_cluster.snapshot_file import Restored, plan_of, restore_live

__all__ = ["FAULTS", "restore"]


class Compact(Fault):
    """The history is compacted, so clients that read or watch old revisions get an error."""

    name = "compact"
    doc = "compact the history of the store, except the newest revisions"
    target = ""
    params: Mapping[str, Parameter] = {
        "keep": Whole("number of revisions to keep, 1000 by default", 0, 1_000_000, default=1000)
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        keep = checked(self.name, params, self.params)["keep"]
        says = f"compact the history except {keep} revisions"
        return Injection(self.name, (), {"keep": keep}, (), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        status = await cluster.patiently(cluster.kv.status)
        revision = status.header.revision - int(injection.args["keep"])
        if revision < 1:
            return {"bit": False, "why": f"the store is only at revision {status.header.revision}"}
        outcome = await cluster.kv.compact(revision)
        return {"compacted_to": revision, "outcome": type(outcome).__name__}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: compacted history cannot be restored, and this is intended."""


class RestoreLive(Fault):
    """The state of the running cluster goes back to the saved snapshot."""

    name = "restore-live"
    doc = "restore the saved snapshot into the running cluster; all later writes are lost"
    target = ""
    params: Mapping[str, Parameter] = {}

    def missing(self, cluster: TestCluster) -> str | None:
        return (
            "etcd cannot replace its state while it runs: use lose-control-plane" if cluster.driver.spec.store else None
        )

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        if cluster.snapshot is None:
            raise ConfigError(f"{self.name}: take a snapshot first (the action snapshot_save)")
        says = "restore the snapshot into the running cluster"
        return Injection(self.name, (), {"snapshot": str(cluster.snapshot)}, (), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        plan = await run_in_thread(plan_of, Path(injection.args["snapshot"]))
        done = await restore_live(plan, cluster.driver.spec.endpoints, credentials=cluster.driver.credentials())
        cluster.restored = {"snapshot_revision": done.snapshot_revision, "revision": done.revision}
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: the later writes are lost, and this is intended."""


class LoseControlPlane(Fault):
    """All replicas are lost with their data."""

    name = "lose-control-plane"
    doc = "kill -9 of every replica (and member of an etcd store), and destroy all data; healing restores a snapshot"
    target = "all-replicas"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        if set(targets) != set(cluster.seen.replicas):
            raise ConfigError(f"{self.name}: the target must be all control-plane replicas")
        if cluster.snapshot is None:
            raise ConfigError(
                f"{self.name}: take a snapshot first (the action snapshot_save), because healing needs it"
            )
        members = " and of every etcd member" if cluster.driver.spec.store else ""
        return Injection(
            self.name, tuple(targets), {"down": list(targets)},
            (Undo(self.name, {"restore": str(cluster.snapshot)}),), quorum_lost=True,
            says=f"kill -9 of every replica{members}, and their data destroyed",
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        store = [member.name for member in cluster.driver.spec.store]

        def lose() -> None:
            for name in (*injection.victims, *store):
                cluster.processes.kill(name)
            for name in injection.victims:
                cluster.local.destroy_replica_data(name)
            for name in store:
                cluster.local.destroy_store_data(name)

        await run_in_thread(lose)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        done = await restore(cluster, Path(undo.args["restore"]))
        cluster.restored = {"snapshot_revision": done.snapshot_revision, "revision": done.revision}


FAULTS: Final[tuple[Fault, ...]] = (Compact(), RestoreLive(), LoseControlPlane())


async def restore(cluster: TestCluster, snapshot: Path) -> Restored:
    """Restore a new control plane from the snapshot. This does not wait until it serves.

    Raises:
        FaultError: the snapshot does not exist.
    """
    if not snapshot.is_file():
        raise FaultError(f"the snapshot {snapshot} is missing; restore another one with: qd snapshot restore FILE")

    def kill_and_restore() -> Restored:
        # Replicas run here only if the loss was interrupted halfway.
        spec = cluster.driver.spec
        for name in (*(replica.name for replica in spec.replicas), *(member.name for member in spec.store)):
            cluster.processes.kill(name)
        return (restore_store if spec.store else restore_replicas)(cluster.local, snapshot)

    return await run_in_thread(kill_and_restore)
