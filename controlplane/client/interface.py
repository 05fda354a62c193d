"""The protocol ApiClient, by which all components and users access the resource API, and its data types.

There are two implementations with the same behaviour. Controllers and the scheduler inside a replica use the in-process
client. Agents, the command line, chaos tests and users use the gRPC client with several endpoints. Objects are the
protobuf messages of Kubernetes. The message class selects the kind, so ``await client.get(Pod, "web-1",
namespace="default")`` returns a ``Pod``.

Errors are :class:`ApiError` and its subclasses. Exceptions of grpc are never raised.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import Enum
from typing import Generic, Protocol

from controlplane.kube.errors import (
    AlreadyExistsError,
    ApiError,
    ConflictError,
    ExpiredError,
    FencedError,
    FieldCause,
    InvalidError,
    NotFoundError,
    UnavailableError,
    UnreadableError,
)
from controlplane.kube.objects import K8sObject, ObjT
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "AlreadyExistsError",
    "ApiClient",
    "ApiError",
    "ConflictError",
    "ExpiredError",
    "FencedError",
    "FieldCause",
    "InvalidError",
    "K8sObject",
    "ListResult",
    "NotFoundError",
    "ObjT",
    "ObjectSource",
    "UnavailableError",
    "UnreadableError",
    "WatchEvent",
    "WatchType",
]


class WatchType(Enum):
    """The type of a watch event."""

    ADDED = "ADDED"
    MODIFIED = "MODIFIED"
    DELETED = "DELETED"
    BOOKMARK = "BOOKMARK"


@dataclass(frozen=True, slots=True)
class WatchEvent(Generic[ObjT]):  # noqa: UP046 - the kinds of ObjT are listed once
    """A change of an object. ``object`` is the last state for DELETED, and None for a bookmark."""

    type: WatchType
    object: ObjT | None
    resource_version: str


@dataclass(frozen=True, slots=True)
class ListResult(Generic[ObjT]):  # noqa: UP046 - the kinds of ObjT are listed once
    """A page of objects at one revision. ``incomplete`` is set only for the control plane and the agents: it names
    the values that cannot be read. For other callers, such a list raises UnreadableError."""

    items: list[ObjT]
    resource_version: str
    continue_token: str = ""
    remaining: int = 0
    warnings: tuple[str, ...] = field(default=())
    incomplete: str = ""


class ObjectSource(Protocol):
    """The part of :class:`ApiClient` that informers use."""

    async def list(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        limit: int = 0,
        continue_token: str = "",
    ) -> ListResult[ObjT]: ...

    def watch(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        resource_version: str = "",
    ) -> AbstractAsyncContextManager[AsyncIterator[WatchEvent[ObjT]]]: ...


class ApiClient(Protocol):
    """The resource API.

    For reads and writes of a single object, ``namespace=""`` means a cluster-scoped kind. For list and watch it means
    all namespaces. Calls have a timeout of 10 s by default, which includes retries.
    """

    async def get(self, kind: type[ObjT], name: str, *, namespace: str = "", serializable: bool = False) -> ObjT:
        """Return the object with this name. Raises NotFoundError."""
        ...

    async def list(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        limit: int = 0,
        continue_token: str = "",
        serializable: bool = False,
    ) -> ListResult[ObjT]:
        """Return a page of the matching objects. Raises ExpiredError if the revision of ``continue_token`` is
        compacted."""
        ...

    async def create(self, obj: ObjT, *, fence: api_pb2.Fence | None = None, dry_run: bool = False) -> ObjT:
        """Create an object, and return it as stored. Raises AlreadyExistsError or InvalidError."""
        ...

    async def update(self, obj: ObjT, *, fence: api_pb2.Fence | None = None, dry_run: bool = False) -> ObjT:
        """Replace all of an object but its status, and return it. Raises ConflictError, NotFoundError or
        InvalidError."""
        ...

    async def update_status(self, obj: ObjT, *, fence: api_pb2.Fence | None = None) -> ObjT:
        """Replace the status of an object, and return the object. Raises ConflictError, NotFoundError or
        InvalidError."""
        ...

    async def patch(
        self,
        kind: type[ObjT],
        name: str,
        patch: object,
        *,
        namespace: str = "",
        json_patch: bool = False,
        subresource: str = "",
        fence: api_pb2.Fence | None = None,
    ) -> ObjT:
        """Patch an object, and return it. ``patch`` is a dict for a merge patch (RFC 7386) or, with ``json_patch``, a
        list of operations (RFC 6902). Raises NotFoundError or InvalidError."""
        ...

    async def apply(
        self, manifest: dict[str, object], *, default_namespace: str = "default", dry_run: bool = False
    ) -> api_pb2.ApplyResponse:
        """Create or merge a manifest, and return the object with the outcome. Raises InvalidError."""
        ...

    async def delete(
        self,
        kind: type[ObjT],
        name: str,
        *,
        namespace: str = "",
        grace_period_s: int | None = None,
        propagation_policy: str = "",
        uid: str = "",
        resource_version: str = "",
        disruption: api_pb2.Disruption | None = None,
        fence: api_pb2.Fence | None = None,
    ) -> ObjT:
        """Delete an object, and return its last state. Raises NotFoundError or ConflictError.

        ``disruption`` is for pods that the control plane deletes; it becomes the pod's condition ``DisruptionTarget``.
        """
        ...

    def watch(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        resource_version: str = "",
    ) -> AbstractAsyncContextManager[AsyncIterator[WatchEvent[ObjT]]]:
        """Return a context manager for the events after ``resource_version``, including bookmarks. Raises ExpiredError
        if that revision was compacted, and UnavailableError when the replica fails.

        This makes a single attempt. Informer resumes watches automatically.
        """
        ...

    async def bind(
        self, bindings: Sequence[api_pb2.Binding], *, fence: api_pb2.Fence | None = None
    ) -> Sequence[api_pb2.BindResult]:
        """Assign pods to nodes, and return one result for each binding. Raises ApiError if the whole request fails."""
        ...

    async def evict(
        self,
        name: str,
        *,
        namespace: str,
        grace_period_s: int | None = None,
        uid: str = "",
        fence: api_pb2.Fence | None = None,
    ) -> Pod:
        """Delete a pod if its disruption budget allows it, and return its last state. Raises NotFoundError or
        ApiError."""
        ...
