"""The details of a pod: its status, its events, and the last log lines of its containers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final, Protocol

from controlplane.api.columns import pod_status
from controlplane.client import ApiClient, ApiError
from controlplane.console.workload import event_rows
from controlplane.kube.pod_states import container_state
from controlplane.pb.k8s.core_v1_pb2 import ContainerStatus, Event, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest

__all__ = ["PodClient", "pod_view"]

_LINES: Final = 20
_LOG_BYTES_MAX: Final = 32_768
_LOG_S: Final = 3.0


class PodClient(ApiClient, Protocol):
    """A client that can also read logs."""

    def logs(self, request: LogsRequest) -> AsyncIterator[bytes]: ...


async def pod_view(client: PodClient, namespace: str, name: str) -> dict[str, Any]:
    """The details of the pod for the page.

    Raises:
        ApiError: the pod does not exist, or the user may not read it.
    """
    pod = await client.get(Pod, name, namespace=namespace)
    statuses = [*pod.status.initContainerStatuses, *pod.status.containerStatuses]
    containers, (events, no_events) = await asyncio.gather(
        asyncio.gather(*(_container(client, pod, status) for status in statuses)), _events(client, pod)
    )
    conditions = [
        {"type": c.type, "says": ": ".join(filter(None, (c.reason, c.message)))}
        for c in pod.status.conditions
        if c.status != "True"
    ]
    return {
        "name": f"{namespace}/{name}",
        "status": pod_status(pod),
        "node": pod.spec.nodeName,
        "address": pod.status.podIP,
        "message": pod.status.message,
        "conditions": conditions,
        "containers": containers,
        "events": events,
        "no_events": no_events,
    }


async def _events(client: PodClient, pod: Pod) -> tuple[list[dict[str, Any]], str]:
    """The events of a pod, and an error message if they cannot be read."""
    fields = f"involvedObject.kind=Pod,involvedObject.name={pod.metadata.name}"
    try:
        found = await client.list(Event, namespace=pod.metadata.namespace, field_selector=fields)
    except ApiError as error:
        return [], error.message
    # Skip the events of an earlier pod with the same name.
    return event_rows(event for event in found.items if event.involvedObject.uid in ("", pod.metadata.uid)), ""


async def _container(client: PodClient, pod: Pod, status: ContainerStatus) -> dict[str, Any]:
    runs = [False] if status.containerID or status.restartCount or status.state.HasField("running") else []
    if status.restartCount:
        runs.append(True)
    logs: Sequence[dict[str, Any]] = await asyncio.gather(*(_log(client, pod, status.name, run) for run in runs))
    return {"name": status.name, "state": container_state(status), "ready": status.ready, "logs": logs}


async def _log(client: PodClient, pod: Pod, container: str, previous: bool) -> dict[str, Any]:
    """The last lines of a log, or the reason why there are none."""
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
        error = "its node does not answer"
    return {"previous": previous, "text": text.decode(errors="replace"), "error": error}
