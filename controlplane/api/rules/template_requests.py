"""Handle the requests in a pod template that an early release copied from its limits.

Such a request equals its limit, and the last applied manifest does not contain it. It stays while the limit stays the
same, so that no rollout starts. It is removed when the limit changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from controlplane.base.formats.json_limits import parse_json
from controlplane.kube.objects import containers_of
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import ResourceRequirements
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["carry_over_requests"]

_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"


def carry_over_requests(new: Deployment | ReplicaSet, old: Deployment | ReplicaSet) -> None:
    """Keep or remove the copied requests. Without a last applied manifest, they count as the user's own."""
    written, written_before = _requests_written(new), _requests_written(old)
    if written is None or written_before is None:
        return
    before = {c.name: c.resources for c in containers_of(old.spec.template.spec)}
    for container in containers_of(new.spec.template.spec):
        stored = before.get(container.name, ResourceRequirements())
        limits, requests = container.resources.limits, container.resources.requests
        own = {*written.get(container.name, ()), *written_before.get(container.name, ())}
        for name, copied in stored.requests.items():
            if name in own or _text(stored.limits, name) != copied.string:
                continue
            if _text(limits, name) != copied.string:
                if _text(requests, name) == copied.string:
                    del requests[name]
            elif name not in requests:
                requests[name].CopyFrom(copied)


def _text(quantities: Mapping[str, Quantity], name: str) -> str | None:
    return quantities[name].string if name in quantities else None


def _requests_written(obj: Deployment | ReplicaSet) -> dict[str, frozenset[str]] | None:
    """The resources that the last applied manifest requests, by container. None if there is no such manifest."""
    try:
        spec = parse_json(obj.metadata.annotations.get(_LAST_APPLIED, ""))["spec"]["template"]["spec"]
        containers = [*(spec.get("initContainers") or ()), *(spec.get("containers") or ())]
        return {c["name"]: frozenset((c.get("resources") or {}).get("requests") or ()) for c in containers}
    except ValueError, LookupError, TypeError, AttributeError:  # there is no annotation, or it is damaged
        return None
