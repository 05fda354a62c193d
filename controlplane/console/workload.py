"""The workload of the cluster for the page: problems, nodes with their pods, Services with their endpoints, and events.

All functions are pure. Names and messages were written by users, so the page shows them as plain text. Lists have
limits, because nobody can read thousands of pods, and the omitted rows are counted. Problems come first in each list.
Pods that fail for the same reason share a row, so that no problem is omitted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from controlplane.api.columns import node_status, pod_status
from controlplane.kube.objects import node_serves, pod_is_finished, pod_is_ready, queue_key
from controlplane.kube.pod_states import unready_containers
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["EVERYTHING", "KINDS", "Selection", "event_rows", "workload_view"]

#: The kinds to list and watch.
KINDS: Final = (Node, Pod, Service, EndpointSlice, Event)

_NODES_MAX: Final = 50
_PODS_MAX: Final = 60
_SERVICES_MAX: Final = 50
_TARGETS_MAX: Final = 20
_EVENTS_MAX: Final = 40
_MESSAGE_CHARS_MAX: Final = 300
_REASON_CHARS_MAX: Final = 1_000
#: Maximum number of pods that a problem names.
_ALIKE_MAX: Final = 10
#: A pod may take this long to start, or to end after its grace period, before it counts as a problem.
_PATIENCE_MS: Final = 20_000
#: A failed pod that its controller replaces counts as a problem for this long.
_REPLACED_MS: Final = 3_600_000
#: The normal statuses of a pod that is starting or ending.
_PASSING: Final = ("Pending", "ContainerCreating", "PodInitializing", "Running", "Terminating", "SchedulingGated")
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


EVERYTHING: Final = Selection()


def workload_view(objects: KnownObjects, now_ms: int, selection: Selection = EVERYTHING) -> dict[str, Any]:
    """The sections of the page, by name."""
    all_pods = objects.list(Pod)
    pods = all_pods if selection == EVERYTHING else [pod for pod in all_pods if _takes_pod(selection, pod)]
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
    problems = _pod_problems(pods, now_ms)
    elsewhere = _count(_pod_problems(all_pods, now_ms)) - _count(problems) if selection != EVERYTHING else 0
    return {
        "problems": {"rows": [*_node_problems(nodes), *problems], "elsewhere": elsewhere},
        "nodes": _nodes(nodes, pods, selection),
        "services": {"rows": services[:_SERVICES_MAX], "more": max(0, len(services) - _SERVICES_MAX)},
        "events": event_rows(events),
    }


def _takes_pod(selection: Selection, pod: Pod) -> bool:
    return selection.takes(pod.metadata.namespace, queue_key(pod), pod_status(pod), pod.spec.nodeName)


# -- problems ---------------------------------------------------------------------------------------------------------


def _count(problems: Iterable[dict[str, Any]]) -> int:
    """The number of pods in these rows."""
    return sum(len(row["pods"]) + row["more"] for row in problems)


def _node_problems(nodes: Iterable[Node]) -> Iterator[dict[str, Any]]:
    for node in sorted(nodes, key=lambda node: _natural(node.metadata.name)):
        if node_serves(node):
            continue
        conditions = {condition.type: condition for condition in node.status.conditions}
        suspect, ready = conditions.get("Suspect"), conditions.get("Ready")
        cause = suspect if suspect is not None and suspect.status == "True" else ready
        yield {
            "id": f"node {node.metadata.name}",
            "about": f"Node {node.metadata.name}",
            "status": node_status(node),
            "reason": "" if cause is None else cause.message or cause.reason,
            "since_ms": None if cause is None else cause.lastTransitionTime.seconds * 1000 or None,
            "pods": [],
            "more": 0,
        }


def _pod_problems(pods: Iterable[Pod], now_ms: int) -> list[dict[str, Any]]:
    """One row for all pods that have the same controller and the same status. Pods that will never run again come
    last."""
    alike: defaultdict[tuple[bool, str, str, str], list[Pod]] = defaultdict(list)
    for pod in pods:
        if _is_wrong(pod, now_ms):
            owner = next((f"{one.kind} {one.name}" for one in pod.metadata.ownerReferences if one.controller), "")
            about = owner or f"Pod {pod.metadata.name}"
            alike[pod_is_finished(pod), pod.metadata.namespace, about, _status(pod)].append(pod)
    return [_pod_problem(*key, alike[key]) for key in sorted(alike)]


def _pod_problem(_finished: bool, namespace: str, about: str, status: str, pods: list[Pod]) -> dict[str, Any]:
    pods.sort(key=queue_key)
    times = [since_ms for pod in pods if (since_ms := _since_ms(pod))]
    return {
        "id": f"{namespace} {about} {status}",
        "about": f"{about} in {namespace}",
        "status": status,
        "reason": _reason(pods[0])[:_REASON_CHARS_MAX],
        "since_ms": min(times, default=None),
        "pods": [queue_key(pod) for pod in pods[:_ALIKE_MAX]],
        "more": max(0, len(pods) - _ALIKE_MAX),
    }


def _is_wrong(pod: Pod, now_ms: int) -> bool:
    """Whether the pod needs attention: it has failed, does not become ready, or does not end."""
    if pod_is_ready(pod) and not pod.metadata.HasField("deletionTimestamp"):
        return False
    since_ms = _since_ms(pod) or 0
    if pod_is_finished(pod):
        replaced = any(one.controller for one in pod.metadata.ownerReferences)
        return pod.status.phase == "Failed" and (not replaced or since_ms > now_ms - _REPLACED_MS)
    status = pod_status(pod)
    passing = status in _PASSING or (status.startswith("Init:") and "/" in status)
    return not passing or _is_refused_by_scheduler(pod) or since_ms < now_ms - _PATIENCE_MS


def _is_refused_by_scheduler(pod: Pod) -> bool:
    return any(c.type == "PodScheduled" and c.reason == "Unschedulable" for c in pod.status.conditions)


def _status(pod: Pod) -> str:
    status = pod_status(pod)
    return "not ready" if status == "Running" and not pod_is_ready(pod) else status


def _since_ms(pod: Pod) -> int | None:
    """When the pod stopped being ready or should have ended, or else when it was created."""
    if pod.metadata.HasField("deletionTimestamp"):
        return pod.metadata.deletionTimestamp.seconds * 1000
    ready = next((c.lastTransitionTime.seconds for c in pod.status.conditions if c.type == "Ready"), 0)
    return (ready or pod.metadata.creationTimestamp.seconds) * 1000 or None


def _reason(pod: Pod) -> str:
    unscheduled = [c.message for c in pod.status.conditions if c.type == "PodScheduled" and c.status != "True"]
    unmet = [c.message for c in pod.status.conditions if c.type == "Ready" and c.status != "True"]
    return "; ".join(filter(None, (pod.status.message, *unscheduled, *unready_containers(pod)))) or "; ".join(unmet)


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
    rows.sort(key=lambda row: (row["serves"] is not False, not row["pods"]["wrong"], _natural(row["name"])))
    return {
        "rows": rows[:_NODES_MAX],
        "more": max(0, len(rows) - _NODES_MAX),
        "waiting": waiting,
        "pods": sum(not pod_is_finished(pod) for pod in pods),
        "ready": sum(row["pods"]["ready"] for row in rows) + waiting["ready"],
    }


def _natural(name: str) -> tuple[str, int]:
    """A sort key with which node-2 comes before node-10."""
    head = name.rstrip("0123456789")
    return head, int(name[len(head) :] or 0)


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
