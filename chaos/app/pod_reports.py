"""Describes pods with their logs and warnings, for an application that does not work."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from chaos.app.obstacles import StartObstacle, obstacle_of
from chaos.cluster.observe import view
from chaos.cluster.target import WorkloadName
from chaos.cluster.workloads import list_messages, workload_of
from chaos.workload.objects import workload_facts
from controlplane.client import ApiError, GrpcClient, NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod, Service
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest

__all__ = ["REPORTS_MAX", "behind_service", "explained", "last_warning", "network_problem", "pod_states"]

REPORTS_MAX: Final = 5
_LOG_LINES: Final = 10


async def explained(client: GrpcClient, obstacle: StartObstacle) -> str:
    """Add the end of the container's log, or the pod's last warning."""
    if obstacle.pod is None:
        return obstacle.text
    meta = obstacle.pod.metadata
    if not obstacle.crashed:
        why = await last_warning(client, meta.namespace, meta.name) if obstacle.patience_s == math.inf else ""
        return f"{obstacle.text}: {why}" if why else obstacle.text
    request = LogsRequest(namespace=meta.namespace, pod=meta.name, container=obstacle.crashed, tail_lines=_LOG_LINES)
    try:
        log = b"".join([piece async for piece in client.logs(request)]).decode(errors="replace")
    except ApiError as error:
        return f"{obstacle.text}; its log cannot be read: {error.message}"
    lines = "".join(f"\n    {line[:200]}" for line in log.splitlines())
    return f"{obstacle.text}; its log {f'ends with:{lines}' if lines else 'is empty'}"


async def last_warning(client: GrpcClient, namespace: str, name: str) -> str:
    """Return the last warning about an object, or about a ReplicaSet that is named after it."""
    warnings = [
        event
        for event in await list_messages(client, Event, namespace)
        if event.type == "Warning" and event.reason != "FieldsIgnored"
        if (about := event.involvedObject).name == name
        or (about.kind, about.name.rpartition("-")[0]) == ("ReplicaSet", name)
    ]
    return max(warnings, key=lambda event: event.lastTimestamp.seconds).message if warnings else ""


async def network_problem(client: GrpcClient) -> str:
    """Return an agent's reason why pods have no network of their own, or an empty string."""
    return next((one.message for one in await list_messages(client, Event) if one.reason == "NetworkProblem"), "")


async def behind_service(client: GrpcClient, key: str) -> str:
    """Describe a pod behind the Service ``NAMESPACE/NAME``, with the end of its log."""
    namespace, name = key.split("/")
    try:
        service = await client.get(Service, name, namespace=namespace)
    except NotFoundError:
        return f"the Service {key} does not exist"
    selector = ",".join(f"{label}={value}" for label, value in sorted(service.spec.selector.items()))
    pods = (await client.list(Pod, namespace=namespace, label_selector=selector)).items if selector else ()
    if not pods:
        return f"the selector of the Service {key} ({selector or 'none'}) matches no pod"
    text = f"the Service {key} leads to the pod {pods[0].metadata.name}"
    return await explained(
        client, StartObstacle(text, pod=pods[0], crashed=workload_facts(pods[0], [service]).container)
    )


async def pod_states(client: GrpcClient, namespaces: Sequence[str]) -> list[str]:
    """Describe one pod of each workload with the end of its log. Unready and restarted pods come first."""
    pods = [pod for pod in (await client.list(Pod)).items if pod.metadata.namespace in namespaces]
    worst: dict[WorkloadName, StartObstacle] = {}
    for pod in sorted(pods, key=lambda one: (obstacle_of(one) is None, -view(one).restarts)):
        text = f"pod {pod.metadata.name} is {pod.status.phase} after {view(pod).restarts} restarts"
        found = obstacle_of(pod) or StartObstacle(text, crashed=workload_facts(pod).container, pod=pod)
        worst.setdefault(workload_of(pod), found)
    return [await explained(client, one) for one in list(worst.values())[:REPORTS_MAX]]
