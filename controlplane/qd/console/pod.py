"""The details of a pod: its status, its events, and the last log lines of its containers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final, Protocol

from controlplane.api.columns import pod_status
from controlplane.client import ApiError
from controlplane.kube.objects import queue_key
from controlplane.kube.pod_states import container_state
from controlplane.pb.k8s.core_v1_pb2 import ContainerStatus, Event, Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest
from controlplane.qd.console.log_text import plain_log
from controlplane.qd.console.objects import ReadableObjects
from controlplane.qd.console.pod_health import PodHealth
from controlplane.qd.console.workload import event_rows

__all__ = ["PodClient", "pod_view"]

_LINES: Final = 20
_LOG_BYTES_MAX: Final = 32_768
_LOG_S: Final = 3.0


class PodClient(Protocol):
    """A client that can read logs."""

    def logs(self, request: LogsRequest) -> AsyncIterator[bytes]: ...


async def pod_view(
    client: PodClient, objects: ReadableObjects, key: str, now_ms: int, as_of_ms: int | None
) -> dict[str, Any] | None:
    """The details of the pod NAMESPACE/NAME, or None if it is not cached. They come from the same objects as the rest
    of the page, so they need no majority. ``as_of_ms`` is the time of these objects if they are outdated."""
    pod = next((one for one in objects.list(Pod) if queue_key(one) == key), None)
    if pod is None:
        return None
    statuses = [*pod.status.initContainerStatuses, *pod.status.containerStatuses]
    containers = await asyncio.gather(*(_container(client if as_of_ms is None else None, pod, one) for one in statuses))
    may_read_events = objects.covers(Event, pod.metadata.namespace)
    conditions = [
        {"type": c.type, "says": ": ".join(filter(None, (c.reason, c.message)))}
        for c in pod.status.conditions
        if c.status != "True"
    ]
    return {
        "name": key,
        "as_of_ms": as_of_ms,
        "says": PodHealth([pod], objects.list(Node), now_ms).says(pod),
        "status": pod_status(pod),
        "node": pod.spec.nodeName,
        "address": pod.status.podIP,
        "message": pod.status.message,
        "conditions": conditions,
        "containers": containers,
        "events": event_rows(event for event in objects.list(Event) if _is_about(event, pod)),
        "no_events": "" if may_read_events else "you may not read the Events of this namespace",
    }


def _is_about(event: Event, pod: Pod) -> bool:
    """Whether an event concerns this pod, and not an earlier one with the same name."""
    about = event.involvedObject
    is_named = (about.kind, event.metadata.namespace, about.name) == ("Pod", pod.metadata.namespace, pod.metadata.name)
    return is_named and about.uid in ("", pod.metadata.uid)


async def _container(client: PodClient | None, pod: Pod, status: ContainerStatus) -> dict[str, Any]:
    runs = [False] if status.containerID or status.restartCount or status.state.HasField("running") else []
    if status.restartCount:
        runs.append(True)
    logs: Sequence[dict[str, Any]] = await asyncio.gather(*(_log(client, pod, status.name, run) for run in runs))
    return {"name": status.name, "state": container_state(status), "ready": status.ready, "logs": logs}


async def _log(client: PodClient | None, pod: Pod, container: str, previous: bool) -> dict[str, Any]:
    """The last lines of a log, or the reason why there are none. ``client`` is None while the cluster does not
    answer."""
    if client is None:
        return {"previous": previous, "text": "", "error": "the cluster does not answer"}
    request = LogsRequest(
        namespace=pod.metadata.namespace, pod=pod.metadata.name, container=container, previous=previous,
        tail_lines=_LINES,
    )  # fmt: skip
    text, error = b"", ""
    try:
        async with asyncio.timeout(_LOG_S):
            async for piece in client.logs(request):
                text = (text + piece)[-_LOG_BYTES_MAX:]
    except ApiError as failure:
        error = failure.message
    except TimeoutError:
        error = f"the control plane or the node did not answer within {_LOG_S:g} s"
    return {"previous": previous, "text": plain_log(text.decode(errors="replace")), "error": error}
