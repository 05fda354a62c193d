"""Translates the messages of ``quarterdeck.v1.Resources`` to ``operations``, and their results back.

Clients send these messages over gRPC (``service``), the manager over its socket, and code in this process directly.
"""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, Self

from controlplane.api.access.ingress_secrets import certificate_in
from controlplane.api.kinds import ServedKinds
from controlplane.api.operations import Operations
from controlplane.api.options import Deletion, ListOptions, Patch, PatchType, WatchOptions
from controlplane.api.ownership.managers import CONTROLLER_MANAGER
from controlplane.api.patches.manifests import applied
from controlplane.api.registry import Kind
from controlplane.api.request import CONTROL_PLANE, AuthenticatedCaller, Request
from controlplane.api.request_warnings import RequestWarnings
from controlplane.api.stored.changes import ObjectEvent
from controlplane.api.stored.listing import Page
from controlplane.api.stored.objects import Stored
from controlplane.api.stored.storage import drop_mistyped_fields
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.kube.encoding.unstructured import check_text
from controlplane.kube.errors import (
    bad_request,
)
from controlplane.kube.users import Attributes
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["MessageCalls", "watch_options"]

#: The operation of calls that the control plane makes itself.
_OWN: Final = Attributes("")
_PATCH_TYPES: Final = {
    api_pb2.PatchRequest.MERGE: PatchType.MERGE,
    api_pb2.PatchRequest.JSON: PatchType.JSON,
    api_pb2.PatchRequest.STRATEGIC: PatchType.STRATEGIC,
    api_pb2.PatchRequest.APPLY: PatchType.APPLY,
}


def _returning_object[R](
    name: str, write: Callable[[MessageCalls, R, Request | None], Coroutine[Any, Any, Stored]]
) -> Callable[..., Coroutine[Any, Any, api_pb2.Object]]:
    """Make the variant of a write for callers in this process, which get a message of their own."""

    async def method(api: MessageCalls, request: R, origin: Request | None = None) -> api_pb2.Object:
        return _object(await write(api, request, origin))

    method.__name__ = name  # flow control takes it as the verb
    return method


