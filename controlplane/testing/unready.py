"""Describes why pods are not ready: the states of their containers, their events and the last lines of their logs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Final, Protocol

from controlplane.api.columns import pod_status
from controlplane.base.errors import StatusError
from controlplane.base.formats.text import printable
from controlplane.client.interface import ApiClient
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_states import unready_containers
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest

__all__ = ["describe_unready"]

_PODS_MAX: Final = 5
_EVENTS_MAX: Final = 5
_LINES_MAX: Final = 10
_LOG_BYTES_MAX: Final = 10_000
_LOG_S: Final = 2.0


class PodLogReader(Protocol):
    """A client that can read logs, such as GrpcClient."""

    def logs(self, request: LogsRequest) -> AsyncIterator[bytes]: ...


async def describe_unready(pods: Sequence[Pod], client: ApiClient, logs: PodLogReader) -> str:
    """Describe all pods that are neither ready nor completed. Returns an empty string if there are none."""
    unready = [pod for pod in pods if not pod_is_ready(pod) and pod.status.phase != "Succeeded"]
    if not unready:
        return ""
    events = (await client.list(Event, serializable=True)).items
    lines: list[str] = []
    for pod in unready[:_PODS_MAX]:
        where = f" on {pod.spec.nodeName}" if pod.spec.nodeName else ""
        lines.append(f"{pod.metadata.namespace}/{pod.metadata.name}: {pod_status(pod)}{where}")
        lines += [f"  {line}" for line in (*_conditions(pod), *unready_containers(pod), *_events(pod, events))]
        for status in (*pod.status.initContainerStatuses, *pod.status.containerStatuses):
            if not status.ready and (status.containerID or status.restartCount):
                lines += await _log(pod, status.name, logs)
    if len(unready) > _PODS_MAX:
        lines.append(f"and {len(unready) - _PODS_MAX} more")
    return "\n".join(lines)


def _conditions(pod: Pod) -> Iterator[str]:
    for condition in pod.status.conditions:
        if condition.status != "True" and condition.type == "PodScheduled":
            yield f"{condition.reason}: {printable(condition.message)}"


def _events(pod: Pod, events: Sequence[Event]) -> Iterator[str]:
    order: Callable[[Event], int] = lambda event: event.lastTimestamp.seconds  # noqa: E731
    found = sorted((event for event in events if event.involvedObject.uid == pod.metadata.uid), key=order)
    for event in found[-_EVENTS_MAX:]:
        times = f" ({event.count} times)" if event.count > 1 else ""
        yield f"event {event.reason}: {printable(event.message)}{times}"


async def _log(pod: Pod, container: str, logs: PodLogReader) -> list[str]:
    request = LogsRequest(
        namespace=pod.metadata.namespace, pod=pod.metadata.name, container=container,
        tail_lines=_LINES_MAX, limit_bytes=_LOG_BYTES_MAX,
    )  # fmt: skip
    try:
        async with asyncio.timeout(_LOG_S):
            text = b"".join([piece async for piece in logs.logs(request)]).decode(errors="replace")
    except StatusError as error:
        return [f"  no log of {container}: {error}"]
    except TimeoutError:
        return [f"  no log of {container}: its node does not respond"]
    if not text:
        return [f"  the log of {container} is empty"]
    return [f"  last lines of {container}:", *(f"    {printable(line)}" for line in text.splitlines())]
