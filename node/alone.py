"""Lets a node serve from what the cluster last knew, if no majority returns after a power cut.

The objects come from any replica that answers, usually that of the same machine. So the agent stores no copies of them.

Invariant: without a session, only pods start that may run twice. The majority may exist behind a partition, and may
have replaced all pods of this node. The first session ends the pods that are no longer assigned.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.rand import Rand
from controlplane.base.timing.default_timeouts import START_ALONE_S
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiError
from controlplane.kube.objects import UNFINISHED, node_is_out_of_service, pod_is_finished
from controlplane.kube.pod_mobility import is_interchangeable, persistent_volume_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import Welcome
from node.agent_network import AgentNetwork
from node.kubelet.pods import NodePods
from node.layout import Layout, read_json, write_json

__all__ = ["LoneStart", "may_start_alone"]

log = logging.getLogger("quarterdeck.agent")

_SANDBOX_POLL_S: Final = 1.0


def may_start_alone(pod: Pod) -> bool:
    """Whether a pod is a stateless replica, which may run beside its replacement."""
    is_daemon = any(one.controller and one.kind == "DaemonSet" for one in pod.metadata.ownerReferences)
    is_stateless = is_interchangeable(pod) or (is_daemon and not persistent_volume_of(pod))
    return is_stateless and not pod_is_finished(pod) and not pod.metadata.HasField("deletionTimestamp")


class LoneStart:
    """Starts the network and the stateless pods of the node ``name``, unless a replica welcomes its agent in time.

    Args:
        address_of: returns the address that a container runtime has given to the pod with this UID. The pod starts only
            with its stored address, because no policy would isolate another one. None: the agent assigns addresses.
    """

    def __init__(
        self,
        name: str,
        layout: Layout,
        client: GrpcClient,
        network: AgentNetwork,
        pods: NodePods,
        clock: Clock,
        rand: Rand,
        address_of: Callable[[str], str] | None = None,
    ) -> None:
        self._name = name
        self._ranges = layout.root / "ranges.json"
        self._client = client
        self._network = network
        self._pods = pods
        self._clock = clock
        self._rand = rand
        self._address_of = address_of
        self._welcomed = asyncio.Event()
        #: Whether the node serves without a session.
        self.is_alone = False

    def welcomed(self, welcome: Welcome) -> None:
        """Return to normal operation, and save the ranges for the next start."""
        self._welcomed.set()
        self._set_alone(is_alone=False)
        ranges = {"pods": welcome.pod_cidr, "services": welcome.service_cidr}
        try:
            if welcome.pod_cidr and read_json(self._ranges) != ranges:
                write_json(self._ranges, ranges, durable=True)
        except OSError as error:
            log.warning("event=ranges_not_saved reason=%s", error)

    async def run(self) -> None:
        """Run until cancelled. If pods still run, only the agent has restarted. The rules in the kernel may then be
        newer than the objects of a replica that is cut off, so they stay, unless the last agent was alone too."""
        if not self._pods.running_uids() or (read_json(self._ranges) or {}).get("alone"):
            await run_until_first(self._welcomed.wait(), self._start())
        await asyncio.Event().wait()

    async def _start(self) -> None:
        await self._clock.sleep(START_ALONE_S)
        while True:
            try:
                await self._serve()
                return
            except (ApiError, OSError, ValueError) as error:
                log.info("event=not_started_alone reason=%r", str(error))
            await self._clock.sleep(START_ALONE_S)

    async def _serve(self) -> None:
        if (ranges := read_json(self._ranges)) is None:  # the node is new
            return
        node = await self._client.get(Node, self._name, serializable=True)
        if self._welcomed.is_set() or node_is_out_of_service(node) or ranges.get("pods") != node.spec.podCIDR:
            return
        write_json(self._ranges, ranges | {"alone": True}, durable=True)
        self._network.assign(node.spec.podCIDR, str(ranges.get("services", "")))
        self._set_alone(is_alone=True)
        await self._network.wait_policies()
        workers = [one for one in self._pods.workers.values() if may_start_alone(one.pod)]
        stored = await self._stored_addresses({one.pod.metadata.namespace for one in workers})
        workers = [one for one in workers if one.uid in stored and not self._welcomed.is_set()]
        log.warning("event=started_alone pods=%d of=%d: no majority answers", len(workers), len(self._pods.workers))
        while workers and not self._welcomed.is_set():
            for worker in list(workers):
                ip = stored[worker.uid]
                if self._address_of is None or (ip and self._address_of(worker.uid) == ip):
                    worker.confirm()
                elif self._address_of(worker.uid):
                    log.warning("event=not_started_alone pod=%s reason='its address has changed'", worker.uid)
                else:
                    continue
                workers.remove(worker)
            await self._clock.sleep(_SANDBOX_POLL_S)

    async def _stored_addresses(self, namespaces: set[str]) -> dict[str, str]:
        """Return the addresses of the stored pods by UID. The replica may have run for longer than this node."""
        addresses: dict[str, str] = {}
        for namespace in namespaces:
            pods = Informer(
                self._client, Pod, namespace=namespace, field_selector=UNFINISHED, clock=self._clock, rand=self._rand
            )
            await pods.relist()
            addresses.update((pod.metadata.uid, pod.status.podIP) for pod in pods.list())
        return addresses

    def _set_alone(self, *, is_alone: bool) -> None:
        self.is_alone = is_alone
        self._client.allow_stale_lists(is_alone)
        self._network.set_alone(is_alone=is_alone)
