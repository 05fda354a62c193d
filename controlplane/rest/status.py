"""Convert errors of the resource API to Kubernetes Status objects."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from controlplane.api.metrics import http_code
from controlplane.api.registry import Kind
from controlplane.base.errors import Code
from controlplane.base.http import json_response
from controlplane.kube.errors import ApiError

__all__ = ["about", "failure", "respond", "success"]

#: HTTP status codes for reasons, where they do not follow from the gRPC code.
_HTTP_OF_REASON: Final = {
    "BadRequest": 400, "Unauthorized": 401, "MethodNotAllowed": 405, "RequestEntityTooLarge": 413,
    "UnsupportedMediaType": 415, "NotAcceptable": 406,
}  # fmt: skip
#: Default reasons for errors that have none.
_REASONS: Final = {
    Code.UNAUTHENTICATED: "Unauthorized", Code.PERMISSION_DENIED: "Forbidden", Code.NOT_FOUND: "NotFound",
    Code.DEADLINE_EXCEEDED: "Timeout", Code.UNAVAILABLE: "ServiceUnavailable",
    Code.RESOURCE_EXHAUSTED: "TooManyRequests", Code.INTERNAL: "InternalError",
}  # fmt: skip


def failure(error: ApiError) -> dict[str, Any]:
    """The Status for a failed request."""
    reason = error.reason or ("" if error.http_code else _REASONS.get(error.code, ""))
    status: dict[str, Any] = {
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "message": error.message,
        "reason": reason, "code": error.http_code or _HTTP_OF_REASON.get(reason) or int(http_code(error.code)),
    }  # fmt: skip
    if error.causes:
        causes = [{"reason": cause.reason, "message": cause.message, "field": cause.field} for cause in error.causes]
        status["details"] = {"causes": causes}
    elif reason == "NotFound":
        status["details"] = {}  # `kubectl debug` crashes if there are no details
    return status


def about(kind: Kind, name: str, status: dict[str, Any]) -> dict[str, Any]:
    """Add the failed object to the Status, so that kubectl prints ``The Pod "web" is invalid``."""
    if not name or status["reason"] not in ("AlreadyExists", "Conflict", "Invalid", "NotFound"):
        return status
    details = {"name": name, "kind": kind.kind if status["reason"] == "Invalid" else kind.resource}
    if kind.group:
        details["group"] = kind.group
    return {**status, "details": {**details, **status.get("details", {})}}


def success(**fields: Any) -> dict[str, Any]:
    """The Status for a successful request that returns no object."""
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", **fields}


def respond(status: dict[str, Any]) -> web.Response:
    """The HTTP response for the Status of a failure."""
    return json_response(status, status=status["code"])
