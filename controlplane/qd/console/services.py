"""The rows of Services. The ``targets`` of a row are the endpoints that can serve."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from controlplane.diagnosis.workload import natural
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import Endpoint, EndpointSlice
from controlplane.qd.console.controllers import Server, wanted_pods
from controlplane.qd.console.pod_health import PodHealth
from controlplane.qd.console.rows import BAD, GOOD, IDLE, Row

__all__ = ["API_SERVICE", "ENDPOINTS_UNKNOWN", "service_rows"]

#: The Service of the cluster's API. It is not an application.
API_SERVICE: Final = "default/kubernetes"
#: The status of a Service whose EndpointSlices the user may not read.
ENDPOINTS_UNKNOWN: Final = "its endpoints are unknown"

_TARGETS_MAX: Final = 20
#: The label of an EndpointSlice that contains the name of its Service.
_SERVICE_LABEL: Final = "kubernetes.io/service-name"


def service_rows(
    services: Iterable[Service],
    slices: Iterable[EndpointSlice],
    are_slices_read: Callable[[str], bool],
    servers: Sequence[Server],
    health: PodHealth,
) -> list[Row]:
    """The rows of all Services. ``are_slices_read`` says whether the slices of a namespace are known."""
    of_service: defaultdict[str, list[EndpointSlice]] = defaultdict(list)
    for one in slices:
        of_service[f"{one.metadata.namespace}/{one.metadata.labels.get(_SERVICE_LABEL, '')}"].append(one)
    rows = [
        _row(one, of_service[queue_key(one)] if are_slices_read(one.metadata.namespace) else None, servers, health)
        for one in services
    ]
    return [row | {"is_problem": row["state"] == BAD} for row in rows]


def _row(service: Service, slices: Sequence[EndpointSlice] | None, servers: Sequence[Server], health: PodHealth) -> Row:
    spec = service.spec
    endpoints = [endpoint for one in slices or () for endpoint in one.endpoints]
    serving = {one.targetRef.name or ", ".join(one.addresses) for one in endpoints if _serves(one, service, health)}
    targets = [spec.externalName] if spec.type == "ExternalName" else sorted(serving, key=natural)
    ports = ", ".join(str(port.port) for port in spec.ports)
    row = {
        "kind": "Service",
        "name": queue_key(service),
        "address": f"{spec.clusterIP or spec.externalName or '-'}{f':{ports}' if ports else ''}",
        "targets": targets[:_TARGETS_MAX],
        "more": len(targets[_TARGETS_MAX:]),
        "state": IDLE,
        "reason": "",
    }
    if spec.type == "ExternalName":
        return row | {"status": "external name"}
    if slices is None:
        return row | {"status": ENDPOINTS_UNKNOWN}
    if serving:
        routed = {port.name for one in slices for port in one.ports}
        lost = [one.targetPort.strVal for one in spec.ports if one.targetPort.strVal and one.name not in routed]
        if lost and spec.selector:
            return row | {"state": BAD, "status": "wrong port", "reason": f"no pod has a port named {lost[0]}"}
        return row | {"state": GOOD, "status": "ready"}
    if not endpoints and not spec.selector:
        return row | {"status": "no selector and no endpoints"}
    selected = [one for one in servers if _selects(service, one)]
    if selected and not any(map(wanted_pods, selected)):
        return row | {"status": "its workload is scaled to 0"}
    reason = "none of its pods is ready" if endpoints or selected else "its selector matches no running pod"
    return row | {"state": BAD, "status": "no ready endpoint", "reason": reason}


def _serves(endpoint: Endpoint, service: Service, health: PodHealth) -> bool:
    """Whether an endpoint and its pod are ready. With ``publishNotReadyAddresses``, every endpoint claims to be. An
    endpoint without the condition is ready."""
    if endpoint.conditions.HasField("ready") and not endpoint.conditions.ready:
        return False
    target = endpoint.targetRef
    return health.states.get(f"{target.namespace or service.metadata.namespace}/{target.name}", GOOD) == GOOD


def _selects(service: Service, workload: Server) -> bool:
    labels, selector = workload.spec.template.metadata.labels, service.spec.selector
    is_near = bool(selector) and workload.metadata.namespace == service.metadata.namespace
    return is_near and all(labels.get(key) == value for key, value in selector.items())
