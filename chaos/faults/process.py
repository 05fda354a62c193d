"""Faults of processes: kill -9, SIGTERM, a pause with SIGSTOP, the death of a machine with its pods, and the loss of a
zone.

A target is a replica, an agent, a pod (``pod/NAME``: all its containers) or one container of a pod
(``container/POD/NAME``: the other containers are not affected). Killed replicas and agents stay down until the fault is
undone. The agent restarts killed containers by itself, according to the pod's restartPolicy. A replica's manager
process ends with the replica; the faults of ``managers`` hit only the manager process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.driver import Capability
from chaos.cluster.selectors import TargetError, quorum_lost
from chaos.cluster.undo import JSON, FaultError, ImpossibleError, Injection, Undo
from chaos.faults.fault import Fault, nodes_only
from chaos.parameters import Parameter, checked
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.rand import Rand
from controlplane.client.members_client import MembersClient
from controlplane.local.procfs import stat_of

__all__ = ["FAULTS", "restart", "until_serving"]


class Kill(Fault):
    """Kill the targets with SIGKILL."""

    name = "kill"
    kills_containers = True
    doc = (
        "kill -9 of a control-plane replica or an agent (its pods continue to run), both down until healed; or of a "
        "pod or one container"
    )
    target = "leader"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        if split(targets)[1] and (why := cluster.driver.refusal(Capability.SIGNAL_PROCESSES)):
            raise ImpossibleError(why)
        # If an agent is down for longer than its node's deadline, the node counts as dead and its pods are started on
        # other nodes.
        nodes = tuple(name for name in targets if name in cluster.seen.nodes)
        return _injection(
            self.name, cluster, targets, f"kill -9 {_names(cluster, targets)}", starts=True, excused=nodes
        )

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        inside, processes = split(injection.victims)
        await run_in_thread(lambda: [cluster.processes.kill(name) for name in processes])
        killed = signal_pods(cluster, inside, signal.SIGKILL)
        missed = [name for name in inside if name.startswith("container/") and not killed[name]]
        if missed:
            raise TargetError(f"{', '.join(missed)} is not running now, so it cannot be killed")
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await start(cluster, undo.args["start"])


class Terminate(Fault):
    """Stop the targets as at a shutdown: a replica with SIGTERM, and an agent with SIGPWR."""

    name = "stop"
    doc = "clean stop of a control-plane replica (hands over leadership) or an agent (ends its pods); down until healed"
    target = "leader"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        _no_pods(self.name, targets)
        nodes = tuple(name for name in targets if name in cluster.seen.nodes)
        return _injection(
            self.name, cluster, targets, f"clean stop of {_names(cluster, targets)}", starts=True, excused=nodes
        )

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        killed = [name for name in injection.victims if await run_in_thread(cluster.processes.stop, name)]
        return {"had_to_be_killed": killed} if killed else {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await start(cluster, undo.args["start"])


class Pause(Fault):
    """Pause the targets with SIGSTOP, and continue them with SIGCONT when the fault is undone."""

    name = "pause"
    doc = "SIGSTOP of a control-plane replica, an agent, a pod or one container, until healed (SIGCONT)"
    target = "leader"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        active = _injection(self.name, cluster, targets, f"SIGSTOP {_names(cluster, targets)}", starts=False)
        # The undo step stores the process groups, because undoing may not be able to ask the API which pod had which.
        undo = tuple(Undo(self.name, {"continue": name, "groups": identified(cluster, name)}) for name in targets)
        return replace(active, undo=undo)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        inside, processes = split(injection.victims)
        for name in processes:
            if not cluster.processes.kill(name, signal.SIGSTOP):
                raise TargetError(f"{name} is not running now, so it cannot be paused")
        signal_pods(cluster, inside, signal.SIGSTOP)
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        inside, processes = split(injection.victims)
        states = {name: await run_in_thread(cluster.processes.state, name) for name in processes}
        for name in inside:
            groups = [stat_of(group) for group, _ in identified(cluster, name)]
            states[name] = "T" if groups and all(stat is not None and stat.state == "T" for stat in groups) else "gone"
        return {"bit": all(state == "T" for state in states.values()), "states": states}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        for group, start_ticks in undo.args["groups"]:
            stat = stat_of(group)
            if stat is not None and stat.start_ticks == start_ticks:
                os.killpg(group, signal.SIGCONT)
        if undo.args["continue"] in cluster.driver.names:
            cluster.processes.kill(undo.args["continue"], signal.SIGCONT)


class NodeDeath(Fault):
    """A machine dies: its agent and all processes of its pods are killed at once."""

    name = "node-death"
    doc = "kill -9 of an agent and all processes of its pods, like a failed machine; down until healed"
    target = "busiest-node"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        nodes_only(self.name, targets, cluster.seen.nodes)
        says = f"kill -9 {', '.join(targets)} with {_pods_on(cluster, targets)} pods"
        return _injection(self.name, cluster, targets, says, starts=True, excused=tuple(targets))

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        killed = [await run_in_thread(cluster.processes.kill_node, name) for name in injection.victims]
        return {"pods_killed": sum(killed)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await start(cluster, undo.args["start"])


class ZoneLoss(Fault):
    """A zone loses power: its replica, agents and pods are killed at once."""

    name = "zone-loss"
    doc = "kill -9 of everything in a zone (a control-plane replica, agents, their pods) at once; down until healed"
    target = "zone"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        _no_pods(self.name, targets)
        nodes = tuple(name for name in targets if name in cluster.seen.nodes)
        says = f"kill -9 {_names(cluster, targets)} with {_pods_on(cluster, nodes)} pods"
        return _injection(self.name, cluster, targets, says, starts=True, excused=nodes)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        nodes = [name for name in injection.victims if name in cluster.seen.nodes]
        others = [name for name in injection.victims if name not in nodes]
        await run_in_thread(lambda: [cluster.processes.kill(name) for name in others])
        return {"pods_killed": sum([await run_in_thread(cluster.processes.kill_node, name) for name in nodes])}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await start(cluster, undo.args["start"])


FAULTS: Final[tuple[Fault, ...]] = (Kill(), Terminate(), Pause(), NodeDeath(), ZoneLoss())


async def start(cluster: TestCluster, name: str) -> None:
    """Start a process if it is still part of the cluster and does not run. This does not wait until it serves."""
    if name in cluster.driver.names:
        await run_in_thread(cluster.driver.start, name)


def _injection(
    fault: str, cluster: TestCluster, targets: Sequence[str], says: str, *, starts: bool, excused: tuple[str, ...] = ()
) -> Injection:
    for name in targets:
        if not name.startswith(INSIDE) and name not in cluster.driver.names:
            raise ConfigError(f"{fault}: no process {name!r}; there are: {', '.join(cluster.driver.names)}")
    inside, processes = split(targets)
    if inside:
        cluster.driver.require(Capability.SIGNAL_PODS, ConfigError, f"{fault}: {', '.join(targets)}")
    undo = tuple(Undo(fault, {"start": name}) for name in processes) if starts else ()
    gone = [name for name in processes if name in {*cluster.seen.replicas, *cluster.seen.store}]
    return Injection(
        fault=fault, victims=tuple(targets), args={"down": gone}, undo=undo, says=says,
        quorum_lost=bool(gone) and quorum_lost(cluster.seen, gone),
        # The restart of a killed container is expected and counted. A paused container has no reason to restart.
        excused=(*excused, *(name for name in inside if name.startswith("pod/"))),
    )  # fmt: skip


def _no_pods(fault: str, targets: Sequence[str]) -> None:
    if any(name.startswith(INSIDE) for name in targets):
        raise ConfigError(f"{fault}: {', '.join(targets)}: must be a replica or a node, not a pod or a container")


def _pods_on(cluster: TestCluster, nodes: Sequence[str]) -> int:
    return sum(1 for pod in cluster.seen.pods if pod.node in nodes and not pod.deleting)


def _names(cluster: TestCluster, targets: Sequence[str]) -> str:
    """Return the names for people, for example ``r2, the leader of term 4, r3``."""
    seen = cluster.seen
    return ", ".join(f"{name}, the leader of term {seen.term}" if name == seen.leader else name for name in targets)


# -- inside pods -------------------------------------------------------------------------------------------------------
# Pods are looked up in the API, and their processes in the records of the agents on this machine.


INSIDE: Final = ("pod/", "container/")


def split(victims: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the victims into pods and containers, and processes of the cluster itself."""
    return (
        [name for name in victims if name.startswith(INSIDE)],
        [name for name in victims if not name.startswith(INSIDE)],
    )


