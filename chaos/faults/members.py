"""Faults of membership: a member loses its disk or its state and is replaced, a member leaves, a member joins for a
while, all replicas restart one after the other, or the leader transfers its leadership.

All use the cluster's own membership changes: a new member joins as a learner and is promoted when it has caught up.
Undoing starts from the current members, so it can be repeated after any interruption.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from chaos import releases
from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.driver import Capability
from chaos.cluster.selectors import TargetError, quorum_lost
from chaos.cluster.undo import JSON, DeviationError, FaultError, ImpossibleError, Injection, Undo
from chaos.faults.disks import until_dead
from chaos.faults.fault import Fault
from chaos.faults.process import start
from chaos.parameters import Parameter, Text, checked
from chaos.workload import fetch
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.processes.options import split_address
from controlplane.base.rand import Rand
from controlplane.client.members_client import MembersClient
from controlplane.pb.etcd import rpc_pb2
from controlplane.qd.local_cluster.faults import damage

__all__ = ["FAULTS"]

_SERVE_TIMEOUT_S: Final = 30.0
_CHANGE_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.05
_FORGED_KEY: Final = b"/chaos/forged"


class MemberReplace(Fault):
    """A replica loses its disk permanently."""

    name = "member-replace"
    doc = "kill -9 of a replica, and destroy its disk; healing removes the member and adds it again as a learner"
    target = "follower"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        name = _one_replica(self.name, cluster, targets)
        undo = (Undo(self.name, {"replace": name, "old_id": cluster.seen.member_ids[name]}),)
        return Injection(
            self.name, (name,), {"down": [name]}, undo, quorum_lost=quorum_lost(cluster.seen, [name]),
            says=f"kill -9 {name}, and its disk destroyed",
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        def lose() -> None:
            cluster.processes.kill(injection.victims[0])
            cluster.local.destroy_replica_data(injection.victims[0])

        await run_in_thread(lose)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await _rejoin(cluster, undo.args["replace"], int(undo.args["old_id"]))


class Diverge(MemberReplace):
    """The state of a replica silently differs from that of the others."""

    name = "diverge"
    doc = "change a value in a replica's log, with valid checksums, and wait until it stops; healing replaces it"

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        planned = super().plan(cluster, targets, params, rand)
        return replace(planned, says=f"kill -9 {targets[0]}, and restart it with another value in its log")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        name = injection.victims[0]
        value = cluster.rand.token(16)
        await cluster.kv.put(_FORGED_KEY, value)
        await cluster.kv.delete(_FORGED_KEY)  # no client reads the wrong value, but the hash of the state keeps it
        await cluster.replicas.until_caught_up(_SERVE_TIMEOUT_S, lambda: None)
        await run_in_thread(cluster.processes.kill, name)
        if not await run_in_thread(damage.forge, cluster.local.replica_dir(name), value, bytes(len(value))):
            raise FaultError(f"the log of {name} does not contain the test's write; repeat the experiment")
        await start(cluster, name)
        await until_dead(cluster, name, "has another state, and the cluster has not noticed")
        return {}


class MemberRemove(Fault):
    """A member is removed from the cluster, and joins again as a new member."""

    name = "member-remove"
    doc = "remove a member, whose replica then stops; healing adds it again as a learner"
    target = "follower"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        name = _one_replica(self.name, cluster, targets)
        undo = (Undo(self.name, {"replace": name, "old_id": cluster.seen.member_ids[name]}),)
        lost = quorum_lost(cluster.seen, [name])
        return Injection(self.name, (name,), {"down": [name]}, undo, quorum_lost=lost, says=f"remove member {name}")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        name = injection.victims[0]
        async with _members(cluster) as client:
            member = await _find(cluster, client, name)
            if member is None:
                raise FaultError(f"{name} is not a member")
            await client.remove(member.ID)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await _rejoin(cluster, undo.args["replace"], int(undo.args["old_id"]))


class MemberAdd(Fault):
    """An additional member joins for a while."""

    name = "member-add"
    doc = "add a control-plane replica as a learner and promote it; healing removes it"
    target = ""
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        if cluster.driver.spec.store:
            raise ConfigError(f"{self.name}: the state is in etcd, not in the replicas")
        _, replica = cluster.driver.spec.with_replica()
        undo = (Undo(self.name, {"remove": replica.name}),)
        return Injection(
            self.name, (replica.name,), {}, undo, quorum_lost=False, says=f"{replica.name} joins as a learner"
        )

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        began_s = cluster.clock.monotonic()
        replica = await run_in_thread(cluster.local.add_replica)
        name = replica.name
        async with _members(cluster, without=name) as client:
            await _add(cluster, client, name)
            await start(cluster, name)
            cluster.replicas.add(name, replica.client)
            await _promoted(cluster, client, name)
        return {"member_promoted_s": round(cluster.clock.monotonic() - began_s, 3)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        name = undo.args["remove"]
        replica = next((r for r in cluster.driver.spec.replicas if r.name == name), None)
        if replica is None:
            return
        async with _members(cluster, without=name) as client:
            member = await _find(cluster, client, name)
            if member is not None:
                await _change(cluster, lambda: client.remove(member.ID))
        await cluster.replicas.remove(name)
        await run_in_thread(cluster.local.remove_replica, name)


class RollingRestart(Fault):
    """All targets restart one after the other, as in an upgrade."""

    name = "rolling-restart"
    doc = "restart control-plane replicas (SIGTERM, the leader last) or agents (kill -9, pods keep running) one by one"
    target = "all-replicas"
    params: Mapping[str, Parameter] = {
        "release": Text(
            "release to run from then on, or `newest`; healing upgrades to this version. Needs this "
            "project's git history",
            default="",
        )
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        release = checked(self.name, params, self.params)["release"]
        if strange := [name for name in targets if name not in cluster.driver.names]:
            raise ConfigError(f"{self.name}: {', '.join(strange)}: must be a replica or a node; for pods, use rollout")
        if release:
            cluster.driver.require(Capability.OTHER_RELEASE, ImpossibleError, self.name)
        if release == "newest":
            release = releases.newest()
        if release not in ("", releases.newest()):
            raise ConfigError(f"{self.name}: a running cluster mixes only with release {releases.newest()}: use newest")
        if nodes := sorted(set(targets) - set(cluster.seen.replicas)):
            cluster.driver.require(Capability.RESTART_AGENTS, ImpossibleError, f"{self.name} of {', '.join(nodes)}")
        order = sorted(targets, key=lambda name: (name == cluster.seen.leader, name))
        undo = tuple(Undo(self.name, {"upgrade" if release else "start": name}) for name in order)
        one = [name for name in order if name in cluster.seen.replicas][:1]
        return Injection(
            self.name, tuple(order), {"release": release} if release else {}, undo,
            quorum_lost=bool(one) and quorum_lost(cluster.seen, one),
            says=f"restart one by one{f' as release {release}' if release else ''}: {', '.join(order)}",
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        source = None
        if release := injection.args.get("release"):
            source = await run_in_thread(
                releases.source_of, release, cluster.driver.root / "chaos" / "releases" / release
            )
        for name in injection.victims:
            await _replace(cluster, name, source, spare=not injection.quorum_lost)
        return {"restarted": len(injection.victims)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        if (name := undo.args.get("upgrade")) is None:
            await start(cluster, undo.args["start"])
        elif name in cluster.driver.names:
            await _replace(cluster, name, None, spare=True)


class MoveLeader(Fault):
    """The leader transfers its leadership, as with `qd leader move`."""

    name = "move-leader"
    doc = "move leadership to another replica, as `qd leader move` does; there is nothing to heal"
    target = "leader"
    params: Mapping[str, Parameter] = {"to": Text("the new leader; by default the old one chooses", default="")}

    def missing(self, cluster: TestCluster) -> str | None:
        return (
            "a lease in etcd decides who leads here, so leadership cannot be moved"
            if cluster.driver.spec.store
            else None
        )

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        to = checked(self.name, params, self.params)["to"]
        name = _one_replica(self.name, cluster, targets)
        if name != cluster.seen.leader:
            raise ConfigError(f"{self.name}: {name} is not the leader; {cluster.seen.leader or 'nobody'} is")
        if to and to not in cluster.seen.member_ids:
            raise ConfigError(
                f"{self.name}: to: {to!r} is not a replica; there are: {', '.join(cluster.seen.replicas)}"
            )
        if to == name:
            raise ConfigError(f"{self.name}: to: {to} is already the leader")
        says = f"{name}, the leader of term {cluster.seen.term}, hands over leadership{f' to {to}' if to else ''}"
        return Injection(self.name, (name,), {"to": to}, (), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        to = str(injection.args["to"])
        async with _members(cluster) as client:
            try:
                await client.move_leader(cluster.seen.member_ids[to] if to else 0)
            except StatusError as error:
                raise FaultError(f"{injection.victims[0]} did not hand over leadership: {error.message}") from error
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: any replica may lead."""