class MessageCalls:
    """Implements ``kube.calls.ResourceCalls``. Every method raises ApiError or a subclass.

    The methods that write take the client's request as ``origin``. Without it, the control plane itself writes.
    Servers call the variants that return records, such as :meth:`stored` for ``get`` and :meth:`created` for
    ``create``.
    """

    def __init__(self, operations: Operations, kinds: ServedKinds, clock: Clock) -> None:
        self.operations = operations
        self.served_kinds = kinds
        self._clock = clock
        #: The caller of writes without an origin, whether webhooks review them, and their usual field manager.
        self._own: tuple[AuthenticatedCaller, bool, str] = (CONTROL_PLANE, True, CONTROLLER_MANAGER)

    def acting_as(
        self,
        caller: AuthenticatedCaller = CONTROL_PLANE,
        *,
        is_reviewed: bool = True,
        manager: str = CONTROLLER_MANAGER,
    ) -> Self:
        """The same API, where writes without an origin are made by ``caller``, with ``manager`` as the field manager
        unless they name one.

        Use ``is_reviewed=False`` for writes that keep the cluster itself working, which no admission webhook may block.
        """
        made = copy.copy(self)
        made._own = caller, is_reviewed, manager
        return made

    def _own_request(self) -> Request:
        caller, is_reviewed, manager = self._own
        request = Request(self._clock, _OWN, caller=caller, headers=(("user-agent", manager),))
        request.is_reviewed = is_reviewed
        return request

    # -- reads ----------------------------------------------------------------------------------------------------

    async def get(self, request: api_pb2.GetRequest) -> api_pb2.Object:
        found = _object(await self.stored(request))
        return certificate_in(found) if request.for_ingress else found

    async def stored(self, request: api_pb2.GetRequest) -> Stored:
        """The object of :meth:`get`, in its stored form."""
        kind = self.served_kinds.of_resource(request.resource)
        return await self.operations.get(kind, request.namespace, request.name, serializable=request.serializable)

    async def list(self, request: api_pb2.ListRequest) -> api_pb2.ListResponse:
        """List one page of objects, or all objects, for the control plane; see ``stored.unreadable``."""
        return api_pb2.ListResponse.FromString(await (await self.page(request)).serialized())

    async def page(self, request: api_pb2.ListRequest) -> Page:
        """The page of :meth:`list`, in its stored form."""
        page = await self.unchecked_page(request)
        page.check(may_omit=True)
        return page

    def unchecked_page(self, request: api_pb2.ListRequest) -> Awaitable[Page]:
        """The page of :meth:`page`, for a caller that calls ``Page.check`` itself."""
        options = ListOptions(
            request.namespace,
            request.label_selector,
            request.field_selector,
            request.limit,
            request.continue_token,
            request.serializable,
        )
        return self.operations.page(self.served_kinds.of_resource(request.resource), options)

    @asynccontextmanager
    async def watch(self, request: api_pb2.WatchRequest) -> AsyncIterator[AsyncIterator[api_pb2.WatchEvent]]:
        """Watch objects; see ``ResourceCalls.watch``."""
        async with self.watch_batches(request) as batches:
            yield (api_pb2.WatchEvent.FromString(one.SerializeToString()) async for batch in batches for one in batch)

    @asynccontextmanager
    async def watch_bytes(self, request: api_pb2.WatchRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        """Watch objects as :meth:`watch` does, but yield serialized ``WatchEvent`` messages."""
        async with self.watch_batches(request) as batches:
            yield (one.SerializeToString() async for batch in batches for one in batch)

    def watch_batches(
        self, request: api_pb2.WatchRequest
    ) -> AbstractAsyncContextManager[AsyncIterator[Sequence[ObjectEvent]]]:
        """Watch objects as :meth:`watch` does, but yield all events that are ready together."""
        return self.operations.watch(self.served_kinds.of_resource(request.resource), watch_options(request))

    async def kinds(self, request: api_pb2.KindsRequest) -> api_pb2.KindsResponse:
        """The kinds that this replica serves."""
        return api_pb2.KindsResponse(
            kinds=[
                api_pb2.Kind(
                    api_version=kind.api_version,
                    kind=kind.kind,
                    resource=kind.request_name,
                    short_names=kind.short_names,
                    namespaced=kind.namespaced,
                )
                for kind in self.served_kinds
            ]
        )

    # -- writes ---------------------------------------------------------------------------------------------------

    async def created(self, request: api_pb2.CreateRequest, origin: Request | None = None) -> Stored:
        kind, sent = self.served_kinds.of_object(request.object)
        obj = await call_cooperatively(sent.ByteSize(), _received, kind, sent)
        return await self.operations.create(origin or self._own_request(), kind, obj, request.options)

    async def updated(self, request: api_pb2.UpdateRequest, origin: Request | None = None) -> Stored:
        kind, sent = self.served_kinds.of_object(request.object)
        obj = await call_cooperatively(sent.ByteSize(), _received, kind, sent)
        return (await self.operations.update(origin or self._own_request(), kind, obj, request.options)).stored

    async def status_updated(self, request: api_pb2.UpdateRequest, origin: Request | None = None) -> Stored:
        kind, sent = self.served_kinds.of_object(request.object)
        obj = await call_cooperatively(sent.ByteSize(), _received, kind, sent)
        if not kind.has_go_type:  # the HTTP API prunes and defaults while it decodes
            await call_cooperatively(obj.ByteSize(), kind.default, obj)
        return (await self.operations.update_status(origin or self._own_request(), kind, obj, request.options)).stored

    async def patched(self, request: api_pb2.PatchRequest, origin: Request | None = None) -> Stored:
        kind = self.served_kinds.of_resource(request.resource)
        patch_type = _PATCH_TYPES.get(request.type)
        patch = Patch(request.namespace, request.name, patch_type, request.patch, request.subresource, request.force)
        return (await self.operations.patch(origin or self._own_request(), kind, patch, request.options)).stored

    async def deleted(self, request: api_pb2.DeleteRequest, origin: Request | None = None) -> Stored:
        if request.HasField("disruption") and origin is not None:
            raise bad_request("disruption: only the control plane may set this field")
        kind = self.served_kinds.of_resource(request.resource)
        deletion = Deletion(
            request.namespace,
            request.name,
            grace_s=request.grace_period_seconds if request.HasField("grace_period_seconds") else None,
            propagation_policy=request.propagation_policy,
            default_propagation_policy=request.default_propagation_policy,
            uid=request.uid,
            resource_version=request.resource_version,
            disruption=request.disruption if request.HasField("disruption") else None,
        )
        return (await self.operations.delete(origin or self._own_request(), kind, deletion, request.options)).stored

    async def evicted(self, request: api_pb2.EvictRequest, origin: Request | None = None) -> Stored:
        deletion = Deletion(
            request.namespace,
            request.name,
            grace_s=request.grace_period_seconds if request.HasField("grace_period_seconds") else None,
            propagation_policy=request.propagation_policy,
            uid=request.uid,
            resource_version=request.resource_version,
        )
        return (await self.operations.evict(origin or self._own_request(), deletion, request.options)).stored

    create = _returning_object("create", created)
    update = _returning_object("update", updated)
    update_status = _returning_object("update_status", status_updated)
    patch = _returning_object("patch", patched)
    delete = _returning_object("delete", deleted)
    evict = _returning_object("evict", evicted)

    async def apply(self, request: api_pb2.ApplyRequest, origin: Request | None = None) -> api_pb2.ApplyResponse:
        sent_bytes = len(request.manifest)
        manifest = await call_cooperatively(
            sent_bytes, applied, request.manifest, request.default_namespace, self.served_kinds.of_manifest
        )
        origin = origin or self._own_request()
        # Unlike other answers to gRPC clients, an ApplyResponse has a field for warnings.
        origin.warnings = RequestWarnings()
        result = await self.operations.apply(origin, manifest, request.options, sent_bytes)
        answers = api_pb2.ApplyResponse
        outcome = answers.CREATED if result.created else answers.CONFIGURED if result.changed else answers.UNCHANGED
        warnings = (*manifest.warnings, *origin.warnings.told())
        return answers(object=_object(result.stored), outcome=outcome, warnings=warnings)

    async def bind(self, request: api_pb2.BindRequest, origin: Request | None = None) -> api_pb2.BindResponse:
        results = await self.operations.bind(origin or self._own_request(), request.bindings, request.options)
        return api_pb2.BindResponse(results=results)


def watch_options(request: api_pb2.WatchRequest) -> WatchOptions:
    """Return the options in the message of a watch."""
    return WatchOptions(
        request.namespace, request.label_selector, request.field_selector, request.resource_version, request.bookmarks
    )


def _received(kind: Kind, obj: Any) -> Any:
    """Check the object of a gRPC request, and convert it to its form inside the server."""
    drop_mistyped_fields(obj)
    if kind.is_json:
        check_text(obj)
    return kind.from_wire(obj)


def _object(stored: Stored) -> api_pb2.Object:
    return api_pb2.Object.FromString(stored.SerializeToString())
