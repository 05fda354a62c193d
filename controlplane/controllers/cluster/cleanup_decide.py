"""Select the objects to clean up: finished pods beyond a limit, pods of machines that are off, and old Events.

All functions are pure; the caller passes the current time. The node lifecycle controller deletes the pods of removed
nodes.
"""

from __future__ import annotations

from collections.abc import Iterable

from controlplane.api.lifecycle import has_stopped
from controlplane.kube.objects import node_is_out_of_service, node_is_ready, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod

__all__ = [
    "EVENT_TTL_S",
    "FINISHED_PODS_MAX",
    "expired_events",
    "finished_surplus",
    "is_off",
    "last_seen_s",
    "waits_for_confirmation",
]

#: Number of finished pods that are kept in the whole cluster, so that users can inspect them.
FINISHED_PODS_MAX = 1_000
#: How long an Event is kept after its last occurrence (kube-apiserver's --event-ttl).
EVENT_TTL_S = 3_600


def finished_surplus(pods: Iterable[Pod], limit: int = FINISHED_PODS_MAX) -> list[Pod]:
    """The oldest finished pods beyond the limit."""
    finished = [p for p in pods if has_stopped(p) and not p.metadata.HasField("deletionTimestamp")]
    finished.sort(key=lambda p: (p.metadata.creationTimestamp.seconds, p.metadata.namespace, p.metadata.name))
    return finished[: max(0, len(finished) - limit)]


def is_off(node: Node | None) -> bool:
    """Whether a user has confirmed that the machine is off, and the node does not contradict that by being ready."""
    return node is not None and node_is_out_of_service(node) and not node_is_ready(node)


def waits_for_confirmation(pod: Pod) -> bool:
    """Whether the pod is terminating, and its node has not confirmed the end."""
    meta = pod.metadata
    return meta.HasField("deletionTimestamp") and (meta.deletionGracePeriodSeconds > 0 or not pod_is_finished(pod))


def last_seen_s(event: Event) -> int:
    """When the Event last occurred, in seconds since 1970."""
    return max(
        event.lastTimestamp.seconds,
        event.eventTime.seconds,
        event.series.lastObservedTime.seconds,
        event.metadata.creationTimestamp.seconds,
    )


def expired_events(events: Iterable[Event], now_s: int, ttl_s: int = EVENT_TTL_S) -> list[Event]:
    """Events that last occurred at least ``ttl_s`` seconds ago."""
    return [e for e in events if now_s - last_seen_s(e) >= ttl_s]
