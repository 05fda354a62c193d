"""Tells the API whether a cluster contains objects that restrict or complete new objects, such as quotas. Most clusters
have none, so the API need not read them."""

from __future__ import annotations

from collections.abc import Callable

from controlplane.client.shared import SharedInformers
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["presence_in"]

_KINDS = (
    KindInfo(Unstructured, "LimitRange", "v1", "limitranges", "unstructured", True),
    KindInfo(Unstructured, "ResourceQuota", "v1", "resourcequotas", "unstructured", True),
    KindInfo(Unstructured, "PriorityClass", "scheduling.k8s.io/v1", "priorityclasses", "unstructured", False),
)


def presence_in(informers: SharedInformers) -> Callable[[str], bool]:
    """Return a function that says whether there may be objects of a resource. It returns True until the resource's
    informer has its first list."""
    found = {kind.resource: informers.of(kind.as_type) for kind in _KINDS}

    def may_have(resource: str) -> bool:
        informer = found[resource]
        return not informer.synced.is_set() or len(informer) > 0

    return may_have
