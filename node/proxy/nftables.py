"""The nftables proxy. The kernel forwards connections to endpoints according to a table that this agent maintains.

All changes since the last update are one transaction. If the kernel refuses it, because another program has changed the
table, the agent creates the whole table again, as it does when ``check_table`` finds the table damaged. It
removes the table when it stops. If the agent was killed or leaves its pods to the next agent, the table stays in use
until the next agent replaces it.

The proxy needs root (CAP_NET_ADMIN) and the program ``nft``. Service addresses need not belong to this machine. So
containers with their own network can connect to Services, if they use this host as their gateway.

The kernel cannot forward connections from containers to 127.x, because each container has its own loopback addresses.
But the replicas of a local cluster have such addresses. So this process forwards connections to Services with endpoints
there, if the Service's address belongs to this machine.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client.interface import ObjectSource
from controlplane.network.commands import load_rules_async
from controlplane.network.drift import TableGuard
from node.proxy import conntrack, metrics, nft_rules
from node.proxy.balancer import Balancer
from node.proxy.follower import Reporter, ServiceProxy
from node.proxy.silence import SilentMachines
from node.proxy.table import Frontend, ProxyLocation, ServicePort
from node.proxy.taken_ports import is_taken
from node.proxy.tcp import TcpFrontend
from node.proxy.userspace import DRAIN_S

__all__ = ["NftablesProxy", "missing"]

log = logging.getLogger("quarterdeck.proxy")


def missing() -> str | None:
    """Return the reason why this machine does not support the nftables proxy, as a text for users. None if it does."""
    if os.geteuid() != 0:
        return "needs root"
    return None if shutil.which("nft") else "needs the program nft (package nftables)"


class NftablesProxy(ServiceProxy):
    """Serves all Service addresses through the kernel.

    Args:
        pods: returns the range of this node's pods; empty: it is not known yet.
        containers: pods have their own network.
        enter: a prefix for commands. Tests use it to run the proxy on another host.
        netlink: opens a socket to the kernel's connection tracking, also for tests.
    """

    works_alone = True

    def __init__(
        self,
        client: ObjectSource,
        *,
        clock: Clock,
        rand: Rand,
        report: Reporter,
        place: ProxyLocation,
        pods: Callable[[], str] = lambda: "",
        containers: bool = False,
        enter: Sequence[str] = (),
        netlink: Callable[[], socket.socket] = conntrack.open_netlink,
        silence: SilentMachines | None = None,
    ) -> None:
        super().__init__(client, clock=clock, rand=rand, report=report, place=place, silence=silence)
        self.table = nft_rules.table_name(place.node)
        self._pods = pods
        self._containers = containers
        self._relays: dict[Frontend, TcpFrontend] = {}
        self._netlink = netlink
        self._enter = enter
        #: The pod range with which the table in the kernel was created; None: this agent has created no table.
        self._made_for: str | None = None
        self._there: dict[Frontend, ServicePort] = {}
        #: The frontends that yield to programs of this machine, and whether a program uses each of them.
        self._yielding: dict[Frontend, bool] = {}
        #: The silent machines when their connections were last dealt with.
        self._swept = SilentMachines()
        self._guard = TableGuard(self.table, ["frontends", "shortcuts", "refused"])
        self._is_in_doubt = False

    def check_table(self) -> None:
        self._is_in_doubt = True
        self.look_again()

    async def sync(self, frontends: set[Frontend]) -> bool:
        """Apply all changes in one transaction."""
        changes: list[nft_rules.Change] = []
        silence = self._silence.copy()  # a change during this call causes another call
        for frontend in sorted(frontends | self._yielding.keys()):
            old, new = self._there.get(frontend), self._unless_taken(frontend)
            if await self._relay(frontend, new):
                new = None
            if old != new:
                changes.append((frontend, old, new))
            if new is None:
                self._there.pop(frontend, None)
            else:
                self._there[frontend] = new
        pods = self._pods()
        is_in_doubt, self._is_in_doubt = self._is_in_doubt, False
        # Without a comparison before each change, the guard would remember the damage.
        if await asyncio.to_thread(self._guard.is_damaged if is_in_doubt else self._guard.has_changed):
            self._made_for = None
        is_idle = not (frontends or changes or is_in_doubt)
        text = nft_rules.look(self.table) if is_idle else nft_rules.change(self.table, changes)
        if is_remade := self._made_for != pods or (text and not await self._nft(text)):
            # If the table cannot be created now, the next call creates it.
            self._made_for = None
            table = nft_rules.full_table(self.table, self._there, pods)
            # One transaction: a pod's connection to itself would hang if it began before the hairpin rule.
            if not (await self._nft(table + nft_rules.hairpin_rule(self.table)) or await self._nft(table)):
                return False
            self._made_for = pods
            log.info("event=table-made table=%s frontends=%d", self.table, len(self._there))
            changes = [(frontend, None, port) for frontend, port in self._there.items()]
        if changes or is_remade:
            await asyncio.to_thread(self._guard.remember)
        await self._end_lost_connections(silence, changes)
        await self._forget_streams(changes)
        for protocol in ("TCP", "UDP", "SCTP"):
            metrics.FRONTENDS.labels(protocol).set(sum(one.protocol == protocol for one in self._there))
        return not any(self._yielding.values())

    def _unless_taken(self, frontend: Frontend) -> ServicePort | None:
        """Return the port of a frontend, or None if it yields to a program. This is checked at every sync."""
        port, was_taken = self._table.get(frontend), self._yielding.pop(frontend, False)
        if port is None or not port.yields or frontend in self._relays:
            return port
        taken = self._yielding[frontend] = is_taken(frontend.ip, frontend.port, frontend.protocol)
        if taken and not was_taken and (service := self._services.get(port.service, port.namespace)) is not None:
            address = f"{frontend.ip}:{frontend.port}/{frontend.protocol}"
            self._report(service, "ListenFailed", f"cannot listen on {address}: another program uses the address")
        return None if taken else port

    async def stop(self, *, leave: bool = False) -> None:
        """Stop the proxy. Connections that this process forwards end even if ``leave`` is true."""
        await super().stop(leave=leave)
        while self._relays:
            await self._relays.popitem()[1].stop(DRAIN_S)

    async def close(self) -> None:
        """Remove the table. Established connections continue."""
        self._made_for = None
        self._there.clear()
        await self._nft(nft_rules.remove_table(self.table))

    def _listeners(self) -> Mapping[Frontend, TcpFrontend]:
        return self._relays

    async def _relay(self, frontend: Frontend, port: ServicePort | None) -> bool:
        """Start or stop forwarding a frontend in this process, depending on its endpoints. Return whether this process
        forwards it."""
        running = self._relays.get(frontend)
        on_loopback = port is not None and any(ip.startswith("127.") for ip, _ in port.endpoints)
        if port is None or not (self._containers and on_loopback and frontend.protocol == "TCP"):
            if running is not None:
                await self._relays.pop(frontend).stop()
            return False
        if running is None:
            running = TcpFrontend(frontend.ip, frontend.port, Balancer(self._rand.randint(0, 1_000_000)), self._clock)
            try:
                await running.start()
            except OSError:  # the address is not local, so use the kernel, which works at least for local programs
                return False
            self._relays[frontend] = running
        running.balancer.update(port.endpoints, port.affinity_s, port.sources)
        return True

    async def _end_lost_connections(self, silence: SilentMachines, changes: Iterable[nft_rules.Change]) -> None:
        """Move or reset the TCP connections to silent machines. This reads all connections, so it happens only if the
        silent machines have changed, or a frontend that has used them."""
        used = (ip for _, old, _ in changes if old is not None for ip, _ in old.endpoints or old.remote)
        if silence.ranges == self._swept.ranges and not any(map(silence.is_silent, used)):
            return
        try:
            count = await asyncio.to_thread(conntrack.end_lost_connections, silence, self._swept, self._netlink)
        except OSError as error:
            log.warning("event=lost_connections_kept reason=%s", error)
            return
        self._swept = silence
        metrics.LOST.inc(count)

    async def _forget_streams(self, changes: Iterable[nft_rules.Change]) -> None:
        """Send the datagrams of existing streams to new endpoints, if their endpoints were removed."""
        changed = {
            (frontend.ip, frontend.port): new.ending.union(new.endpoints, new.remote)
            for frontend, _, new in changes
            if frontend.protocol == "UDP" and new is not None
        }
        if not changed:
            return
        try:
            count = await asyncio.to_thread(conntrack.forget_streams, changed, self._netlink)
        except OSError as error:
            log.warning("event=streams-kept reason=%s", error)
            return
        if count:
            log.info("event=streams-forgotten count=%d", count)

    async def _nft(self, text: str) -> bool:
        """Run ``nft`` with these commands. Return whether the kernel has applied them."""
        try:
            await load_rules_async(text, self._enter)
        except OSError as error:
            log.warning("event=nft-refused reason=%s", error)
            return False
        return True
