"""Gives orders to the proxies of a local cluster (``node.faults``), and renews them. It does not need the API."""

from __future__ import annotations

import asyncio
import json
import socket
from contextlib import closing, suppress
from dataclasses import asdict, replace
from typing import Final, Self

from chaos.cluster.undo import FaultError
from chaos.cluster.workloads import workload_of
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.files.directories import socket_address
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import EDGE
from node.faults.orders import LEASE_S, LINE_BYTES_MAX, CallerPod, CallTally, FaultOrder
from node.layout import Layout, read_json

__all__ = ["ALL_PODS", "FaultLease", "caller_pods", "why_no_orders"]

ALL_PODS: Final = "*"
_RENEW_S: Final = 0.4
#: A frozen agent must not delay the renewals of the others beyond their lease.
_ANSWER_S: Final = LEASE_S / 2


def _proxies(local: LocalCluster) -> list[str]:
    return [name for name in (EDGE, *(node.name for node in local.spec.nodes)) if local.processes.pid(name)]


def why_no_orders(local: LocalCluster) -> str | None:
    """Return why a proxy would let connections pass a fault, or None if all take orders."""
    for name in _proxies(local):
        try:
            with socket.socket(socket.AF_UNIX) as sock, socket_address(local.fault_socket(name)) as path:
                sock.setblocking(False)
                sock.connect(path)
        except OSError:
            return f"{name} does not run the userspace proxy; run `qd local down && qd local up`"
    return None


def caller_pods(local: LocalCluster, caller: str) -> list[CallerPod]:
    """Return the pods of a workload, or of :data:`ALL_PODS`. A node writes their files before it starts them."""
    found = []
    for layout in (Layout(local.node_dir(node.name).resolve()) for node in local.spec.nodes):
        for uid in layout.pod_uids() if layout.pods.exists() else ():
            with suppress(FileNotFoundError):  # the pod is being created or removed
                workload = str(workload_of(Pod.FromString(layout.pod_manifest(uid).read_bytes())))
                ip = (read_json(layout.pod_facts(uid)) or {}).get("ip", "")
                network = read_json(layout.pod_network(uid))
                helper_pid = network["pid"] if network and not ip.startswith("127.") else 0
                found.append(CallerPod(uid, workload, ip, "" if network else str(layout.records(uid)), helper_pid))
    return [pod for pod in found if caller in (ALL_PODS, pod.workload)]


class FaultLease:
    """Keeps an order in force. ``caller`` is a workload, :data:`ALL_PODS`, or empty for all
    clients. ``tallies`` has the latest counts of each proxy, workload and Service."""

    def __init__(self, local: LocalCluster, clock: Clock, order: FaultOrder, caller: str = "") -> None:
        self._local, self._clock, self._order, self._caller = local, clock, order, caller
        self._task: asyncio.Task[None] | None = None
        self._renewed_s = clock.monotonic()
        self._has_lapsed = False
        self.tallies: dict[tuple[str, str, str], CallTally] = {}

    async def __aenter__(self) -> Self:
        return await self.begin()

    async def __aexit__(self, _kind: object, error: BaseException | None, *_: object) -> None:
        with keep_cancellation(error):
            await self.end()

    async def begin(self) -> Self:
        """Give the order, and renew it until :meth:`end`. Raises FaultError."""
        if silent := await self.renew():
            await self.end()
            raise FaultError(f"the proxy of {silent[0]} did not take the fault within {_ANSWER_S:g} s; see: qd status")
        self._task = asyncio.create_task(self._keep())
        return self

    async def end(self) -> None:
        """End the order. At a proxy that does not answer, it ends with its lease."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await asyncio.gather(*(self._send(name, FaultOrder(self._order.id, "end")) for name in _proxies(self._local)))

    async def renew(self) -> list[str]:
        """Repeat the order with the present pods. Return the proxies that did not answer."""
        local = self._local = LocalCluster.open(self._local.root)  # nodes may have been added
        now_s = self._clock.monotonic()
        self._has_lapsed |= now_s - self._renewed_s > LEASE_S
        self._renewed_s = now_s
        order = replace(self._order, pods=caller_pods(local, self._caller) if self._caller else None)
        return [name for name in await asyncio.gather(*(self._send(name, order) for name in _proxies(local))) if name]

    async def total(self) -> CallTally:
        """Return the present counts of all proxies. Raises FaultError if the fault was interrupted."""
        await self.renew()
        if self._has_lapsed:
            raise FaultError(f"the fault ended early, because this process did not renew it for {LEASE_S:g} s")
        each = [CallTally(), *self.tallies.values()]
        return CallTally(
            sum(one.opened for one in each), sum(one.kept for one in each), sum(one.sent for one in each),
            max(one.waiting_s for one in each), max(one.gave_up_s for one in each),
        )  # fmt: skip

    async def _keep(self) -> None:
        while True:
            await self._clock.sleep(_RENEW_S)
            if self._clock.monotonic() - self._renewed_s >= _RENEW_S:
                await self.renew()

    async def _send(self, name: str, order: FaultOrder) -> str:
        """Return the proxy's name if it does not answer, for example because another fault has hit its node."""
        try:
            async with asyncio.timeout(_ANSWER_S):
                with socket_address(self._local.fault_socket(name)) as path:
                    reader, writer = await asyncio.open_unix_connection(path, limit=LINE_BYTES_MAX)
                with closing(writer):
                    writer.write(json.dumps(asdict(order)).encode() + b"\n")
                    answer = json.loads(await reader.readline())
        except OSError, ValueError:
            return name
        self.tallies |= {(name, caller, service): CallTally(**counts) for caller, service, counts in answer}
        return ""
