"""Read the Leases of all nodes for the lifecycle controllers, and renew the Leases of agents that send heartbeats.

Agents have sessions and need no Lease. But Kubernetes' node lifecycle controller and monitoring tools know only Leases.

The manager's Lease is read too, because the lifecycle controller needs the ages of the manager's timestamps.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

from controlplane.api.nodes.node_leases import LEASES_PER_WRITE, NodeLeases
from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.clock import until_tick_s
from controlplane.base.timing.default_timeouts import LEASE_RENEWAL_S
from controlplane.client.interface import ApiError, FencedError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster_time import RECORD_ANNOTATION, RECORD_LEASE
from controlplane.controllers.nodes.nodelifecycle_decide import LifecycleConfig, is_heard
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.coordination_v1_pb2 import Lease
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["LeaseRenewal"]

log = logging.getLogger("quarterdeck.nodelifecycle")

_READ_S: Final = 5.0


class LeaseRenewal(Controller):
    """Runs periodically with a single key, so that all Leases are renewed in the same few writes."""

    name = "nodelease"

    def __init__(self, env: Environment, table: SessionTable, leases: NodeLeases, config: LifecycleConfig) -> None:
        super().__init__(env)
        self._table = table
        self._leases = leases
        self._config = config
        self._nodes = env.caches.of(Node)
        self._due_s = 0.0

    def keys(self) -> Iterable[str]:
        return ["leases"]

    def on_lead(self) -> None:
        self._leases.forget()
        self._due_s = 0.0

    async def reconcile(self, key: str) -> float | None:
        try:
            await self._leases.read()
            await self._renew()
            await self._read_time()
        except FencedError:
            raise
        except ApiError as error:
            # The back-off of the queue would also delay the reads.
            log.info("event=leases_not_renewed reason=%s", error)
        return until_tick_s(self.env.clock, _READ_S)

    async def _read_time(self) -> None:
        lease = await self.env.client.find(info_of(Lease).as_type, RECORD_LEASE, namespace="kube-system")
        if lease is not None:
            self.time.adopt(lease.metadata.annotations.get(RECORD_ANNOTATION, ""))

    async def _renew(self) -> None:
        now_s = self.env.clock.monotonic()
        nodes = [n for n in self._nodes.list() if is_heard(self._table.contact(n.metadata.name), now_s, self._config)]
        # Timers are not exact, so half an interval early counts as on time.
        if nodes and now_s >= self._due_s - _READ_S / 2:
            self._due_s = now_s + until_tick_s(self.env.clock, LEASE_RENEWAL_S)
        else:
            nodes = [node for node in nodes if self._leases.of(node.metadata.name) is None]
        for start in range(0, len(nodes), LEASES_PER_WRITE):
            await self.env.client.write(partial(self._leases.renew, nodes[start : start + LEASES_PER_WRITE]))
