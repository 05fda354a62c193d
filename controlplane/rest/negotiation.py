"""Choose the response format for a client: complete objects, a Table, or only metadata.

The items of ``Accept`` are tried in the client's order of preference, as in kube-apiserver. Objects and lists are
serialized as JSON or protobuf directly. YAML, and small answers such as a Status, are made as JSON first, and
:func:`in_wanted_format` converts them.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from aiohttp import web
from google.protobuf.message_factory import GetMessageClass

from controlplane.base.errors import Code
from controlplane.kube.encoding.answer_messages import answer_bytes
from controlplane.kube.encoding.documents import dump_yaml
from controlplane.kube.encoding.envelope import packed, wire_message_of
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.errors import ApiError, bad_request
from controlplane.rest.bodies import JSON, PROTOBUF, YAML

__all__ = ["FORM", "METADATA", "TABLE", "WHOLE", "ResponseForm", "form_of", "in_wanted_format", "is_converted"]

TABLE: Final = "Table"
METADATA: Final = "PartialObjectMetadata"
#: Longer answers are converted in a thread.
_SMALL_BYTES: Final = 8 * 1024
_VERSIONS: Final = ("v1", "v1beta1")


@dataclass(frozen=True, slots=True)
class ResponseForm:
    """A response format.

    Attributes:
        kind: Table, PartialObjectMetadata or PartialObjectMetadataList. Empty for complete objects.
        api_version: the API version of ``kind``.
        content_type: the media type.
        include: how much of the object each row of a Table contains: Metadata, Object or None.
    """

    kind: str = ""
    api_version: str = ""
    content_type: str = JSON
    include: str = "Metadata"

    @property
    def is_protobuf(self) -> bool:
        """Whether the response is protobuf."""
        return self.content_type == PROTOBUF


WHOLE: Final = ResponseForm()
#: The response format for a request.
FORM: Final = web.RequestKey("form", ResponseForm)
#: The media type that the client gets.
_WANTED: Final = web.RequestKey("wanted", str)


def form_of(request: web.Request, verb: str, *, has_table: bool = True, has_message: bool = True) -> ResponseForm:
    """Choose the response format.

    Args:
        verb: the verb of the request, from :func:`parameters.verb_of`.
        has_table: whether the objects can be shown in a Table.
        has_message: whether complete objects can be sent as protobuf.

    Returns:
        The format in which objects are serialized: JSON or protobuf.

    Raises:
        ApiError: NotAcceptable, because the client accepts no supported format, or only formats that do not fit the
            request.
    """
    is_list = verb in ("list", "deletecollection")
    for form in _accepted(request.headers.get("Accept", "")):
        is_missing = form.is_protobuf and not form.kind and not has_message
        if is_missing or (form.kind == TABLE and not has_table) or (form.content_type == YAML and verb == "watch"):
            continue
        request[_WANTED] = form.content_type
        if form.kind == TABLE:
            form = replace(form, include=_included(request) or form.include)
        elif form.kind and verb != "watch" and is_list != (form.kind != METADATA):
            raise _not_acceptable(f"you requested {form.kind}, but the answer is {'a list' if is_list else 'no list'}")
        return replace(form, content_type=JSON) if form.content_type == YAML else form
    types = (JSON, YAML, PROTOBUF) if has_message else (JSON, YAML)
    raise _not_acceptable(f"only the following media types are accepted: {', '.join(types)}")


def _included(request: web.Request) -> str:
    include = request.query.get("includeObject", "")
    if include not in ("", "Metadata", "None", "Object"):
        raise bad_request(f"includeObject: Invalid value: {include[:64]!r}: must be Metadata, Object or None")
    return include


def is_converted(request: web.Request) -> bool:
    """Whether :func:`in_wanted_format` converts an answer in JSON to this request."""
    return bool(request.get(_WANTED, JSON) != JSON)


async def in_wanted_format(request: web.Request, response: web.StreamResponse) -> None:
    """Convert an answer in JSON to YAML or protobuf, in place, if the client prefers that format and the answer has
    it."""
    if not is_converted(request) or not isinstance(response, web.Response) or response.content_type != JSON:
        return
    convert = _as_yaml if request[_WANTED] == YAML else _as_protobuf
    body = response.body
    assert isinstance(body, bytes)
    if (converted := await asyncio.to_thread(convert, body) if len(body) > _SMALL_BYTES else convert(body)) is not None:
        response.body, response.headers["Content-Type"] = converted, request[_WANTED]


def _as_yaml(body: bytes) -> bytes:
    return dump_yaml(json.loads(body)).encode()


def _as_protobuf(body: bytes) -> bytes | None:
    values = json.loads(body)
    descriptor = wire_message_of(values["apiVersion"], values["kind"])
    if descriptor is None:
        return None
    message = GetMessageClass(descriptor)()
    MessageReader(unknown=[]).read(values, message)
    return packed(values["apiVersion"], values["kind"], answer_bytes(message))


def _not_acceptable(message: str) -> ApiError:
    return ApiError(Code.INVALID_ARGUMENT, message, reason="NotAcceptable")


@lru_cache(maxsize=256)
def _accepted(header: str) -> tuple[ResponseForm, ...]:
    """The supported formats in an Accept header, with the preferred one first."""
    if not header.strip():
        return (WHOLE,)
    found: list[tuple[float, ResponseForm]] = []
    for clause in header.split(","):
        media_type, *rest = (part.strip() for part in clause.split(";"))
        parameters = {name.strip(): value.strip() for name, _, value in (part.partition("=") for part in rest)}
        form = _form(media_type, parameters)
        if form is not None:
            found.append((_quality(parameters.get("q", "")), form))
    return tuple(form for _, form in sorted(found, key=lambda one: -one[0]))


def _form(media_type: str, parameters: dict[str, str]) -> ResponseForm | None:
    kind, group, version = (parameters.get(name, "") for name in ("as", "g", "v"))
    content_type = JSON if media_type in ("application/*", "*/*") else media_type
    if content_type not in (JSON, YAML, PROTOBUF):
        return None
    if not (kind or group or version):
        return WHOLE if content_type == JSON else ResponseForm(content_type=content_type)
    if group != "meta.k8s.io" or version not in _VERSIONS:
        return None
    if kind in (METADATA, f"{METADATA}List") or (kind == TABLE and content_type != PROTOBUF):
        return ResponseForm(kind, f"{group}/{version}", content_type)
    return None


def _quality(text: str) -> float:
    try:
        return float(text or 1)
    except ValueError:
        return 1.0
