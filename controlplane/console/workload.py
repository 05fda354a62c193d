"""The workload of the cluster for the page: nodes with their pods, Services with their endpoints, and events.

All functions are pure. Names and messages were written by users, so the page shows them as plain text. Lists have
limits, because nobody can read thousands of pods, and the omitted rows are counted. Problems come first in each list.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from controlplane.api.columns import node_status, pod_status
from controlplane.diagnosis.workload import natural
from controlplane.kube.objects import node_serves, pod_is_finished, pod_is_ready, queue_key
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["EVERYTHING", "KINDS", "KnownObjects", "Selection", "event_rows", "workload_view"]

#: The kinds to list and watch.
KINDS: Final = (Node, Pod, Service, EndpointSlice, Event)

_NODES_MAX: Final = 50
_PODS_MAX: Final = 60
_SERVICES_MAX: Final = 50
_TARGETS_MAX: Final = 20
_EVENTS_MAX: Final = 40
_MESSAGE_CHARS_MAX: Final = 300
#: The label of an EndpointSlice that contains the name of its Service.
_SERVICE_LABEL: Final = "kubernetes.io/service-name"


class KnownObjects(Protocol):
    """The cached objects."""

    def list(self, kind: type[Any]) -> Sequence[Any]: ...


@dataclass(frozen=True, slots=True)
class Selection:
    """Selects objects by namespace, and by a text in their name or status. Empty fields select all objects."""

    namespace: str = ""
    search: str = ""

    def takes(self, namespace: str, *texts: str) -> bool:
        """Whether an object in this namespace and with these texts is selected."""
        wanted = self.search.lower()
        return self.namespace in ("", namespace) and (not wanted or any(wanted in text.lower() for text in texts))

    def pods(self, pods: Sequence[Pod]) -> Sequence[Pod]:
        """The selected pods."""
        if self == EVERYTHING:
            return pods
        return [p for p in pods if self.takes(p.metadata.namespace, queue_key(p), pod_status(p), p.spec.nodeName)]


EVERYTHING: Final = Selection()


def workload_view(objects: KnownObjects, selection: Selection = EVERYTHING) -> dict[str, Any]:
    """The sections of the page, by name."""
    pods = selection.pods(objects.list(Pod))
    nodes = objects.list(Node)
    slices: defaultdict[str, list[EndpointSlice]] = defaultdict(list)
    for one in objects.list(EndpointSlice):
        slices[f"{one.metadata.namespace}/{one.metadata.labels.get(_SERVICE_LABEL, '')}"].append(one)
    services = [
        _service(service, slices[queue_key(service)])
        for service in objects.list(Service)
        if selection.takes(service.metadata.namespace, queue_key(service))
    ]
    services.sort(key=lambda row: (bool(row["targets"]), row["name"]))
    events = [
        event
        for event in objects.list(Event)
        if selection.takes(event.metadata.namespace, _about(event), event.reason, event.message)
    ]
    return {
        "nodes": _nodes(nodes, pods, selection),
        "services": {"rows": services[:_SERVICES_MAX], "more": max(0, len(services) - _SERVICES_MAX)},
        "events": event_rows(events),
    }


# -- nodes and their pods ---------------------------------------------------------------------------------------------


def _nodes(nodes: Sequence[Node], pods: Sequence[Pod], selection: Selection) -> dict[str, Any]:
    on_node: defaultdict[str, list[Pod]] = defaultdict(list)
    for pod in pods:
        on_node[pod.spec.nodeName].append(pod)
    rows: list[dict[str, Any]] = [
        {
            "name": node.metadata.name,
            "status": node_status(node),
            "serves": node_serves(node),
            "pods": _pods(on_node[node.metadata.name]),
        }
        for node in nodes
        if selection.search.lower() in node.metadata.name.lower() or on_node[node.metadata.name]
    ]
    # Also show pods whose node was deleted, or may not be read by the user.
    known = {"", *(node.metadata.name for node in nodes)}
    rows += [
        {"name": name, "status": "", "serves": None, "pods": _pods(here)}
        for name, here in on_node.items()
        if name not in known
    ]
    waiting = _pods(on_node[""])
    rows.sort(key=lambda row: (row["serves"] is not False, not row["pods"]["wrong"], natural(row["name"])))
    return {
        "rows": rows[:_NODES_MAX],
        "more": max(0, len(rows) - _NODES_MAX),
        "waiting": waiting,
        "pods": sum(not pod_is_finished(pod) for pod in pods),
        "ready": sum(row["pods"]["ready"] for row in rows) + waiting["ready"],
    }


def _pods(pods: Iterable[Pod]) -> dict[str, Any]:
    """Summarize pods. ``wrong`` is the number of pods that are neither ready nor finished."""
    found = sorted(
        ((pod_is_ready(pod), pod_is_finished(pod), queue_key(pod), pod) for pod in pods),
        key=lambda row: (row[0] or row[1], row[2]),
    )
    return {
        "rows": [
            {"name": name, "status": pod_status(pod), "ready": ready, "finished": finished}
            for ready, finished, name, pod in found[:_PODS_MAX]
        ],
        "more": max(0, len(found) - _PODS_MAX),
        "ready": sum(ready for ready, *_ in found),
        "wrong": sum(not (ready or finished) for ready, finished, *_ in found),
    }


# -- Services and events ----------------------------------------------------------------------------------------------


def _service(service: Service, slices: Iterable[EndpointSlice]) -> dict[str, Any]:
    endpoints = [endpoint for one in slices for endpoint in one.endpoints]
    ready = sorted({e.targetRef.name or ", ".join(e.addresses) for e in endpoints if e.conditions.ready})
    if service.spec.type == "ExternalName":
        ready = [service.spec.externalName]
    ports = ", ".join(str(port.port) for port in service.spec.ports)
    return {
        "name": queue_key(service),
        "address": f"{service.spec.clusterIP or service.spec.externalName or '-'}{f':{ports}' if ports else ''}",
        "targets": ready[:_TARGETS_MAX],
        "more": max(0, len(ready) - _TARGETS_MAX),
    }


def event_rows(events: Iterable[Event]) -> list[dict[str, Any]]:
    """The newest events, sorted by time with the newest first."""
    newest = sorted(events, key=_last_ms, reverse=True)[:_EVENTS_MAX]
    return [
        {
            "id": queue_key(event),
            "at_ms": _last_ms(event),
            "warning": event.type == "Warning",
            "about": _about(event),
            "reason": event.reason,
            "message": event.message[:_MESSAGE_CHARS_MAX],
            "count": max(1, event.count, event.series.count),
        }
        for event in newest
    ]


def _about(event: Event) -> str:
    involved = event.involvedObject
    return f"{involved.kind} {f'{involved.namespace}/' if involved.namespace else ''}{involved.name}"


def _last_ms(event: Event) -> int:
    """When the event last occurred. The field for this time depends on the program that wrote the event."""
    times = (event.series.lastObservedTime, event.lastTimestamp, event.eventTime, event.metadata.creationTimestamp)
    return next((t.seconds * 1000 + t.nanos // 1_000_000 for t in times if t.seconds), 0)
