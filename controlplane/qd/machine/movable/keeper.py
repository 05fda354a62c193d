"""Runs this machine's elections in a thread, because the command's event loop blocks while it replaces a process."""

from __future__ import annotations

import errno
import logging
import os
import select
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address
from math import inf
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.base.timing.default_timeouts import HUNG_S, PROGRESS_S
from controlplane.kube.movable_addresses import MovableAddresses
from controlplane.kube.network_condition import UNHEARD_HOLDER
from controlplane.network.interfaces import own_hardware
from controlplane.network.pulse import TcpProbe
from controlplane.network.serving import ServingReport
from controlplane.network.serving_link import ReportReceiver
from controlplane.network.tickle import open_raw, tickle
from controlplane.qd.machine.api_address import device_for
from controlplane.qd.machine.movable.abandoned import AbandonedAddress
from controlplane.qd.machine.movable.election import AddressAction, AddressElection, Fitness, Message, MessageKind
from controlplane.qd.machine.movable.frames import ETHERTYPE, AddressLink, Client, ClientList
from controlplane.qd.machine.movable.kernel import LIFETIME_S, KernelAddress

__all__ = ["AddressKeeper", "Standing"]

log = logging.getLogger("quarterdeck.machine")

#: The lifetime of the addresses when the command restarts for an upgrade.
_UPGRADE_S: Final = 60
#: The interval of attempts to take part in an election, for example while the interface is missing.
_RETRY_S: Final = 2.0
#: A machine that has failed as the holder leaves the address to the others for this long.
_FAILED_S: Final = 10.0
#: The longest wait for a successor when the command stops.
_LEAVE_S: Final = 3.0
#: An unchanged list of connections is repeated at this interval.
_SHARE_S: Final = 5.0
#: When a new holder tickles the clients of its predecessor. By the second time, all have learnt where the address is.
_TICKLE_AFTER_S: Final = (0.1, 1.5)
_HEARD_S: Final = 3.0
#: The adverts of a machine are reported as missing after this time. It exceeds the lifetime of an address.
_UNHEARD_S: Final = LIFETIME_S + 2.0
_MOVES_MAX: Final = 100
#: The temporary errors of a socket: its interface is down, or its queue is full.
_PASSING: Final = frozenset({errno.ENETDOWN, errno.ENOBUFS, errno.EAGAIN})


@dataclass(frozen=True, slots=True)
class Standing:
    """The facts that the command supplies for the elections. The thread reads the agent's report itself.

    Attributes:
        replicas: ``ip:port`` of the replicas that get the connections to the API.
        reaches_api: these replicas are known to serve.
        clients: the connections to each address that this machine holds.
    """

    addresses: MovableAddresses = field(default_factory=MovableAddresses)
    replicas: tuple[str, ...] = ()
    reaches_api: bool = False
    clients: Mapping[str, tuple[Client, ...]] = field(default_factory=dict)


def fitness_of(ip: str, standing: Standing, report: ServingReport | None) -> Fitness:
    """Return the fitness of a machine that stays. ``report`` is None if no agent serves."""
    report = report or ServingReport()
    bits = {
        Fitness.APPLICATIONS: ip in report.served,
        Fitness.ENDPOINTS: ip not in report.without_endpoint,
        Fitness.INGRESS: ip not in report.without_ingress,
        Fitness.CONNECTED: not report.is_isolated,
        Fitness.REACHES_API: standing.reaches_api,
        Fitness.SCHEDULABLE: not report.is_cordoned,
    }
    return Fitness.STAYING | sum(bit for bit, is_set in bits.items() if is_set)


