"""Read request bodies. They contain an object or options, as JSON, YAML or Kubernetes protobuf."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any, Final

from aiohttp import web

from controlplane.api.kinds import ServedKinds
from controlplane.api.patches.codec import decode, load_json
from controlplane.api.registry import Kind
from controlplane.api.request_warnings import RequestWarnings
from controlplane.base.cooperative import call_cooperatively
from controlplane.base.errors import Code
from controlplane.kube.encoding.documents import load_yaml_documents
from controlplane.kube.encoding.envelope import unpacked
from controlplane.kube.errors import ApiError, bad_request
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.parameters import REQUEST

__all__ = ["NAMED", "PROTOBUF", "YAML", "read", "sent", "value", "values"]

PROTOBUF: Final = "application/vnd.kubernetes.protobuf"
YAML: Final = "application/yaml"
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


async def sent(kinds: ServedKinds, request: web.Request, kind: Kind, namespace: str, name: str) -> api_pb2.Object:
    """Read the object in the body. If it has no name or namespace, it gets those in the path.

    Raises:
        ApiError: the object cannot be read, is invalid, or does not match the path.
    """
    body, warnings = await read(request), request[REQUEST].warnings
    said = await _value_of(body, request.content_type, warnings.repeated)
    return await call_cooperatively(len(body), _object_of, said, kinds, request, warnings, kind, namespace, name)


def _object_of(
    said: Any,
    kinds: ServedKinds,
    request: web.Request,
    warnings: RequestWarnings,
    kind: Kind,
    namespace: str,
    name: str,
) -> api_pb2.Object:
    if isinstance(said, dict):  # clients may omit the fields that the path contains
        said = {"apiVersion": kind.api_version, "kind": kind.kind, **said}
        given_meta = said.get("metadata")
        if isinstance(given_meta, dict) and isinstance(given_meta.get("name"), str):
            request[NAMED] = given_meta["name"]
    decoded = decode(said, kinds.of_manifest, warnings.unknown)
    warnings.warnings += decoded.warnings
    warnings.check(decoded.kind)
    # Compare names, because the definition of a custom kind may have changed meanwhile.
    if decoded.kind.request_name != kind.request_name:
        text = f"the object is a {decoded.kind.kind} ({decoded.kind.api_version}), and the path is of {kind.resource}"
        raise bad_request(text)
    meta = decoded.message.metadata
    for field, given in (("namespace", namespace), ("name", name)):
        if getattr(meta, field) not in ("", given) and (given or field == "namespace"):
            text = f"the {field} of the provided object does not match the {field} sent on the request"
            raise bad_request(f"{text}: {getattr(meta, field)!r}, {given!r}")
        if given:
            setattr(meta, field, given)
    wrapped = api_pb2.Object()
    getattr(wrapped, kind.field).CopyFrom(decoded.message)
    return wrapped


async def value(request: web.Request) -> Any:
    """Read the JSON value in the request body, in any supported format. Returns None if the body is empty.

    Raises:
        ApiError: the body cannot be read.
    """
    return await _value_of(await read(request), request.content_type)


async def _value_of(body: bytes, content_type: str, repeated: list[str] | None = None) -> Any:
    if not body:
        return None
    if content_type == YAML:  # parsing YAML takes long
        return await asyncio.to_thread(values, body, content_type)
    return await call_cooperatively(len(body), values, body, content_type, repeated)


def values(body: bytes, content_type: str, repeated: list[str] | None = None) -> Any:
    """Like :func:`value`, for a body that has been read already. ``repeated`` is the same as in :func:`load_json`."""
    if content_type == PROTOBUF:
        return unpacked(body)
    if content_type != YAML:
        return load_json(body, repeated)
    documents = load_yaml_documents(body)
    if len(documents) != 1:
        raise bad_request(f"the body has {len(documents)} YAML documents: send one object with each request")
    return documents[0]
