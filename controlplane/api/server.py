"""The resource API as async calls on a KVStore. Every replica serves every request.

This module decides what a request means: which object it names, how that object changes under the rules of ``registry``
and ``lifecycle``, and what the answer is. ``writes`` commits the change. ``service`` offers these calls over gRPC.
"""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from controlplane.api import lifecycle
from controlplane.api.access.gate import Access, attributes_of
from controlplane.api.access.ingress_secrets import certificate_in
from controlplane.api.access.permissions import end_open_access, make_default_roles
from controlplane.api.access.settings import AccessSettings
from controlplane.api.access.tokens import ServiceAccountTokens
from controlplane.api.admission.addresses import DEFAULT_SERVICE_CIDR, ServiceAddresses
from controlplane.api.admission.chain import AdmissionChain
from controlplane.api.admission.claims import make_local_class
from controlplane.api.admission.reviews import Admission
from controlplane.api.binding import bind
from controlplane.api.binding_review import review_bindings
from controlplane.api.eviction import take_from_budget
from controlplane.api.flow.control import FlowControl
from controlplane.api.kinds import ServedKinds
from controlplane.api.nodes.renewals import renewed_by_patch, renewed_by_update
from controlplane.api.nodes.running import AgentCalls, RunningPods
from controlplane.api.ownership.managers import API_SERVER, CONTROLLER_MANAGER, check_manager, manager_of
from controlplane.api.ownership.recording import FieldWriter, copy_entries, record_update
from controlplane.api.patches.applying import server_side_applied
from controlplane.api.patches.manifests import applied
from controlplane.api.patches.patching import check_patch, patched
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import CONTROL_PLANE, AuthenticatedCaller, Request
from controlplane.api.request_warnings import RequestWarnings
from controlplane.api.scale import scaled
from controlplane.api.stored.changes import ObjectEvent
from controlplane.api.stored.listing import Page
from controlplane.api.stored.objects import ObjectStore, Stored, attempt_id, kv_errors
from controlplane.api.stored.selector_index import SelectorIndexes
from controlplane.api.stored.storage import drop_mistyped_fields
from controlplane.api.stored.watching import Watches
from controlplane.api.writes import ATTEMPTS_MAX, Change, WriteResult, Writes, record
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.loop.cooperative import call_cooperatively
from controlplane.base.rand import Rand, SystemRand
from controlplane.kube.encoding.unstructured import check_text
from controlplane.kube.errors import (
    AlreadyExistsError,
    ApiError,
    ConflictError,
    NotFoundError,
    UnreadableError,
    bad_request,
)
from controlplane.kube.users import Attributes
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.kv import KVStore
from controlplane.store.restores import RESTORES_KEY, decode_restores

__all__ = ["ApiServer"]

_PODS: Final = kind_of_resource("pods")
#: The operation of calls that the control plane makes itself.
_OWN: Final = Attributes("")
_EVICTION: Final = api_pb2.Disruption(reason="EvictionByEvictionAPI", message="Eviction API: evicting")


def _returning_object[R](
    name: str, write: Callable[[ApiServer, R, Request | None], Coroutine[Any, Any, Stored]]
) -> Callable[..., Coroutine[Any, Any, api_pb2.Object]]:
    """Make the variant of a write for callers in this process, which get a message of their own."""

    async def method(api: ApiServer, request: R, origin: Request | None = None) -> api_pb2.Object:
        return _object(await write(api, request, origin))

    method.__name__ = name  # flow control takes it as the verb
    return method


