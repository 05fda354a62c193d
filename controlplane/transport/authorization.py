"""Decide which methods the holder of a certificate may call on the client port, before any handler runs.

===========  ===============================================================================================
holder       allowed calls
===========  ===============================================================================================
admin        all methods (an admin is a user of the group ``system:masters``)
user         methods with their own permission checks, plus health and reflection. In the resource API, roles
             decide (``access.gate``). In the etcd API, etcd's users and roles decide once they are enabled;
             before that, only users whose roles allow everything may use it. Users may not download, cut or
             restore snapshots of the whole cluster. A replica's problems and callers need the permission to get
             ``diagnoses.quarterdeck.dev``, and its timeline needs ``timelines.quarterdeck.dev``.
node         its session and view, the reads of the resource API that an agent needs, and writes of its events
kubelet      reads and writes of the resource API, which the node authorizer limits (``access.node_authorizer``)
member       the member list (a new member reads it before it has links), calls between processes, and health
none         only the resource API with a token, for a caller without a certificate
===========  ===============================================================================================

This check uses only the service and the method. The code that parses a request checks that a node acts only for itself,
in its session and its events. Calls made inside the process are not checked. Every refusal is counted and logged by the
logger ``quarterdeck.audit``.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.field_mask_pb2 import FieldMask

from controlplane.base.errors import Code, StatusError
from controlplane.base.security.identity import Identity, IdentityKind
from controlplane.transport.handlers import WrappingInterceptor, respond
from controlplane.transport.tls import DENIED, Reloader, caller_of

__all__ = ["AuthorizationInterceptor", "RevocationInterceptor", "authorize", "deny", "note_denied"]

_log = logging.getLogger("quarterdeck.audit")

_HEALTH: Final = "/grpc.health.v1.Health/"
_RESOURCES: Final = "/quarterdeck.v1.Resources/"

_MEMBER: Final = (_HEALTH, "/etcdserverpb.Cluster/MemberList", "/quarterdeck.internal.v1.Peers/")
_NODE: Final = (
    _HEALTH,
    "/quarterdeck.v1.Nodes/Session",
    "/quarterdeck.internal.v1.Views/Follow",
    *(_RESOURCES + method for method in ("Get", "List", "Watch", "Create", "Update", "CreateToken")),
)
_KUBELET: Final = tuple(
    _RESOURCES + method for method in ("Get", "List", "Watch", "Create", "Update", "UpdateStatus", "Patch", "Delete")
)
#: Methods of the etcd API that must answer without a quorum.
_LOCAL: Final = ("/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maintenance/Status")
#: Internal methods that only administrators may call, but not other users.
_NOT_USER: Final = (
    "/quarterdeck.v1.Nodes/",
    "/quarterdeck.internal.v1.",
    "/quarterdeck.v1.Operator/Restore",
    "/quarterdeck.v1.Operator/CutSnapshot",
    "/quarterdeck.v1.Operator/Snapshot",  # a snapshot contains password hashes, the token key and all objects
)
_STATUS: Final = "/quarterdeck.v1.Operator/Status"
_TIMELINE: Final = "/quarterdeck.internal.v1.Timelines/Read"
#: The fields of a replica's status with which clients find a replica that serves. They name no object and no user.
_PUBLIC_STATUS: Final = FieldMask(
    paths=(
        "name", "member_id", "cluster_id", "role", "leader", "term", "commit_index", "applied_index", "revision",
        "members", "store_members", "ready", "version", "wall_ms", "manager", "non_voting", "data_at_risk",
        "last_failover",
    )
)  # fmt: skip


def authorize(caller: Identity | None, method: str) -> None:
    """Return normally if ``caller`` may call ``method`` (``/package.Service/Method``).

    Raises:
        StatusError: Unauthenticated if there is no certificate, or PermissionDenied.
    """
    if caller is None:
        DENIED.labels("nobody", _service(method)).inc()
        raise StatusError(Code.UNAUTHENTICATED, "a client certificate is required: --cacert, --cert and --key")
    if caller.is_admin:
        return
    match caller.kind:
        case IdentityKind.MEMBER:
            allowed = _is_one_of(method, _MEMBER)
        case IdentityKind.NODE:
            allowed = _is_one_of(method, _NODE)
        case IdentityKind.KUBELET:
            allowed = _is_one_of(method, _KUBELET)
        case _:
            allowed = not method.startswith(_NOT_USER)
    if not allowed:
        deny(caller, method, f"a {caller.kind}'s certificate may not call it")


def deny(caller: Identity, method: str, why: str) -> None:
    """Refuse a call, and log and count the refusal.

    Raises:
        StatusError: always PermissionDenied.
    """
    note_denied(str(caller.kind), str(caller), method, why)
    raise StatusError(Code.PERMISSION_DENIED, f"{caller} may not call {method}: {why}")


def note_denied(kind: str, caller: str, method: str, why: str) -> None:
    """Log and count a refusal. ``kind`` is the kind of the caller."""
    DENIED.labels(kind, _service(method)).inc()
    _log.warning("event=denied caller=%r method=%s reason=%r", caller, method, why)


def _is_one_of(method: str, allowed: tuple[str, ...]) -> bool:
    """Whether ``allowed`` contains the method, or its service with a trailing slash."""
    return method in allowed or method[: method.rfind("/") + 1] in allowed


def _service(method: str) -> str:
    # Callers can send any name, so only our own services become metric labels.
    service = method.removeprefix("/").partition("/")[0]
    ours = service.startswith(("etcdserverpb.", "quarterdeck.", "grpc.", "v3lockpb.", "v3electionpb."))
    return service if ours and len(service) < 64 else "other"


class AuthorizationInterceptor(WrappingInterceptor):
    """Call :func:`authorize` before every handler, on servers that require client certificates.

    Attributes:
        may_use_etcd: decides whether a user may use the etcd API. If the second argument is true, the decision must not
            wait for a quorum. None allows all users.
        may_everything: decides, without a quorum, whether a user's roles allow everything. None: no user's do.
        may_get: decides in the same way whether a user may get ``diagnoses`` or ``timelines``.
    """

    def __init__(self) -> None:
        super().__init__()
        self.may_use_etcd: Callable[[Identity, bool], Awaitable[bool]] | None = None
        self.may_everything: Callable[[Identity], Awaitable[bool]] | None = None
        self.may_get: Callable[[Identity, str], Awaitable[bool]] | None = None

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        """Wrap the handler with the permission check."""
        is_of_etcd = _is_of_etcd(method)
        authorize_call = self._authorize_etcd if is_of_etcd else _authorize

        async def unary(request: Any, context: Any) -> Any:
            if method != _TIMELINE or not await self._allows(caller_of(context), "timelines"):
                await authorize_call(context, method, getattr(request, "serializable", method in _LOCAL))
            answer = await inner(request, context)
            return await self._visible_status(answer, caller_of(context)) if method == _STATUS else answer

        async def streaming(request: Any, context: Any) -> None:
            await authorize_call(context, method, True)
            if is_of_etcd and self.may_use_etcd is not None:
                # The permission may be revoked while the stream is open.
                context = _Guarded(context, partial(self._authorize_etcd, context, method, True))
            await respond(inner, request, context)

        return streaming if handler.response_streaming else unary

    async def _visible_status(self, status: Any, caller: Identity | None) -> Any:
        """Return the part of a replica's status that the caller may read. Findings name objects of all namespaces."""
        if caller and (caller.is_admin or (self.may_everything is not None and await self.may_everything(caller))):
            return status
        visible = type(status)()
        if await self._allows(caller, "diagnoses"):
            visible.CopyFrom(status)
            visible.ClearField("join_flags")
        else:
            _PUBLIC_STATUS.MergeMessage(status, visible)
        return visible

    async def _allows(self, caller: Identity | None, resource: str) -> bool:
        if caller is None or caller.kind is not IdentityKind.USER or self.may_get is None:
            return False
        return caller.is_admin or await self.may_get(caller, resource)

    async def _authorize_etcd(self, context: Any, method: str, local: bool) -> None:
        caller = caller_of(context)
        authorize(caller, method)
        if self.may_use_etcd is None or caller is None or caller.kind is not IdentityKind.USER or caller.is_admin:
            return
        if not await self.may_use_etcd(caller, local):
            deny(caller, method, "the etcd API gives access to all objects, so it needs a role with every permission; "
                 "or use etcd's own roles: `etcdctl auth enable`")  # fmt: skip