FAULTS: Final[tuple[Fault, ...]] = (
    MemberReplace(), Diverge(), MemberRemove(), MemberAdd(), RollingRestart(), MoveLeader(),
)  # fmt: skip


async def restart(cluster: TestCluster, name: str) -> None:
    """Restart one process and wait until it serves. A replica is stopped gracefully; an agent is killed, so that its
    pods keep running.

    Raises:
        DeviationError: it does not serve in time.
    """
    replica = name in {r.name for r in cluster.driver.spec.replicas}
    await run_in_thread(cluster.processes.stop if replica else cluster.processes.kill, name)
    await start(cluster, name)
    deadline_s = cluster.clock.monotonic() + _SERVE_TIMEOUT_S
    while not await (_replica_serves if replica else _agent_serves)(cluster, name):
        if cluster.clock.monotonic() > deadline_s:
            raise DeviationError(f"{name} does not serve {_SERVE_TIMEOUT_S:g} s after its restart")
        await asyncio.sleep(_POLL_S)


async def _replace(cluster: TestCluster, name: str, source: Path | None, *, spare: bool) -> None:
    """Restart one process with the code in ``source`` (None: the code of this tree) as soon as the cluster can spare
    it. ``spare``: wait until the other replicas are a majority."""
    if spare:
        await _until_spared(cluster, name)
    if name in cluster.seen.nodes:
        await _until_pods_ready(cluster, name)
    if source is not None:
        cluster.local.sources[name] = source
    elif cluster.driver.can(Capability.OTHER_RELEASE):
        cluster.local.sources.pop(name, None)
    await restart(cluster, name)


