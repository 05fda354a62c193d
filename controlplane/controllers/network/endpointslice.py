"""The EndpointSlice controller. It keeps the slices of each Service in line with its pods; ``endpointslice_decide``
makes the decisions.

This controller also removes the endpoints of a Suspect node from load balancing. So when a node stops or resumes
serving, it immediately enqueues the Services of all pods on that node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import Final

from controlplane.base.event_loop.cooperative import run_cooperatively
from controlplane.client.interface import ApiError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.expectations import Expectations
from controlplane.controllers.gathering import Gathering, delay_for_size_s
from controlplane.controllers.indexes import BY_LABEL, BY_NODE, BY_SERVICE, label_key
from controlplane.controllers.network.endpointslice_decide import SERVICE_NAME, decide
from controlplane.controllers.workloads.pod_control import random_suffix
from controlplane.kube.objects import (
    node_has_bad_disk,
    node_is_ready,
    node_is_suspect,
    node_relays,
    pod_is_ready,
    queue_key,
    split_key,
)
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["EndpointSliceController"]

#: Index of Services by ``label_key()`` of the first label, in sort order, of their selector.
_BY_SELECTOR: Final = "selector"


def _a_selected_label(service: Service) -> Iterable[str]:
    """The index key of a Service. One label is enough to find it; the caller then checks the others."""
    first = min(service.spec.selector.items(), default=None)
    return () if first is None else (label_key(service.metadata.namespace, *first),)


def _takes_traffic(pod: Pod) -> bool:
    return pod_is_ready(pod) and not pod.metadata.HasField("deletionTimestamp")


class EndpointSliceController(Controller):
    name = "endpointslice"
    workers = 8

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._services = env.caches.of(Service)
        self._pods = env.caches.of(Pod)
        self._nodes = env.caches.of(Node)
        self._slices = env.caches.of(EndpointSlice)
        self._expectations = Expectations(env.clock)
        #: Service → the numbers of its pods and of its endpoints that stayed ready at the last reconcile.
        self._sizes: dict[str, tuple[int, int]] = {}
        self._gathering = Gathering(env.clock)
        self._services.add_index(_BY_SELECTOR, _a_selected_label)
        self._services.on_change(self._service_changed)
        self._pods.on_change(self._pod_changed)
        self._nodes.on_change(self._node_changed)
        self._slices.on_change(self._slice_changed)

    def keys(self) -> Iterable[str]:
        return [queue_key(s) for s in self._services.list()]

    def on_lead(self) -> None:
        self._expectations.clear()
        self._gathering.clear()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _service_changed(self, old: Service | None, new: Service | None) -> None:
        if new is not None:
            self.enqueue(queue_key(new))
        elif old is not None:
            self._expectations.forget(queue_key(old))
            self._sizes.pop(queue_key(old), None)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        # A pod without an address has no endpoint.
        before, after = (set(self._services_of(pod)) if pod and pod.status.podIP else set() for pod in (old, new))
        takes_traffic = new is not None and bool(after) and _takes_traffic(new)
        keeps_address = old is not None and new is not None and old.status.podIP == new.status.podIP
        for key in sorted(before | after):
            if key in before and not (key in after and takes_traffic and keeps_address):  # traffic may get lost
                self.enqueue(key, delay_for_size_s(self._sizes.get(key, (0, 0))[0]))
            else:
                self._gather(key)

    def _gather(self, key: str) -> None:
        if self.is_working and not self._gathering.is_waiting(key):
            self.enqueue(key, self._gathering.plan(key, *self._sizes.get(key, (0, 0))))

    def _services_of(self, pod: Pod) -> Iterator[str]:
        """The keys of the Services that select the pod."""
        namespace, labels = pod.metadata.namespace, pod.metadata.labels
        for name, value in labels.items():
            for service in self._services.by_index(_BY_SELECTOR, label_key(namespace, name, value)):
                if all(labels.get(k) == v for k, v in service.spec.selector.items()):
                    yield queue_key(service)

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        before = old is not None and (node_relays(old), node_is_ready(old), node_has_bad_disk(old))
        after = new is not None and (node_relays(new), node_is_ready(new), node_has_bad_disk(new))
        node = new if new is not None else old
        if before != after and node is not None:
            for pod in self._pods.by_index(BY_NODE, node.metadata.name):
                for key in self._services_of(pod):
                    self.pacing.end_rest(key)
                    self.enqueue(key)

    def _slice_changed(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        for slice_ in (old, new):
            name = slice_.metadata.labels.get(SERVICE_NAME) if slice_ is not None else None
            if slice_ is not None and name:
                key = f"{slice_.metadata.namespace}/{name}"
                self._expectations.creation_observed(key, slice_.metadata.name)
                if old is not None and new is not None:  # usually the write of the previous reconcile
                    self._gather(key)
                else:
                    self.enqueue(key)

    # -- reconciliation ----------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        self._gathering.begin(key)
        namespace, name = split_key(key)
        service = self._services.get(name, namespace)
        if service is None or service.metadata.HasField("deletionTimestamp"):
            return None  # the garbage collector deletes its slices, which have it as their owner
        seen = self._expectations.wait_s(key) is None
        slices = self._slices.by_index(BY_SERVICE, key)
        pods = self._selected(service)
        nodes = (self._nodes.get(pod.spec.nodeName) for pod in pods if _takes_traffic(pod))
        healthy = sum(map(node_relays, filter(None, nodes)))
        published = sum(one.conditions.ready for slice_ in slices for one in slice_.endpoints)
        self._sizes[key] = len(pods), min(published, healthy)
        parts = decide(service, pods, self._nodes.get, node_relays if healthy else _may_relay, slices)
        plan = await run_cooperatively(parts, self.env.clock)
        creations = plan.create if seen else ()
        for slice_ in creations:
            slice_.metadata.name = f"{service.metadata.name[:200]}-{random_suffix(self.env.rand.token(5))}"
            self._expectations.expect_creation(key, slice_.metadata.name)
        writes = [
            *(self._create(key, s) for s in creations),
            *(self.env.client.update(s) for s in plan.update),
            *(self.env.client.discard(EndpointSlice, s.metadata) for s in plan.delete),
        ]
        began_s = self.env.clock.monotonic()
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        if writes:
            self._gathering.note_write(self.env.clock.monotonic() - began_s)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        return self._expectations.wait_s(key)

    def _selected(self, service: Service) -> list[Pod]:
        """The pods that match the whole selector. The search starts with the label that the fewest pods have."""
        namespace, selector = service.metadata.namespace, dict(service.spec.selector)
        if not selector:
            return []
        found = min((self._pods.by_index(BY_LABEL, label_key(namespace, k, v)) for k, v in selector.items()), key=len)
        return [p for p in found if all(p.metadata.labels.get(k) == v for k, v in selector.items())]

    async def _create(self, key: str, slice_: EndpointSlice) -> None:
        try:
            await self.env.client.create(slice_)
        except ApiError as error:
            if not error.unknown_outcome:
                self._expectations.creation_observed(key, slice_.metadata.name)
            raise


def _may_relay(node: Node) -> bool:
    """A ready pod on a failed disk is better than none."""
    return node_relays(node) or (node_has_bad_disk(node) and not node_is_suspect(node))
