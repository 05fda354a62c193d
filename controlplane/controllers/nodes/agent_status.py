"""Post the status of agents that send heartbeats, as a kubelet posts its own.

Normally the node lifecycle controller does this. This controller runs only if that one is switched off. Without it, a
node that Kubernetes' controller has marked as unreachable would never become ready again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.api.nodes.session_table import SessionTable
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.nodes.nodelifecycle_decide import LifecycleConfig, is_heard, judge, marked
from controlplane.kube.objects import SUSPECT_TAINT
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["AgentStatus"]

_PERIOD_S: Final = 1.0


class AgentStatus(Controller):
    name = "agentstatus"

    def __init__(self, env: Environment, table: SessionTable, config: LifecycleConfig) -> None:
        super().__init__(env)
        self._table = table
        self._config = config
        self._nodes = env.caches.of(Node)

    def keys(self) -> Iterable[str]:
        return ["nodes"]

    async def reconcile(self, key: str) -> float | None:
        for node in self._nodes.list():
            contact, now_s = self._table.contact(node.metadata.name), self.env.clock.monotonic()
            if not is_heard(contact, now_s, self._config):
                continue
            verdict = judge(contact, now_s, self._config)
            # After a restore, `qd status` waits for a write of each Node.
            is_old = self._nodes.resource_version - int(node.metadata.resourceVersion) >= self._config.restore_revisions
            wall_ms = self.env.clock.wall_ms()
            wanted = marked(node, verdict.health, reason=verdict.reason, evict=False, wall_ms=wall_ms, restored=is_old)
            if wanted is None:
                continue
            # Kubernetes' controller sets the taints, but it does not know the one of a Suspect node.
            taints = [taint for taint in node.spec.taints if (taint.key, taint.effect) != SUSPECT_TAINT]
            if wanted.status != node.status:
                await self.env.client.update_status(wanted)
            elif len(taints) < len(node.spec.taints):
                del wanted.spec.taints[:]
                wanted.spec.taints.extend(taints)
                await self.env.client.update(wanted)
        return _PERIOD_S
