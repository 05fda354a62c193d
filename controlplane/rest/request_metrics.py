"""Count each HTTP request once when it ends, however many calls of the service it has needed."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from controlplane.api import metrics
from controlplane.api.kinds import ServedKinds
from controlplane.rest import discovery
from controlplane.rest.request_parsing import REQUEST, path_attributes
from controlplane.rest.reviews import REVIEWS

__all__ = ["code_after", "count_request"]

_METHODS: Final = frozenset({"GET", "POST", "PUT", "PATCH", "DELETE"})
_CONNECTIONS: Final = frozenset({"attach", "exec", "log", "portforward", "proxy"})
_OF_MANY: Final = {"list": "LIST", "watch": "WATCH", "deletecollection": "DELETE"}


def code_after(request: web.Request, error: BaseException) -> int:
    """Return the code of a request that an exception has ended."""
    if isinstance(error, web.HTTPException):
        return error.status
    asked, _ = path_attributes(request)
    return metrics.code_after(error, is_stream=asked.verb == "watch" or asked.subresource in _CONNECTIONS)


def count_request(request: web.Request, kinds: ServedKinds, code: int) -> None:
    """Count a request that has ended. The labels name a resource only if the caller is authenticated, and the path and
    the method are served. So clients cannot create series without limit."""
    asked, version = path_attributes(request)
    api_version, part = f"{asked.group}/{version}".removeprefix("/"), asked.subresource
    kind = kinds.at(api_version, asked.resource) or REVIEWS.at(api_version, asked.resource)
    method = request.method if request.method in _METHODS else "other"
    verb = "CONNECT" if part in _CONNECTIONS else _OF_MANY.get(asked.verb, method)
    if kind is None or code in (401, 405) or (part and all(part != row[0] for row in discovery.subresources(kind))):
        kind, part = None, ""
    labels = metrics.labels_of(verb, part, kind, one=asked.verb not in _OF_MANY)
    metrics.count_request(labels, "All" if "dryRun" in request.query else "", code, request[REQUEST].served_s)
