"""Runs a machine from the start of its command to its end: its processes, the join server, and the renewal of
certificates."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base import identity
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import QuarterdeckError, StatusError
from controlplane.base.options import split_address
from controlplane.base.rand import SystemRand
from controlplane.local.kubeconfig import kubeconfig_of, save
from controlplane.local.pki import ADMIN
from controlplane.machine.cluster import ClusterClient, JoinableCluster
from controlplane.machine.join_server import JoinServer
from controlplane.machine.newcomer import renew
from controlplane.machine.running import MachineProcesses, certificate
from controlplane.machine.settings import MachineSettings, has_authority_key, pki_of
from controlplane.transport.tls import Reloader

__all__ = ["live", "votes"]

log = logging.getLogger("quarterdeck.machine")

#: Called when a machine serves.
Serving = Callable[[MachineSettings, ClusterClient | None], Awaitable[None]]

_FRESH_S: Final = 60.0
_LEFT_S_MIN: Final = 30 * 86_400.0
_POLL_S: Final = 0.2


async def live(running: MachineProcesses, machine: MachineSettings, *, serving: Serving) -> None:
    """Start the machine's processes and watch them, until cancelled.

    Args:
        serving: called once the replica serves. Without a replica it is called at once.

    Raises:
        ConfigError, ProcessError: a process does not start, or ended soon after its start.
    """
    running.start(machine)
    parts = {asyncio.create_task(running.watch()), asyncio.create_task(_serve(running, machine, serving))}
    try:
        ended, _ = await asyncio.wait(parts, return_when=asyncio.FIRST_COMPLETED)
        for part in ended:
            part.result()
    finally:
        for part in parts:
            part.cancel()
        await asyncio.gather(*parts, return_exceptions=True)


async def _serve(running: MachineProcesses, machine: MachineSettings, serving: Serving) -> None:
    clock = SystemClock()
    if not machine.replica:
        await serving(machine, None)
        await _keep_fresh(machine, running.folder, None, clock)
        return
    await running.ready(machine)
    running.start_agent(machine)
    if not machine.started:
        machine = replace(machine, started=True)
        machine.save(running.folder)
    admin = pki_of(running.folder).admin
    servers = {machine.name: {"server": f"https://{machine.client}"}}
    save(running.folder / "kubeconfig", kubeconfig_of("admin", admin, servers, current=machine.name))
    cluster = ClusterClient(machine.client, Reloader(admin), clock=clock, rand=SystemRand())
    entrance = JoinServer(running.folder, machine, cluster, clock=clock)
    try:
        await entrance.start()
        await serving(machine, cluster)
        await _keep_fresh(machine, running.folder, cluster, clock)
    finally:
        await entrance.stop()
        await cluster.close()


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


async def _keep_fresh(machine: MachineSettings, folder: Path, cluster: JoinableCluster | None, clock: Clock) -> None:
    """Renew certificates in time, and save the addresses of the current replicas for the next start. Runs until
    cancelled."""
    while True:
        await clock.sleep(_FRESH_S)
        try:
            endpoints = await _renewed(machine, folder)
            if cluster is not None:
                endpoints = [one.client for one in await cluster.replicas() if one.client]
            others = tuple(one for one in endpoints if one != machine.client)
            if others != machine.endpoints:
                changed = replace(machine, endpoints=others)
                changed.save(folder)
                machine = changed
        except QuarterdeckError as error:  # repeated long before a certificate expires
            log.warning("event=not_renewed reason=%r", str(error))


async def _renewed(machine: MachineSettings, folder: Path) -> list[str]:
    """Renew this machine's certificates. Return the current replicas if another machine had to be asked, otherwise an
    empty list."""
    pki = pki_of(folder)
    who = [identity.member(machine.name)] if machine.replica else []
    who += [identity.node(machine.name)] if machine.node else []
    if has_authority_key(folder):
        pki.ensure(ADMIN, ())
        for one in who:
            certificate(folder, machine, one)
        return []
    endpoints: list[str] = []
    for files in map(pki.files, who):
        ends_soon = pki.left_s(files.cert) < _LEFT_S_MIN
        if ends_soon or not machine.replica:
            others = [_entrance_of(endpoint) for endpoint in machine.endpoints]
            endpoints = await renew(others, files, certificate=ends_soon)
    return endpoints


def _entrance_of(client: str) -> str:
    """Return the join server's address. A machine's ports are consecutive."""
    host, port = split_address(client)
    return f"{host}:{port - 1}"
