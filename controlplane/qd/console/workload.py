"""The objects of the cluster for the page: nodes with their pods, workloads, autoscalers, Services and events.

All functions are pure. Names and messages were written by users, so the page shows them as plain text. Lists have
limits, because nobody can read thousands of pods. They omit healthy rows first, and count the omitted rows.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, Self

from controlplane.api.columns import node_status, pod_status
from controlplane.diagnosis.workload import natural
from controlplane.kube.objects import node_serves, pod_is_finished, pod_is_ready, queue_key, split_key
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, StatefulSet
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.qd.console.applications import applications_view
from controlplane.qd.console.autoscalers import autoscaler_row
from controlplane.qd.console.controllers import job_row, server_row
from controlplane.qd.console.pod_health import PodHealth
from controlplane.qd.console.rows import BAD, GOOD, IDLE, MESSAGE_CHARS_MAX, UNSURE, URGENCY, Row, limited
from controlplane.qd.console.services import service_rows

__all__ = ["EVERYTHING", "KINDS", "JudgedObjects", "KnownObjects", "Selection", "event_rows", "workload_view"]

_SERVERS: Final = (Deployment, StatefulSet, DaemonSet)
#: The kinds to list and watch.
KINDS: Final = (Node, Pod, Service, EndpointSlice, Event, *_SERVERS, Job, HorizontalPodAutoscaler)
#: The resources that show whether applications serve.
_EVIDENCE: Final = ("services", "endpointslices", "deployments", "statefulsets", "daemonsets")

_NODES_MAX: Final = 50
_PODS_MAX: Final = 60
#: The limit of workloads, of autoscalers, and of Services.
_ROWS_MAX: Final = 50
_EVENTS_MAX: Final = 40

_READY: Final = "ready"
_NOT_READY: Final = "not ready"
#: The words with which the page's summaries count the pods of a state.
_COUNTED_AS: Final = {BAD: (_NOT_READY, "failing"), UNSURE: (_NOT_READY,)}


class KnownObjects(Protocol):
    """The cached objects."""

    def list(self, kind: type[Any]) -> Sequence[Any]: ...


@dataclass(frozen=True, slots=True)
class Selection:
    """Selects objects by namespace, and by a text in their name or status. Empty fields select all objects."""

    namespace: str = ""
    search: str = ""

    def takes(self, namespace: str, *texts: str, states: Iterable[str] = ()) -> bool:
        """Whether an object in this namespace, with these texts and in these states is selected."""
        return self.namespace in ("", namespace) and self.finds(*texts, states=states)

    def finds(self, *texts: str, states: Iterable[str] = ()) -> bool:
        """Whether the search occurs in a text or a state. "ready" finds only that state, and none that denies it."""
        wanted = self.search.lower()
        if wanted == _READY:
            states = [state for state in states if state.lower() == _READY]
        return any(wanted in text.lower() for text in (*texts, *states))

    def rows(self, rows: Iterable[Row]) -> list[Row]:
        """The selected rows of workloads, autoscalers or Services."""
        return [row for row in rows if self.takes(split_key(row["name"])[0], row["name"], states=[row["status"]])]

    def pods(self, pods: Sequence[Pod], health: PodHealth) -> Sequence[Pod]:
        """The selected pods. Each word with which the page or kubectl describes a pod finds it."""
        if self == EVERYTHING:
            return pods

        def is_selected(pod: Pod) -> bool:
            states = (health.says(pod), pod_status(pod), *_COUNTED_AS.get(health.states[queue_key(pod)], ()))
            return self.takes(pod.metadata.namespace, queue_key(pod), pod.spec.nodeName, states=states)

        return [*filter(is_selected, pods)]


EVERYTHING: Final = Selection()


@dataclass(frozen=True, slots=True)
class JudgedObjects:
    """The states of all pods, and the rows of all workloads, autoscalers and Services."""

    health: PodHealth
    workloads: Sequence[Row]
    autoscalers: Sequence[Row]
    services: Sequence[Row]
    unread: Sequence[str]

    @classmethod
    def of(
        cls,
        objects: KnownObjects,
        now_ms: int,
        refused: Collection[str] = (),
        covers: Callable[[type[Any], str], bool] = lambda _kind, _namespace: True,
    ) -> Self:
        """Judge the cached objects.

        Args:
            refused: the resources that the user may not read in any namespace.
            covers: says whether the objects of a kind in a namespace are cached.
        """
        health = PodHealth(objects.list(Pod), objects.list(Node), now_ms)
        servers = [one for kind in _SERVERS for one in objects.list(kind)]

        def are_slices_read(namespace: str) -> bool:
            return "endpointslices" not in refused and covers(EndpointSlice, namespace)

        return cls(
            health,
            [*(server_row(one, health) for one in servers), *(job_row(one, health) for one in objects.list(Job))],
            [autoscaler_row(one, now_ms) for one in objects.list(HorizontalPodAutoscaler)],
            service_rows(objects.list(Service), objects.list(EndpointSlice), are_slices_read, servers, health),
            [resource for resource in _EVIDENCE if resource in refused],
        )


def workload_view(
    objects: KnownObjects, selection: Selection = EVERYTHING, judged: JudgedObjects | None = None
) -> dict[str, Any]:
    """The sections of the page, by name. Without ``judged``, no object counts as a problem just because it is late."""
    judged = judged or JudgedObjects.of(objects, 0)
    scope = Selection(selection.namespace)  # a search finds objects, and must not change the verdict
    events = [
        event
        for event in objects.list(Event)
        if selection.takes(event.metadata.namespace, _about(event), states=(event.reason, event.message))
    ]
    return {
        "applications": applications_view(scope.rows(judged.services), scope.rows(judged.workloads), judged.unread),
        "nodes": _nodes(objects.list(Node), selection.pods(objects.list(Pod), judged.health), selection, judged.health),
        "workloads": limited(selection.rows(judged.workloads), _ROWS_MAX),
        "autoscalers": limited(selection.rows(judged.autoscalers), _ROWS_MAX),
        "services": limited(selection.rows(judged.services), _ROWS_MAX),
        "events": event_rows(events),
        "event_counts": {"all": len(events), "warnings": sum(event.type == "Warning" for event in events)},
    }


# -- nodes and their pods ---------------------------------------------------------------------------------------------


def _nodes(nodes: Sequence[Node], pods: Sequence[Pod], selection: Selection, health: PodHealth) -> dict[str, Any]:
    on_node: defaultdict[str, list[Pod]] = defaultdict(list)
    for pod in pods:
        on_node[pod.spec.nodeName].append(pod)
    rows: list[Row] = [
        {"name": node.metadata.name, "status": node_status(node), "serves": node_serves(node)}
        for node in nodes
        if node.metadata.name in on_node or selection.finds(node.metadata.name, states=_node_states(node))
    ]
    # Also show pods whose node was deleted, or may not be read by the user.
    known = {"", *(node.metadata.name for node in nodes)}
    rows += [{"name": name, "status": "", "serves": None} for name in on_node if name not in known]
    for row in rows:
        has_bad_pod = any(health.states[queue_key(pod)] == BAD for pod in on_node[row["name"]])
        row["state"] = BAD if row["serves"] is False else UNSURE if has_bad_pod else GOOD
    shown = limited(rows, _NODES_MAX)
    for row in shown["rows"]:
        row["pods"] = _pods(on_node[row["name"]], health)
    return {
        **shown,
        "count": len(rows),
        "down": sum(row["serves"] is False for row in rows),
        "waiting": _pods(on_node[""], health),
        "pods": sum(not pod_is_finished(pod) for pod in pods),
        "ready": sum(map(pod_is_ready, pods)),
        "states": _states(pods, health),
    }


def _node_states(node: Node) -> list[str]:
    states = node_status(node).split(",")
    return states if node_serves(node) else [*states, _NOT_READY, "down"]


def _pods(pods: Sequence[Pod], health: PodHealth) -> dict[str, Any]:
    """Summarize pods, with the failing ones first. ``wrong`` is the number of pods that are neither ready nor
    finished."""
    named = sorted(
        ((queue_key(pod), pod) for pod in pods), key=lambda one: (URGENCY[health.states[one[0]]], natural(one[0]))
    )
    return {
        "rows": [
            {
                "name": name,
                "status": pod_status(pod),
                "ready": pod_is_ready(pod),
                "finished": pod_is_finished(pod),
                "state": health.states[name],
                "says": health.says(pod),
            }
            for name, pod in named[:_PODS_MAX]
        ],
        "more": len(named[_PODS_MAX:]),
        "ready": sum(map(pod_is_ready, pods)),
        "wrong": sum(not (pod_is_ready(pod) or pod_is_finished(pod)) for pod in pods),
        "states": _states(pods, health),
    }


def _states(pods: Iterable[Pod], health: PodHealth) -> dict[str, int]:
    """Count the pods in each state. ``idle`` pods have finished."""
    found = Counter(health.states[queue_key(pod)] for pod in pods)
    return {state or "idle": found[state] for state in (BAD, UNSURE, GOOD, IDLE)}


# -- events -----------------------------------------------------------------------------------------------------------


def event_rows(events: Iterable[Event]) -> list[dict[str, Any]]:
    """The newest events, sorted by time with the newest first. Half of the rows are reserved for warnings."""
    by_time = sorted(events, key=_last_ms, reverse=True)
    reserved = {queue_key(one) for one in [one for one in by_time if one.type == "Warning"][: _EVENTS_MAX // 2]}
    kept = sorted(by_time, key=lambda one: queue_key(one) not in reserved)[:_EVENTS_MAX]
    newest = sorted(kept, key=_last_ms, reverse=True)
    return [
        {
            "id": queue_key(event),
            "at_ms": _last_ms(event),
            "warning": event.type == "Warning",
            "about": _about(event),
            "reason": event.reason,
            "message": event.message[:MESSAGE_CHARS_MAX],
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
