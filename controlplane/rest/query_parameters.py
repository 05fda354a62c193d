"""Read and validate the options of lists, watches and writes in a request's query.

The errors are those of Kubernetes, which treats the options as objects of the group ``meta.k8s.io``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from aiohttp import web

from controlplane.api.options import PatchType
from controlplane.api.registry import Kind, invalid
from controlplane.api.request_warnings import RequestWarnings
from controlplane.api.stored.watching import parse_resource_version
from controlplane.kube.errors import ErrorSubject, bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.request_parsing import flag, integer

__all__ = ["ListQuery", "check_dry_run", "list_query", "refuse_options", "request_warnings", "write_options"]

_MATCH: Final = "resourceVersionMatch"
_EXACT: Final = "Exact"
_NOT_OLDER: Final = "NotOlderThan"
_OPTIONS_OF_WRITES: Final = {"POST": "CreateOptions", "PUT": "UpdateOptions", "PATCH": "PatchOptions"}
_WRITE_PARAMETERS: Final = frozenset(("fieldManager", "dryRun", "force", "fieldValidation"))
_MANAGER_BYTES_MAX: Final = 128


def refuse_options(name: str, faults: FieldErrors) -> None:
    """Raise InvalidError if there are errors. ``name`` is the kind of the options, such as ``ListOptions``."""
    if faults.causes:
        error = invalid(Kind("meta.k8s.io/v1", name, name.lower()), "", faults)
        error.subject = ErrorSubject(name, group="meta.k8s.io")
        raise error


@dataclass(frozen=True, slots=True)
class ListQuery:
    """The query parameters of a list or a watch, besides its selectors.

    Attributes:
        revision: the resource version, or 0 if any version will do.
        is_exact: whether a list must show exactly this revision. Otherwise it may be newer.
        limit, timeout_s: 0 means no limit.
        initial_events: whether a watch begins with the existing objects.
    """

    revision: int
    is_exact: bool
    limit: int
    continue_token: str
    timeout_s: int
    initial_events: bool


def list_query(request: web.Request, *, is_watch: bool = False) -> ListQuery:
    """Read the options of a list, of a watch, or of the deletion of a collection.

    Raises:
        ApiError: an option cannot be read, or the combination is invalid.
    """
    limit, timeout_s = (max(integer(request, name) or 0, 0) for name in ("limit", "timeoutSeconds"))
    match, version, token = (request.query.get(name, "") for name in (_MATCH, "resourceVersion", "continue"))
    asks_for_events = "sendInitialEvents" in request.query
    faults = FieldErrors()
    if is_watch:
        if asks_for_events and match != _NOT_OLDER:
            faults.forbidden(_MATCH, f"sendInitialEvents requires setting resourceVersionMatch to {_NOT_OLDER}")
        if match and not asks_for_events:
            faults.forbidden(_MATCH, "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided")
    else:
        if match and not version:
            faults.forbidden(_MATCH, "resourceVersionMatch is forbidden unless resourceVersion is provided")
        if match == _EXACT and version == "0":
            faults.forbidden(_MATCH, 'there are no objects of resourceVersion "0"')
        if asks_for_events:
            faults.forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list")
    if match:
        faults.one_of(_MATCH, match, (_NOT_OLDER,) if is_watch else (_EXACT, _NOT_OLDER))
        if token:
            faults.forbidden(_MATCH, "a continue token has its own revision")
    refuse_options("ListOptions", faults)
    revision = parse_resource_version(version)
    if token and revision and not is_watch:
        raise bad_request("specifying resource version is not allowed when using continue")
    # Without resourceVersionMatch, a page shows exactly the revision, and a complete list may show a newer one.
    is_exact = bool(revision) and (match == _EXACT or (not match and limit > 0))
    initial_events = flag(request, "sendInitialEvents") if asks_for_events else not revision
    return ListQuery(revision, is_exact, limit, token, timeout_s, initial_events)


def request_warnings(request: web.Request) -> RequestWarnings:
    """Create the collector for unknown and repeated fields. ``fieldValidation`` decides whether these are ignored,
    reported as warnings, or refused."""
    return RequestWarnings(request.query.get("fieldValidation") or "Warn", unknown=[], repeated=[])


def write_options(request: web.Request) -> api_pb2.WriteOptions:
    """Read the options of a create, update or patch. Raises InvalidError."""
    query = request.query
    if _WRITE_PARAMETERS.isdisjoint(query) and (request.method != "PATCH" or request.content_type != PatchType.APPLY):
        return api_pb2.WriteOptions()
    faults = FieldErrors()
    manager, dry_run = query.get("fieldManager", ""), query.getall("dryRun", [])
    if request.method == "PATCH" and request.content_type == PatchType.APPLY:
        if not manager:
            faults.required("fieldManager", "is required for apply patch")
    elif request.method == "PATCH" and "force" in query:
        faults.forbidden("force", "may not be specified for non-apply patch")
    if len(manager.encode()) > _MANAGER_BYTES_MAX:
        faults.too_long("fieldManager", _MANAGER_BYTES_MAX)
    if not manager.isprintable():
        faults.invalid("fieldManager", manager[:_MANAGER_BYTES_MAX], "must have only printable characters")
    check_dry_run(dry_run, faults)
    faults.one_of("fieldValidation", query.get("fieldValidation", ""), ("", "Ignore", "Strict", "Warn"))
    refuse_options(_OPTIONS_OF_WRITES[request.method], faults)
    return api_pb2.WriteOptions(dry_run=bool(dry_run), field_manager=manager)


def check_dry_run(values: list[str], faults: FieldErrors) -> None:
    """Add an error unless all values of the option ``dryRun`` are ``All``."""
    faults.one_of("dryRun", next((value for value in values if value != "All"), "All"), ("All",))
