"""The operations of the resource API. Each takes a kind, an object or its name, and plain options.

This module decides how an object changes under the rules of ``registry`` and ``lifecycle``. ``writes`` commits the
change. It knows no protocol: ``controlplane.rest`` translates HTTP requests, and ``message_calls`` gRPC's messages.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, NamedTuple

from controlplane.api import lifecycle
from controlplane.api.access.gate import Access, attributes_of
from controlplane.api.admission.reviews import Admission
from controlplane.api.binding import bind
from controlplane.api.binding_review import review_bindings
from controlplane.api.eviction import take_from_budget
from controlplane.api.kinds import ServedKinds
from controlplane.api.nodes.renewals import renewed_by_patch, renewed_by_update
from controlplane.api.options import Deletion, ListOptions, Patch, PatchType, WatchOptions
from controlplane.api.ownership.managers import check_manager, manager_of
from controlplane.api.ownership.recording import FieldWriter, copy_entries, record_update
from controlplane.api.patches.applying import server_side_applied
from controlplane.api.patches.manifests import Manifest
from controlplane.api.patches.patching import check_patch, patched
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import CONTROL_PLANE, Request
from controlplane.api.scale import scaled
from controlplane.api.stored.changes import ObjectEvent
from controlplane.api.stored.listing import Page
from controlplane.api.stored.objects import ObjectStore, Stored, attempt_id
from controlplane.api.stored.selector_index import SelectorIndexes
from controlplane.api.stored.watching import Watches
from controlplane.api.writes import ATTEMPTS_MAX, Change, WriteResult, Writes, record
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.kube.errors import (
    AlreadyExistsError,
    ApiError,
    ConflictError,
    NotFoundError,
    UnreadableError,
)
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1.api_pb2 import Binding, BindResult, Disruption, WriteOptions

__all__ = ["DeleteResult", "Operations"]

_PODS: Final = kind_of_resource("pods")
_EVICTION: Final = Disruption(reason="EvictionByEvictionAPI", message="Eviction API: evicting")


class DeleteResult(NamedTuple):
    """The last known state of a deleted object, and its metadata before the deletion, if this call has read it."""

    stored: Stored
    metadata_before: ObjectMeta | None


class Operations:
    """Reads and writes the objects of all kinds. Every method raises ApiError or a subclass.

    The caller has authorized the request. Writes take it as ``origin``, for admission and for their deadline. Objects
    have their form inside the server, which is ``Kind.message``.
    """

    def __init__(
        self,
        store: ObjectStore,
        kinds: ServedKinds,
        access: Access,
        admission: Admission,
        writes: Writes,
        clock: Clock,
    ) -> None:
        self._store = store
        self._kinds = kinds
        self._access = access
        self._admission = admission
        self._writes = writes
        self._clock = clock
        self._indexes = SelectorIndexes(store.kv, store.converter, clock)
        self._watches = Watches(store.kv, self._indexes, store.converter, clock)

    # -- reads ----------------------------------------------------------------------------------------------------

    def get(self, kind: Kind, namespace: str, name: str, *, serializable: bool = False) -> Awaitable[Stored]:
        """Read an object. With ``serializable``, the read needs no quorum."""
        return self._store.require(kind, namespace, name, serializable=serializable)

    def page(self, kind: Kind, options: ListOptions) -> Awaitable[Page]:
        """Read one page of a list. The caller decides with ``Page.check`` whether unreadable values may be omitted."""
        return self._indexes.page(kind, options)

    def watch(
        self, kind: Kind, options: WatchOptions, listed: Callable[[Page], None] | None = None, *, may_omit: bool = True
    ) -> AbstractAsyncContextManager[AsyncIterator[Sequence[ObjectEvent]]]:
        """Watch objects, and yield all events that are ready together. For the arguments, see ``Watches.open``."""
        watch = self._watches.open(kind, options, listed, may_omit=may_omit)
        return self._kinds.until_definition_changes(kind, watch) if kind.is_custom else watch

    # -- writes ---------------------------------------------------------------------------------------------------

    def create(self, origin: Request, kind: Kind, obj: Any, options: WriteOptions) -> Awaitable[Stored]:
        """Create an object. If the object has only a ``generateName``, the server generates the name."""
        check_manager(options.field_manager, "CreateOptions")
        return self._writes.create(origin, kind, obj, options, self._writer(origin, options))

    async def update(self, origin: Request, kind: Kind, obj: Any, options: WriteOptions) -> WriteResult:
        """Replace everything but the status. If the object has a resource version, it must equal the stored one. For
        some kinds, a missing object is created."""
        check_manager(options.field_manager, "UpdateOptions")
        if kind.is_unconverted:
            kind = await self._writable_kind(origin, kind, obj.metadata.namespace, obj.metadata.name)
            obj.api_version = kind.api_version
        writer = self._writer(origin, options)
        change = partial(_updated, kind, "", writer, origin, obj)
        # Our controllers expect NotFound if an object that they have read is gone.
        if not kind.creates_on_update or origin.caller is CONTROL_PLANE:
            return await self._writes.modify(origin, kind, obj, options, change)
        new = partial(_created_by_update, kind, obj)
        return await self._change_or_create(origin, kind, obj, options, change, new, writer, obj.ByteSize())

    def update_status(self, origin: Request, kind: Kind, obj: Any, options: WriteOptions) -> Awaitable[WriteResult]:
        """Replace the status only. If the object has a resource version, it must equal the stored one."""
        check_manager(options.field_manager, "UpdateOptions")
        change = partial(_updated, kind, "status", self._writer(origin, options, "status"), origin, obj)
        return self._writes.modify(origin, kind, obj, options, change, verb="status", subresource="status")

    def patch(self, origin: Request, kind: Kind, patch: Patch, options: WriteOptions) -> Awaitable[WriteResult]:
        """Patch the status, the Scale, a part of a pod, or everything but the status. The result has the whole object.
        A server-side apply creates a missing object."""
        check_patch(kind, patch, options.field_manager)
        target = kind.new_object(patch.namespace, patch.name)
        sent_bytes = len(patch.body)
        writer = self._writer(origin, options, patch.subresource)
        is_scale = patch.subresource == "scale"
        is_apply = patch.type is PatchType.APPLY and not is_scale
        part = "" if is_scale else patch.subresource

        def change(old: Any) -> Any:
            if not is_scale and not is_apply:
                return renewed_by_patch(old, patch, writer) or _updated(
                    kind, part, writer, origin, patched(kind, old, patch, origin.warnings), old
                )
            sent = (scaled if is_scale else server_side_applied)(kind, old, patch, writer, origin.warnings)
            new = _next(kind, part, origin, sent, old)
            copy_entries(new, sent)
            return new

        if is_apply and not writer.subresource:
            new = partial(server_side_applied, kind, None, patch, writer, origin.warnings)
            return self._change_or_create(
                origin, kind, target, options, change, new, None, sent_bytes, force=patch.force
            )
        verb = "apply" if is_apply else "status" if part == "status" else "update"
        return self._writes.modify(
            origin, kind, target, options, change, verb=verb, subresource=part, sent_bytes=sent_bytes, force=patch.force
        )

    async def apply(self, origin: Request, manifest: Manifest, options: WriteOptions, sent_bytes: int) -> WriteResult:
        """Create the object of a manifest, or merge the manifest into the stored object."""
        check_manager(options.field_manager, "PatchOptions")
        kind = manifest.kind
        writer = self._writer(origin, options)

        def change(old: Any) -> Any:
            return _updated(kind, "", writer, origin, manifest.merged_into(old), old)

        return await self._change_or_create(
            origin, kind, manifest.message, options, change, manifest.new, writer, sent_bytes
        )

    async def delete(self, origin: Request, kind: Kind, deletion: Deletion, options: WriteOptions) -> DeleteResult:
        """Mark an object as deleted. See ``lifecycle.begin_deletion``.

        A stored value that cannot be read as an object is removed at once, because it has no finalizers and no grace
        period. If the deletion names a uid, such a value is not removed.
        """
        kind = await self._writable_kind(origin, kind, deletion.namespace, deletion.name)
        target = kind.new_object(deletion.namespace, deletion.name)
        target.metadata.resourceVersion = deletion.resource_version
        metadata_before: ObjectMeta | None = None

        def change(old: Any) -> Any:
            nonlocal metadata_before
            if deletion.uid and deletion.uid != old.metadata.uid:
                raise lifecycle.conflict(
                    kind,
                    deletion.name,
                    f"Precondition failed: UID in precondition: {deletion.uid}, UID in object meta: {old.metadata.uid}",
                )
            metadata_before = old.metadata
            now_s = self._now_s()
            new = lifecycle.begin_deletion(
                kind,
                old,
                grace_s=deletion.grace_s,
                policy=deletion.propagation_policy,
                now_s=now_s,
                default_policy=deletion.default_propagation_policy,
            )
            if kind is _PODS and deletion.disruption is not None:
                lifecycle.tell_disruption(new, deletion.disruption, now_s)
            return new

        try:
            stored = (await self._writes.modify(origin, kind, target, options, change, verb="delete")).stored
        except UnreadableError:
            if deletion.uid:
                raise
            await self._writes.remove_unreadable(origin, kind, target, options)
            stored = Stored.of(kind, target)
        return DeleteResult(stored, metadata_before)

    async def evict(self, origin: Request, deletion: Deletion, options: WriteOptions) -> DeleteResult:
        """Delete a pod gracefully, for example during a drain, if its disruption budget allows it. As in Kubernetes,
        admission webhooks review the eviction, not the deletion that follows from it."""
        review = await self._admission.review(
            origin, "CREATE", _PODS, options, subresource="eviction", object_kind="Eviction"
        )
        if review is not None:
            meta = {"name": deletion.name, "namespace": deletion.namespace}
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": meta}
            await review.passed(deletion.namespace, deletion.name, eviction)
        of_attempt = WriteOptions()
        of_attempt.CopyFrom(options)
        conflict = lifecycle.conflict(_PODS, deletion.name)
        origin.is_reviewed = False
        for attempt in range(ATTEMPTS_MAX):
            of_attempt.request_id = attempt_id(options.request_id, attempt)
            unchanged = await take_from_budget(
                self._store, self._writes, origin, deletion.namespace, deletion.name, of_attempt, self._now_s()
            )
            allowed = deletion._replace(resource_version=deletion.resource_version or unchanged, disruption=_EVICTION)
            try:
                return await self.delete(origin, _PODS, allowed, of_attempt)
            except ConflictError as error:
                if not unchanged or deletion.resource_version:
                    raise
                conflict = error
        raise conflict

    async def bind(self, origin: Request, bindings: Sequence[Binding], options: WriteOptions) -> list[BindResult]:
        """Bind the pods whose bindings pass admission; see ``api.binding``."""
        reviewed = await review_bindings(self._admission, origin, bindings, options)
        admitted = [one for one in reviewed if not isinstance(one, ApiError)]
        stored = iter(await bind(self._store, admitted, options=options, now_s=self._now_s()))
        results = [
            BindResult(reason="Forbidden", message=one.message) if isinstance(one, ApiError) else next(stored)
            for one in reviewed
        ]
        for binding, result in zip(bindings, results, strict=True):
            if result.bound and not options.dry_run:
                record(origin, _PODS, binding.namespace, binding.name, "bind", self._store.kv.revision)
        return results

    async def _change_or_create(
        self,
        origin: Request,
        kind: Kind,
        target: Any,
        options: WriteOptions,
        change: Change,
        new: Callable[[], Any],
        writer: FieldWriter | None,
        sent_bytes: int,
        *,
        force: bool = False,
    ) -> WriteResult:
        """Change the stored object, or create it if there is none. ``writer`` is None for a server-side apply."""
        verb = "apply" if writer is None else "update"
        # A retry of the whole write uses the same request ids in the same order: first those of the change, then those
        # of the create.
        then = WriteOptions()
        then.CopyFrom(options)
        then.request_id = attempt_id(options.request_id, ATTEMPTS_MAX)

        async def modify() -> WriteResult:
            return await self._writes.modify(
                origin, kind, target, options, change,
                verb=verb, sent_bytes=sent_bytes, force=force, create_id=then.request_id,
            )  # fmt: skip

        try:
            return await modify()
        except NotFoundError:
            pass  # the object is created below
        if origin.caller.limited:
            meta = target.metadata
            await self._access.check(origin, (attributes_of(kind, "create", meta.namespace, meta.name),))
        try:
            stored = await self._writes.create(origin, kind, await call_cooperatively(sent_bytes, new), then, writer)
        except AlreadyExistsError:  # another client has just created it
            return await modify()
        return WriteResult(stored, created=True)

    async def _writable_kind(self, origin: Request, kind: Kind, namespace: str, name: str) -> Kind:
        """Resolve an unconverted kind to the version in which an object is stored, so that a write needs no conversion.

        Only the control plane may write in this way, because that version may no longer be served, and then no
        admission rule names it. For other callers the kind stays unconverted, and ``writes`` refuses it.
        """
        if not kind.is_unconverted or origin.caller is not CONTROL_PLANE:
            return kind
        return kind.in_version(await self._store.stored_version(kind, namespace, name))

    def _writer(self, origin: Request, options: WriteOptions, subresource: str = "") -> FieldWriter:
        """The writer of a request. The HTTP API executes some subresources, such as ``approval``, through others."""
        manager = options.field_manager or manager_of(origin.headers)
        return FieldWriter(manager, self._now_s(), origin.operation.subresource or subresource)

    def _now_s(self) -> int:
        return self._clock.wall_ms() // 1000


def _next(kind: Kind, subresource: str, origin: Request, sent: Any, old: Any) -> Any:
    """The next state of ``old`` when a client writes ``sent`` to the object or to a subresource."""
    if subresource:
        return lifecycle.merge_subresource(kind, subresource, sent, old, origin.warnings.warn)
    new = kind.message()
    new.CopyFrom(sent)
    lifecycle.merge_update(kind, new, old)
    return new


def _updated(kind: Kind, subresource: str, writer: FieldWriter, origin: Request, sent: Any, old: Any) -> Any:
    """The state of :func:`_next`, in which the writer owns the fields that it has changed."""
    if (renewed := renewed_by_update(old, sent, writer)) is not None:
        return renewed
    new = _next(kind, subresource, origin, sent, old)
    record_update(kind, new, sent, old, writer)
    return new


def _created_by_update(kind: Kind, sent: Any) -> Any:
    """The object that an update creates. A uid is a precondition, which a missing object fails."""
    if sent.metadata.uid:
        why = f"Precondition failed: UID in precondition: {sent.metadata.uid}, UID in object meta: "
        raise lifecycle.conflict(kind, sent.metadata.name, why)
    new = kind.message()
    new.CopyFrom(sent)
    new.metadata.ClearField("resourceVersion")
    return new
