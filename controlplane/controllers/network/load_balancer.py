"""Write a movable address, or the addresses of nodes, into the status of LoadBalancer Services and Ingresses. A node
serves a Service or an Ingress only at the addresses that this controller has given it.

Services get addresses only in a cluster without a cloud provider. Addresses that another controller wrote into a
Service are never changed, so MetalLB or a separate cloud process can take a Service over.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_SERVICE
from controlplane.controllers.network.load_balancer_decide import (
    NodePlacement,
    PortClaim,
    balancer_address,
    host_ports_of,
    place,
    publish,
    service_status,
    supports_movable,
)
from controlplane.kube.ingresses import (
    HTTP_PORT,
    HTTPS_PORT,
    INGRESS_CLASSES,
    INGRESSES,
    MOVABLE_ANNOTATION,
    NODES_ANNOTATION,
    addresses_of,
    built_in_classes,
    class_of,
    serves_ingresses,
)
from controlplane.kube.load_balancers import ON_NODES, is_on_nodes, why_refused
from controlplane.kube.movable_addresses import NAMESPACE, SUPPORT_ANNOTATION, MovableAddresses
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.networking_v1_pb2 import Ingress
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["NodeLoadBalancer"]

#: The key for a decision about all objects. The other keys are ``Service:NAMESPACE/NAME`` and
#: ``Ingress:NAMESPACE/NAME``. They write one status each, so that a refused write delays no other object.
_PLAN: Final = "plan"
#: The key that writes the annotations of the IngressClasses.
_CLASSES: Final = "classes"
#: The time for those annotations to reach the nodes, before an Ingress needs them.
_ANNOTATED_S: Final = 1.0
#: Delay before a decision, so that changes that arrive together cause only one.
_GATHER_S: Final = 0.1
#: Foreign addresses in an Ingress are replaced only after this time, so that two controllers cannot write in a loop.
_FOREIGN_S: Final = 30.0
_ALL_INGRESSES: Final = "the Ingresses"
_INGRESS_PORTS: Final = frozenset({f"{HTTP_PORT}/TCP", f"{HTTPS_PORT}/TCP"})
_BY_HOST_PORT: Final = "host-port"
_BY_CLASS: Final = "class"
_BALANCED: Final = "balanced"
_BY_EXTERNAL_IP: Final = "external-ip"


class NodeLoadBalancer(Controller):
    """Give addresses to Ingresses and, if ``for_services`` is true, to LoadBalancer Services."""

    name = "node-load-balancer"

    def __init__(self, env: Environment, *, for_services: bool = True) -> None:
        super().__init__(env)
        self._for_services = for_services
        self._nodes = env.caches.of(Node)
        self._pods = env.caches.of(Pod)
        self._services = env.caches.of(Service)
        self._slices = env.caches.of(EndpointSlice)
        self._ingresses = env.caches.of(INGRESSES)
        self._classes = env.caches.of(INGRESS_CLASSES)
        self._namespaces = env.caches.of(Namespace)
        self.on_lead()
        self._pods.add_index(_BY_HOST_PORT, host_ports_of)
        self._services.add_index(_BALANCED, lambda one: [_BALANCED] if _is_balanced(one) else [])
        self._services.add_index(_BY_EXTERNAL_IP, lambda one: set(one.spec.externalIPs))
        self._ingresses.add_index(_BY_CLASS, lambda one: [class_of(one)])
        self._nodes.on_change(self._node_changed)
        self._pods.on_change(self._pod_changed)
        self._services.on_change(self._service_changed)
        self._slices.on_change(self._slice_changed)
        self._ingresses.on_change(self._ingress_changed)
        self._classes.on_change(lambda _old, _new: self._plan_soon())
        self._namespaces.on_change(self._namespace_changed)

    def keys(self) -> Iterable[str]:
        return [_PLAN]

    def on_lead(self) -> None:
        self._placements: dict[str, NodePlacement] = {}
        #: The keys of the Ingresses of the built-in classes, of those that have left these classes, and of those that
        #: have changed since the last decision.
        self._served: set[str] = set()
        self._released: set[str] = set()
        self._changed = {queue_key(one) for one in self._ingresses.list()}
        #: All addresses that Ingresses were given in this term.
        self._given: set[str] = set()
        #: By the UID of an object: the last problem that was recorded, and since when it has foreign addresses.
        self._problems: dict[str, str] = {}
        self._foreign_since_s: dict[str, float] = {}

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _plan_soon(self) -> None:
        self.enqueue(_PLAN, _GATHER_S)

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if self._placements and _role_of(old) != _role_of(new):
            self._plan_soon()

    def _namespace_changed(self, old: Namespace | None, new: Namespace | None) -> None:
        if any(one is not None and one.metadata.name == NAMESPACE for one in (old, new)):
            self._plan_soon()

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if self._placements and host_ports_of(old) != host_ports_of(new):
            self._plan_soon()

    def _service_changed(self, old: Service | None, new: Service | None) -> None:
        if old is not None and new is None:
            self._problems.pop(old.metadata.uid, None)
        if any(one is not None and (_is_balanced(one) or one.spec.externalIPs) for one in (old, new)):
            self._plan_soon()

    def _slice_changed(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        for meta in (one.metadata for one in (old, new) if one is not None and self._placements):
            service = self._services.get(meta.labels.get("kubernetes.io/service-name", ""), meta.namespace)
            if service is not None and service.spec.externalTrafficPolicy == "Local":
                self._plan_soon()

    def _ingress_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if old is not None and new is None:
            self._problems.pop(old.metadata.uid, None)
            self._foreign_since_s.pop(old.metadata.uid, None)
            self._changed.discard(queue_key(old))
        elif new is not None:
            self._changed.add(queue_key(new))
        self._plan_soon()

    # -- deciding ----------------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        kind, _, object_key = key.partition(":")
        try:
            if kind == "Ingress":
                return await self._write_ingress(object_key)
            if kind == "Service":
                await self._write_service(object_key)
            if kind == _CLASSES:
                await self._write_classes()
        except NotFoundError:
            return None  # the object was deleted, which causes a new decision
        return self._plan() if kind == _PLAN else None

    def _plan(self) -> float | None:
        if not (self._ingresses.resource_version and self._classes.resource_version):
            return _GATHER_S  # a term does not wait for these caches, but a Service must not get the Ingresses' ports
        before = self._placements.get(_ALL_INGRESSES)
        services = self._services.by_index(_BALANCED, _BALANCED)
        classes = built_in_classes(self._classes.list())
        ingresses = [one for name in classes for one in self._ingresses.by_index(_BY_CLASS, name)]
        claims = [self._claim_of(one) for one in services if self._is_ours(one) and not why_refused(one)]
        if ingresses:
            claims.append(self._claim_of_ingresses(ingresses))
        nodes = self._nodes.list() if claims else ()
        on_nodes = place(
            claims,
            {node.metadata.name: ip for node in nodes if (ip := balancer_address(node))},
            {port: self._pods.by_index(_BY_HOST_PORT, port) for claim in claims for port in claim.ports},
            self._placements,
        )
        pool = MovableAddresses.of(self._namespaces.get(NAMESPACE))
        taken = self._external_ports(pool)
        self._placements = publish(claims, on_nodes, self._placements, nodes, pool, taken)
        served = {queue_key(one) for one in ingresses}
        self._released = (self._released | self._served) - served
        changed, self._changed = self._changed | (served ^ self._served), set()
        self._served = served
        if (now := self._placements.get(_ALL_INGRESSES)) is not None and now != before:
            self._given.update(now.addresses, now.published)
            changed |= served
        if any(map(supports_movable, nodes)):
            self.enqueue(_CLASSES)
        for service in services:
            self.enqueue(f"Service:{queue_key(service)}")
        for key in changed:
            self.enqueue(f"Ingress:{key}")
        return None

    def _external_ports(self, pool: MovableAddresses) -> dict[tuple[str, str], str]:
        """Return the Services that name a movable address in ``externalIPs``, by address and port."""
        return {
            (ip, port): f"Service {queue_key(service)}"
            for ip in pool.ips
            for service in self._services.by_index(_BY_EXTERNAL_IP, ip)
            for port in _ports_of(service)
        }

    def _is_ours(self, service: Service) -> bool:
        spec = service.spec
        if not self._for_services or spec.type != "LoadBalancer" or spec.loadBalancerClass:
            return False
        return not service.status.loadBalancer.ingress or is_on_nodes(service)

    def _claim_of(self, service: Service) -> PortClaim:
        is_local = service.spec.externalTrafficPolicy == "Local"
        return PortClaim(
            f"Service {queue_key(service)}",
            _ports_of(service),
            is_served=is_on_nodes(service),
            created_s=service.metadata.creationTimestamp.seconds,
            nodes=frozenset(self._nodes_with_endpoints(service)) if is_local else None,
            lack="has an endpoint of the Service, which externalTrafficPolicy: Local requires",
            published=frozenset(one.ip for one in service.status.loadBalancer.ingress),
            requested=service.spec.loadBalancerIP,
            local_pods=_pods_of(service) if is_local else "",
        )

    def _nodes_with_endpoints(self, service: Service) -> Iterator[str]:
        for endpoint_slice in self._slices.by_index(BY_SERVICE, queue_key(service)):
            for endpoint in endpoint_slice.endpoints:
                conditions = endpoint.conditions
                if conditions.ready or conditions.serving or not conditions.HasField("ready"):
                    yield endpoint.nodeName

    def _claim_of_ingresses(self, ingresses: list[Unstructured]) -> PortClaim:
        return PortClaim(
            _ALL_INGRESSES,
            _INGRESS_PORTS,
            is_served=any(map(addresses_of, ingresses)),
            created_s=min(one.metadata.creationTimestamp.seconds for one in ingresses),
            nodes=frozenset(node.metadata.name for node in self._nodes.list() if serves_ingresses(node)),
            lack="has an agent that serves Ingresses",
            published=frozenset(ip for one in ingresses for ip in addresses_of(one)),
        )

    # -- writing -----------------------------------------------------------------------------------------------------

    async def _write_service(self, key: str) -> None:
        namespace, name = split_key(key)
        service = self._services.get(name, namespace)
        if service is None:
            return
        placement = self._placements.get(f"Service {key}") if self._is_ours(service) else None
        if self._is_ours(service) and (refusal := why_refused(service)):
            placement = NodePlacement((), "AccessNotEnforced", refusal)
        if placement is not None:
            self._record(service, "Warning", placement.reason, placement.message)
        elif self._for_services and service.spec.loadBalancerClass and not service.status.loadBalancer.ingress:
            why = f"waiting for the controller of the loadBalancerClass {service.spec.loadBalancerClass}"
            self._record(service, "Normal", "OtherLoadBalancerClass", f"{why}; nodes serve Services without a class")
        status = service_status(service, placement, self.env.clock.wall_ms() // 1000)
        if status != service.status:
            await self.env.client.update_status(Service(metadata=service.metadata, spec=service.spec, status=status))
            if placement is not None and placement.published and not is_on_nodes(service):
                self.env.events.event(service, "Normal", "EnsuredLoadBalancer", "Ensured load balancer")

    async def _write_ingress(self, key: str) -> float | None:
        namespace, name = split_key(key)
        ingress = self._ingresses.get(name, namespace)
        if ingress is not None and key in self._served:
            placement = self._placements[_ALL_INGRESSES]
            self._record(Ingress(metadata=ingress.metadata), "Warning", placement.reason, placement.message)
            if (wait_s := self._wait_s(ingress)) > 0:
                return wait_s
            if placement.published != placement.addresses and self._outdated_classes(placement):
                return _ANNOTATED_S  # without the annotations, a node that the status leaves out would stop serving
            await self._write_addresses(ingress, placement.published)
        elif ingress is not None and key in self._released:
            if self._given.intersection(addresses_of(ingress)):
                await self._write_addresses(ingress, ())
        elif ingress is not None and not addresses_of(ingress) and self._classes.get(class_of(ingress)) is None:
            wanted = class_of(ingress)
            why = f"the IngressClass {wanted} does not exist" if wanted else "the Ingress has no class"
            hint = "set ingressClassName to one of `kubectl get ingressclasses`"
            self._record(Ingress(metadata=ingress.metadata), "Normal", "NoIngressClass", f"{why}; {hint}")
        self._released.discard(key)
        return None

    async def _write_classes(self) -> None:
        if (placement := self._placements.get(_ALL_INGRESSES)) is not None:
            annotations = {key: value or None for key, value in _annotations_for(placement).items()}
            for name in self._outdated_classes(placement):
                await self.env.client.patch(INGRESS_CLASSES, name, {"metadata": {"annotations": annotations}})

    def _outdated_classes(self, placement: NodePlacement) -> list[str]:
        wanted = _annotations_for(placement).items()
        ours = (one for name in built_in_classes(self._classes.list()) if (one := self._classes.get(name)))
        return [one.metadata.name for one in ours if any(one.metadata.annotations.get(k, "") != v for k, v in wanted)]

    def _wait_s(self, ingress: Unstructured) -> float:
        """Return for how much longer the foreign addresses of an Ingress stay."""
        uid, addresses, now_s = ingress.metadata.uid, addresses_of(ingress), self.env.clock.monotonic()
        if not addresses or self._given.intersection(addresses):
            self._foreign_since_s.pop(uid, None)
            return 0.0
        return self._foreign_since_s.setdefault(uid, now_s) + _FOREIGN_S - now_s

    async def _write_addresses(self, ingress: Unstructured, addresses: tuple[str, ...]) -> None:
        if tuple(addresses_of(ingress)) == addresses:
            return
        meta = ingress.metadata
        patch = {
            "metadata": {"resourceVersion": meta.resourceVersion},
            "status": {"loadBalancer": {"ingress": [{"ip": ip} for ip in addresses] or None}},
        }
        await self.env.client.patch(INGRESSES, meta.name, patch, namespace=meta.namespace, subresource="status")

    def _record(self, obj: Service | Ingress, event_type: str, reason: str, problem: str) -> None:
        """Record an Event if the object has a problem, and it is not the same as before."""
        if problem and self._problems.get(obj.metadata.uid) != problem:
            self.env.events.event(obj, event_type, reason, problem)
        self._problems[obj.metadata.uid] = problem


def _is_balanced(service: Service) -> bool:
    """Whether a Service needs addresses, or has had those of nodes."""
    return service.spec.type == "LoadBalancer" or any(one.type == ON_NODES for one in service.status.conditions)


def _ports_of(service: Service) -> frozenset[str]:
    return frozenset(f"{port.port}/{port.protocol or 'TCP'}" for port in service.spec.ports)


def _pods_of(service: Service) -> str:
    """Return a text that is equal for Services with the same pods."""
    return f"{service.metadata.namespace} {sorted(service.spec.selector.items()) or service.metadata.name}"


def _annotations_for(placement: NodePlacement) -> dict[str, str]:
    return {NODES_ANNOTATION: ",".join(placement.addresses), MOVABLE_ANNOTATION: placement.movable}


def _role_of(node: Node | None) -> tuple[object, ...]:
    """The facts about a node that decisions depend on."""
    if node is None:
        return ()
    networks = node.metadata.annotations.get(SUPPORT_ANNOTATION)
    return balancer_address(node), serves_ingresses(node), networks, node.spec.unschedulable
