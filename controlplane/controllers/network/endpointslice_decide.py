"""Decide which EndpointSlices of a Service to write, from the Service, its pods and the nodes. All functions are pure.

This module selects the pods that are endpoints, sets their conditions, resolves named target ports, and distributes the
endpoints over slices with few changes.

An endpoint is ``ready`` only while its pod is ready and not terminating, and its node serves (neither Suspect nor
NotReady). But a Service that has no other endpoints keeps those on Suspect nodes: such a node is often only slow, and
without endpoints every connection fails. A slice has at most ENDPOINTS_PER_SLICE endpoints. Slices with another manager
are never changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from controlplane.base.event_loop.cooperative import Parts
from controlplane.controllers.ownership import controller_reference
from controlplane.kube.names import check_label_key
from controlplane.kube.objects import node_is_ready, pod_is_finished, pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service, ServicePort
from controlplane.pb.k8s.discovery_v1_pb2 import Endpoint, EndpointPort, EndpointSlice

__all__ = [
    "ENDPOINTS_PER_SLICE",
    "HEADLESS",
    "MANAGED_BY",
    "MANAGER",
    "SERVICE_NAME",
    "SlicePlan",
    "decide",
    "is_managed",
    "wants_slices",
]

#: A pod may report these addresses, but the API would refuse the whole slice for one of them.
_NO_ENDPOINTS = ("0.0.0.0", "169.254.", "224.0.0.")
ENDPOINTS_PER_SLICE = 100

SERVICE_NAME = "kubernetes.io/service-name"
MANAGED_BY = "endpointslice.kubernetes.io/managed-by"
MANAGER = "endpointslice-controller.k8s.io"
HEADLESS = "service.kubernetes.io/headless"
ZONE = "topology.kubernetes.io/zone"
#: Values of ``trafficDistribution`` that prefer endpoints in the client's zone.
_NEAR = frozenset({"PreferClose", "PreferSameZone", "PreferSameNode"})

#: The ports of a slice as a hashable, sortable value.
_Ports = tuple[tuple[str, str, int, str], ...]


@dataclass(frozen=True, slots=True)
class SlicePlan:
    """Slices to create, to update and to delete. New slices have only ``generateName``; updates have the resource
    version that was read."""

    create: tuple[EndpointSlice, ...] = field(default=())
    update: tuple[EndpointSlice, ...] = field(default=())
    delete: tuple[EndpointSlice, ...] = field(default=())

    @property
    def empty(self) -> bool:
        return not (self.create or self.update or self.delete)


def wants_slices(service: Service) -> bool:
    """Whether this controller creates slices for the Service. It does if the Service has a selector and is not of type
    ExternalName."""
    return bool(service.spec.selector) and service.spec.type != "ExternalName"


def is_managed(slice_: EndpointSlice) -> bool:
    """Whether this controller manages the slice."""
    return slice_.metadata.labels.get(MANAGED_BY) == MANAGER


def decide(
    service: Service,
    pods: Iterable[Pod],
    node_of: Callable[[str], Node | None],
    serves: Callable[[Node], bool],
    slices: Sequence[EndpointSlice],
) -> Parts[SlicePlan]:
    """Decide how to adapt the managed slices of the Service to its pods. Yields for each pod, so that other tasks can
    run.

    Args:
        service: the stored Service, which is not being deleted.
        pods: the pods of its namespace that its selector matches.
        node_of: returns the Node with a name, or None if it does not exist.
        serves: whether traffic may go to a node.
        slices: every slice labelled with the Service's name.
    """
    ours = sorted((s for s in slices if is_managed(s)), key=lambda s: s.metadata.name)
    if not wants_slices(service):
        return SlicePlan(delete=tuple(ours))
    ordered = sorted(pods, key=lambda p: (p.metadata.name, p.metadata.uid))
    wanted = yield from _endpoints(service, ordered, node_of, serves)
    conditions = (one.conditions for endpoints in wanted.values() for one in endpoints.values())
    if not any(one.ready or one.serving for one in conditions):
        wanted = yield from _endpoints(service, ordered, node_of, node_is_ready)
    if not wanted:
        wanted[_ports(service, None)] = {}  # an empty slice means "no endpoints"; no slice means "not reconciled yet"
    create: list[EndpointSlice] = []
    update: list[EndpointSlice] = []
    delete: list[EndpointSlice] = []
    by_ports: dict[_Ports, list[EndpointSlice]] = {}
    for slice_ in ours:
        by_ports.setdefault(_ports_of(slice_), []).append(slice_)
    for ports, present in by_ports.items():
        if ports not in wanted:
            delete.extend(present)
    for ports, endpoints in wanted.items():
        _pack(service, ports, endpoints, by_ports.get(ports, []), create, update, delete)
    return SlicePlan(tuple(create), tuple(update), tuple(delete))


def _endpoints(
    service: Service, pods: Iterable[Pod], node_of: Callable[[str], Node | None], serves: Callable[[Node], bool]
) -> Parts[dict[_Ports, dict[str, Endpoint]]]:
    """The endpoints of the pods, by their ports and then by the pod's UID."""
    found: dict[_Ports, dict[str, Endpoint]] = {}
    for pod in pods:
        yield
        endpoint = _endpoint(service, pod, node_of, serves)
        if endpoint is not None:
            found.setdefault(_ports(service, pod), {})[pod.metadata.uid] = endpoint
    return found


