"""A simulated agent that sends the requests of a real one on a machine with a pod network and nftables.

Its session, client, view, events and sources of volumes are those of the real agent. So it has the same time limits,
retries and moves. ``tests/e2e/test_agent_traffic.py`` checks that it lacks no request of a real agent.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

import grpc

from chaos.flood.simulated_agent import CLOCK, RAND, SimulatedAgent
from controlplane.client.events import EventRecorder
from controlplane.client.grpc_client import GrpcClient
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.node_views.contents import KINDS
from controlplane.node_views.node_view import NodeView
from controlplane.node_views.topics import Topic
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import HeldTopic, TopicUpdate
from node.kubelet.api_variables import ApiVariables
from node.kubelet.pod_objects import PodObjects
from node.kubelet.service_links import ServiceLinks
from node.storage.pod_sources import NotNowError, PodSources

__all__ = ["BusyAgent"]

log = logging.getLogger(__name__)

#: A pod whose sources cannot be read tries again after this time.
_RETRY_S: Final = 2.0


class _DiscardedTopic(Topic):
    """A topic that many nodes share. It keeps only its position, because thousands of copies would not fit."""

    def __init__(self, name: str, view: NodeView) -> None:
        super().__init__(name)
        self._view = view
        self._last_checksum = 0

    def apply(self, update: TopicUpdate) -> list[str]:
        self._last_checksum = update.checksum
        return []

    def held(self) -> HeldTopic:
        return HeldTopic(checksum=self._last_checksum, version=self._view.revisions.get(self.name, 0))


class BusyAgent(SimulatedAgent):
    """Simulates one agent with all its requests."""

    def __init__(self, name: str, endpoints: Sequence[str], credentials: grpc.ChannelCredentials | None) -> None:
        self._client = GrpcClient(endpoints, field_manager="kubelet", credentials=credentials, clock=CLOCK, rand=RAND)
        super().__init__(name, endpoints, credentials, self._client.pool)
        self.view = NodeView(self._client, name, [*KINDS.values(), NETWORK_POLICIES], clock=CLOCK, rand=RAND)
        self.view.new_topic = self._new_topic
        self._events = EventRecorder(self._client, "kubelet", host=name, clock=CLOCK, rand=RAND)
        self._sources = PodObjects(self.view, self._client, CLOCK)
        self._api = ApiVariables(self._client, CLOCK, lambda: self.session.connected)
        self._links = ServiceLinks(self._client, CLOCK, lambda: self.session.connected)
        self._tasks = asyncio.TaskGroup()
        #: The part of each started pod that its volumes need, by its uid.
        self._started: dict[str, bytes] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        async with self._client, self._tasks:
            refreshing = self._sources.run(self._started.keys, self._refresh, lambda: self.session.slack_s)
            parts = self.session.run(), self.view.run(), self._events.run(), refreshing
            await asyncio.wait([self._tasks.create_task(one) for one in parts], return_when=asyncio.FIRST_COMPLETED)
            # The group would ignore a part that ends because gRPC has cancelled its call.
            raise RuntimeError(f"a task of the simulated agent {self.name} has ended")

    def _new_topic(self, name: str) -> Topic:
        """Discard the topics that grow with the cluster: the shared kinds, and the peers of NetworkPolicies."""
        return _DiscardedTopic(name, self.view) if name in KINDS or name.startswith("peers ") else Topic(name)

    def start(self, pod: Pod) -> None:
        if pod.status.phase == "Running":
            self._mark_started(pod)
        else:
            self.report(pod, "Pending")
            self._tasks.create_task(self._start(pod))

    def stop(self, pod: Pod) -> None:
        if pod.metadata.uid in self._started:
            self._events.event(pod, "Normal", "Killing", "Stopping container main")
        super().stop(pod)

    def forget(self, uid: str) -> None:
        self._started.pop(uid, None)
        super().forget(uid)

    async def _start(self, pod: Pod) -> None:
        while self.runs(pod.metadata.uid):
            try:
                await self._api.get()
                await self._links.get(pod)
                await _read_volumes(pod, self._sources)
            except NotNowError as error:
                log.warning("%s cannot start %s: %s", self.name, pod.metadata.name, error)
                await CLOCK.sleep(_RETRY_S)
                continue
            if self.runs(pod.metadata.uid):
                self._mark_started(pod)
                self._events.event(pod, "Normal", "Started", "Started container main")
            return

    def _mark_started(self, pod: Pod) -> None:
        meta = pod.metadata
        part = Pod(metadata=ObjectMeta(namespace=meta.namespace, name=meta.name, uid=meta.uid))
        part.spec.serviceAccountName = pod.spec.serviceAccountName
        part.spec.volumes.extend(pod.spec.volumes)
        self._started[meta.uid] = part.SerializeToString()
        self.report(pod, "Running")

    async def _refresh(self, uid: str, sources: PodSources) -> None:
        if uid in self._started:
            try:
                await _read_volumes(Pod.FromString(self._started[uid]), sources)
            except NotNowError as error:
                log.debug("%s cannot refresh a volume: %s", self.name, error)


async def _read_volumes(pod: Pod, sources: PodSources) -> None:
    """Read the tokens and ConfigMaps of a pod's projected volumes. Raises NotNowError."""
    for volume in pod.spec.volumes:
        for source in volume.volumeSource.projected.sources:
            if source.HasField("serviceAccountToken"):
                await sources.token(pod, source.serviceAccountToken)
            elif name := source.configMap.localObjectReference.name:
                await sources.config_map(pod, name)
