"""Finds the Ingresses whose annotations restrict access in ways that the built-in controller cannot enforce."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from controlplane.base.errors import Code, StatusError
from controlplane.client.interface import ApiClient
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.kube.ingress_annotations import restriction_of
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES, built_in_classes, class_of
from controlplane.kube.objects import queue_key
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["of_ingresses", "read_ingress_findings"]


def of_ingresses(ingresses: Iterable[Unstructured], classes: Iterable[Unstructured]) -> Iterator[ClusterFinding]:
    """Yield a problem for each such Ingress of a built-in class."""
    ours = built_in_classes(classes)
    for ingress in sorted(ingresses, key=queue_key):
        if class_of(ingress) in ours and (found := restriction_of(ingress.metadata.annotations)):
            yield ClusterFinding(
                "ingress_refused", found.problem, found.remedy, f"Ingress {queue_key(ingress)}",
                kind="Ingress", namespace=ingress.metadata.namespace, name=ingress.metadata.name,
            )  # fmt: skip


async def read_ingress_findings(client: ApiClient) -> list[ClusterFinding]:
    """Read and examine all Ingresses. Raises StatusError."""
    try:
        ingresses = await client.list(INGRESSES, serializable=True)
        classes = await client.list(INGRESS_CLASSES, serializable=True)
    except StatusError as error:
        if error.code is Code.PERMISSION_DENIED:
            what = f"the Ingresses were not checked: {error.message}"
            return [ClusterFinding("workload_unchecked", what, "Try again, as a user who may list them")]
        raise
    return list(of_ingresses(ingresses.items, classes.items))