def _endpoint(
    service: Service, pod: Pod, node_of: Callable[[str], Node | None], serves: Callable[[Node], bool]
) -> Endpoint | None:
    """The endpoint for a pod, or None if the pod has no usable IPv4 address or is finished."""
    address = next((ip for ip in (pod.status.podIP, *(one.ip for one in pod.status.podIPs)) if ":" not in ip), "")
    if not address or address.startswith(_NO_ENDPOINTS) or not pod.spec.nodeName or pod_is_finished(pod):
        return None
    node = node_of(pod.spec.nodeName)
    reachable = node is not None and serves(node)
    serving = pod_is_ready(pod) and reachable
    terminating = pod.metadata.HasField("deletionTimestamp")
    ready = reachable if service.spec.publishNotReadyAddresses else serving and not terminating
    endpoint = Endpoint(addresses=[address], nodeName=pod.spec.nodeName)
    endpoint.conditions.ready = ready
    endpoint.conditions.serving = serving
    endpoint.conditions.terminating = terminating
    endpoint.targetRef.kind = "Pod"
    endpoint.targetRef.namespace = pod.metadata.namespace
    endpoint.targetRef.name = pod.metadata.name
    endpoint.targetRef.uid = pod.metadata.uid
    if pod.spec.hostname and pod.spec.subdomain == service.metadata.name:
        endpoint.hostname = pod.spec.hostname
    if node is not None and ZONE in node.metadata.labels:
        endpoint.zone = node.metadata.labels[ZONE]
    if ready:
        _hint(endpoint, service.spec.trafficDistribution)
    return endpoint


def _hint(endpoint: Endpoint, distribution: str) -> None:
    """Set the topology hints: the zone and the node whose clients should prefer this endpoint."""
    if distribution in _NEAR and endpoint.zone:
        endpoint.hints.forZones.add(name=endpoint.zone)
    if distribution == "PreferSameNode":
        endpoint.hints.forNodes.add(name=endpoint.nodeName)


def _ports(service: Service, pod: Pod | None) -> _Ports:
    """The ports of the Service on this pod. A named target port is looked up in the pod's containers; a pod without a
    port of that name does not serve it."""
    found: list[tuple[str, str, int, str]] = []
    for port in service.spec.ports:
        number = _target_port(port, pod)
        if number is not None:
            # Earlier releases stored any appProtocol. The API would refuse a slice with an invalid one.
            application = port.appProtocol if port.appProtocol and not check_label_key(port.appProtocol) else ""
            found.append((port.name, port.protocol or "TCP", number, application))
    return tuple(found)


