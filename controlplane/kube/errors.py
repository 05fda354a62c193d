"""Errors of the resource API: Kubernetes' reasons as types. ``controlplane.client`` re-exports them for its users."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from controlplane.base.errors import Code, StatusError

__all__ = [
    "AlreadyExistsError",
    "ApiError",
    "ConflictError",
    "DecodingError",
    "ErrorSubject",
    "ExpiredError",
    "FencedError",
    "FieldCause",
    "InvalidError",
    "NotFoundError",
    "UidConflictError",
    "UnavailableError",
    "UnreadableError",
    "api_error",
    "bad_request",
]


@dataclass(frozen=True, slots=True)
class FieldCause:
    """One reason why an object was refused, as in Kubernetes' StatusCause."""

    field: str
    message: str
    reason: str = ""


class ErrorSubject(NamedTuple):
    """The object that an error is about, as in the ``details`` of Kubernetes' Status. ``kind`` is a kind such as
    ``Pod`` if the reason is Invalid, and otherwise a resource such as ``pods``."""

    kind: str = ""
    name: str = ""
    group: str = ""


class ApiError(StatusError):
    """A request to the resource API failed.

    ``reason`` is the reason in Kubernetes' terms (NotFound, Conflict, Invalid, ...). ``http_code`` is an HTTP code that
    an admission webhook chose; 0 means that the code follows from ``code`` and ``reason``. Without a ``subject``,
    the error is about the object of the request. ``retry_after_s`` tells HTTP clients when to try again.
    """

    def __init__(
        self,
        code: Code,
        message: str,
        *,
        reason: str = "",
        causes: Sequence[FieldCause] = (),
        unknown_outcome: bool = False,
        http_code: int = 0,
        subject: ErrorSubject | None = None,
        retry_after_s: int = 0,
    ) -> None:
        super().__init__(code, message, unknown_outcome=unknown_outcome)
        self.http_code = http_code
        self.subject = subject
        self.retry_after_s = retry_after_s
        self.reason = reason
        self.causes = tuple(causes)


class NotFoundError(ApiError):
    """There is no such object (gRPC NOT_FOUND)."""


class AlreadyExistsError(ApiError):
    """An object of that name already exists (ALREADY_EXISTS)."""


class ConflictError(ApiError):
    """The resource version is not the stored one (ABORTED). Read the object again and repeat the change."""


class UidConflictError(ConflictError):
    """The uid in an update is not that of the stored object."""

    def __init__(self, message: str, uid: str) -> None:
        super().__init__(Code.ABORTED, message, reason="Conflict")
        self.uid = uid


class FencedError(ApiError):
    """The writer is no longer the leader (FAILED_PRECONDITION, reason Fenced)."""


class InvalidError(ApiError):
    """The object is invalid (INVALID_ARGUMENT). ``causes`` lists the fields with errors."""


class DecodingError(InvalidError):
    """An object has values of a wrong type, or unknown or duplicate fields. The HTTP API reports this as a bad request,
    or as an invalid patch."""


class ExpiredError(ApiError):
    """The requested revision is compacted, or older than a restore (OUT_OF_RANGE). List again."""


class UnavailableError(ApiError):
    """No replica could answer in time (UNAVAILABLE or DEADLINE_EXCEEDED). For writes, see ``unknown_outcome``."""


class UnreadableError(ApiError):
    """The value stored under the object's key cannot be read as such an object (INTERNAL, Kubernetes' reason
    StoreReadError)."""


def bad_request(message: str) -> ApiError:
    """The error for a malformed request. The message says what the API expects."""
    return ApiError(Code.INVALID_ARGUMENT, message, reason="BadRequest")


_BY_CODE: Final[dict[Code, type[ApiError]]] = {
    Code.NOT_FOUND: NotFoundError,
    Code.ALREADY_EXISTS: AlreadyExistsError,
    Code.ABORTED: ConflictError,
    Code.INVALID_ARGUMENT: InvalidError,
    Code.OUT_OF_RANGE: ExpiredError,
    Code.UNAVAILABLE: UnavailableError,
    Code.DEADLINE_EXCEEDED: UnavailableError,
    # A closing channel or server cancels the calls in flight.
    Code.CANCELLED: UnavailableError,
}
#: Reasons that are more specific than their status code.
_BY_REASON: Final[dict[str, type[ApiError]]] = {"Fenced": FencedError, "StoreReadError": UnreadableError}


def api_error(
    code: Code,
    message: str,
    *,
    reason: str = "",
    causes: Sequence[FieldCause] = (),
    unknown_outcome: bool = False,
    http_code: int = 0,
) -> ApiError:
    """Create an error of the class for this code and reason."""
    kind = _BY_REASON.get(reason) or _BY_CODE.get(code, ApiError)
    return kind(code, message, reason=reason, causes=causes, unknown_outcome=unknown_outcome, http_code=http_code)
