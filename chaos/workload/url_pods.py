"""Requests a URL directly from each new pod of its Service, until that pod has answered.

The proxy of a local cluster passes a refused connection on to another pod. That hides a pod that is Ready before it
listens, whose requests would fail with kube-proxy or on machines. So these failures are recorded for the URL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from chaos.cluster.target import TargetUrl
from chaos.history import Op, Recorder
from chaos.judge.urls import NEW, is_answer
from chaos.workload.urls import UrlClients, UrlUser
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.host.low_ports import on_host
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, Informer
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["NewPodClient", "request_new_pods"]

_PAUSE_S: Final = 0.2
#: The uid of a pod, and its address.
_Backend = tuple[str, tuple[str, int]]


async def request_new_pods(urls: UrlClients, api: ApiClient, recorder: Recorder, clock: Clock, rand: Rand) -> None:
    """Run a client for each URL, until the task is cancelled. Raises ApiError."""
    slices, services = Informer(api, EndpointSlice, clock=clock, rand=rand), (await api.list(Service)).items

    async def follow(url: TargetUrl) -> None:
        client = NewPodClient(url, urls, lambda: _backends(url, services, slices.list()), recorder, clock)
        while True:
            await client.request()

    async with TaskGroup() as group:
        group.create_task(slices.run())
        await slices.wait_synced()
        for url in urls.urls:
            group.create_task(follow(url))


def _backends(url: TargetUrl, services: Iterable[Service], slices: Sequence[EndpointSlice]) -> set[_Backend]:
    ports = {
        (one.metadata.namespace, one.metadata.name, port.name)
        for one in services
        for port in one.spec.ports
        if port.protocol == "TCP" and on_host(one.spec.clusterIP, port.port) == url.address
    }
    return {
        (endpoint.targetRef.uid, on_host(endpoint.addresses[0], port.port))
        for one in slices
        for port in one.ports
        if (one.metadata.namespace, one.metadata.labels.get("kubernetes.io/service-name"), port.name) in ports
        for endpoint in one.endpoints
        if endpoint.conditions.serving and not endpoint.conditions.terminating
    }


class NewPodClient:
    """The client of one URL. ``backends`` returns the Ready pods of its Service."""

    def __init__(
        self, url: TargetUrl, urls: UrlClients, backends: Callable[[], set[_Backend]], recorder: Recorder, clock: Clock
    ) -> None:
        self._url, self._urls, self._backends, self._recorder, self._clock = url, urls, backends, recorder, clock
        self._listening = backends()

    async def request(self) -> None:
        """Wait as long as nodes need to learn of a pod, and send one request to each new pod."""
        new = self._backends() - self._listening
        await self._clock.sleep(_PAUSE_S)
        await asyncio.gather(*map(self._request, new))

    async def _request(self, backend: _Backend) -> None:
        recorder, call_ns, url = self._recorder, self._recorder.now_ns(), self._urls.names[self._url.url]
        why = await UrlUser(replace(self._url, address=backend[1]), None, self._clock, self._urls.timeout_s).failure()
        if not why or is_answer(why) or why.startswith("no answer"):  # the proxy hides none of these
            self._listening.add(backend)
        elif backend in self._backends():
            n, address = recorder.next_id(), "{}:{}".format(*backend[1])
            recorder.op(
                Op(n, f"{NEW}.{n}", "http", address, url, call_ns, recorder.now_ns(), "fail", error=why, part=NEW)
            )
