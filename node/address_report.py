"""Tells the machine's command how well this agent serves each movable address, so that the best machine holds it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.rand import Rand
from controlplane.base.timing.default_timeouts import PROGRESS_S
from controlplane.client.informer import Informer
from controlplane.client.interface import ObjectSource
from controlplane.kube.ingresses import EXCLUDED_LABEL, HTTP_PORT
from controlplane.kube.movable_addresses import NAMESPACE, NETWORKS_MAX, MovableAddresses
from controlplane.network.follower import PodNetwork
from controlplane.network.interfaces import networks_of_machine
from controlplane.network.plan import BRIDGE, POD_LINKS
from controlplane.network.serving import ServingReport, report_path
from controlplane.network.serving_link import ReportSender
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node
from node.ingress.watch import IngressWatch
from node.proxy.follower import ServiceProxy
from node.proxy.shared_ports import is_served

__all__ = ["AddressReporter", "own_networks"]

log = logging.getLogger("quarterdeck.agent")

#: The shortest time between two reports.
_GATHER_S: Final = 0.05
#: How long the last report of an agent stays valid, so that the next agent can start.
_SUCCESSOR_S: Final = 60.0


class AddressReporter:
    """Keeps the report of ``controlplane.network.serving`` up to date for the agent of the node ``name``. A node that
    ``has_bad_disk`` reports that it is cordoned, so it holds an address only if no other node can."""

    def __init__(
        self,
        client: ObjectSource,
        state_dir: Path,
        proxy: ServiceProxy,
        ingresses: IngressWatch,
        network: PodNetwork,
        name: str,
        *,
        clock: Clock,
        rand: Rand,
        has_bad_disk: Callable[[], bool] = lambda: False,
    ) -> None:
        self._has_bad_disk = has_bad_disk
        self._sender = ReportSender(state_dir)
        self._sent = ServingReport()
        self._saved: ServingReport | None = None
        self._is_unsaved = asyncio.Event()
        self._path = report_path(state_dir)
        self._proxy = proxy
        self._ingresses = ingresses
        self._network = network
        self._name = name
        self._clock = clock
        self._namespace = Informer(
            client, Namespace, field_selector=f"metadata.name={NAMESPACE}", clock=clock, rand=rand
        )
        self._changed = asyncio.Event()
        self._namespace.on_change(lambda _old, _new: self._changed.set())
        proxy.on_sync(self._changed.set)
        network.on_reach = self._changed.set
        ingresses.on_change(self._changed.set)

    @property
    def problem(self) -> str:
        """Why this machine cannot take part in the elections for the addresses. Empty if it can."""
        return self._sender.problem if self._sent.addresses else ""

    async def run(self) -> None:
        """Report until cancelled. The report of the previous agent stays until this one knows the cluster."""
        try:
            await run_until_first(self._namespace.run(), self._keep_reporting(), self._keep_saving())
        finally:
            if self._sent.addresses:
                self._send_last(replace(self._sent, valid_s=_SUCCESSOR_S))

    def withdraw(self) -> None:
        """Remove the report, because nothing will be served."""
        self._send_last(ServingReport())
        with suppress(OSError):  # there is none, or the disk has become read-only
            self._path.unlink()

    def _send_last(self, report: ServingReport) -> None:
        self._sender.send(report, self._clock.monotonic())
        self._sender.close()

    async def _keep_reporting(self) -> None:
        await self._namespace.wait_synced()
        await self._proxy.wait_serving()
        await self._ingresses.wait_synced()
        while True:
            self._changed.clear()
            self._sent = report = self._report()
            self._sender.send(report, self._clock.monotonic())
            if report != self._saved:
                self._is_unsaved.set()
            await self._clock.sleep(_GATHER_S)
            await (wait_event(self._changed, self._clock, PROGRESS_S) if report.addresses else self._changed.wait())

    async def _keep_saving(self) -> None:
        """This is a task of its own, so that a slow disk delays no renewal."""
        problem = ""
        while True:
            await self._is_unsaved.wait()
            self._is_unsaved.clear()
            self._saved = self._sent
            try:
                await asyncio.to_thread(self._saved.save, self._path)
                problem = ""
            except OSError as error:
                self._saved = None
                if str(error) != problem:
                    log.warning("event=addresses_not_reported reason=%r", problem := str(error))

    def _report(self) -> ServingReport:
        addresses = MovableAddresses.of(self._namespace.get(NAMESPACE))
        node = self._network.node(self._name) or Node()
        if not addresses.ips or EXCLUDED_LABEL in node.metadata.labels:
            return ServingReport(addresses.encode())
        ports = {ip: self._proxy.ports_at(ip) for ip in addresses.ips}
        of_ingresses = self._ingresses.movable_address()
        served = tuple(ip for ip in addresses.ips if ports[ip] or ip == of_ingresses)
        lacking = (ip for ip in served if self._proxy.has_failed_at(ip) or any(one.lacks_ready for one in ports[ip]))
        return ServingReport(
            addresses.encode(),
            is_cordoned=node.spec.unschedulable or self._has_bad_disk(),
            unreached=self._network.unreached,
            is_isolated=self._network.is_isolated,
            served=served,
            served_by_kernel=tuple(ip for ip in served if self._proxy.works_alone and ip != of_ingresses),
            without_endpoint=tuple(lacking),
            without_ingress=(of_ingresses,) if of_ingresses and not _ingress_listens(of_ingresses) else (),
        )


def own_networks() -> list[str]:
    """Return the networks of this machine in which an address can be free."""
    found = (network for device, network in networks_of_machine() if not device.startswith((BRIDGE, POD_LINKS)))
    return sorted({str(one) for one in found if not one.is_loopback and one.num_addresses > 2})[:NETWORKS_MAX]


def _ingress_listens(ip: str) -> bool:
    try:
        return is_served(ip, HTTP_PORT)
    except OSError:  # without a file descriptor for the question, another machine should get the address
        return False
