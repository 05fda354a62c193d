"""Choose the response format for a client: complete objects, a Table, or only metadata.

The items of ``Accept`` are tried in the client's order of preference, as in kube-apiserver. Complete objects are sent
as protobuf only if their kind has its own message. Otherwise they are sent as JSON, whatever the client prefers.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from aiohttp import web

from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError
from controlplane.rest.bodies import PROTOBUF

__all__ = ["FORM", "METADATA", "TABLE", "WHOLE", "ResponseForm", "form_of"]

TABLE: Final = "Table"
METADATA: Final = "PartialObjectMetadata"
_JSON: Final = "application/json"
_VERSIONS: Final = ("v1", "v1beta1")


@dataclass(frozen=True, slots=True)
class ResponseForm:
    """A response format.

    Attributes:
        kind: Table, PartialObjectMetadata or PartialObjectMetadataList. Empty for complete objects.
        api_version: the API version of ``kind``.
        content_type: JSON or protobuf.
        include: how much of the object each row of a Table contains: Metadata, Object or None.
    """

    kind: str = ""
    api_version: str = ""
    content_type: str = _JSON
    include: str = "Metadata"

    @property
    def is_protobuf(self) -> bool:
        """Whether the response is protobuf."""
        return self.content_type == PROTOBUF


WHOLE: Final = ResponseForm()
_WHOLE_MESSAGE: Final = ResponseForm(content_type=PROTOBUF)
#: The response format for a request.
FORM: Final = web.RequestKey("form", ResponseForm)


def form_of(request: web.Request, verb: str, *, has_table: bool = True, has_message: bool = False) -> ResponseForm:
    """Choose the response format.

    Args:
        verb: the verb of the request, from :func:`parameters.verb_of`.
        has_table: whether the objects can be shown in a Table.
        has_message: whether complete objects can be sent as protobuf.

    Raises:
        ApiError: NotAcceptable, because the client accepts no supported format, or only formats that do not fit the
            request.
    """
    is_list = verb in ("list", "deletecollection")
    for form in _accepted(request.headers.get("Accept", "")):
        if form.kind == TABLE:
            if not has_table:
                continue
            return replace(form, include=request.query.get("includeObject", form.include))
        if form.kind and verb != "watch" and is_list != (form.kind != METADATA):
            raise _not_acceptable(f"you requested {form.kind}, but the answer is {'a list' if is_list else 'no list'}")
        return WHOLE if form is _WHOLE_MESSAGE and not has_message else form
    raise _not_acceptable(f"only the following media types are accepted: {_JSON}, {PROTOBUF}; {TABLE}s are {_JSON}")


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
    if not (kind or group or version):
        return _WHOLE_MESSAGE if media_type == PROTOBUF else WHOLE
    if group != "meta.k8s.io" or version not in _VERSIONS:
        return None
    content_type = PROTOBUF if media_type == PROTOBUF else _JSON
    if media_type not in (PROTOBUF, _JSON, "application/*", "*/*"):
        return None
    if kind in (METADATA, f"{METADATA}List") or (kind == TABLE and content_type == _JSON):
        return ResponseForm(kind, f"{group}/{version}", content_type)
    return None


def _quality(text: str) -> float:
    try:
        return float(text or 1)
    except ValueError:
        return 1.0
