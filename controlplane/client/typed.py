"""An ApiClient on top of any implementation of ``quarterdeck.v1.Resources``.

All attempts of a write have the same request id. The implementation behind ``kube.calls.ResourceCalls`` is either gRPC
or an API server in the same process.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from controlplane.base.rand import Rand
from controlplane.client.interface import ListResult, WatchEvent, WatchType
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.kinds import info_of, unwrap, wrap
from controlplane.kube.objects import ObjT
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["REQUEST_ID_BYTES", "TypedClient"]

REQUEST_ID_BYTES = 16


class TypedClient:
    """Implements ``interface.ApiClient``."""

    def __init__(self, calls: ResourceCalls, *, rand: Rand, field_manager: str = "") -> None:
        self._calls = calls
        self._rand = rand
        self._field_manager = field_manager

    def with_field_manager(self, name: str) -> TypedClient:
        """Return a client with the same connection whose writes have another field manager."""
        return TypedClient(self._calls, rand=self._rand, field_manager=name)

    def _options(self, fence: api_pb2.Fence | None = None, *, dry_run: bool = False) -> api_pb2.WriteOptions:
        return api_pb2.WriteOptions(
            request_id=self._rand.token(REQUEST_ID_BYTES),
            fence=fence,
            dry_run=dry_run,
            field_manager=self._field_manager,
        )

    async def get(self, kind: type[ObjT], name: str, *, namespace: str = "", serializable: bool = False) -> ObjT:
        """Return the object with this name. Raises NotFoundError. With ``serializable``, the read needs no quorum and
        may be outdated."""
        request = api_pb2.GetRequest(
            resource=info_of(kind).resource, namespace=namespace, name=name, serializable=serializable
        )
        return unwrap(kind, await self._calls.get(request))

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
        """Return the matching objects at one revision, as a ListResult. With ``limit``, pass its ``continue_token`` to
        get the next page. Raises ExpiredError if the token's revision is compacted, UnreadableError if a stored object
        cannot be read, and ApiError if a selector is invalid."""
        request = api_pb2.ListRequest(
            resource=info_of(kind).resource,
            namespace=namespace,
            label_selector=label_selector,
            field_selector=field_selector,
            limit=limit,
            continue_token=continue_token,
            serializable=serializable,
        )
        page = await self._calls.list(request)
        return ListResult(
            items=[unwrap(kind, item) for item in page.items],
            resource_version=page.resource_version,
            continue_token=page.continue_token,
            remaining=page.remaining_item_count,
            incomplete=page.incomplete,
        )

    async def create(self, obj: ObjT, *, fence: api_pb2.Fence | None = None, dry_run: bool = False) -> ObjT:
        """Create an object, and return it as stored. Raises AlreadyExistsError, InvalidError, or NotFoundError if its
        namespace is missing."""
        request = api_pb2.CreateRequest(object=wrap(obj), options=self._options(fence, dry_run=dry_run))
        return unwrap(type(obj), await self._calls.create(request))

    async def update(self, obj: ObjT, *, fence: api_pb2.Fence | None = None, dry_run: bool = False) -> ObjT:
        """Replace all of an object but its status, and return it as stored. Raises ConflictError if ``obj`` has an
        outdated resource version, NotFoundError, or InvalidError."""
        request = api_pb2.UpdateRequest(object=wrap(obj), options=self._options(fence, dry_run=dry_run))
        return unwrap(type(obj), await self._calls.update(request))

    async def update_status(self, obj: ObjT, *, fence: api_pb2.Fence | None = None) -> ObjT:
        """Replace the status of an object, and return the object as stored. Raises ConflictError if ``obj`` has an
        outdated resource version, NotFoundError, or InvalidError."""
        request = api_pb2.UpdateRequest(object=wrap(obj), options=self._options(fence))
        return unwrap(type(obj), await self._calls.update_status(request))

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
        """Patch an object, and return it as stored. ``patch`` is a dict for a merge patch (RFC 7386) or, with
        ``json_patch``, a list of operations (RFC 6902). Raises NotFoundError, InvalidError, or ConflictError if the
        patch has an outdated resource version."""
        request = api_pb2.PatchRequest(
            resource=info_of(kind).resource,
            namespace=namespace,
            name=name,
            type=api_pb2.PatchRequest.JSON if json_patch else api_pb2.PatchRequest.MERGE,
            patch=json.dumps(patch).encode(),
            subresource=subresource,
            options=self._options(fence),
        )
        return unwrap(kind, await self._calls.patch(request))

    async def apply(
        self, manifest: dict[str, object], *, default_namespace: str = "default", dry_run: bool = False
    ) -> api_pb2.ApplyResponse:
        """Create the object of a manifest, or merge the manifest into it, as ``kubectl apply`` does. Returns the
        object, the outcome (created, configured or unchanged) and warnings. Raises InvalidError, or ApiError if the
        kind is unknown."""
        request = api_pb2.ApplyRequest(
            manifest=json.dumps(manifest).encode(),
            default_namespace=default_namespace,
            options=self._options(dry_run=dry_run),
        )
        return await self._calls.apply(request)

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
        """Delete an object, and return its last state. Finalizers and a pod's grace period delay the removal. Raises
        NotFoundError, or ConflictError if ``uid`` or ``resource_version`` is given and differs.

        ``disruption`` is for pods that the control plane deletes; it becomes the pod's condition ``DisruptionTarget``.
        """
        request = api_pb2.DeleteRequest(
            resource=info_of(kind).resource,
            namespace=namespace,
            name=name,
            grace_period_seconds=grace_period_s,
            propagation_policy=propagation_policy,
            uid=uid,
            resource_version=resource_version,
            disruption=disruption,
            options=self._options(fence),
        )
        return unwrap(kind, await self._calls.delete(request))

    @asynccontextmanager
    async def watch(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        resource_version: str = "",
    ) -> AsyncIterator[AsyncIterator[WatchEvent[ObjT]]]:
        """Return a context manager for an iterator of the WatchEvents after ``resource_version``, including bookmarks.
        Without a version, the existing objects come first. The iterator raises ExpiredError if that revision is
        compacted, and UnavailableError if the replica fails. It makes a single attempt; Informer resumes watches."""
        request = api_pb2.WatchRequest(
            resource=info_of(kind).resource,
            namespace=namespace,
            label_selector=label_selector,
            field_selector=field_selector,
            resource_version=resource_version,
            bookmarks=True,
        )
        async with self._calls.watch(request) as events:
            yield _typed_events(kind, events)

    async def bind(
        self, bindings: Sequence[api_pb2.Binding], *, fence: api_pb2.Fence | None = None
    ) -> Sequence[api_pb2.BindResult]:
        """Assign pods to nodes, and return one result for each binding, in order. A refused binding has its reason in
        its result. Raises ApiError only if the whole request fails."""
        request = api_pb2.BindRequest(bindings=bindings, options=self._options(fence))
        return (await self._calls.bind(request)).results

    async def evict(
        self,
        name: str,
        *,
        namespace: str,
        grace_period_s: int | None = None,
        uid: str = "",
        fence: api_pb2.Fence | None = None,
    ) -> Pod:
        """Delete a pod if its PodDisruptionBudget allows it, and return its last state. Raises NotFoundError, or
        ApiError with the reason TooManyRequests if the budget allows no disruption now. If ``uid`` is given, it must
        match."""
        request = api_pb2.EvictRequest(
            namespace=namespace, name=name, grace_period_seconds=grace_period_s, uid=uid, options=self._options(fence)
        )
        return unwrap(Pod, await self._calls.evict(request))


_TYPES = {
    api_pb2.WatchEvent.ADDED: WatchType.ADDED,
    api_pb2.WatchEvent.MODIFIED: WatchType.MODIFIED,
    api_pb2.WatchEvent.DELETED: WatchType.DELETED,
    api_pb2.WatchEvent.BOOKMARK: WatchType.BOOKMARK,
}


async def _typed_events(kind: type[ObjT], events: AsyncIterator[api_pb2.WatchEvent]) -> AsyncIterator[WatchEvent[ObjT]]:
    async for event in events:
        obj = unwrap(kind, event.object) if event.HasField("object") else None
        yield WatchEvent(_TYPES[event.type], obj, event.resource_version)
