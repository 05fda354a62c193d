"""Read the parameters of a request from its path, its query and its headers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from aiohttp import web

from controlplane.api.access.gate import attributes_of, named_in
from controlplane.api.registry import Kind, KindTable, invalid
from controlplane.api.request import Request
from controlplane.api.request_warnings import RequestWarnings
from controlplane.api.rules.rbac import Attributes
from controlplane.api.stored.watching import parse_resource_version
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.meta_v1_pb2 import ListOptions
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "REQUEST",
    "RequestTarget",
    "caller_headers",
    "exact_revision",
    "flag",
    "given_id",
    "number",
    "patch_type",
    "path_attributes",
    "request_attributes",
    "request_warnings",
    "since_ms",
    "target_of",
    "verb_of",
    "websocket_protocols",
    "write_options",
]

#: The :class:`Request` for an HTTP request.
REQUEST: Final = web.RequestKey("request", Request)
_PATCHES: Final = {
    "application/strategic-merge-patch+json": api_pb2.PatchRequest.STRATEGIC,
    "application/merge-patch+json": api_pb2.PatchRequest.MERGE,
    "application/json-patch+json": api_pb2.PatchRequest.JSON,
    "application/apply-patch+yaml": api_pb2.PatchRequest.APPLY,
}
_LIST_OPTIONS: Final = Kind("meta.k8s.io/v1", "ListOptions", "listoptions", (), False, ListOptions, "")
#: Maximum length of a request id that a client chooses.
_ID_MAX: Final = 64
_VERBS_OF_ONE: Final = {"GET": "get", "HEAD": "get", "POST": "create", "PUT": "update"}
_VERBS_OF_MANY: Final = {"GET": "list", "POST": "create", "DELETE": "deletecollection"}


# -- the path ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RequestTarget:
    """The object or collection that a path refers to. ``name`` is empty for a collection. ``namespace`` is empty for
    all namespaces and for cluster-scoped kinds."""

    kind: Kind
    namespace: str
    name: str
    subresource: str = ""


def target_of(kinds: KindTable, api_version: str, parts: Sequence[str]) -> RequestTarget | None:
    """Find the target of a path such as ``namespaces/N/pods/P/log``, which does not include the API version. Returns
    None if the path is not served."""
    if not parts:
        return None
    namespace = ""
    # /namespaces/N/status refers to the Namespace, but /namespaces/N/pods refers to the pods in it.
    if len(parts) > 2 and parts[0] == "namespaces" and parts[2] not in ("status", "finalize"):
        namespace, parts = parts[1], parts[2:]
    kind = kinds.at(api_version, parts[0])
    if kind is None or (namespace and not kind.namespaced) or len(parts) > 3:
        return None
    name, subresource = (*parts[1:], "", "")[:2]
    if name and kind.namespaced and not namespace:
        return None
    return RequestTarget(kind, namespace, name, subresource)


def request_attributes(request: web.Request, target: RequestTarget) -> Attributes:
    """The attributes of a request for authorization. They are those of Kubernetes, and do not depend on the service
    calls that answer the request."""
    verb = verb_of(request, target.name, target.subresource)
    # As in Kubernetes, a list or watch that selects a single name counts as a request for this object.
    selector = request.query.get("fieldSelector", "")
    one = named_in(selector) if verb in ("list", "watch") else ""
    attributes = attributes_of(target.kind, verb, target.namespace, target.name or one, target.subresource)
    return attributes._replace(selected_node=named_in(selector, "spec.nodeName")) if selector else attributes


def path_attributes(request: web.Request) -> tuple[Attributes, str]:
    """The attributes of a request, derived only from its path, because its kind may not exist. The API version is
    returned too."""
    parts = [part for part in request.path.split("/") if part]
    start = 2 if parts[0] == "api" else 3
    if parts[0] not in ("api", "apis") or len(parts) <= start:
        return Attributes(request.method.lower(), url=request.path), ""
    group, version, parts = parts[1] if start == 3 else "", parts[start - 1], parts[start:]
    namespace = ""
    if parts[0] == "namespaces" and len(parts) > 1:
        namespace = parts[1]
        if len(parts) > 2 and parts[2] not in ("status", "finalize"):
            parts = parts[2:]
    resource, name, subresource = (*parts, "", "")[:3]
    verb = verb_of(request, name, subresource)
    if not name and verb in ("list", "watch"):
        name = named_in(request.query.get("fieldSelector", ""))
    return Attributes(verb, group, resource, subresource, namespace, name), version


def verb_of(request: web.Request, name: str, subresource: str) -> str:
    """The Kubernetes verb of a request, such as ``list``."""
    if subresource in ("exec", "attach", "portforward"):
        # Also for GET, with which a WebSocket begins, because permission to read must not include running commands.
        return "create"
    if request.method == "GET" and not subresource and flag(request, "watch"):
        return "watch"
    return (_VERBS_OF_ONE if name else _VERBS_OF_MANY).get(request.method, request.method.lower())


# -- the query --------------------------------------------------------------------------------------------------------


def flag(request: web.Request, name: str) -> bool:
    """Read a boolean query parameter."""
    return request.query.get(name, "").lower() in ("1", "t", "true")  # the Python client sends True


def number(request: web.Request, name: str) -> int | None:
    """Read an integer query parameter. Returns None if it is missing."""
    text = request.query.get(name, "")
    if not text:
        return None
    if not (text.isascii() and text.isdigit() and len(text) < 19):
        raise bad_request(f"{name}: Invalid value: {text[:64]!r}: must be a whole number")
    return int(text)


def since_ms(request: web.Request, now_ms: int) -> int | None:
    """The time of the first log line to send, in milliseconds since 1970, or None to send all lines."""
    since_s, since = number(request, "sinceSeconds"), request.query.get("sinceTime", "")
    if since_s is None and not since:
        return None
    if since_s is not None and since:
        raise bad_request("at most one of sinceTime or sinceSeconds may be specified")
    if since_s is not None:
        return max(now_ms - since_s * 1000, 0)
    try:
        at = datetime.fromisoformat(since)
    except ValueError:
        at = None
    if at is None or at.tzinfo is None:
        raise bad_request(f"sinceTime: Invalid value: {since[:64]!r}: must be a time such as 2026-01-31T08:00:00Z")
    return max(int(at.timestamp() * 1000), 0)


def exact_revision(request: web.Request) -> int:
    """The revision that a list must show, or 0 for the newest one.

    Raises:
        ApiError: the combination of ``resourceVersion`` and ``resourceVersionMatch`` is invalid.
    """
    match, text = (request.query.get(name, "") for name in ("resourceVersionMatch", "resourceVersion"))
    faults = FieldErrors()
    faults.one_of("resourceVersionMatch", match, ("Exact", "NotOlderThan", ""))
    if match and "continue" in request.query:
        faults.forbidden("resourceVersionMatch", "a continue token has its own revision")
    elif match and not text:
        faults.forbidden("resourceVersionMatch", "needs a resourceVersion")
    elif match == "Exact" and text == "0":
        faults.forbidden("resourceVersionMatch", 'there are no objects of resourceVersion "0"')
    if faults.causes:
        raise invalid(_LIST_OPTIONS, "", faults)
    # Without resourceVersionMatch, a page of a list shows exactly this revision, and a complete list shows this
    # revision or a newer one.
    is_exact = match == "Exact" or (not match and number(request, "limit") and "continue" not in request.query)
    return parse_resource_version(text) if is_exact else 0


def request_warnings(request: web.Request) -> RequestWarnings:
    """Create the collector for unknown and repeated fields. ``fieldValidation`` decides whether these are ignored,
    reported as warnings, or refused."""
    validation = request.query.get("fieldValidation") or "Warn"
    if validation not in ("Ignore", "Warn", "Strict"):
        raise bad_request(f'fieldValidation: Unsupported value: "{validation}": supported values: Ignore, Strict, Warn')
    return RequestWarnings(validation, unknown=[], repeated=[])


def write_options(request: web.Request) -> api_pb2.WriteOptions:
    """Read the options of a write: dry run and field manager."""
    dry_run = request.query.getall("dryRun", [])
    if dry_run not in ([], ["All"]):
        raise bad_request(f"dryRun: Unsupported value: {dry_run}: supported values: All")
    manager = request.query.get("fieldManager", "")
    # Server-side apply requires an explicit field manager.
    if not manager and _PATCHES.get(request.content_type) != api_pb2.PatchRequest.APPLY:
        manager, _, _ = request.headers.get("User-Agent", "").partition("/")
    return api_pb2.WriteOptions(dry_run=bool(dry_run), field_manager=manager)


# -- the headers ------------------------------------------------------------------------------------------------------


def caller_headers(request: web.Request) -> tuple[tuple[str, str], ...]:
    """The headers that identify the caller: the token and impersonation headers."""
    return tuple((name.lower(), value) for name, value in request.headers.items()
                 if name.lower().startswith(("impersonate-", "authorization")))  # fmt: skip


def given_id(request: web.Request) -> str:
    """The request id that the client chose. Empty if there is none, or if it is not suitable for a log line."""
    given = request.headers.get("Audit-Id", "")
    return given if len(given) <= _ID_MAX and given.isascii() and given.isprintable() and " " not in given else ""


def patch_type(request: web.Request) -> Any:
    """The type of the patch in the body. Raises ApiError if the type is unknown."""
    found = _PATCHES.get(request.content_type)
    if found is None:
        text = f"the body of the request was in an unknown format; accepted: {', '.join(_PATCHES)}"
        raise ApiError(Code.INVALID_ARGUMENT, text, reason="UnsupportedMediaType")
    return found


def websocket_protocols(request: web.BaseRequest) -> list[str]:
    """The WebSocket subprotocols that the client offers."""
    offered = request.headers.get("Sec-WebSocket-Protocol", "").split(",")
    return [one.strip() for one in offered if one.strip()]
