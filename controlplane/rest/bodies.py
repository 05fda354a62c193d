"""Read request bodies. They contain an object or options, as JSON, YAML or Kubernetes protobuf."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any, Final

from aiohttp import web
from google.protobuf.message import Message

from controlplane.api.codec import load_json, message_class, read_inner
from controlplane.api.registry import Kind, built_in, invalid
from controlplane.api.request_warnings import RequestWarnings
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.kube.encoding.documents import load_yaml_documents
from controlplane.kube.encoding.envelope import unpacked, unpacked_message
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.errors import ApiError, DecodingError, bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.rest.request_parsing import REQUEST, RequestTarget

__all__ = ["JSON", "NAMED", "PROTOBUF", "YAML", "as_message", "check_namespace", "read", "sent", "value", "values"]

PROTOBUF: Final = "application/vnd.kubernetes.protobuf"
YAML: Final = "application/yaml"
JSON: Final = "application/json"
_FORMATS: Final = (JSON, YAML, PROTOBUF)
#: The object name in the request body, for error messages.
NAMED: Final = web.RequestKey("name", str)
_READ_S: Final = 60.0


async def read(request: web.Request) -> bytes:
    """Read the bytes of the body.

    Raises:
        ApiError: the body is too long, or arrives too slowly.
    """
    traced = request[REQUEST]
    traced.begin_step("body")
    try:
        # Most bodies have already arrived, and need no timer.
        async with nullcontext() if request.content.is_eof() else asyncio.timeout(_READ_S):
            body = await request.read()
        traced.begin_step("decoding")
        return body
    except TimeoutError as error:
        text = f"the body did not arrive in {_READ_S:g} s"
        raise ApiError(Code.DEADLINE_EXCEEDED, text, reason="Timeout") from error
    except web.HTTPRequestEntityTooLarge as error:
        raise ApiError(Code.RESOURCE_EXHAUSTED, str(error.text), reason="RequestEntityTooLarge") from error


async def sent(request: web.Request, target: RequestTarget) -> Any:
    """Read the object in the body. If the object has no namespace, it gets the one in the path.

    Raises:
        ApiError: the object cannot be read, or does not match the path.
    """
    kind, warnings = target.kind, request[REQUEST].warnings
    has_message = message_class(kind) is not None
    content_type = _content_type(request, _FORMATS if has_message else (JSON, YAML))
    body = await read(request)
    if not body:
        raise bad_request(f"the body is empty: send a {kind.kind}")
    obj: Any = None
    if content_type == PROTOBUF and kind.is_typed:
        obj = await call_cooperatively(len(body), unpacked_message, body, kind.api_version, kind.message)
    if obj is None:
        said = await _value_of(body, content_type, warnings, keep_floats=has_message)
        obj = await call_cooperatively(len(body), _object_of, {} if said is None else said, request, kind)
    elif obj.metadata.name:
        request[NAMED] = obj.metadata.name
    _check_against_path(obj.metadata, target)
    return obj


def _object_of(said: Any, request: web.Request, kind: Kind) -> Any:
    warnings = request[REQUEST].warnings
    if not isinstance(said, dict):
        raise bad_request(f"the body is not a valid {kind.kind}: it must be an object")
    given_meta = said.get("metadata")
    if isinstance(given_meta, dict) and isinstance(given_meta.get("name"), str):
        request[NAMED] = given_meta["name"]
    is_custom = built_in(kind.api_version, kind.kind) is None
    for field, wanted in (("apiVersion", kind.api_version), ("kind", kind.kind)):
        given = said.get(field)
        if is_custom and field == "kind" and given and isinstance(given, str) and given != wanted:
            faults = FieldErrors()
            faults.invalid("kind", given[:64], f"must be {wanted}")
            raise invalid(Kind(kind.api_version, given[:64], kind.resource), request.get(NAMED, ""), faults)
        if given != wanted and (is_custom or given not in (None, "")):
            raise bad_request(f"the {field} of the object ({str(given or '')[:64]}) does not match the path ({wanted})")
    try:
        obj = read_inner(kind, said, warnings.unknown, like_go=True)
    except DecodingError as error:
        problems = ", ".join(f"{cause.field}: {cause.message}" for cause in error.causes)
        text = f'{kind.kind} in version "{kind.version}" cannot be handled as a {kind.kind}: {problems}'
        raise bad_request(text) from error
    warnings.check(kind)
    return obj


def _check_against_path(meta: Any, target: RequestTarget) -> None:
    if not target.kind.namespaced:
        meta.ClearField("namespace")
    else:
        check_namespace(meta, target)
    if target.name and meta.name != target.name:
        raise bad_request(f"the name of the object ({meta.name}) does not match the name on the URL ({target.name})")


def check_namespace(meta: Any, target: RequestTarget) -> None:
    """Give an object the namespace in the path. Raises ApiError if it has another one."""
    if meta.namespace not in ("", target.namespace):
        text = "the namespace of the provided object does not match the namespace sent on the request"
        raise bad_request(f"{text}: {meta.namespace!r}, {target.namespace!r}")
    meta.namespace = target.namespace


def as_message[MessageT: Message](
    request: web.Request, said: Any, message: type[MessageT], *api_versions: str
) -> MessageT:
    """Convert the :func:`value` of a body to the message of a kind that is not stored, such as Eviction.

    Raises:
        ApiError: the body is not an object of this kind in one of these versions.
    """
    name, warnings = message.DESCRIPTOR.name, request[REQUEST].warnings
    if not isinstance(said, dict) or said.get("kind") not in (None, "", name):
        raise bad_request(f"the body is not a valid {name}")
    if said.get("apiVersion") not in (None, "", *api_versions):
        raise bad_request(f"the apiVersion of the {name} must be {api_versions[0]}")
    made, reader = message(), MessageReader(unknown=warnings.unknown, like_go=True)
    reader.read({field: one for field, one in said.items() if field not in ("apiVersion", "kind")}, made)
    if reader.faults:
        raise bad_request(f"the body is not a valid {name}: {reader.faults[0].field}: {reader.faults[0].message}")
    warnings.check(Kind(api_versions[0], name, ""))
    return made


async def value(request: web.Request) -> Any:
    """Read the JSON value in the request body, in any supported format. Returns None if the body is empty.

    Raises:
        ApiError: the body cannot be read.
    """
    body = await read(request)
    if not body:
        return None
    content_type = JSON if request.method == "PATCH" else _content_type(request, _FORMATS)
    return await _value_of(body, content_type, request[REQUEST].warnings)


def _content_type(request: web.Request, supported: tuple[str, ...]) -> str:
    found = request.content_type if request.headers.get("Content-Type") else JSON
    if found not in supported:
        text = f"the body of the request was in an unknown format; accepted: {', '.join(supported)}"
        raise ApiError(Code.INVALID_ARGUMENT, text, reason="UnsupportedMediaType")
    return found


async def _value_of(body: bytes, content_type: str, warnings: RequestWarnings, *, keep_floats: bool = False) -> Any:
    if content_type == YAML:  # parsing YAML takes long
        return await asyncio.to_thread(values, body, content_type, warnings.repeated_in_yaml)
    repeated = [] if warnings.repeated is None else warnings.repeated
    return await call_cooperatively(len(body), values, body, content_type, repeated, keep_floats=keep_floats)


def values(body: bytes, content_type: str, repeated: list[str] | None = None, *, keep_floats: bool = False) -> Any:
    """Like :func:`value`, for a body that has been read already. The options are those of :func:`load_json`."""
    if content_type == PROTOBUF:
        return unpacked(body, drops_unknown=True)
    if content_type != YAML:
        return load_json(body, repeated, keep_floats=keep_floats)
    # Kubernetes ignores all documents but the first.
    return next(iter(load_yaml_documents(body, repeated=repeated)), None)