async def _until_spared(cluster: TestCluster, name: str) -> None:
    """Wait until the other replicas are a majority without this one, because another fault may have hit one of them
    since the plan was made. Raises FaultError on timeout."""
    deadline_s = cluster.clock.monotonic() + _SERVE_TIMEOUT_S
    while name in cluster.seen.replicas and quorum_lost(await cluster.look(), [name]):
        if cluster.clock.monotonic() > deadline_s:
            raise FaultError(
                f"{name} is not restarted, because the other replicas had no majority for {_SERVE_TIMEOUT_S:g} s"
            )
        await cluster.clock.sleep(_POLL_S)


async def _until_pods_ready(cluster: TestCluster, name: str) -> None:
    """Wait until every pod of the workload is Ready.

    The pods of a node get no new connections while the node's agent is down. On a busy machine, the previous agent may
    have been down for so long that its pods were replaced. If the next agent restarted before the new pods were Ready,
    no pod might be reachable.

    Raises:
        DeviationError: the pods are not Ready in time.
    """
    wanted, pods = cluster.seen.wanted, cluster.pods
    if await pods.until(lambda: len(pods.ready()) >= wanted, _SERVE_TIMEOUT_S) is None:
        raise DeviationError(
            f"{name} is not restarted, because fewer than {wanted} pods were Ready for {_SERVE_TIMEOUT_S:g} s"
        )


async def _replica_serves(cluster: TestCluster, name: str) -> bool:
    answer = await cluster.replicas.status(name)
    return answer is not None and answer.ready and bool(answer.leader)


