"""The names, labels, addresses and ports of all pods, for agents that find the peers of network policies themselves.
An agent does so if it starts without a quorum.

A node may list and watch pods only with the field selector ``UNFINISHED``, and always gets this reduced view. So it
learns nothing about the commands, variables and volumes of other nodes' pods.
"""

from __future__ import annotations

from typing import Any

from controlplane.base.limits import LIST_PAGE_MAX
from controlplane.base.security.identity import Identity, IdentityKind
from controlplane.kube.network_policies import policy_part_of
from controlplane.kube.objects import UNFINISHED
from controlplane.pb.quarterdeck.v1.api_pb2 import ListRequest, ListResponse, WatchEvent, WatchRequest

__all__ = ["reads_peers", "reduced_event", "reduced_list"]


def reads_peers(caller: Identity | None, request: Any) -> bool:
    """Return whether a node asks for the reduced view of pods. It must list them in pages."""
    return (
        caller is not None
        and caller.kind is IdentityKind.NODE
        and isinstance(request, ListRequest | WatchRequest)
        and (request.resource, request.field_selector) == ("pods", UNFINISHED)
        and (isinstance(request, WatchRequest) or 0 < request.limit <= LIST_PAGE_MAX)
    )


def reduced_list(data: bytes) -> ListResponse:
    """Return a serialized page of pods in the reduced view."""
    page = ListResponse.FromString(data)
    for item in page.items:
        item.pod.CopyFrom(policy_part_of(item.pod))
    return page


def reduced_event(data: bytes) -> bytes:
    """Return a serialized watch event of a pod in the reduced view."""
    event = WatchEvent.FromString(data)
    if event.HasField("object"):
        event.object.pod.CopyFrom(policy_part_of(event.object.pod))
    return event.SerializeToString()