class RevocationInterceptor(WrappingInterceptor):
    """Refuse revoked names at each call and each response. Only grpcio needs this, because it hides its connections."""

    def __init__(self, tls: Reloader) -> None:
        super().__init__()
        self._tls = tls

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        async def unary(request: Any, context: Any) -> Any:
            await self._check(context)
            return await inner(request, context)

        async def streaming(request: Any, context: Any) -> None:
            await self._check(context)
            await respond(inner, request, _Guarded(context, partial(self._check, context)))

        return streaming if handler.response_streaming else unary

    async def _check(self, context: Any) -> None:
        if self._tls.revocations and any(map(self._tls.has_revoked, context.auth_context().get("x509_pem_cert", ()))):
            raise StatusError(Code.UNAUTHENTICATED, "the caller's certificate was revoked")


class _Guarded:
    """The context of a call that runs ``check`` before each response message."""

    def __init__(self, context: Any, check: Callable[[], Awaitable[None]]) -> None:
        self._context = context
        self._check = check

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, message: Any) -> None:
        await self._check()
        await self._context.write(message)


async def _authorize(context: Any, method: str, _local: bool) -> None:
    caller = caller_of(context)
    if caller is None and method.startswith(_RESOURCES) and _shows_token(context):
        return  # api.access.gate verifies the token and refuses invalid ones
    authorize(caller, method)


def _shows_token(context: Any) -> bool:
    return any(name == "authorization" for name, _ in context.invocation_metadata() or ())


def _is_of_etcd(method: str) -> bool:
    return method.startswith(("/etcdserverpb.", "/v3lockpb.", "/v3electionpb."))
