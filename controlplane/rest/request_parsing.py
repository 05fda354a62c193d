"""Read the parameters of a request from its path, its query and its headers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from aiohttp import web

from controlplane.api.access.gate import attributes_of
from controlplane.api.options import PatchType
from controlplane.api.registry import Kind, KindTable
from controlplane.api.request import Request
from controlplane.api.stored.selectors import required_value
from controlplane.base.errors import Code
from controlplane.base.processes.options import parse_timeout_s
from controlplane.kube.errors import ApiError, ErrorSubject, bad_request
from controlplane.kube.users import Attributes

__all__ = [
    "REQUEST",
    "RequestTarget",
    "caller_headers",
    "flag",
    "given_id",
    "integer",
    "number",
    "patch_type",
    "path_attributes",
    "path_parts",
    "request_attributes",
    "target_of",
    "timeout_s",
    "verb_of",
    "websocket_protocols",
]

#: The :class:`Request` for an HTTP request.
REQUEST: Final = web.RequestKey("request", Request)
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,18}")
#: Maximum length of a request id that a client chooses.
_ID_MAX: Final = 64
_VERBS_OF_ONE: Final = {"GET": "get", "HEAD": "get", "POST": "create", "PUT": "update"}
_VERBS_OF_MANY: Final = {"GET": "list", "POST": "create", "DELETE": "deletecollection"}


# -- the path ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RequestTarget:
    """The object or collection that a path refers to. ``name`` is empty for a collection. ``namespace`` is empty for
    all namespaces and for cluster-scoped kinds. ``is_watch`` is true for the old paths of watches, which begin with
    ``watch/``. ``has_empty_namespace`` is true for ``namespaces//``, with which some clients list all namespaces."""

    kind: Kind
    namespace: str
    name: str
    subresource: str = ""
    is_watch: bool = False
    has_empty_namespace: bool = False


def path_parts(request: web.Request) -> list[str]:
    """The segments of the path. As in Kubernetes, slashes at its end are ignored. Other empty segments stay, because
    without them the path would name other objects."""
    return request.path.strip("/").split("/")


def target_of(kinds: KindTable, api_version: str, parts: Sequence[str]) -> RequestTarget | None:
    """Find the target of a path such as ``namespaces/N/pods/P/log``, which does not include the API version. Returns
    None if the path is not served."""
    if not parts:
        return None
    namespace = None
    is_watch, parts = _without_watch(parts)
    # /namespaces/N/status refers to the Namespace, but /namespaces/N/pods refers to the pods in it.
    if len(parts) > 2 and parts[0] == "namespaces" and parts[2] not in ("status", "finalize"):
        namespace, parts = parts[1], parts[2:]
    kind = kinds.at(api_version, parts[0])
    if kind is None or len(parts) > 3:
        return None
    if not kind.namespaced and (namespace or (namespace == "" and kind.has_go_type)):
        return None
    name, subresource = (*parts[1:], "", "")[:2]
    if (name and kind.namespaced and namespace is None) or (is_watch and subresource):
        return None
    return RequestTarget(kind, namespace or "", name, subresource, is_watch, has_empty_namespace=namespace == "")


def _without_watch(parts: Sequence[str]) -> tuple[bool, Sequence[str]]:
    return (True, parts[1:]) if len(parts) > 1 and parts[0] == "watch" else (False, parts)


def request_attributes(request: web.Request, target: RequestTarget) -> Attributes:
    """The attributes of a request for authorization. They are those of Kubernetes, and do not depend on the service
    calls that answer the request."""
    verb = "watch" if target.is_watch else verb_of(request, target.name, target.subresource)
    # As in Kubernetes, a list or watch that selects a single name counts as a request for this object.
    selector = request.query.get("fieldSelector", "")
    one = _selected(selector) if verb in ("list", "watch") else ""
    attributes = attributes_of(target.kind, verb, target.namespace, target.name or one, target.subresource)
    return attributes._replace(selected_node=_selected(selector, "spec.nodeName")) if selector else attributes


def _selected(field_selector: str, path: str = "metadata.name") -> str:
    try:
        return required_value(field_selector, path)
    except ApiError:  # the list reports this error, after the caller is authorized for all objects
        return ""