def _target_port(port: ServicePort, pod: Pod | None) -> int | None:
    target = port.targetPort
    if target.strVal:
        if pod is None:
            return None
        sidecars = (one for one in pod.spec.initContainers if one.restartPolicy == "Always")
        return next(
            (
                p.containerPort
                for container in (*pod.spec.containers, *sidecars)
                for p in container.ports
                if p.name == target.strVal and (p.protocol or "TCP") == (port.protocol or "TCP")
            ),
            None,
        )
    return target.intVal or port.port


def _ports_of(slice_: EndpointSlice) -> _Ports:
    return tuple((p.name, p.protocol, p.port, p.appProtocol) for p in slice_.ports)


def _pack(
    service: Service,
    ports: _Ports,
    endpoints: dict[str, Endpoint],
    present: Sequence[EndpointSlice],
    create: list[EndpointSlice],
    update: list[EndpointSlice],
    delete: list[EndpointSlice],
) -> None:
    """Distribute the endpoints over slices. Endpoints stay in their present slice. New endpoints fill up existing
    slices, the fullest first, and then go to new slices."""
    homeless = dict(endpoints)
    kept: list[tuple[EndpointSlice, list[Endpoint]]] = []
    for slice_ in present:
        stay = [homeless.pop(e.targetRef.uid) for e in slice_.endpoints if e.targetRef.uid in homeless]
        kept.append((slice_, stay[:ENDPOINTS_PER_SLICE]))
    waiting = list(homeless.values())
    for _, stay in sorted(kept, key=lambda k: -len(k[1])):
        room = ENDPOINTS_PER_SLICE - len(stay)
        stay.extend(waiting[:room])
        del waiting[:room]
    for i, (slice_, stay) in enumerate(kept):
        last = i == len(kept) - 1 and not endpoints
        if not stay and not last:
            delete.append(slice_)
            continue
        new = _slice(service, ports, stay)
        if list(slice_.endpoints) != stay or dict(slice_.metadata.labels) != dict(new.metadata.labels):
            changed = EndpointSlice()
            changed.CopyFrom(slice_)
            del changed.endpoints[:]
            changed.endpoints.extend(stay)
            changed.metadata.labels.clear()
            changed.metadata.labels.update(new.metadata.labels)
            update.append(changed)
    while waiting or not (kept or _has(create, ports)):
        create.append(_slice(service, ports, waiting[:ENDPOINTS_PER_SLICE]))
        del waiting[:ENDPOINTS_PER_SLICE]


def _has(create: Sequence[EndpointSlice], ports: _Ports) -> bool:
    """Whether a slice with these ports is already in the list of slices to create."""
    return any(_ports_of(s) == ports for s in create)


def _slice(service: Service, ports: _Ports, endpoints: Sequence[Endpoint]) -> EndpointSlice:
    slice_ = EndpointSlice(addressType="IPv4")
    slice_.metadata.generateName = f"{service.metadata.name}-"
    slice_.metadata.namespace = service.metadata.namespace
    slice_.metadata.labels.update(
        {k: v for k, v in service.metadata.labels.items() if k not in (SERVICE_NAME, MANAGED_BY, HEADLESS)}
    )
    slice_.metadata.labels[SERVICE_NAME] = service.metadata.name
    slice_.metadata.labels[MANAGED_BY] = MANAGER
    if service.spec.clusterIP == "None":
        slice_.metadata.labels[HEADLESS] = ""
    slice_.metadata.ownerReferences.append(controller_reference(service))
    slice_.endpoints.extend(endpoints)
    for name, protocol, port, app_protocol in ports:
        added = EndpointPort(name=name, protocol=protocol, port=port)
        if app_protocol:
            added.appProtocol = app_protocol
        slice_.ports.append(added)
    return slice_