async def _agent_serves(cluster: TestCluster, name: str) -> bool:
    """Report whether the agent's /readyz succeeds: it has a session, and its proxy serves again."""
    host, port = split_address(cluster.local.node(name).metrics)
    return await fetch(host, port, path="/readyz", timeout_s=1.0) is None


def _one_replica(fault: str, cluster: TestCluster, targets: Sequence[str]) -> str:
    if cluster.driver.spec.store:
        raise ConfigError(f"{fault}: the state is in etcd, not in the replicas")
    if len(targets) != 1 or targets[0] not in cluster.seen.replicas:
        raise ConfigError(f"{fault}: {', '.join(targets)}: must be one replica")
    if targets[0] not in cluster.seen.member_ids:
        raise TargetError(f"{fault}: {targets[0]} is not a member of the cluster; see qd member list")
    return targets[0]


def _members(cluster: TestCluster, *, without: str = "") -> MembersClient:
    """Return a client of the other replicas, because the replica that leaves may not answer."""
    endpoints = [r.client for r in cluster.driver.spec.replicas if r.name != without]
    return MembersClient(endpoints, credentials=cluster.driver.credentials())


async def _find(cluster: TestCluster, client: MembersClient, name: str) -> rpc_pb2.Member | None:
    """Find a member by its peer address, because a member that has not started has no name."""
    end = f"//{cluster.local.replica(name).peer}"
    members = await cluster.patiently(client.members, timeout_s=_CHANGE_TIMEOUT_S)
    return next((m for m in members if any(url.endswith(end) for url in m.peerURLs)), None)


async def _rejoin(cluster: TestCluster, name: str, old_id: int) -> None:
    """Remove the old member if it still exists, and add the replica as a new member."""
    if name not in {r.name for r in cluster.driver.spec.replicas}:
        return
    async with _members(cluster, without=name) as client:
        member = await _find(cluster, client, name)
        if member is not None and old_id == member.ID:
            await _change(cluster, lambda: client.remove(old_id))
            member = None
        if member is None:
            await run_in_thread(cluster.local.prepare_rejoin, name)
            await _add(cluster, client, name)
        await start(cluster, name)
        await _promoted(cluster, client, name)


async def _add(cluster: TestCluster, client: MembersClient, name: str) -> None:
    peer = cluster.local.replica(name).peer

    async def add() -> None:
        # The members are read again before each attempt: an add whose answer was lost may have been applied.
        if await _find(cluster, client, name) is None:
            await client.add(peer, learner=True)

    await _change(cluster, add)


async def _promoted(cluster: TestCluster, client: MembersClient, name: str) -> None:
    """Wait until the member has caught up, and promote it to a voter."""
    deadline_s = cluster.clock.monotonic() + _CHANGE_TIMEOUT_S
    while True:
        cluster.driver.check_alive([name])
        member = await _find(cluster, client, name)
        if member is None:
            raise FaultError(f"{name} is not a member any more")
        # A replica tells the cluster its name some time after it has caught up. Later faults find members by name.
        if member.name and not member.isLearner:
            return
        try:
            if not member.name:
                raise StatusError(Code.FAILED_PRECONDITION, "it has not told the cluster its name")
            await client.promote(member.ID)
        except StatusError as error:
            # The learner may still lag behind, or a voter may be slow for a moment: try again, as an operator would.
            if cluster.clock.monotonic() > deadline_s:
                raise DeviationError(
                    f"{name} was not promoted within {_CHANGE_TIMEOUT_S:g} s: {error.message}"
                ) from error
        await asyncio.sleep(_POLL_S)


async def _change(cluster: TestCluster, call: Callable[[], Awaitable[object]]) -> None:
    """Retry a membership change until the cluster accepts it: another change may be in progress, or a voter may be slow
    for a moment."""
    deadline_s = cluster.clock.monotonic() + _CHANGE_TIMEOUT_S
    while True:
        try:
            await call()
        except StatusError as error:
            if error.code == Code.NOT_FOUND:
                return  # an earlier attempt removed the member, but its answer was lost
            if cluster.clock.monotonic() > deadline_s:
                raise DeviationError(f"changing the members failed: {error.message}") from error
            await asyncio.sleep(0.2)
        else:
            return
