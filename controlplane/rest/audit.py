"""The audit log of Kubernetes. It has an ``Event`` of audit.k8s.io/v1 for each stage of a request, over HTTP and over
gRPC.

A request of the resource API has the same verb and ``objectRef`` over gRPC as over HTTP, and its ``requestURI`` is the
gRPC method. Calls of other gRPC services are recorded as non-resource URLs, and only with their metadata. Bodies are
decoded and written on the thread of the log.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Any, Final

import grpc
from aiohttp import web
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import DecodeError, Message

from controlplane.api.access.gate import Access
from controlplane.api.codec import as_answered
from controlplane.api.kinds import ServedKinds
from controlplane.api.metrics import http_code
from controlplane.api.request import Request
from controlplane.api.service import request_of
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.base.security.identity import ADMINS
from controlplane.kube.encoding.documents import load_yaml_documents
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.errors import ApiError
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import bodies, request_parsing, status
from controlplane.rest.audit_log import AuditLogFile, Line
from controlplane.rest.audit_policy import AuditPolicy, AuditRule, Level
from controlplane.rest.request_parsing import REQUEST
from controlplane.transport.handlers import WrappingInterceptor, put_back, respond

__all__ = ["RECORD", "AuditInterceptor", "AuditRecord", "AuditRecorder", "records_answer"]

_RESOURCES: Final = "/quarterdeck.v1.Resources/"
#: The methods of the resource API, by the names that ``Access.attributes`` uses.
_METHODS: Final = {
    "Get": "GET", "List": "LIST", "Watch": "WATCH", "Create": "POST", "Update": "PUT", "UpdateStatus": "PUT status",
    "Patch": "PATCH", "Apply": "APPLY", "Delete": "DELETE", "Bind": "POST binding", "Evict": "POST eviction",
    "Logs": "GET log", "Exec": "POST exec", "Forward": "POST portforward", "CreateToken": "POST token",
    "Usage": "LIST",
}  # fmt: skip
_WRITES: Final = frozenset({"create", "update", "patch", "delete", "deletecollection"})
#: Larger bodies are omitted, and an annotation says so.
_BODY_BYTES_MAX: Final = 2 * 1024 * 1024
_TEXT_MAX: Final = 1_024
#: The first bytes of a response that contains a Status.
_STATUS: Final = b'{"kind": "Status"'
#: Exceptions that decoders raise for a damaged body.
_UNREADABLE: Final = (ApiError, DecodeError, ValueError, IndexError, RecursionError)
_EARLY: Final = {"metadata": {}, "status": "Success", "message": "Connection closed early", "code": 200}

#: A body: a function that returns its JSON value, and its size in bytes.
_Body = tuple[Callable[[], Any], int]


class AuditRecord:
    """A request that is being recorded."""

    def __init__(
        self, audit: AuditRecorder, request: Request, rule: AuditRule, asked: Attributes, event: dict[str, Any]
    ) -> None:
        self._audit = audit
        self._request = request
        self._rule = rule
        self.asked = asked
        self.event = event
        self._has_started = False

    def wants(self, level: Level) -> bool:
        return self._rule.level >= level

    def stage(self, name: str, result: Mapping[str, Any] | None = None, **bodies: _Body | None) -> None:
        """Write the event for a stage that the request has reached. ``bodies`` may have requestObject and
        responseObject."""
        if name in self._rule.omit_stages:
            return
        event = {**self.event, "stage": name, "stageTimestamp": self._audit.now()}
        if result is not None:
            event["responseStatus"] = result
        there = {field: body for field, body in bodies.items() if body is not None}
        if any(size > _BODY_BYTES_MAX for _, size in there.values()):
            there = {}
            event["annotations"] = {**event.get("annotations", {}), "audit.k8s.io/truncated": "true"}
        size = 1_000 + sum(size for _, size in there.values())
        self._audit.log.write(_line(event, there, self._rule.omit_managed_fields), size)

    async def started(self, code: int = 200) -> None:
        """Write the event for the stage ResponseStarted of a streamed response."""
        if not self._has_started:
            self._has_started = True
            await self.decide(code)
            self.stage("ResponseStarted", {"metadata": {}, "code": code})

    def cancelled(self, **bodies: _Body | None) -> None:
        """Write the event for the last stage of a request whose client has disconnected."""
        self.stage("ResponseComplete", {"metadata": {}, "code": 200} if self._has_started else _EARLY, **bodies)

    async def decide(self, code: int) -> None:
        """Add to the event whether the request was allowed, the impersonated user, and the annotations of admission."""
        if code == 401 or "annotations" in self.event:
            return
        access, is_admin, reason = self._audit.access, False, ""
        try:
            caller = await access.caller(self._request)
        except ApiError:  # the caller may not impersonate this user
            pass
        else:
            if any(name.startswith("impersonate-") for name, _ in self._request.headers):
                self.event["impersonatedUser"] = _user(caller.user)
            is_admin = ADMINS in caller.user.groups
            reason = "" if is_admin else access.reason(caller.user, self.asked)
        refused = code == 403 and not reason and not is_admin
        self.event["annotations"] = {
            "authorization.k8s.io/decision": "forbid" if refused else "allow", "authorization.k8s.io/reason": reason,
            **self._request.warnings.annotations,
        }  # fmt: skip


#: The audit record of an HTTP request, if the request is recorded.
RECORD: Final = web.RequestKey("audit", AuditRecord)


def records_answer(request: web.Request) -> bool:
    """Whether the audit log includes the answer to a request. It can include only answers in JSON."""
    return RECORD in request and request[RECORD].wants(Level.RequestResponse)


def _line(event: dict[str, Any], parts: Mapping[str, _Body], omit_managed_fields: bool) -> Line:
    def line() -> bytes:
        for field, (value_of, _) in parts.items():
            try:
                value = value_of()
            except _UNREADABLE as error:  # the handler cannot read the body either, but the request is still recorded
                event["annotations"] = {**event.get("annotations", {}), f"{field}-unreadable": str(error)[:_TEXT_MAX]}
                continue
            if omit_managed_fields:
                _omit_managed_fields(value)
            if value is not None:
                event[field] = value
        return json.dumps(event, separators=(",", ":")).encode() + b"\n"

    return line


def _omit_managed_fields(value: Any) -> None:
    if isinstance(value, dict):
        items = value.get("items")
        for one in (value, *(items if isinstance(items, list) else ())):
            if isinstance(one, dict) and isinstance(one.get("metadata"), dict):
                one["metadata"].pop("managedFields", None)


class AuditRecorder:
    """Record requests as the audit policy requires."""

    def __init__(
        self, policy: AuditPolicy, log: AuditLogFile, access: Access, kinds: ServedKinds, clock: Clock, rand: Rand
    ) -> None:
        self.log = log
        self._policy = policy
        self.access = access
        self._kinds = kinds
        self._clock = clock
        self._rand = rand

    def now(self) -> str:
        """The current time with microseconds, in the format of Kubernetes audit events."""
        return datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")

    def request_of(self, context: Any) -> Request:
        """Create the request for a call of a gRPC client."""
        return request_of(context, self._clock, self._rand)

    async def begin(
        self,
        request: Request,
        asked: Attributes,
        uri: str,
        *,
        version: str = "",
        agent: str = "",
        sources: list[str],
    ) -> AuditRecord | None:
        """Start the record of a new request. Returns None if the policy does not record the request."""
        try:
            user = (await self.access.authenticated(request)).user
        except ApiError:  # the handler will refuse the request for the same reason
            user = UserInfo("")
        rule = self._policy.rule_for(user, asked)
        if rule.level is Level.None_:
            return None
        event: dict[str, Any] = {
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": str(rule.level),
            "auditID": request.id, "stage": "", "requestURI": uri[: 8 * _TEXT_MAX],
            "verb": asked.verb, "user": _user(user), "sourceIPs": sources, "userAgent": agent[:_TEXT_MAX],
            "requestReceivedTimestamp": self.now(),
        }  # fmt: skip
        if not asked.url:
            reference = {"resource": asked.resource, "namespace": asked.namespace, "name": asked.name,
                         "apiGroup": asked.group, "apiVersion": version or self._version(asked),
                         "subresource": asked.subresource}  # fmt: skip
            event["objectRef"] = {name: value for name, value in reference.items() if value}
        record = AuditRecord(self, request, rule, asked, event)
        record.stage("RequestReceived")
        return record

    def _version(self, asked: Attributes) -> str:
        found = (kind.version for kind in self._kinds if (kind.group, kind.resource) == (asked.group, asked.resource))
        return next(found, "")

    # -- HTTP ---------------------------------------------------------------------------------------------------------

    async def of_http(
        self, request: web.Request, answer: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Answer an HTTP request and record it."""
        asked, version = request_parsing.path_attributes(request)
        record = await self.begin(
            request[REQUEST], asked, request.path_qs, version=version, agent=request.headers.get("User-Agent", ""),
            sources=_sources(request),
        )  # fmt: skip
        if record is None:
            return await answer(request)
        request[RECORD] = record
        try:
            response = await answer(request)
        except asyncio.CancelledError:
            record.cancelled()
            raise
        except Exception:
            record.stage("Panic", {"metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500})
            raise
        body = response.body if isinstance(response, web.Response) and isinstance(response.body, bytes) else b""
        result: dict[str, Any] = {"metadata": {}, "code": response.status}
        if body.startswith(_STATUS):
            result |= _status(json.loads(body))
        await record.decide(response.status)
        sent = answered = None
        if not asked.url:
            if name := request.get(bodies.NAMED):
                record.event["objectRef"].setdefault("name", name)
            if record.wants(Level.Request) and asked.verb in _WRITES and request.content.at_eof():
                sent = _http_body(await request.read(), request.content_type)
            if record.wants(Level.RequestResponse) and body and response.content_type == "application/json":
                answered = (lambda: json.loads(body)), len(body)
        record.stage("ResponseComplete", result, requestObject=sent, responseObject=answered)
        return response


def _http_body(body: bytes, content_type: str) -> _Body | None:
    if not body:
        return None
    if content_type.endswith("+yaml"):
        return (lambda: load_yaml_documents(body)[0]), len(body)
    return (lambda: bodies.values(body, content_type, [])), len(body)


def _user(user: UserInfo) -> dict[str, Any]:
    found = {"username": user.name, "uid": user.uid, "groups": list(user.groups),
             "extra": {name: list(values) for name, values in user.extra.items()}}  # fmt: skip
    return {name: value for name, value in found.items() if value}


def _status(failure: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in failure.items() if name not in ("kind", "apiVersion")}


def _sources(request: web.Request) -> list[str]:
    """The client addresses that proxies report, followed by the address of the connection."""
    said = request.headers.get("X-Forwarded-For", "")[:_TEXT_MAX].split(",")
    return [*(one.strip() for one in said if _is_address(one.strip())), *filter(None, (request.remote,))]


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


# -- gRPC -------------------------------------------------------------------------------------------------------------


class AuditInterceptor(WrappingInterceptor):
    """Records the calls of a gRPC server. It must come before the interceptors that refuse calls."""

    def __init__(self, audit: AuditRecorder) -> None:
        super().__init__()
        self._audit = audit

    def around(self, method: str, handler: grpc.RpcMethodHandler[Any, Any], inner: Any) -> Any:
        """Wrap a handler so that its calls are recorded."""
        name = _METHODS.get(method.removeprefix(_RESOURCES), "") if method.startswith(_RESOURCES) else ""

        async def unary(request: Any, context: Any) -> Any:
            context = _RecordedContext(context, self._audit.request_of(context))
            record = await self._begin(method, name, request, context)
            if record is None:
                return await inner(request, context)
            with_body = name and record.asked.verb in _WRITES and record.wants(Level.Request)
            sent = _grpc_body(request) if with_body else None
            try:
                response = await inner(request, context)
            except BaseException as error:
                with keep_cancellation():
                    await self._failed(record, context, error, sent)
                raise
            answered = _grpc_body(response, method) if name and record.wants(Level.RequestResponse) else None
            code = 201 if name.startswith("POST") else 200
            await self._ended(record, {"metadata": {}, "code": code}, sent, answered)
            return response

        async def streaming(request: Any, context: Any) -> None:
            said = request
            if name and handler.request_streaming:  # the first message has the attributes of the request
                first = await anext(aiter(request), None)
                said, request = getattr(first, "start", None), put_back(first, request)
            context = _RecordedContext(context, self._audit.request_of(context))
            record = context.record = await self._begin(method, name, said, context)
            if record is None:
                return await respond(inner, request, context)
            try:
                await respond(inner, request, context)
            except BaseException as error:
                with keep_cancellation():
                    await self._failed(record, context, error, None)
                raise
            await self._ended(record, {"metadata": {}, "code": 200}, None, None)
            return None

        return streaming if handler.response_streaming else unary

    async def _begin(self, method: str, name: str, request: Any, context: Any) -> AuditRecord | None:
        asked = Attributes("post", url=method)
        if name and request is not None:
            try:
                asked = next(iter(self._audit.access.attributes(name, request)), asked)
            except ApiError:  # the message names no kind or cannot be read, and the handler reports that
                pass
        if asked.verb == "create" and isinstance(request, api_pb2.CreateRequest):
            held = getattr(request.object, request.object.WhichOneof("kind") or "unstructured")
            asked = asked._replace(name=held.metadata.name)
        metadata = dict(context.invocation_metadata() or ())
        return await self._audit.begin(
            context.request, asked, method, agent=str(metadata.get("user-agent", "")), sources=_peer(context.peer())
        )

    async def _failed(self, record: AuditRecord, context: Any, error: BaseException, sent: _Body | None) -> None:
        if isinstance(error, asyncio.CancelledError):
            record.cancelled(requestObject=sent)
            return
        cause = error if isinstance(error, ApiError) else error.__cause__
        if isinstance(cause, ApiError):
            result = _status(status.failure(cause))
        elif isinstance(error, StatusError):
            result = _status(status.failure(ApiError(error.code, error.message)))
        elif isinstance(error, grpc.aio.AbortError):
            code = getattr(context.code(), "value", (int(Code.UNKNOWN),))[0]
            result = {"metadata": {}, "status": "Failure", "code": int(http_code(Code(code)))}
        else:
            record.stage("Panic", {"metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500})
            return
        await self._ended(record, result, sent, None)

    async def _ended(
        self, record: AuditRecord, result: Mapping[str, Any], sent: _Body | None, answered: _Body | None
    ) -> None:
        if not record.asked.url:
            await record.decide(result["code"])
        record.stage("ResponseComplete", result, requestObject=sent, responseObject=answered)


class _RecordedContext:
    """The context of a call together with its audit record. It also records when a stream begins."""

    def __init__(self, context: Any, request: Request) -> None:
        self._context = context
        self.request = request
        self.record: AuditRecord | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def send_initial_metadata(self, metadata: Any) -> None:
        if self.record is not None:
            await self.record.started()
        await self._context.send_initial_metadata(metadata)

    async def write(self, message: Any) -> None:
        if self.record is not None:
            await self.record.started()
        await self._context.write(message)


def _peer(text: str) -> list[str]:
    """Extract the address from ``ipv4:10.0.0.1:1234`` or ``ipv6:[::1]:1234``."""
    address = text.partition(":")[2].rpartition(":")[0].strip("[]")
    return [address] if _is_address(address) else []


def _grpc_body(message: Any, method: str = "") -> _Body | None:
    """The object, patch or list in a message. ``method`` names the call, which is needed if the message is a serialized
    answer."""
    # Serialize now, because the handler of the request may modify the message.
    data = message if isinstance(message, bytes) else message.SerializeToString()
    form = type(message)
    if not isinstance(message, Message):
        form = api_pb2.ListResponse if method.endswith("/List") else api_pb2.Object

    def value() -> Any:
        held = form.FromString(data)
        for field in ("patch", "manifest"):
            if text := getattr(held, field, b""):
                return load_yaml_documents(text)[0]
        if isinstance(held, api_pb2.ListResponse):
            meta = {"resourceVersion": held.resource_version}
            return {"kind": "List", "apiVersion": "v1", "metadata": meta, "items": [_object(one) for one in held.items]}
        if isinstance(held, api_pb2.CreateTokenRequest | api_pb2.CreateTokenResponse):
            return _token_request(held)
        wrapped = getattr(held, "object", held)
        return _object(wrapped) if isinstance(wrapped, api_pb2.Object) else MessageToDict(held)

    return value, len(data)


def _token_request(message: api_pb2.CreateTokenRequest | api_pb2.CreateTokenResponse) -> dict[str, Any]:
    """Convert the request or the answer of an agent to a Kubernetes TokenRequest."""
    head = {"kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1", "metadata": {}}
    if isinstance(message, api_pb2.CreateTokenResponse):
        return {**head, "status": {"token": message.token, "expirationTimestamp": time_text(message.expires_at_s)}}
    pod = {"kind": "Pod", "apiVersion": "v1", "name": message.for_pod, "uid": message.pod_uid}
    spec = {"audiences": list(message.audiences), "expirationSeconds": message.expiration_seconds}
    return {**head, "spec": {**spec, "boundObjectRef": pod}}


def _object(wrapped: api_pb2.Object) -> Any:
    return as_answered(getattr(wrapped, wrapped.WhichOneof("kind") or "unstructured"))
