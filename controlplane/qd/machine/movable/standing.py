"""Finds out what the elections must know: the addresses, the replicas that serve, and the holder's connections."""

from __future__ import annotations

import asyncio
import logging
import shutil
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import Final

import aiohttp

from controlplane.base.clock import Clock, next_tick, run_until_first, until_tick_s
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.processes.options import split_address
from controlplane.base.rand import Rand
from controlplane.base.security.pki import write_private
from controlplane.client import GrpcClient
from controlplane.kube.movable_addresses import MovableAddresses
from controlplane.network.conntrack import TrackedConnection, connections, open_netlink
from controlplane.network.serving import ServingReport, report_path
from controlplane.qd.machine.api_address import device_for
from controlplane.qd.machine.movable.frames import CLIENTS_MAX, Client
from controlplane.qd.machine.movable.keeper import AddressKeeper
from controlplane.qd.machine.movable.kernel import KernelAddress
from controlplane.qd.machine.movable.stored import report_move
from controlplane.qd.machine.routes import enable_forwarding, may_configure_network
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.transport.tls import Reloader

__all__ = ["MachineAddresses", "remove_addresses"]

log = logging.getLogger("quarterdeck.machine")

#: The file in the machine's folder with the last known addresses, for a start without a majority.
_FILE: Final = "movable-addresses"
_LOOK_S: Final = 1.0
_REPORT_S: Final = 5.0
_ANSWER_S: Final = 1.0
#: A replica is slow if an answer takes longer than this.
_SLOW_S: Final = 0.5
#: A slow replica is avoided for this long, because a slow disk leaves it quick between two stalls.
_AVOIDED_S: Final = 10.0
#: The holder reads at most this many connections at a time. The rate keeps its work below a few percent of a core.
_CONNECTIONS_READ_MAX: Final = 20_000
_CONNECTIONS_READ_PER_S: Final = 2_000


class MachineAddresses:
    """The movable addresses of a running machine.

    Attributes:
        spread_over: returns the replicas that share the connections to the API, if this machine's replica does not get
            all of them.
    """

    def __init__(self, folder: Path, machine: MachineSettings, *, clock: Clock, rand: Rand) -> None:
        self.keeper = AddressKeeper(folder, machine.name, clock=clock, rand=rand)
        self.spread_over: Callable[[], Awaitable[list[str]]] | None = None
        self._folder = folder
        self._machine = machine
        self._clock = clock
        self._saved = _load(folder)
        self._problem = ""
        #: When each replica was last slow.
        self._slow_s: dict[str, float] = {}

    async def start(self) -> None:
        """Begin with the last known addresses. Call this before the replica is started or replaced."""
        self.keeper.update(replace(self.keeper.standing, addresses=self._saved))
        if self._saved.ips:
            async with _session() as session:
                await self._look(session, has_replica=False, is_needed=True)
        self.keeper.start()

    def follow(self, addresses: MovableAddresses) -> None:
        """Use these addresses from now on. Raises ConfigError if they cannot be saved."""
        self.keeper.update(replace(self.keeper.standing, addresses=addresses))
        if addresses != self._saved:
            write_private(self._folder / _FILE, addresses.encode().encode())
            self._saved = addresses

    async def run(self) -> None:
        """Keep the standing up to date until cancelled."""
        await run_until_first(self._keep_looking(), self._keep_listing_clients(), self._keep_reporting_moves())

    async def _keep_reporting_moves(self) -> None:
        """An address also moves without a majority, so a report may have to wait."""
        moves = self.keeper.moves
        while True:
            await next_tick(self._clock, _REPORT_S)
            try:
                while moves:
                    machine = MachineSettings.load(self._folder) or self._machine
                    files = pki_of(self._folder).files(machine.identities[-1])  # the node's, or the administrator's
                    async with GrpcClient(machine.replicas, credentials=Reloader(files)) as client:
                        await report_move(client, machine.name, *moves[0])
                    moves.popleft()
            except QuarterdeckError as error:
                log.info("event=address_move_not_reported reason=%r", str(error))

    async def _keep_looking(self) -> None:
        async with _session() as session:
            while True:
                if self.keeper.standing.addresses.ips or not self._machine.replica:
                    is_needed = self._machine.replica or bool(self.keeper.held())
                    await self._look(session, has_replica=self._machine.replica, is_needed=is_needed)
                await next_tick(self._clock, _LOOK_S)

    async def _look(self, session: aiohttp.ClientSession, *, has_replica: bool, is_needed: bool) -> None:
        """Update the standing. Other replicas are asked only if ``is_needed``, so that a thousand nodes do not."""
        try:
            if not self._machine.replica and (report := ServingReport.load(report_path(self._folder / "node"))):
                self.follow(MovableAddresses.decode(report.addresses))
            if self.keeper.standing.addresses.ips:
                replicas, serve = await self._find_replicas(session, has_replica=has_replica, is_needed=is_needed)
                self.keeper.update(replace(self.keeper.standing, replicas=tuple(replicas), reaches_api=serve))
            self._problem = ""
        except (QuarterdeckError, OSError) as error:
            if str(error) != self._problem:
                self._problem = str(error)
                log.warning("event=address_standing_unknown reason=%r", self._problem)

    async def _find_replicas(
        self, session: aiohttp.ClientSession, *, has_replica: bool, is_needed: bool
    ) -> tuple[Sequence[str], bool]:
        """Return ``ip:port`` of the replicas for the API, and whether they serve."""
        own = await _resolved([self._machine.client] if self._machine.replica else [])
        asked = own if has_replica else []
        serving = await self._serving(session, asked)
        if self._quick(serving):
            replicas = await self._spread() or own
        else:
            others = await _resolved((MachineSettings.load(self._folder) or self._machine).endpoints)
            serving += await self._serving(session, [one for one in others if is_needed and one not in asked])
            replicas = self._quick(serving) or serving or own or others
        if replicas != own and self.keeper.standing.addresses.api_port and self.keeper.held():
            enable_forwarding(self._folder)
        return replicas, bool(serving)

    async def _serving(self, session: aiohttp.ClientSession, replicas: Sequence[str]) -> list[str]:
        """Return the ready replicas, and remember the slow ones."""
        asked_s = self._clock.monotonic()
        self._slow_s = {one: at_s for one, at_s in self._slow_s.items() if asked_s - at_s < _AVOIDED_S}

        async def ask(replica: str) -> bool:
            is_ready = await _serves(session, replica)
            if self._clock.monotonic() - asked_s > _SLOW_S:
                self._slow_s[replica] = asked_s
            return is_ready

        return list(compress(replicas, await asyncio.gather(*map(ask, replicas))))

    def _quick(self, replicas: Sequence[str]) -> list[str]:
        return [one for one in replicas if one not in self._slow_s]

    async def _spread(self) -> list[str]:
        if self.spread_over is None or not self.keeper.held():
            return []
        try:
            async with asyncio.timeout(_ANSWER_S):
                return await self.spread_over()
        except (QuarterdeckError, OSError) as error:  # a timeout is an OSError
            log.info("event=replicas_unknown reason=%r", str(error))
            return []

    async def _keep_listing_clients(self) -> None:
        while True:
            found = {ip: await asyncio.to_thread(_connections_to, ip) for ip in self.keeper.held()}
            clients = {ip: _clients_of(some) for ip, some in found.items()}
            self.keeper.update(replace(self.keeper.standing, clients=clients))
            rest_s = sum(map(len, found.values())) / _CONNECTIONS_READ_PER_S
            await self._clock.sleep(max(until_tick_s(self._clock, _LOOK_S), rest_s))