def signal_pods(cluster: TestCluster, targets: Sequence[str], signum: signal.Signals) -> dict[str, int]:
    """Send a signal to the process group of every container that the targets mean. Return how many process groups of
    each target received it."""
    sent = dict.fromkeys(targets, 0)
    for target in targets:
        for group in _groups(cluster, target):
            try:
                os.killpg(group, signum)
                sent[target] += 1
            except ProcessLookupError:
                pass  # it ended before the signal was sent
    return sent


def identified(cluster: TestCluster, target: str) -> list[tuple[int, int]]:
    """Return (process group, start time of its leader) for each container of a target. The result is empty if the
    target is not a pod or container."""
    stats = ((group, stat_of(group)) for group in _groups(cluster, target))
    return [(group, stat.start_ticks) for group, stat in stats if stat is not None]


def _groups(cluster: TestCluster, target: str) -> list[int]:
    if not target.startswith(INSIDE):
        return []
    _, pod_name, *container = target.split("/")
    uid = next((pod.uid for pod in cluster.pods.views() if pod.name == pod_name), "")
    if not container:
        return list(cluster.driver.pod_processes().get(uid, ()))
    return [group for name, group in cluster.driver.pod_containers().get(uid, {}).items() if name == container[0]]


# -- restarts ----------------------------------------------------------------------------------------------------------
# Some faults must prepare a process: it is stopped, changed and started, and gets its leadership back if it was the
# leader.