class AddressKeeper:
    """Takes part in the elections for all addresses of :attr:`standing`, between :meth:`start` and :meth:`stop`."""

    def __init__(self, folder: Path, name: str, *, clock: Clock, rand: Rand) -> None:
        self._folder = folder
        self._name = name
        self._clock = clock
        self._rand = rand
        self._standing = Standing()
        self._updated_s = clock.monotonic()
        #: Returns whether the command's event loop is blocked on purpose.
        self.is_blocked_on_purpose: Callable[[], bool] = lambda: False
        #: Only the thread changes this. It replaces the dictionary, so that others can read it without a lock.
        self._candidacies: Mapping[str, _Candidacy] = {}
        #: The wall time and the description of each takeover that the cluster does not know yet.
        self.moves: deque[tuple[int, str]] = deque(maxlen=_MOVES_MAX)
        self._retry_s: dict[str, float] = {}
        self._problems: dict[str, str] = {}
        self._leave_by_s: float | None = None
        self._is_replaced = False
        self._wake = -1
        self._thread: threading.Thread | None = None

    @property
    def standing(self) -> Standing:
        return self._standing

    def update(self, standing: Standing) -> None:
        """Set the standing. Call this every second, or the machine counts as hung."""
        self._updated_s = self._clock.monotonic()
        if standing != self._standing:
            self._standing = standing
            self._wake_up()

    def held(self) -> list[str]:
        """Return the addresses that this machine holds."""
        return [ip for ip, one in self._candidacies.items() if one.election.holds]

    def unheld(self) -> list[str]:
        """Return the addresses in this machine's networks for which it has not heard of a holder for some seconds."""
        heard_s = self._clock.monotonic() - _HEARD_S
        return [ip for ip, one in self._candidacies.items() if not one.election.holds and one.heard_s < heard_s]

    def start(self) -> None:
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._is_replaced, self._leave_by_s = False, None
        reports = ReportReceiver(self._folder / "node")
        self._thread = threading.Thread(target=self._run, args=[reports], name="addresses", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Hand the addresses over. Blocks for about a second. Safe to repeat."""
        self._end(replaced=False)

    @contextmanager
    def left_to_next_command(self) -> Iterator[None]:
        """Keep the addresses in the kernel for the command that replaces this one. If the block ends, the replacement
        has failed, and the elections continue."""
        self._end(replaced=True)
        try:
            yield
        finally:
            self.start()

    def _end(self, *, replaced: bool) -> None:
        if self._thread is not None:
            self._is_replaced, self._leave_by_s = replaced, self._clock.monotonic() + _LEAVE_S
            self._wake_up()
            self._thread.join()
            os.close(self._wake)
            self._thread, self._wake = None, -1

    def _wake_up(self) -> None:
        if self._wake >= 0:
            os.eventfd_write(self._wake, 1)

    # -- the thread ----------------------------------------------------------------------------------------------------

    def _run(self, reports: ReportReceiver) -> None:
        while not self._is_done():
            try:
                self._turn(reports)
                self._wait(reports)
            except Exception:  # without this thread, the machine would never hold an address again
                log.exception("event=address_election_failed")
                threading.Event().wait(_RETRY_S)
        for ip in list(self._candidacies):
            self._withdraw(ip)
        reports.close()

    def _is_done(self) -> bool:
        if self._leave_by_s is None:
            return False
        is_involved = any(one.election.is_involved for one in self._candidacies.values())
        return self._is_replaced or not is_involved or self._clock.monotonic() >= self._leave_by_s

    def _turn(self, reports: ReportReceiver) -> None:
        standing, is_leaving = self._standing, self._leave_by_s is not None and not self._is_replaced
        for ip in self._candidacies.keys() - set(standing.addresses.ips):
            self._withdraw(ip)
        self._retry_s = {ip: at_s for ip, at_s in self._retry_s.items() if ip in standing.addresses.ips}
        now_s = self._clock.monotonic()
        report = reports.current(now_s, max((one.problem(now_s) for one in self._candidacies.values()), default=""))
        unreached = report.unreached if report and report.unreached >= 0 and not report.is_orphaned else None
        for ip in standing.addresses.ips:
            fitness = Fitness.LEAVING if is_leaving else fitness_of(ip, standing, report)
            if self._hangs(now_s):
                fitness &= ~(Fitness.REACHES_API | Fitness.SCHEDULABLE)
            try:
                if ip not in self._candidacies and self._clock.monotonic() >= self._retry_s.get(ip, 0.0):
                    self._stand(ip, fitness)
                if ip in self._candidacies:
                    self._candidacies[ip].turn(fitness, unreached, standing)
                    self._problems.pop(ip, None)
            except (ConfigError, OSError) as error:
                self._complain(ip, error)
                self._retry_s[ip] = self._clock.monotonic() + (_FAILED_S if ip in self.held() else _RETRY_S)
                self._withdraw(ip)

    def _stand(self, ip: str, fitness: Fitness) -> None:
        if os.geteuid() != 0:
            raise ConfigError(f"only root can add the address {ip}")
        made = _Candidacy(ip, self._name, fitness, self._clock, self._rand)
        made.on_take = partial(self._note_move, ip)
        self._candidacies = {**self._candidacies, ip: made}
        self._retry_s.pop(ip, None)

    def _note_move(self, ip: str, former: str) -> None:
        origin = f" from {former}" if former else ""
        self.moves.append((self._clock.wall_ms(), f"the address {ip} moved{origin} to {self._name}"))

    def _withdraw(self, ip: str) -> None:
        if (candidacy := self._candidacies.get(ip)) is not None:
            self._candidacies = {other: one for other, one in self._candidacies.items() if other != ip}
            try:
                candidacy.close(keep=self._is_replaced)
            except (ConfigError, OSError) as error:
                self._complain(ip, error)

    def _complain(self, ip: str, error: Exception) -> None:
        if self._problems.get(ip) != str(error):
            self._problems[ip] = str(error)
            log.warning("event=api_address_not_moved address=%s reason=%r", ip, str(error))

    def _hangs(self, now_s: float) -> bool:
        """Whether the command's event loop has stopped, so that the standing is outdated."""
        if self.is_blocked_on_purpose():
            self._updated_s = now_s
        return now_s - self._updated_s > HUNG_S

    def _wait(self, reports: ReportReceiver) -> None:
        if self._is_done():
            return
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        poll.register(reports.socket, select.POLLIN)
        for sock in (sock for one in self._candidacies.values() for sock in one.link.sockets):
            poll.register(sock, select.POLLIN)
        times = [*(one.election.due_s for one in self._candidacies.values()), *self._retry_s.values()]
        poll.poll(1000 * max(0.0, min(min(times) - self._clock.monotonic(), _RETRY_S)) if times else None)
        with suppress(BlockingIOError):
            os.eventfd_read(self._wake)


class _Candidacy:
    """Carries out the steps of one election. All methods raise ConfigError and OSError."""

    def __init__(self, ip: str, name: str, fitness: Fitness, clock: Clock, rand: Rand) -> None:
        self._ip = ip
        self._clock = clock
        self._kernel = KernelAddress(ip, device := device_for(ip))
        holds, now_s = self._kernel.is_here(), clock.monotonic()
        self._own_hardware = own_hardware()
        self.link = AddressLink(ip, device, name)
        self.election = AddressElection(self.link.hardware, fitness, now_s, chance=rand.random(), holds=holds)
        #: Receives the name of the former holder, if it is known.
        self.on_take: Callable[[str], None] = lambda _: None
        #: The time of the last advert.
        self.heard_s = now_s
        #: The hardware address and the name of the last other machine that has sent one.
        self._advertiser = b"", ""
        #: The last host that has claimed the address with ARP, and when.
        self._claim = b"", -inf
        self._abandoned = AbandonedAddress(lambda port: TcpProbe(IPv4Address(0), IPv4Address(ip), port))
        self._standing = Standing()
        self._is_paused = False
        self._renew_s = self._share_s = now_s
        self._shared: tuple[Client, ...] = ()
        #: The connections of the holder, by the number of the part of its list, and the times at which to tickle them.
        self._clients: dict[int, tuple[Client, ...]] = {}
        self._tickles_s: list[float] = []

    def turn(self, fitness: Fitness, unreached: int | None, standing: Standing) -> None:
        """Handle the frames that have arrived, and the passing of time."""
        self._standing = standing
        self.election.set_fitness(fitness, self._clock.monotonic(), unreached)
        try:
            self._receive()
        except OSError as error:
            if error.errno not in _PASSING:
                raise
        self._do(self.election.tick(self._clock.monotonic()))
        self._set_rules()
        if self.election.holds:
            self.heard_s = self._clock.monotonic()
            self._serve(self._clock.monotonic())

    def problem(self, now_s: float) -> str:
        """Describe a host that has the address, but whose adverts do not arrive. Empty if there is none."""
        claimant, claimed_s = self._claim
        if claimed_s - self.heard_s < _UNHEARD_S or now_s - claimed_s > _UNHEARD_S:
            return ""
        host = self._advertiser[1] if claimant == self._advertiser[0] else f"the host {claimant.hex(':')}"
        why = f"{self._ip}, but its Ethernet frames of type {ETHERTYPE:#06x} do not arrive"
        return UNHEARD_HOLDER.format(host, f"{why}. If it is a machine of this cluster, let the switch pass them")

    def close(self, *, keep: bool) -> None:
        self.link.close()
        self._abandoned.close()
        if keep and self.election.holds:
            self._is_paused = False
            self._set_rules()
            self._kernel.add(_UPGRADE_S)
        else:
            self._kernel.remove()
            self._kernel.set_rules()

    def _receive(self) -> None:
        for frame in self.link.frames():
            if isinstance(frame, ClientList):
                kept = {part: clients for part, clients in self._clients.items() if part < frame.parts}
                self._clients = {**kept, frame.part: frame.clients}
            elif frame.message.sender not in self._own_hardware:
                if frame.message.kind is MessageKind.ADVERT:
                    self.heard_s, self._advertiser = self._clock.monotonic(), (frame.message.sender, frame.name)
                    self._abandoned.heard_advert(frame.message.sender, self.heard_s)
                self._do(self.election.heard(frame.message, self._clock.monotonic()))
        for claimant in self.link.claimants():
            api_port = self._standing.addresses.api_port_of(self._ip)
            if self._abandoned.explains(claimant, api_port, self._clock.monotonic()):
                continue
            if claimant not in self._own_hardware:  # a second interface of this machine answers too
                self._claim = claimant, self._clock.monotonic()
                steps = self.election.heard_arp(self._clock.monotonic())
                if AddressAction.DROP in steps:
                    log.warning("event=address_in_use address=%s host=%s", self._ip, claimant.hex(":"))
                self._do(steps)

    def _do(self, steps: Iterable[AddressAction | Message]) -> None:
        for step in steps:
            match step:
                case AddressAction.TAKE:
                    self._take()
                case AddressAction.DROP:
                    self._kernel.remove()
                    log.info("event=address_dropped address=%s", self._ip)
                case AddressAction.PAUSE | AddressAction.RESUME:
                    self._is_paused = step is AddressAction.PAUSE
                    self._set_rules()
                case _:
                    self._send(step)

    def _send(self, what: AddressAction | Message | tuple[Client, ...]) -> None:
        try:
            if isinstance(what, Message):
                self.link.send(what)
            elif isinstance(what, tuple):
                self.link.send_clients(what)
            elif what is AddressAction.PROBE:
                self.link.probe()
            else:
                self.link.announce()
        except OSError as error:
            if error.errno not in _PASSING:
                raise

    def _take(self) -> None:
        self._set_rules()
        self._kernel.add()
        now_s = self._clock.monotonic()
        self._renew_s, self._tickles_s = now_s + PROGRESS_S, [now_s + after_s for after_s in _TICKLE_AFTER_S]
        log.info("event=address_taken address=%s", self._ip)
        self.on_take(self._advertiser[1])

    def _set_rules(self) -> None:
        api_port = self._standing.addresses.api_port_of(self._ip) if self.election.is_involved else 0
        self._kernel.set_rules(api_port, self._standing.replicas, is_paused=self._is_paused)

    def _serve(self, now_s: float) -> None:
        if now_s >= self._renew_s:
            self._renew(now_s)
            self._kernel.check_rules()
            self._set_rules()
        if self._tickles_s and now_s >= self._tickles_s[0]:
            del self._tickles_s[0]
            self._tickle()
        clients = self._standing.clients.get(self._ip, ())
        if clients != self._shared or now_s >= self._share_s:
            self._shared, self._share_s = clients, now_s + _SHARE_S
            self._send(clients)

    def _renew(self, now_s: float) -> None:
        """A failure is raised only when the address is about to expire. Until then, each turn tries again."""
        try:
            self._kernel.add()
        except ConfigError as error:
            if now_s >= self._renew_s + LIFETIME_S / 2:
                raise
            log.info("event=address_not_renewed address=%s reason=%r", self._ip, str(error))
        else:
            self._renew_s = now_s + PROGRESS_S

    def _tickle(self) -> None:
        try:
            with open_raw() as raw:
                tickle(raw, ((client, (self._ip, port)) for part in self._clients.values() for client, port in part))
        except OSError as error:
            log.warning("event=clients_not_reset address=%s reason=%s", self._ip, error)
