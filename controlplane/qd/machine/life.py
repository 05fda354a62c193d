"""Runs a machine from the start of its command to its end: its processes, the join server, and the periodic work."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

from controlplane.base.clock import Clock, SystemClock, run_until_first
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import SystemRand
from controlplane.base.security import identity
from controlplane.base.security.pki import read_certificate
from controlplane.client import GrpcClient
from controlplane.local.pki import ADMIN
from controlplane.qd.machine.cluster import ClusterClient, JoinableCluster
from controlplane.qd.machine.discovery import (
    answering,
    find_replicas,
    find_restored,
    forget_moved,
    load_moved,
    save_moved,
)
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.hardware import remember_computer
from controlplane.qd.machine.join_server import JoinServer
from controlplane.qd.machine.movable.standing import MachineAddresses
from controlplane.qd.machine.newcomer import JoinError, renew
from controlplane.qd.machine.own_certificates import Expulsion, expulsion_of, renew_expired
from controlplane.qd.machine.programs import is_serving
from controlplane.qd.machine.removed import MachineRemovedError, delete_keys, is_removed
from controlplane.qd.machine.restored import finish_recovery
from controlplane.qd.machine.routes import watch_network
from controlplane.qd.machine.running import COMMAND, REPLICA, MachineProcesses, check_ports
from controlplane.qd.machine.settings import MachineSettings, has_authority_key, pki_of
from controlplane.qd.machine.unit import repair_own_unit
from controlplane.qd.machine.upkeep import NodeUpkeep, ReplicaUpkeep
from controlplane.qd.old_access.granting import finish_grants
from controlplane.transport.tls import Reloader

__all__ = ["live", "votes"]

#: Called when a machine serves.
Serving = Callable[[MachineSettings, ClusterClient | None], Awaitable[None]]

log = logging.getLogger("quarterdeck.machine")

#: How often a machine asks whether it was expelled: while it does not serve, and while it does, as it can on etcd.
_EXPELLED_S, _EXPELLED_SERVING_S = 5.0, 60.0
_POLL_S: Final = 0.2
_SEARCH_S: Final = 2.0
#: How long the agent waits for a replica that answers, but does not serve. By then, a removed replica has been told.
_AGENT_WAITS_S: Final = 5.0


async def live(running: MachineProcesses, machine: MachineSettings, *, serving: Serving) -> None:
    """Start the machine's processes and watch them, until cancelled. Then hand its movable addresses over, while the
    processes still serve.

    Args:
        serving: called once the replica serves. Without a replica it is called at once.

    Raises:
        ConfigError, ProcessError: a process does not start, or ended soon after its start.
    """
    clock = SystemClock()
    repair_own_unit(running.folder, running.say)
    pki_of(running.folder).complete_pairs()
    if is_removed(running.folder):
        raise MachineRemovedError.of(running.folder)
    if machine.replica:
        await _check_replica(running, machine)
        await _run(running, machine, serving, clock)
    while not machine.replica:  # an expelled node waits for a new certificate
        await _run(running, await certify_address(running, machine, clock), serving, clock)
        running.stop_all(machine)
        machine = MachineSettings.load(running.folder) or machine


async def _run(running: MachineProcesses, machine: MachineSettings, serving: Serving, clock: Clock) -> None:
    addresses = MachineAddresses(running.folder, machine, clock=clock, rand=SystemRand())
    try:
        running.forget_ended_agent()
        await addresses.start()
        running.around_upgrade = addresses.keeper.left_to_next_command
        addresses.keeper.is_blocked_on_purpose = lambda: running.is_replacing
        running.start(machine, moved=load_moved(running.folder).values())
        await run_until_first(
            running.watch(),
            _serve_replica(running, machine, addresses, serving, clock)
            if machine.replica
            else _serve_node(running, machine, serving, clock),
            watch_network(running.folder, machine, running.say, clock),
            addresses.run(),
            _until_expelled(running.folder, machine, clock),
        )
    finally:
        addresses.keeper.stop()


async def _check_replica(running: MachineProcesses, machine: MachineSettings) -> None:
    """Renew the administrator's certificate if it is due, and check the machine unless it runs already."""
    folder = running.folder
    if has_authority_key(folder):
        pki_of(folder).ensure(ADMIN, ())
    if running.processes.pid(REPLICA) is None and (expulsion := await expulsion_of(folder, machine)):
        _end_replica(folder, expulsion)


def _end_replica(folder: Path, expulsion: Expulsion) -> NoReturn:
    # etcd knows no revocations, and would let the replica overwrite the record of its successor.
    if expulsion is Expulsion.REMOVED or (expulsion is Expulsion.REVOKED and etcd_of(folder) is not None):
        delete_keys(folder)
    raise MachineRemovedError.of(folder, expulsion)


async def _until_expelled(folder: Path, machine: MachineSettings, clock: Clock) -> None:
    """Wait until the cluster says that it no longer accepts this machine. With a replica, raise MachineRemovedError."""
    asked_s = clock.monotonic()
    while True:
        await clock.sleep(_EXPELLED_S)
        if clock.monotonic() - asked_s < _EXPELLED_SERVING_S and await is_serving(machine):
            continue
        asked_s = clock.monotonic()
        try:
            expulsion = await expulsion_of(folder, MachineSettings.load(folder) or machine, asks_all=True)
        except (ConfigError, OSError) as error:  # a bad disk must not end the pods
            log.warning("event=membership_unknown reason=%r", str(error))
            continue
        if expulsion is not None:
            return _end_replica(folder, expulsion) if machine.replica else None


