"""Faults of the etcd that holds a local cluster's state. ``kill``, ``pause`` and ``compact`` work on it too."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import grpc

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.parameters import Parameter, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.client.members_client import MembersClient
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.rpc_pb2_grpc import MaintenanceStub
from controlplane.qd.local_cluster import etcd, hints
from controlplane.transport.channel import new_channel

__all__ = ["FAULTS"]

_CALL_S: Final = 60.0


class _OnEtcd(Fault):
    target = ""
    params: Mapping[str, Parameter] = {}

    def missing(self, cluster: TestCluster) -> str | None:
        return None if cluster.driver.spec.store else f"it needs a cluster on etcd: {hints.start(store='etcd')}"


class StoreFull(_OnEtcd):
    name = "store-full"
    doc = "etcd raises its alarm NOSPACE and refuses writes that add data, until healed"

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        return Injection(self.name, (), {}, (Undo(self.name, {}),), quorum_lost=True, says="etcd is full")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await _maintain(cluster, "Alarm", e.AlarmRequest(action=e.AlarmRequest.ACTIVATE, alarm=e.NOSPACE))
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await _maintain(cluster, "Alarm", e.AlarmRequest(action=e.AlarmRequest.DEACTIVATE, alarm=e.NOSPACE))


class StoreDefragment(_OnEtcd):
    name = "store-defragment"
    doc = "defragment each member of etcd, which serves nothing meanwhile"

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        return Injection(self.name, (), {}, (), quorum_lost=False, says="defragment etcd")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await _maintain(cluster, "Defragment", e.DefragmentRequest())
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """A defragmentation leaves nothing to undo."""


class StoreMemberReplace(_OnEtcd):
    """Invariant: the member's data is deleted only after a majority of the others has removed the member."""

    name = "store-member-replace"
    doc = "a member of etcd dies; healing removes it, and adds an empty one"
    target = "etcd-1"

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        if len(targets) != 1 or targets[0] not in cluster.seen.store or cluster.seen.store_down:
            raise ConfigError(f"{self.name}: the target must be one member of etcd, and all members must run")
        undo, says = (Undo(self.name, {"replace": targets[0]}),), f"replace {targets[0]}"
        return Injection(self.name, tuple(targets), {"down": list(targets)}, undo, quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await run_in_thread(cluster.processes.kill, injection.victims[0])
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        local, name = cluster.local, undo.args["replace"]
        if name in local.running():
            return
        peer = next(one.peer for one in local.spec.store if one.name == name)
        others = [one.client for one in local.spec.store if one.name != name]

        async def replace() -> None:
            async with MembersClient(others, credentials=local.credentials()) as members:
                for member in await members.members():
                    if member.peerURLs[0].endswith(f"//{peer}"):
                        await members.remove(member.ID)
                await members.add(peer, learner=False)

        await cluster.patiently(replace)
        await run_in_thread(local.destroy_store_data, name)
        argv = [*local.enter(name), *local.argv(name), "--initial-cluster-state", "existing"]
        await run_in_thread(lambda: local.processes.start(name, argv, env=etcd.environment(), cwd=local.root))


FAULTS: Final[tuple[Fault, ...]] = (StoreFull(), StoreDefragment(), StoreMemberReplace())


async def _maintain(cluster: TestCluster, method: str, request: object) -> None:
    """Call a method of the service Maintenance on each running member."""
    for member in (one for one in cluster.driver.spec.store if one.name in cluster.driver.running()):
        async with new_channel(member.client, credentials=cluster.driver.credentials()) as channel:
            try:
                await getattr(MaintenanceStub(channel), method)(request, timeout=_CALL_S, wait_for_ready=True)
            except grpc.aio.AioRpcError as error:
                raise FaultError(f"{method} on {member.name}: {error.details()}") from error
