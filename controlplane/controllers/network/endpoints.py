"""The Endpoints controller. It copies the EndpointSlices of each Service into its Endpoints object;
``endpoints_decide`` converts them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_SERVICE
from controlplane.controllers.network.endpoints_decide import subsets_of
from controlplane.controllers.network.endpointslice_decide import HEADLESS, SERVICE_NAME, is_managed, wants_slices
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.encoding.presence import same
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import Endpoints, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["EndpointsController"]

_ROW: Final[Any] = info_of(Endpoints).as_type
_MANAGED_BY: Final = "endpoints.kubernetes.io/managed-by"
_MANAGER: Final = "endpoint-controller"
#: Delay before a reconcile, so that slices that change in quick succession, as in a rollout, are handled together.
_GATHER_S: Final = 0.2


class EndpointsController(Controller):
    name = "endpoints"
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
        return {*(queue_key(service) for service in self._services.list()), *self._endpoints.all_keys()}

    def _changed(self, old: Service | Unstructured | None, new: Service | Unstructured | None) -> None:
        if (now := new if new is not None else old) is not None:
            self.enqueue(queue_key(now))

    def _slice_changed(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        slice_ = new if new is not None else old
        if slice_ is not None and is_managed(slice_):
            self.enqueue(f"{slice_.metadata.namespace}/{slice_.metadata.labels.get(SERVICE_NAME)}", _GATHER_S)

    async def reconcile(self, key: str) -> float | None:
        namespace, name = split_key(key)
        service = self._services.get(name, namespace)
        stored = self._endpoints.get(key)
        if service is None or service.metadata.HasField("deletionTimestamp"):
            if stored is not None and stored.metadata.labels.get(_MANAGED_BY) == _MANAGER:
                await self.env.client.discard(_ROW, stored.metadata)
            return None
        slices = [one for one in self._slices.by_index(BY_SERVICE, key) if is_managed(one)]
        # Skip Services whose Endpoints are written by users, and Services whose first slice does not exist yet.
        if not wants_slices(service) or not slices:
            return None
        wanted = Endpoints(subsets=subsets_of(slices))
        if stored is not None:
            wanted.metadata.CopyFrom(stored.metadata)
        wanted.metadata.name, wanted.metadata.namespace = name, namespace
        wanted.metadata.labels.clear()
        wanted.metadata.labels.update({**service.metadata.labels, _MANAGED_BY: _MANAGER})
        if service.spec.clusterIP == "None":
            wanted.metadata.labels[HEADLESS] = ""
        if stored is None:
            await self.env.client.create(as_unstructured(wanted, "v1"))
        elif not same(wanted, stored):
            await self.env.client.update(as_unstructured(wanted, "v1"))
        return None
