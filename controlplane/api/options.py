"""The arguments of ``operations`` besides the kind and the object. HTTP and gRPC both translate requests to them."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from controlplane.pb.quarterdeck.v1.api_pb2 import Disruption

__all__ = ["Deletion", "ListOptions", "Patch", "PatchType", "WatchOptions"]


class ListOptions(NamedTuple):
    """Selects one page of a list.

    Attributes:
        namespace: empty for all namespaces.
        limit: the maximum number of objects; 0 means no limit.
        serializable: whether this replica may answer from its own store, without a quorum.
    """

    namespace: str = ""
    label_selector: str = ""
    field_selector: str = ""
    limit: int = 0
    continue_token: str = ""
    serializable: bool = False


class WatchOptions(NamedTuple):
    """Selects the changes of a watch. If ``resource_version`` is empty or "0", the existing objects come first."""

    namespace: str = ""
    label_selector: str = ""
    field_selector: str = ""
    resource_version: str = ""
    bookmarks: bool = False


class PatchType(StrEnum):
    """The formats of a patch. The values are their media types."""

    STRATEGIC = "application/strategic-merge-patch+json"
    MERGE = "application/merge-patch+json"
    JSON = "application/json-patch+json"
    APPLY = "application/apply-patch+yaml"


class Patch(NamedTuple):
    """A patch of one object, or of its subresource.

    Attributes:
        type: None if the client has named no known type. Such a patch is refused.
        force: whether a server-side apply takes fields from other managers.
    """

    namespace: str
    name: str
    type: PatchType | None
    body: bytes
    subresource: str = ""
    force: bool = False


class Deletion(NamedTuple):
    """The deletion or eviction of one object; see ``lifecycle.begin_deletion``.

    Attributes:
        grace_s: None for the object's own grace period.
        uid, resource_version: preconditions, unless they are empty.
        disruption: the reason for a pod's condition DisruptionTarget. Only the control plane sets it.
    """

    namespace: str
    name: str
    grace_s: int | None = None
    propagation_policy: str = ""
    default_propagation_policy: str = ""
    uid: str = ""
    resource_version: str = ""
    disruption: Disruption | None = None