async def _serve_node(running: MachineProcesses, machine: MachineSettings, serving: Serving, clock: Clock) -> None:
    remember_computer(running.folder, machine.address)
    await serving(machine, None)
    await NodeUpkeep(running, machine).run(clock)


async def _serve_replica(
    running: MachineProcesses, machine: MachineSettings, addresses: MachineAddresses, serving: Serving, clock: Clock
) -> None:
    folder = running.folder
    cluster = ClusterClient(machine.client, Reloader(pki_of(folder).admin), clock=clock, rand=SystemRand())
    entrance = JoinServer(folder, machine, cluster, clock=clock)
    addresses.spread_over = cluster.spread_over
    try:
        await entrance.start()  # before the replica serves, because other machines may be searching for it
        async with answering(machine):
            await run_until_first(running.ready(machine), search_peers(running, machine, clock))
            forget_moved(folder)
            remember_computer(folder, machine.address)
            machine = replace(MachineSettings.load(folder) or machine, started=True)
            machine.save(folder)
            running.start_agent(machine)
            async with GrpcClient([machine.client], credentials=Reloader(pki_of(folder).admin)) as client:
                await finish_grants(folder, client, running.say)
            await finish_recovery(folder, machine.client, running.say, clock)
            upkeep = ReplicaUpkeep(running, machine, cluster, addresses)
            upkeep.write_kubeconfig([], "")
            await run_until_first(upkeep.run(clock), _and_stay(partial(serving, machine, cluster)))
    finally:
        with keep_cancellation():
            await entrance.stop()
            await cluster.close()


async def _and_stay(step: Callable[[], Awaitable[None]]) -> None:
    """Run a step, then wait until cancelled."""
    await step()
    await asyncio.Event().wait()


async def search_peers(running: MachineProcesses, machine: MachineSettings, clock: Clock) -> None:
    """Search for replicas at new addresses while this machine's replica does not serve, and restart it with those
    addresses. After some time, start the agent even so, because pods run without a quorum. Runs until cancelled."""
    silent_at_s, waits = clock.monotonic(), True
    while True:
        await clock.sleep(_SEARCH_S)
        if not machine.started:
            continue  # a new replica was given the current addresses
        found = await find_replicas(machine, running.folder, clock)
        if moved := {name: one for name, one in found.items() if one.client not in machine.endpoints}:
            running.say(f"found at new addresses: {', '.join(f'{n} at {one.address}' for n, one in moved.items())}")
            machine = save_moved(machine, running.folder, found)
            running.restart_replica(machine, load_moved(running.folder).values())
        if not running.replica_answers:
            silent_at_s = clock.monotonic()
        elif waits and clock.monotonic() - silent_at_s >= _AGENT_WAITS_S and not running.has_agent():
            waits = False
            running.start_agent(machine)
            running.say(_why_alone(await find_restored(machine, running.folder)))


def _why_alone(restored_at: str | None) -> str:
    """Say what to do about a replica that finds no peers."""
    rejoin = "--token TOKEN --rejoin` here, with a token of `qd token create --replica`; that keeps pods and volumes"
    if restored_at is not None:
        return f"the cluster was restored, so this replica is outdated: run `qd join {restored_at} {rejoin}"
    return (
        "the replica does not serve yet; see `qd status`. If the other machines have new addresses in another network, "
        "stop this command, and run `qd join ADDRESS` with one of them. If the cluster was restored on other machines, "
        f"run `qd join ADDRESS {rejoin}"
    )


async def certify_address(running: MachineProcesses, machine: MachineSettings, clock: Clock) -> MachineSettings:
    """Wait until a machine without a replica has a valid certificate for its address, from a replica or from `qd join`
    in another terminal. Return the settings with the replicas' current addresses."""
    folder, said, has_stopped = running.folder, "", False
    files = pki_of(folder).files(identity.node(machine.name))
    while True:
        try:
            if not running.has_agent() and (expulsion := await expulsion_of(folder, machine, asks_all=bool(said))):
                if not has_stopped:
                    running.stop_all(machine)
                    has_stopped = True
                raise JoinError(str(MachineRemovedError.of(folder, expulsion)))
            await renew_expired(folder, machine)
            if machine.address not in read_certificate(files.cert.read_bytes()).names:
                if not running.has_agent():
                    check_ports(machine)
                machine = save_moved(machine, folder, await find_replicas(machine, folder, clock))
                await renew(machine.entrances, files, certificate=True, address=machine.address)
        except JoinError as error:
            if str(error) != said:
                running.say(f"waiting for a certificate for {machine.address}: {(said := str(error))}")
                running.processes.enlist(COMMAND, os.getpid(), sys.argv)
            machine = MachineSettings.load(folder) or machine
            if found := await find_replicas(machine, folder, clock):
                machine = save_moved(machine, folder, found)
        else:
            return machine
        await clock.sleep(_SEARCH_S)


async def votes(machine: MachineSettings, cluster: JoinableCluster, clock: Clock) -> int:
    """Wait until the machine's replica votes. Return the number of voting replicas, without those that never
    started.
    """
    while True:
        try:
            voters = [one.name for one in await cluster.replicas() if one.votes]
        except StatusError:  # for example, during an election
            voters = []
        if machine.name in voters:
            return len(voters)
        await clock.sleep(_POLL_S)
