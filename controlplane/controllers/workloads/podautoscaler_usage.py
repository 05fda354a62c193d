"""Reads the CPU and memory usage of pods from an extension server for ``metrics.k8s.io``, such as metrics-server."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any
from urllib.parse import urlencode

from controlplane.api.cel.operators import duration
from controlplane.api.cel.types import EvaluationError
from controlplane.controllers.workloads.podautoscaler_decide import PodUsage
from controlplane.controllers.workloads.podautoscaler_metrics import ReadExtension
from controlplane.kube.errors import bad_request
from controlplane.kube.quantity import to_nano

__all__ = ["read_pod_usage"]


async def read_pod_usage(read: ReadExtension, namespace: str, selector: str) -> dict[tuple[str, str], PodUsage]:
    """Return the usage of the selected pods, by namespace and name.

    Raises:
        NotFoundError: no extension server serves the API.
        ApiError: the server has failed, or its answer is malformed.
    """
    query = urlencode({"labelSelector": selector})
    document = await read(f"/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?{query}")
    try:
        return {(namespace, item["metadata"]["name"]): _usage(item) for item in json.loads(document).get("items") or ()}
    except (AttributeError, EvaluationError, KeyError, RecursionError, TypeError, ValueError) as error:
        raise bad_request(f"the answer is not a list of pod metrics: {error!r}") from error


def _usage(item: Any) -> PodUsage:
    containers = {
        one["name"]: {resource: to_nano(str(one["usage"][resource])) for resource in ("cpu", "memory")}
        for one in item["containers"]
    }
    return PodUsage(
        containers, datetime.fromisoformat(item["timestamp"]).timestamp(), duration(item["window"]).nanos / 1e9
    )
