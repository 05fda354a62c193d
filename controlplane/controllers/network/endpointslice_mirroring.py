"""Create EndpointSlices from Endpoints that users or programs write themselves. ``endpoints_decide`` converts them.

A Service without a selector routes to the addresses in its Endpoints. Examples are a database outside the cluster, or
the leader that a program such as Patroni has elected.
"""

from __future__ import annotations

from collections.abc import Iterable

from controlplane.client.interface import AlreadyExistsError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_SERVICE
from controlplane.controllers.network.endpoints_decide import MIRROR, is_mirrored, mirror
from controlplane.controllers.network.endpointslice_decide import MANAGED_BY, SERVICE_NAME
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import Endpoints, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["EndpointSliceMirroring"]


class EndpointSliceMirroring(Controller):
    name = "endpointslicemirroring"
    workers = 4

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._services = env.caches.of(Service)
        self._slices = env.caches.of(EndpointSlice)
        self._endpoints = WorkloadObjects(env, Endpoints, lambda _endpoints: None)
        self._services.on_change(self._changed)
        self._slices.on_change(self._slice_changed)
        self._endpoints.cache.on_change(self._changed)

    def keys(self) -> Iterable[str]:
        mirrored = (self._service_of(one) for one in self._slices.list() if _is_ours(one))
        return {*self._endpoints.all_keys(), *mirrored}

    def _changed(self, old: Service | Unstructured | None, new: Service | Unstructured | None) -> None:
        if (now := new if new is not None else old) is not None:
            self.enqueue(queue_key(now))

    def _slice_changed(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        slice_ = new if new is not None else old
        if slice_ is not None and _is_ours(slice_):
            self.enqueue(self._service_of(slice_))

    @staticmethod
    def _service_of(slice_: EndpointSlice) -> str:
        return f"{slice_.metadata.namespace}/{slice_.metadata.labels.get(SERVICE_NAME)}"

    async def reconcile(self, key: str) -> float | None:
        stored = {one.metadata.name: one for one in self._slices.by_index(BY_SERVICE, key) if _is_ours(one)}
        for name, slice_ in self._wanted(key).items():
            old = stored.pop(name, None)
            if old is None:
                await self._create(slice_)
            elif (list(old.endpoints), dict(old.metadata.labels)) != (
                list(slice_.endpoints),
                dict(slice_.metadata.labels),
            ):
                slice_.metadata.resourceVersion = old.metadata.resourceVersion
                await self.env.client.update(slice_)
        for old in stored.values():
            await self.env.client.discard(EndpointSlice, old.metadata)
        return None

    def _wanted(self, key: str) -> dict[str, EndpointSlice]:
        namespace, name = split_key(key)
        service = self._services.get(name, namespace)
        if service is None or service.spec.selector or service.metadata.HasField("deletionTimestamp"):
            return {}
        endpoints = self._endpoints.get(key)
        if endpoints is None or endpoints.metadata.HasField("deletionTimestamp") or not is_mirrored(endpoints):
            return {}
        try:
            return mirror(endpoints)
        except ValueError as error:
            self.env.events.event(endpoints, "Warning", "FailedToUpdateEndpointSlices", str(error))
            return {}

    async def _create(self, slice_: EndpointSlice) -> None:
        try:
            await self.env.client.create(slice_)
        except AlreadyExistsError:
            return  # the cache is behind; its next event causes another reconcile


def _is_ours(slice_: EndpointSlice) -> bool:
    return slice_.metadata.labels.get(MANAGED_BY) == MIRROR
