"""Convert errors of the resource API to Kubernetes Status objects."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any, Final

from aiohttp import web

from controlplane.api.metrics import http_code_of
from controlplane.api.registry import Kind
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, ErrorSubject, FieldCause
from controlplane.transport.ports.http import json_response

__all__ = ["about", "failure", "invalid_patch", "no_such_method", "no_such_resource", "respond", "success"]

#: Default reasons for errors that have none.
_REASONS: Final = {
    Code.UNAUTHENTICATED: "Unauthorized", Code.PERMISSION_DENIED: "Forbidden", Code.NOT_FOUND: "NotFound",
    Code.DEADLINE_EXCEEDED: "Timeout", Code.UNAVAILABLE: "ServiceUnavailable",
    Code.RESOURCE_EXHAUSTED: "TooManyRequests", Code.INTERNAL: "InternalError",
}  # fmt: skip
#: The reasons whose Status names an object.
_ABOUT_OBJECTS: Final = ("AlreadyExists", "Conflict", "Forbidden", "Invalid", "NotFound")


def failure(error: ApiError) -> dict[str, Any]:
    """The Status for a failed request."""
    reason = _reason(error)
    status: dict[str, Any] = {
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "message": error.message,
        "reason": reason, "code": http_code_of(error),
    }  # fmt: skip
    is_overload = reason == "TooManyRequests" and not error.causes and not error.http_code
    details = {
        **(error.subject or ErrorSubject())._asdict(),
        "causes": [_without_empty(asdict(cause)) for cause in error.causes],
        "retryAfterSeconds": error.retry_after_s or int(is_overload),
    }
    # `kubectl debug` crashes if NotFound has no details.
    if any(details.values()) or error.subject is not None or reason == "NotFound":
        status["details"] = _without_empty(details)
    return status if reason else {name: value for name, value in status.items() if name != "reason"}


def _reason(error: ApiError) -> str:
    return error.reason or ("" if error.http_code else _REASONS.get(error.code, ""))


def _without_empty(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value}


def about(kind: Kind, name: str, error: ApiError) -> ApiError:
    """Name the object of the request in an error that has no subject, so that kubectl prints ``The Pod "web" is
    invalid``. The errors of admission webhooks stay as they are."""
    reason = _reason(error)
    is_of_apply = reason == "Conflict" and error.causes
    if error.subject is None and reason in _ABOUT_OBJECTS and not error.http_code and not is_of_apply:
        error.subject = ErrorSubject(kind.kind if reason == "Invalid" else kind.resource, name, kind.group)
    return error


def invalid_patch(error: ApiError) -> ApiError:
    """The error for a patch whose result cannot be decoded."""
    cause = FieldCause("patch", f"Invalid value: {error.message}", "FieldValueInvalid")
    text = f"the patch is invalid: {error.message}"
    return ApiError(Code.INVALID_ARGUMENT, text, reason="Invalid", causes=[cause], subject=ErrorSubject())


def no_such_resource() -> ApiError:
    """The error for a path that is not served."""
    text = "the server could not find the requested resource"
    return ApiError(Code.NOT_FOUND, text, reason="NotFound", subject=ErrorSubject())


def no_such_method() -> ApiError:
    """The error for a path that is served only with other methods."""
    text = "the server does not allow this method on the requested resource"
    return ApiError(Code.UNIMPLEMENTED, text, reason="MethodNotAllowed", subject=ErrorSubject())


def success(**fields: Any) -> dict[str, Any]:
    """The Status for a successful request that returns no object."""
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", **fields}


def respond(status: dict[str, Any]) -> web.Response:
    """The HTTP response for the Status of a failure."""
    response = json_response(status, status=status["code"])
    if seconds := status.get("details", {}).get("retryAfterSeconds"):
        response.headers["Retry-After"] = str(seconds)
    return response