def remove_addresses(folder: Path) -> None:
    """Remove the addresses and rules that a killed command has left. Safe to repeat. Raises ConfigError."""
    if not may_configure_network() or shutil.which("nft") is None:  # such a machine has never held an address
        return
    for ip in _load(folder).ips:
        try:
            address = KernelAddress(ip, device_for(ip))
            address.is_here()
        except ConfigError:  # the machine is in another network, or has this address for another purpose
            continue
        address.remove()
        address.set_rules()


def _load(folder: Path) -> MovableAddresses:
    try:
        return MovableAddresses.decode((folder / _FILE).read_text(errors="replace"))
    except FileNotFoundError:
        return MovableAddresses()


def _session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ANSWER_S))


async def _serves(session: aiohttp.ClientSession, replica: str) -> bool:
    """Whether the replica with this client address is ready. A machine's ports are consecutive."""
    host, port = split_address(replica)
    try:
        async with session.get(f"http://{host}:{port + 1}/readyz") as answer:
            await answer.read()
            return answer.status == 200
    except aiohttp.ClientError, TimeoutError:
        return False


async def _resolved(addresses: Sequence[str]) -> list[str]:
    """Return ``ip:port`` for each ``host:port`` whose host has an IPv4 address."""
    found = []
    for host, port in map(split_address, addresses):
        try:
            is_name = not host.replace(".", "").isdigit()
            found.append(f"{await asyncio.to_thread(socket.gethostbyname, host) if is_name else host}:{port}")
        except OSError as error:
            log.info("event=replica_not_resolved host=%s reason=%s", host, error)
    return found


def _connections_to(ip: str) -> list[TrackedConnection]:
    try:
        with open_netlink() as sock:
            return connections(sock, socket.IPPROTO_TCP, ip, count_max=_CONNECTIONS_READ_MAX)
    except OSError as error:
        log.info("event=clients_unknown address=%s reason=%s", ip, error)
        return []


def _clients_of(found: list[TrackedConnection]) -> tuple[Client, ...]:
    return tuple(sorted((one.client, one.target[1]) for one in found if one.is_open)[:CLIENTS_MAX])