def path_attributes(request: web.Request) -> tuple[Attributes, str]:
    """The attributes of a request, derived only from its path, because its kind may not exist. The API version is
    returned too."""
    parts = path_parts(request)
    start = 2 if parts[0] == "api" else 3
    if parts[0] not in ("api", "apis") or len(parts) <= start:
        return Attributes(request.method.lower(), url=request.path), ""
    group, version = parts[1] if start == 3 else "", parts[start - 1]
    is_watch, rest = _without_watch(parts[start:])
    parts = list(rest)
    namespace = ""
    if parts[0] == "namespaces" and len(parts) > 1:
        namespace = parts[1]
        if len(parts) > 2 and parts[2] not in ("status", "finalize"):
            parts = parts[2:]
    resource, name, subresource = (*parts, "", "")[:3]
    verb = "watch" if is_watch else verb_of(request, name, subresource)
    if not name and verb in ("list", "watch"):
        name = _selected(request.query.get("fieldSelector", ""))
    return Attributes(verb, group, resource, subresource, namespace, name), version


def verb_of(request: web.Request, name: str, subresource: str) -> str:
    """The Kubernetes verb of a request, such as ``list``."""
    if subresource in ("exec", "attach", "portforward"):
        # Also for GET, with which a WebSocket begins, because permission to read must not include running commands.
        return "create"
    if request.method == "GET" and not name and flag(request, "watch"):
        return "watch"
    return (_VERBS_OF_ONE if name else _VERBS_OF_MANY).get(request.method, request.method.lower())


# -- the query --------------------------------------------------------------------------------------------------------


def flag(request: web.Request, name: str) -> bool:
    """Read a boolean query parameter. As in Kubernetes, every value but 0 and false is true."""
    return request.query.get(name, "0").lower() not in ("0", "false")


def integer(request: web.Request, name: str) -> int | None:
    """Read an integer query parameter. Returns None if it is missing."""
    text = request.query.get(name)
    if text is not None and not _INTEGER.fullmatch(text):
        raise bad_request(f"{name}: Invalid value: {text[:64]!r}: must be a whole number")
    return None if text is None else int(text)


def number(request: web.Request, name: str) -> int | None:
    """Read an integer query parameter that may not be negative. Returns None if it is missing."""
    found = integer(request, name)
    if found is not None and found < 0:
        raise bad_request(f"{name}: Invalid value: {found}: must be greater than or equal to 0")
    return found


def timeout_s(request: web.Request) -> float | None:
    """The time limit that the client has set with a duration such as ``timeout=1m30s``, or None."""
    try:
        return parse_timeout_s(request.query.get("timeout", ""))
    except ValueError as error:
        raise bad_request(str(error)) from error


# -- the headers ------------------------------------------------------------------------------------------------------


def caller_headers(request: web.Request) -> tuple[tuple[str, str], ...]:
    """The headers that identify the caller: the token, impersonation, and the name of the program."""
    return tuple((name.lower(), value) for name, value in request.headers.items()
                 if name.lower().startswith(("impersonate-", "authorization", "user-agent")))  # fmt: skip


def given_id(request: web.Request) -> str:
    """The request id that the client chose. Empty if there is none, or if it is not suitable for a log line."""
    given = request.headers.get("Audit-Id", "")
    return given if len(given) <= _ID_MAX and given.isascii() and given.isprintable() and " " not in given else ""


def patch_type(request: web.Request) -> PatchType:
    """The type of the patch in the body. Raises ApiError if the type is unknown."""
    try:
        return PatchType(request.content_type)
    except ValueError:
        text = f"the body of the request was in an unknown format; accepted: {', '.join(PatchType)}"
        raise ApiError(Code.INVALID_ARGUMENT, text, reason="UnsupportedMediaType", subject=ErrorSubject()) from None


def websocket_protocols(request: web.BaseRequest) -> list[str]:
    """The WebSocket subprotocols that the client offers."""
    offered = request.headers.get("Sec-WebSocket-Protocol", "").split(",")
    return [one.strip() for one in offered if one.strip()]
