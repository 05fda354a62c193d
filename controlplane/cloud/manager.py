"""The controllers that connect a cluster with its cloud: for nodes, Services, routes and node groups.

- A Node gets its provider id and the labels for its zone, region and instance type. Then the taint of uninitialized
  nodes is removed.
- A Node is deleted if it is not ready and the cloud reports that its instance no longer exists. Nodes without a
  provider id of this cloud are never deleted, because the cloud does not know them. Neither are new Nodes, which the
  cloud may not list yet.
- A Service of type LoadBalancer without a load balancer class gets an address in its status.
- If the provider supports routes, each node gets a route to its pods (``routes``).
- If the provider supports node groups, they are scaled with the demand of the pods (``scaler``).

Like all controllers, these are level-triggered: a reconcile compares the current state with the desired state and does
not depend on the event that caused it. Changes in the cloud cause no events, so everything that depends only on the
cloud is checked every few seconds. Each node, route and Service fails separately, with an Event and its own back-off.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.client.caches import Caches, EventSink
from controlplane.client.fenced import NotLeadingError
from controlplane.client.interface import ApiError, NotFoundError, UnavailableError
from controlplane.client.workqueue import WorkQueue
from controlplane.cloud import node_marks
from controlplane.cloud.client import CloudClient
from controlplane.cloud.machines import NewMachines, describe_failure
from controlplane.cloud.provider import CALL_S, RETRY_S_MAX, CloudProvider
from controlplane.cloud.routes import RouteKeeper
from controlplane.cloud.scaler import GroupScaler, ScalerCaches, give_back_all
from controlplane.cloud.status import CloudStatus
from controlplane.controllers.cluster_time import ClusterTime
from controlplane.kube.objects import node_is_ready, queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import Node, Service

__all__ = ["CloudControllers"]

log = logging.getLogger("quarterdeck.cloud")

#: Interval between checks of the instance of a silent or new node.
_LOOK_S: Final = 5.0
#: Initial delay before a failed request to the cloud is retried. The delay doubles with each failure.
_RETRY_S: Final = 1.0
#: Maximum number of concurrent requests about nodes. Services are processed one at a time.
_NODES_AT_ONCE: Final = 8
#: Special keys in the queue of nodes. No node can have such a name.
_ROUTES: Final = "routes/"
_GROUPS: Final = "groups/"
_UNINITIALIZED: Final = "node.cloudprovider.kubernetes.io/uninitialized"
_NOT_BALANCED: Final = "node.kubernetes.io/exclude-from-external-load-balancers"
_FINALIZER: Final = "service.kubernetes.io/load-balancer-cleanup"


class CloudControllers:
    """The cloud controllers of a cluster.

    Args:
        provider: creates the provider. It is called for each :meth:`run`.
        client, caches, events: the API client, the shared informers (which the caller runs), and the recorder for
            Events.
        scales: False ignores the provider's node groups. The controllers then read only Nodes and Services.
        time: measures the limits that count from stored timestamps. None: a time that is not stored.
    """

    def __init__(
        self,
        provider: Callable[[], CloudProvider],
        client: CloudClient,
        caches: Caches,
        *,
        events: EventSink,
        clock: Clock,
        scales: bool = True,
        time: ClusterTime | None = None,
    ) -> None:
        self._make = provider
        self._client = client
        self._events = events
        self._clock = clock
        self._time = time or ClusterTime(clock)
        self._nodes = caches.of(Node)
        self._services = caches.of(Service)
        self._scaler_caches = ScalerCaches(caches) if scales else None
        self._at_work = False
        self._forget()
        self._nodes.on_change(self._node_changed)
        self._services.on_change(self._service_changed)

    async def run(self) -> None:
        """Run the controllers until cancelled. The caches must be filled before. If the provider cannot be created, its
        exception is raised."""
        status = CloudStatus(self._client, self._events)
        try:
            provider = self._make()
        except Exception as error:
            await status.report(describe_failure(error))
            await give_back_all(self._nodes.list(), "the cloud provider cannot start", self._client, self._events)
            raise
        groups, caches = provider.node_groups, self._scaler_caches
        scaler = None
        if groups is not None and caches is not None:
            machines = NewMachines(groups, status, self._clock, self._time, provider.listed_within_s)
            scaler = GroupScaler(
                groups, machines, self._client, caches, status, events=self._events, clock=self._clock, time=self._time
            )
        routes = None
        if provider.routes is not None:
            routes = RouteKeeper(provider.routes, self._nodes, status, events=self._events, clock=self._clock)

        async def work(key: str) -> float | None:
            if key == _ROUTES and routes is not None:
                return await routes.reconcile()
            if key != _GROUPS:
                return await self._node(provider, key)
            if scaler is not None:
                return await scaler.scan()
            await give_back_all(self._nodes.list(), "the cloud provider has no groups", self._client, self._events)
            await status.report("")
            return None

        self._forget()
        self._at_work = True
        try:
            for node in self._nodes.list():
                self._node_keys.add(queue_key(node))
            # Start with the Services that have an address, so that a provider learns which addresses are taken.
            for service in sorted(self._services.list(), key=lambda one: not one.status.loadBalancer.ingress):
                if _concerns_balancers(service):
                    self._service_keys.add(queue_key(service))
            if routes is not None:
                self._node_keys.add(_ROUTES)
            if caches is not None:
                self._node_keys.add(_GROUPS)
            async with TaskGroup() as group:
                group.create_task(self._node_keys.run_workers(work, _NODES_AT_ONCE))
                group.create_task(self._service_keys.run_workers(lambda key: self._service(provider, key), 1))
        finally:
            self._at_work = False

    def _forget(self) -> None:
        """Discard the state of an earlier term. Otherwise keys that were waiting then would be processed before the
        Services that have an address."""
        delays = {"base_delay_s": _RETRY_S, "max_delay_s": RETRY_S_MAX}
        self._node_keys = WorkQueue[str]("cloud-nodes", self._clock, **delays)
        self._service_keys = WorkQueue[str]("cloud-services", self._clock, **delays)
        #: uid → deleted Service whose load balancer may still exist.
        self._gone: dict[str, Service] = {}

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if not self._at_work:
            return
        # Ignore other changes. Nodes change often, and a cloud may limit the number of requests.
        if new is not None and (old is None or _asked_about(old) != _asked_about(new)):
            self._node_keys.add(queue_key(new))
        if _is_balanced(old) != _is_balanced(new):
            for service in self._services.list():
                if service.spec.type == "LoadBalancer":
                    self._service_keys.add(queue_key(service))

    def _service_changed(self, old: Service | None, new: Service | None) -> None:
        if not self._at_work:
            return
        for one in (old, new):
            if one is not None and _concerns_balancers(one):
                self._service_keys.add(queue_key(one))
        # After an interrupted watch, a Service that was deleted and created again appears as a change.
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid) and _concerns_balancers(old):
            self._gone[old.metadata.uid] = old

    # -- nodes -------------------------------------------------------------------------------------------------------

    async def _node(self, provider: CloudProvider, key: str) -> float | None:
        node = self._nodes.get(key)
        if node is None:
            return None
        try:
            async with asyncio.timeout(CALL_S):
                instance = await provider.instance(node)
        except Exception as error:
            why = describe_failure(error)
            log.warning("event=instance_unknown node=%s reason=%s", key, why)
            self._events.event(node, "Warning", "FailedToGetInstance", f"Could not find the node's machine: {why}")
            raise UnavailableError(Code.UNAVAILABLE, why) from error
        if instance is None:
            return await self._lose(provider, node)
        changed = _copy(node)
        labels = {
            "topology.kubernetes.io/zone": instance.zone,
            "topology.kubernetes.io/region": instance.region,
            "node.kubernetes.io/instance-type": instance.type,
        }
        for name, value in labels.items():
            if value and name not in changed.metadata.labels:
                changed.metadata.labels[name] = value
        changed.spec.providerID = changed.spec.providerID or instance.provider_id
        taints = [taint for taint in changed.spec.taints if taint.key != _UNINITIALIZED]
        del changed.spec.taints[:]
        changed.spec.taints.extend(taints)
        if changed != node:
            await self._client.update(changed)
        return None if node_is_ready(node) else _LOOK_S

    async def _lose(self, provider: CloudProvider, node: Node) -> float | None:
        """Handle a node for which the cloud has no instance."""
        name = node.metadata.name
        age_s = self._time.age_s(node.metadata.creationTimestamp.seconds)
        if age_s < provider.listed_within_s and node_marks.removal_requested_at_s(node) is None:
            return _LOOK_S  # the cloud may not list the new machine yet
        if not node.spec.providerID.startswith(f"{provider.name}://"):
            return None
        if node_is_ready(node):
            return _LOOK_S  # a node that sends heartbeats exists, whatever the cloud reports
        try:
            # Delete the node only if it has not changed since the request to the cloud, because it may have returned.
            version = node.metadata.resourceVersion
            await self._client.delete(Node, name, uid=node.metadata.uid, resource_version=version)
        except NotFoundError:
            log.debug("event=node_gone_already node=%s", name)
            return None
        log.info("event=instance_gone node=%s provider_id=%s", name, node.spec.providerID)
        why = f"Deleting node {name} because it does not exist in the cloud provider"
        self._events.event(node, "Normal", "DeletingNode", why)
        return None

    # -- Services ----------------------------------------------------------------------------------------------------

    async def _service(self, provider: CloudProvider, key: str) -> float | None:
        balancers = provider.load_balancers
        namespace, name = split_key(key)
        service = self._services.get(name, namespace)
        if balancers is None:
            self._gone.clear()
            if service is not None and _concerns_balancers(service) and not service.status.loadBalancer.ingress:
                why = f"the cloud provider {provider.name} has no load balancers; use the Service's node ports"
                self._events.event(service, "Warning", "NoLoadBalancers", why)
            return None
        try:
            async with asyncio.timeout(CALL_S):
                for gone in [one for one in self._gone.values() if queue_key(one) == key]:
                    await balancers.remove(gone)
                    del self._gone[gone.metadata.uid]
                if service is None or service.spec.loadBalancerClass:
                    return None  # another controller handles Services with a class
                if service.spec.type != "LoadBalancer" or service.metadata.HasField("deletionTimestamp"):
                    await balancers.remove(service)
                    await self._settle(service, [], keeps=False)
                    return None
                if balancers.keeps and _FINALIZER not in service.metadata.finalizers:
                    marked = _copy(service)
                    marked.metadata.finalizers.append(_FINALIZER)
                    service = await self._client.update(marked)
                ingress = await balancers.ensure(service, [node for node in self._nodes.list() if _is_balanced(node)])
        except ApiError, NotLeadingError:
            raise
        except Exception as error:
            why = describe_failure(error)
            if service is not None:
                said = f"Error syncing load balancer: {why}"
                self._events.event(service, "Warning", "SyncLoadBalancerFailed", said)
            raise UnavailableError(Code.UNAVAILABLE, why) from error
        if await self._settle(service, ingress, keeps=balancers.keeps):
            self._events.event(service, "Normal", "EnsuredLoadBalancer", "Ensured load balancer")
        return None

    async def _settle(self, service: Service, ingress: Sequence[Any], *, keeps: bool) -> bool:
        """Write the address into the status of the Service. Returns whether the status changed."""
        changed = _copy(service)
        del changed.status.loadBalancer.ingress[:]
        changed.status.loadBalancer.ingress.extend(ingress)
        different = changed.status.loadBalancer != service.status.loadBalancer
        if different:
            stored = await self._client.update_status(changed)
            changed.metadata.resourceVersion = stored.metadata.resourceVersion
        if not keeps and _FINALIZER in service.metadata.finalizers:
            changed.metadata.finalizers.remove(_FINALIZER)
            await self._client.update(changed)
        return different


def _concerns_balancers(service: Service) -> bool:
    """Whether the Service needs a load balancer or may still have one. Services with a load balancer class belong to
    another controller."""
    if service.spec.loadBalancerClass:
        return False
    mark = _FINALIZER in service.metadata.finalizers
    return service.spec.type == "LoadBalancer" or bool(service.status.loadBalancer.ingress) or mark


def _asked_about(node: Node) -> tuple[object, ...]:
    """The fields of a node that are relevant for the cloud."""
    return node_is_ready(node), node.spec.providerID, dict(node.metadata.labels), node.metadata.uid


def _is_balanced(node: Node | None) -> bool:
    """Whether load balancers may send traffic to the node. They leave a node as soon as its drain begins."""
    if node is None or node_marks.closed_at_s(node) is not None:
        return False
    return node_is_ready(node) and _NOT_BALANCED not in node.metadata.labels


def _copy[T: (Node, Service)](obj: T) -> T:
    copy = type(obj)()
    copy.CopyFrom(obj)
    return copy