class ApiServer:
    """The resource API of one replica; implements ``kube.calls.ResourceCalls``. Every method raises ApiError or a
    subclass.

    The methods that write take the client's request as ``origin``. Without it, the control plane itself writes.
    Servers call the variants that return records, such as :meth:`stored` for ``get`` and :meth:`created` for
    ``create``.

    Args:
        service_cidr: the address range of Services. It must be the same on all replicas.
        agents: the connection to the nodes' agents. With None, requests that only an agent can answer are refused.
        certificates: whether callers must present a client certificate; see ``access.gate``.
        access: how callers are authenticated and authorized. None: as in every cluster.
        disabled_plugins: the admission plugins that do not run; see ``admission.chain``.
        flow: the flow control of the replica, which its other APIs share. None: a new one.
        local_folder: the folder of a local cluster; see ``admission.newcomers``.
    """

    def __init__(
        self,
        kv: KVStore,
        *,
        clock: Clock | None = None,
        rand: Rand | None = None,
        service_cidr: str = DEFAULT_SERVICE_CIDR,
        agents: AgentCalls | None = None,
        certificates: bool = False,
        access: AccessSettings | None = None,
        disabled_plugins: Collection[str] = (),
        flow: FlowControl | None = None,
        local_folder: Path | None = None,
    ) -> None:
        self._kv = kv
        self._clock = clock or SystemClock()
        self._rand = rand = rand or SystemRand()
        self.flow = flow or FlowControl(self._clock, rand)
        self.store = ObjectStore(kv, rand)
        self._indexes = SelectorIndexes(kv, self.store.converter, self._clock)
        self._watches = Watches(kv, self._indexes, self.store.converter, self._clock)
        self.addresses = ServiceAddresses(kv, rand, service_cidr)
        self.served_kinds = kinds = ServedKinds()
        access = access or AccessSettings()
        tokens = ServiceAccountTokens(self.store, self._clock, rand, access.issuer, access.audiences)
        self.access = Access(self, self.store, kinds, self._clock, tokens, certificates=certificates, settings=access)
        self.admission = Admission(self.store, kinds, self._clock, rand, disabled_plugins)
        self.admission.policies.why = self.access.why
        self.chain = AdmissionChain(self.store, kinds, self.access, self._clock, rand, disabled_plugins, local_folder)
        self.limits, self.priorities = self.chain.limits, self.chain.priorities
        self._writes = Writes(self.store, self.addresses, self.admission, self.chain, self._clock, rand)
        self.on_write = self._writes.on_write
        self.running = RunningPods(self.store, agents)
        #: The caller of writes without an origin, whether webhooks review them, and their usual field manager.
        self._own: tuple[AuthenticatedCaller, bool, str] = (CONTROL_PLANE, True, CONTROLLER_MANAGER)

    def acting_as(
        self,
        caller: AuthenticatedCaller = CONTROL_PLANE,
        *,
        is_reviewed: bool = True,
        manager: str = CONTROLLER_MANAGER,
    ) -> ApiServer:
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

    def _writer(self, origin: Request, options: api_pb2.WriteOptions, subresource: str = "") -> FieldWriter:
        """The writer of a request. The HTTP API executes some subresources, such as ``approval``, through others."""
        manager = options.field_manager or manager_of(origin.headers)
        return FieldWriter(manager, self._now_s(), origin.operation.subresource or subresource)

    async def bootstrap(self, *, defaults: bool = True) -> None:
        """Create the protected namespaces and the keys that reserve node ports. With ``defaults``, also create the
        default service accounts, roles and classes. Idempotent; the leader calls it."""
        api = self.acting_as(is_reviewed=False, manager=API_SERVER)
        await end_open_access(self.store)
        await self.chain.earlier_rules.end()
        for name in lifecycle.PROTECTED_NAMESPACES:
            if await self._is_missing("namespaces", "", name):
                namespace = Namespace()
                namespace.metadata.name = name
                with suppress(AlreadyExistsError):
                    await api.create(api_pb2.CreateRequest(object=api_pb2.Object(namespace=namespace)))
            if defaults and await self._is_missing("serviceaccounts", name, "default"):
                account = api_pb2.Unstructured(api_version="v1", kind="ServiceAccount")
                account.metadata.name, account.metadata.namespace = "default", name
                with suppress(AlreadyExistsError):
                    await api.create(api_pb2.CreateRequest(object=api_pb2.Object(unstructured=account)))
        if defaults:
            await self._make_roles_and_classes(api)
        await self.addresses.reserve_stored_ports()

    async def _is_missing(self, resource: str, namespace: str, name: str) -> bool:
        """Whether this replica's store lacks an object. Controllers wait for the bootstrap of each new leader, and this
        read is faster than a create that Raft refuses."""
        found, _ = await self.store.find(self.served_kinds.of_resource(resource), namespace, name, serializable=True)
        return found is None

    async def _make_roles_and_classes(self, api: ApiServer) -> None:
        await make_default_roles(api, self.store)
        await make_local_class(
            self.store, self.served_kinds.of_resource("storageclasses"), now_s=self._now_s(), rand=self._rand
        )
        ingresses = self.served_kinds.of_resource("ingresses")
        await self.chain.ingress_classes.make_built_in(ingresses, now_s=self._now_s(), rand=self._rand)

    # -- reads ----------------------------------------------------------------------------------------------------

    async def get(self, request: api_pb2.GetRequest) -> api_pb2.Object:
        found = _object(await self.stored(request))
        return certificate_in(found) if request.for_ingress else found

    async def stored(self, request: api_pb2.GetRequest) -> Stored:
        """The object of :meth:`get`, in its stored form."""
        kind = self.served_kinds.of_resource(request.resource)
        return await self.store.require(kind, request.namespace, request.name, serializable=request.serializable)

    async def list(self, request: api_pb2.ListRequest) -> api_pb2.ListResponse:
        """List one page of objects, or all objects, for the control plane; see ``stored.unreadable``."""
        return api_pb2.ListResponse.FromString(await (await self.page(request)).serialized())

    async def page(self, request: api_pb2.ListRequest) -> Page:
        """The page of :meth:`list`, in its stored form."""
        page = await self.unchecked_page(request)
        page.check(may_omit=True)
        return page

    def unchecked_page(self, request: api_pb2.ListRequest) -> Coroutine[Any, Any, Page]:
        """The page of :meth:`page`, for a caller that calls ``Page.check`` itself."""
        return self._indexes.page(self.served_kinds.of_resource(request.resource), request)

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
        self, request: api_pb2.WatchRequest, listed: Callable[[Page], None] | None = None, *, may_omit: bool = True
    ) -> AbstractAsyncContextManager[AsyncIterator[Sequence[ObjectEvent]]]:
        """Watch objects as :meth:`watch` does, but yield all events that are ready together. ``listed`` gets the
        existing objects, if the watch begins with them. For ``may_omit``, see ``Watches.open``."""
        kind = self.served_kinds.of_resource(request.resource)
        watch = self._watches.open(kind, request, listed, may_omit=may_omit)
        return self.served_kinds.until_definition_changes(kind, watch) if kind.is_custom else watch

    async def restores(self, request: api_pb2.RestoresRequest) -> api_pb2.RestoresResponse:
        """The restores of the store. The read is linearizable."""
        with kv_errors():
            found = (await self._kv.range(RangeRequest(key=RESTORES_KEY))).kvs
        record = decode_restores(found[0] if found else None)
        return api_pb2.RestoresResponse(count=record.number, revision=record.revision)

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
        """Create an object. If the object has only a ``generateName``, the server generates the name."""
        kind, obj = await self._sent(request.object, origin)
        origin, options = origin or self._own_request(), request.options
        check_manager(options.field_manager, "CreateOptions")
        return await self._writes.create(origin, kind, obj, options, self._writer(origin, options))

    async def _sent(self, wrapped: api_pb2.Object, origin: Request | None) -> tuple[Kind, Any]:
        kind, obj = self.served_kinds.of_object(wrapped)
        if origin is not None and origin.sent is not None:
            return kind, origin.sent
        return kind, await call_cooperatively(wrapped.ByteSize(), _received, kind, obj)

    async def updated(self, request: api_pb2.UpdateRequest, origin: Request | None = None) -> Stored:
        """Replace everything but the status. If the request has a resource version, it must equal the stored one. For
        some kinds, a missing object is created."""
        kind, obj = await self._sent(request.object, origin)
        origin, options = origin or self._own_request(), request.options
        check_manager(options.field_manager, "UpdateOptions")
        if kind.is_unconverted:
            kind = await self._writable_kind(origin, kind, obj.metadata.namespace, obj.metadata.name)
            obj.api_version = kind.api_version
        writer = self._writer(origin, options)
        change = partial(_updated, kind, "", writer, origin, obj)
        # Our controllers expect NotFound if an object that they have read is gone.
        if not kind.creates_on_update or origin.caller is CONTROL_PLANE:
            return (await self._writes.modify(origin, kind, obj, options, change)).stored
        new = partial(_created_by_update, kind, obj)
        written = await self._change_or_create(origin, kind, obj, options, change, new, writer, obj.ByteSize())
        return written.stored

    async def _writable_kind(self, origin: Request, kind: Kind, namespace: str, name: str) -> Kind:
        """Resolve an unconverted kind to the version in which an object is stored, so that a write needs no conversion.

        Only the control plane may write in this way, because that version may no longer be served, and then no
        admission rule names it. For other callers the kind stays unconverted, and ``writes`` refuses it.
        """
        if not kind.is_unconverted or origin.caller is not CONTROL_PLANE:
            return kind
        return kind.in_version(await self.store.stored_version(kind, namespace, name))

    async def status_updated(self, request: api_pb2.UpdateRequest, origin: Request | None = None) -> Stored:
        """Replace the status only. If the request has a resource version, it must equal the stored one."""
        kind, obj = await self._sent(request.object, origin)
        origin, options = origin or self._own_request(), request.options
        check_manager(options.field_manager, "UpdateOptions")
        if not kind.has_go_type and origin.sent is None:  # the HTTP API prunes and defaults while it decodes
            await call_cooperatively(obj.ByteSize(), kind.default, obj)
        change = partial(_updated, kind, "status", self._writer(origin, options, "status"), origin, obj)
        written = await self._writes.modify(origin, kind, obj, options, change, verb="status", subresource="status")
        return written.stored

    async def patched(self, request: api_pb2.PatchRequest, origin: Request | None = None) -> Stored:
        """Patch the status, the Scale, a part of a pod, or everything but the status. Returns the whole object. A
        server-side apply creates a missing object."""
        kind = self.served_kinds.of_resource(request.resource)
        check_patch(kind, request)
        target = kind.new_object(request.namespace, request.name)
        origin, options, sent_bytes = origin or self._own_request(), request.options, len(request.patch)
        writer = self._writer(origin, options, request.subresource)
        is_scale = request.subresource == "scale"
        is_apply = request.type == api_pb2.PatchRequest.APPLY and not is_scale
        part = "" if is_scale else request.subresource

        def change(old: Any) -> Any:
            if not is_scale and not is_apply:
                return renewed_by_patch(old, request, writer) or _updated(
                    kind, part, writer, origin, patched(kind, old, request, origin.warnings), old
                )
            sent = (scaled if is_scale else server_side_applied)(kind, old, request, writer, origin.warnings)
            new = _next(kind, part, origin, sent, old)
            copy_entries(new, sent)
            return new

        if is_apply and not writer.subresource:
            new = partial(server_side_applied, kind, None, request, writer, origin.warnings)
            written = await self._change_or_create(
                origin, kind, target, options, change, new, None, sent_bytes, force=request.force
            )
            return written.stored
        verb = "apply" if is_apply else "status" if part == "status" else "update"
        written = await self._writes.modify(
            origin,
            kind,
            target,
            options,
            change,
            verb=verb,
            subresource=part,
            sent_bytes=sent_bytes,
            force=request.force,
        )
        return written.stored

    async def apply(self, request: api_pb2.ApplyRequest, origin: Request | None = None) -> api_pb2.ApplyResponse:
        """Create the object of the manifest, or merge the manifest into the stored object."""
        sent_bytes = len(request.manifest)
        manifest = await call_cooperatively(
            sent_bytes, applied, request.manifest, request.default_namespace, self.served_kinds.of_manifest
        )
        kind, answers = manifest.kind, api_pb2.ApplyResponse
        origin = origin or self._own_request()
        # Unlike other answers to gRPC clients, an ApplyResponse has a field for warnings.
        origin.warnings = RequestWarnings()
        check_manager(request.options.field_manager, "PatchOptions")
        writer = self._writer(origin, request.options)

        def change(old: Any) -> Any:
            return _updated(kind, "", writer, origin, manifest.merged_into(old), old)

        result = await self._change_or_create(
            origin, kind, manifest.message, request.options, change, manifest.new, writer, sent_bytes
        )
        outcome = answers.CREATED if result.created else answers.CONFIGURED if result.changed else answers.UNCHANGED
        warnings = (*manifest.warnings, *origin.warnings.told())
        return answers(object=_object(result.stored), outcome=outcome, warnings=warnings)

    async def _change_or_create(
        self,
        origin: Request,
        kind: Kind,
        target: Any,
        options: api_pb2.WriteOptions,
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
        then = api_pb2.WriteOptions()
        then.CopyFrom(options)
        then.request_id = attempt_id(options.request_id, ATTEMPTS_MAX)

        async def modify() -> WriteResult:
            written = await self._writes.modify(
                origin, kind, target, options, change,
                verb=verb, sent_bytes=sent_bytes, force=force, create_id=then.request_id,
            )  # fmt: skip
            origin.warnings.created = written.created
            return written

        try:
            return await modify()
        except NotFoundError:
            pass  # the object is created below
        if origin.caller.limited:
            meta = target.metadata
            await self.access.check(origin, (attributes_of(kind, "create", meta.namespace, meta.name),))
        try:
            stored = await self._writes.create(origin, kind, await call_cooperatively(sent_bytes, new), then, writer)
        except AlreadyExistsError:  # another client has just created it
            return await modify()
        origin.warnings.created = True
        return WriteResult(stored, created=True)

    async def deleted(self, request: api_pb2.DeleteRequest, origin: Request | None = None) -> Stored:
        """Mark an object as deleted, and return its last known state. See ``lifecycle.begin_deletion``.

        A stored value that cannot be read as an object is removed at once, because it has no finalizers and no grace
        period. If the request has a uid, such a value is not removed.
        """
        if request.HasField("disruption") and origin is not None:
            raise bad_request("disruption: only the control plane may set this field")
        return await self._delete(origin or self._own_request(), request)

    async def _delete(self, origin: Request, request: api_pb2.DeleteRequest) -> Stored:
        kind = self.served_kinds.of_resource(request.resource)
        kind = await self._writable_kind(origin, kind, request.namespace, request.name)
        target = kind.new_object(request.namespace, request.name)
        target.metadata.resourceVersion = request.resource_version
        grace_s = request.grace_period_seconds if request.HasField("grace_period_seconds") else None

        def change(old: Any) -> Any:
            if request.uid and request.uid != old.metadata.uid:
                raise lifecycle.conflict(
                    kind,
                    request.name,
                    f"Precondition failed: UID in precondition: {request.uid}, UID in object meta: {old.metadata.uid}",
                )
            now_s, origin.before_deletion = self._now_s(), old.metadata
            new = lifecycle.begin_deletion(
                kind,
                old,
                grace_s=grace_s,
                policy=request.propagation_policy,
                now_s=now_s,
                default_policy=request.default_propagation_policy,
            )
            if kind is _PODS and request.HasField("disruption"):
                lifecycle.tell_disruption(new, request.disruption, now_s)
            return new

        try:
            return (await self._writes.modify(origin, kind, target, request.options, change, verb="delete")).stored
        except UnreadableError:
            if request.uid:
                raise
            await self._writes.remove_unreadable(origin, kind, target, request.options)
            return Stored.of(kind, target)

    async def evicted(self, request: api_pb2.EvictRequest, origin: Request | None = None) -> Stored:
        """Delete a pod gracefully, for example during a drain, if its disruption budget allows it. As in Kubernetes,
        admission webhooks review the eviction, not the deletion that follows from it."""
        origin = origin or self._own_request()
        review = await self.admission.review(
            origin, "CREATE", _PODS, request.options, subresource="eviction", object_kind="Eviction"
        )
        if review is not None:
            meta = {"name": request.name, "namespace": request.namespace}
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": meta}
            await review.passed(request.namespace, request.name, eviction)
        grace_s = request.grace_period_seconds if request.HasField("grace_period_seconds") else None
        options = api_pb2.WriteOptions()
        options.CopyFrom(request.options)
        conflict = lifecycle.conflict(_PODS, request.name)
        origin.is_reviewed = False
        for attempt in range(ATTEMPTS_MAX):
            options.request_id = attempt_id(request.options.request_id, attempt)
            unchanged = await take_from_budget(
                self.store, self._writes, origin, request.namespace, request.name, options, self._now_s()
            )
            try:
                return await self._delete(
                    origin,
                    api_pb2.DeleteRequest(
                        resource=_PODS.resource,
                        namespace=request.namespace,
                        name=request.name,
                        grace_period_seconds=grace_s,
                        propagation_policy=request.propagation_policy,
                        uid=request.uid,
                        resource_version=request.resource_version or unchanged,
                        options=options,
                        disruption=_EVICTION,
                    ),
                )
            except ConflictError as error:
                if not unchanged or request.resource_version:
                    raise
                conflict = error
        raise conflict

    create = _returning_object("create", created)
    update = _returning_object("update", updated)
    update_status = _returning_object("update_status", status_updated)
    patch = _returning_object("patch", patched)
    delete = _returning_object("delete", deleted)
    evict = _returning_object("evict", evicted)

    async def create_token(self, request: api_pb2.CreateTokenRequest) -> api_pb2.CreateTokenResponse:
        """Issue a token of a service account. The token is bound to a pod."""
        pod = {"kind": "Pod", "apiVersion": "v1", "name": request.for_pod, "uid": request.pod_uid}
        spec = {
            "audiences": list(request.audiences),
            "expirationSeconds": request.expiration_seconds,
            "boundObjectRef": pod,
        }
        token, expires_at_s = await self.access.tokens.issue(request.namespace, request.service_account, spec)
        return api_pb2.CreateTokenResponse(token=token, expires_at_s=expires_at_s)

    async def bind(self, request: api_pb2.BindRequest, origin: Request | None = None) -> api_pb2.BindResponse:
        """Bind the pods whose bindings pass admission; see ``api.binding``."""
        origin = origin or self._own_request()
        reviewed = await review_bindings(self.admission, origin, request)
        admitted = [one for one in reviewed if not isinstance(one, ApiError)]
        stored = iter(await bind(self.store, admitted, options=request.options, now_s=self._now_s()))
        results = [
            api_pb2.BindResult(reason="Forbidden", message=one.message) if isinstance(one, ApiError) else next(stored)
            for one in reviewed
        ]
        for binding, result in zip(request.bindings, results, strict=True):
            if result.bound and not request.options.dry_run:
                record(origin, _PODS, binding.namespace, binding.name, "bind", self._kv.revision)
        return api_pb2.BindResponse(results=results)

    def _now_s(self) -> int:
        return self._clock.wall_ms() // 1000


def _received(kind: Kind, obj: Any) -> Any:
    """Check the object of a gRPC request, and convert it to its form inside the server."""
    drop_mistyped_fields(obj)
    if kind.is_json:
        check_text(obj)
    return kind.from_wire(obj)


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


def _object(stored: Stored) -> api_pb2.Object:
    return api_pb2.Object.FromString(stored.SerializeToString())
