"""Takes the orders of chaos runs at a Unix socket. Only a local cluster gives its proxies such a socket, in a folder
that only its owner can enter. Without an order, no hook is set and no timer runs."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.files.directories import socket_address
from node.dns.dns_server import DnsServer
from node.faults.connections import ConnectionFault
from node.faults.headless import relayed_record
from node.faults.orders import LEASE_S, LINE_BYTES_MAX, RELAY_HEADLESS, CallerPod, FaultOrder
from node.proxy.balancer import Endpoint
from node.proxy.tcp import RelaySide
from node.proxy.userspace import UserspaceProxy

__all__ = ["FaultServer"]

log = logging.getLogger("quarterdeck.proxy")

_MEASURE_S: Final = 0.05


class FaultServer:
    """The faults of one proxy, and of the DNS server beside it."""

    def __init__(self, proxy: UserspaceProxy, clock: Clock, dns: DnsServer | None = None) -> None:
        self._proxy, self._clock, self._dns = proxy, clock, dns
        self._faults: dict[str, ConnectionFault] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._listening = ExitStack()
        #: See :meth:`node.dns.pod_names.PodNames.hide_services`.
        self.hide_services: Callable[[Collection[str]], Collection[str]] = lambda _: ()

    async def start(self) -> None:
        """Listen, if the environment names a socket."""
        if not (name := os.environ.get("QUARTERDECK_FAULT_SOCKET")):
            return
        if self._dns is not None and Path(name).with_name(RELAY_HEADLESS).exists():
            self._dns.rewrite = partial(relayed_record, self._proxy)
        try:
            path = self._listening.enter_context(socket_address(Path(name)))  # asyncio uses it again at the close
            self._listening.callback((await asyncio.start_unix_server(self._serve, path, limit=LINE_BYTES_MAX)).close)
        except OSError as error:
            log.warning("event=no_fault_socket path=%s reason=%s", name, error)

    async def stop(self) -> None:
        """End all faults."""
        self._listening.close()
        for fault in list(self._faults.values()):
            self._end(fault)
        await asyncio.gather(*self._tasks)

    async def admit(self, service: str, sock: socket.socket) -> bool:
        for fault in list(self._faults.values()):
            if fault in self._faults.values() and not await fault.admit(service, sock):
                return False
        return True

    def attach(self, service: str, client: RelaySide, server: RelaySide) -> None:
        for fault in self._faults.values():
            fault.attach(service, client, server, is_new=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            try:
                async with asyncio.timeout(LEASE_S):
                    line = await reader.readline()
                if line:
                    raw = json.loads(line)
                    pods = raw["pods"] and [CallerPod(*pod) for pod in raw["pods"]]
                    fault = self._obey(FaultOrder(**{**raw, "pods": pods}))
                    tallies = [[*key, asdict(one)] for key, one in fault.tallies.items()] if fault else []
                    writer.write(json.dumps(tallies).encode() + b"\n")
            except (OSError, ValueError, TypeError, KeyError) as error:
                log.warning("event=fault_order_refused reason=%r", error)

    def _obey(self, order: FaultOrder) -> ConnectionFault | None:
        fault = self._faults.get(order.id)
        if order.effect == "end":
            if fault is not None:
                self._end(fault)
            return None
        has_new_callers = fault is None or fault.order.pods != order.pods
        if fault is None:
            log.info("event=fault_began effect=%s service=%s", order.effect, order.service)
            fault = self._faults[order.id] = ConnectionFault(order, self._clock)
            self._tasks.add(task := asyncio.create_task(self._follow(fault)))
            task.add_done_callback(self._tasks.discard)
        fault.renew(order)
        for service, client, server in self._proxy.connections() if has_new_callers else ():
            fault.attach(service, client, server, is_new=False)
        self._set_hooks()
        return fault

    async def _follow(self, fault: ConnectionFault) -> None:
        try:
            while fault in self._faults.values() and self._clock.monotonic() - fault.renewed_s < LEASE_S:
                fault.measure()
                await self._clock.sleep(_MEASURE_S)
        finally:
            self._end(fault)

    def _end(self, fault: ConnectionFault) -> None:
        if fault in self._faults.values():
            log.info("event=fault_ended effect=%s service=%s", fault.order.effect, fault.order.service)
            self._faults.pop(fault.order.id).end()
            self._set_hooks()

    def _set_hooks(self) -> None:
        self._proxy.intercept(self if self._faults else None)
        of_dns = [one for one in self._faults.values() if one.order.effect == "dns"]
        if self._dns is not None:
            self._dns.fails = partial(_fails_lookup, of_dns) if of_dns else None
        pods = [(one, pod) for one in of_dns for pod in one.order.pods or ()]
        readers = self.hide_services({pod.uid for _, pod in pods})
        for fault, pod in pods:
            fault.tallies[pod.workload, ""].opened += pod.uid in readers


def _fails_lookup(faults: Collection[ConnectionFault], client: Endpoint, server: Endpoint, protocol: int) -> bool:
    hit = [one.tallies[caller, ""] for one in faults if (caller := one.callers.find(client, server, protocol))]
    for tally in hit:
        tally.opened += 1
    return bool(hit)