_SERVES_S: Final = 30.0
_ASK_S: Final = 0.05


async def restart(cluster: TestCluster, name: str, change: Callable[[], None], *, keep_leader: bool = True) -> None:
    """Stop a process gracefully, change something, and start it again. For a replica, also wait until it serves, and
    transfer the leadership back to it.

    Raises:
        FaultError: the replica does not serve again, or does not lead again.
    """
    led = (await cluster.look()).leader == name
    await run_in_thread(cluster.processes.stop, name)
    await run_in_thread(change)
    await run_in_thread(cluster.driver.start, name)
    if name in cluster.seen.replicas:
        await until_serving(cluster, name)
        if led and keep_leader:
            await _lead(cluster, name)


async def until_serving(cluster: TestCluster, name: str) -> None:
    """Wait until the replica serves. Raises FaultError on timeout."""
    deadline_s = cluster.clock.monotonic() + _SERVES_S
    while cluster.clock.monotonic() < deadline_s:
        answer = (await cluster.replicas.statuses()).get(name)
        if answer is not None and answer.ready:
            return
        await cluster.clock.sleep(_ASK_S)
    log = cluster.processes.log_place(name)
    raise FaultError(f"{name} does not serve {_SERVES_S:g} s after its restart; see {log}")


async def _lead(cluster: TestCluster, name: str) -> None:
    member_id = cluster.seen.member_ids.get(name, 0)
    deadline_s = cluster.clock.monotonic() + _SERVES_S
    failure = "not tried"
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_SERVES_S):
            while cluster.clock.monotonic() < deadline_s:
                seen = await cluster.look()
                if seen.leader == name:
                    return
                client = MembersClient(cluster.driver.spec.endpoints, credentials=cluster.driver.credentials())
                try:
                    await client.move_leader(member_id)
                except StatusError as error:
                    failure = error.message
                finally:
                    await client.close()
                await cluster.clock.sleep(_ASK_S)
    raise FaultError(f"{name} was the leader, and moving leadership back failed: {failure}")
