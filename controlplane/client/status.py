"""Convert gRPC errors of a replica to ApiErrors. No other client module parses gRPC error details."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import grpc
from google.rpc import status_pb2  # type: ignore[import-untyped]

from controlplane.base.errors import Code
from controlplane.client.interface import (
    ApiError,
    FieldCause,
)
from controlplane.kube.errors import api_error
from controlplane.pb.k8s import meta_v1_pb2
from controlplane.transport.interceptors import OUTCOME_KEY, OUTCOME_UNKNOWN, PUSHBACK_KEY

__all__ = ["api_error", "to_api_error", "was_definite"]

_DETAILS_KEY: Final = "grpc-status-details-bin"


def to_api_error(error: grpc.aio.AioRpcError, *, write: bool) -> ApiError:
    """Convert the error of a failed call. A write that may have been applied gets ``unknown_outcome``."""
    code = Code(error.code().value[0])
    details = _details(error)
    unknown = write and not was_definite(error)
    causes = [FieldCause(c.field, c.message, c.reason) for c in details.details.causes]
    message = error.details() or code.name
    if code is Code.DEADLINE_EXCEEDED and "Deadline Exceeded" in message:
        # This text comes from the timer of gRPC, so no replica answered.
        message = (
            "a control-plane replica accepted the request and has not answered in time; the replica may be "
            "disconnected from the quorum"
        )
    if code is Code.INTERNAL and message == "Internal error from Core":  # grpcio has lost the replica's status
        code, message = Code.UNAVAILABLE, "the replica ended the stream while a request was sent"
    converted = api_error(code, message, reason=details.reason, causes=causes, unknown_outcome=unknown)
    pushback_ms = _trailer(error, PUSHBACK_KEY)
    if isinstance(pushback_ms, str) and pushback_ms.isdecimal():
        converted.retry_after_s = int(pushback_ms) // 1000
    return converted


def was_definite(error: grpc.aio.AioRpcError) -> bool:
    """Whether the call certainly had no effect, because a replica said so or because the request was never sent."""
    outcome = _trailer(error, OUTCOME_KEY)
    if outcome is not None:
        return outcome != OUTCOME_UNKNOWN
    if error.code() not in (
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
    ):
        return True
    # This text is the only sign in gRPC that no connection could be made. With any other text, the outcome is unknown.
    return (error.details() or "").startswith("failed to connect to all addresses")


def _details(error: grpc.aio.AioRpcError) -> meta_v1_pb2.Status:
    found = meta_v1_pb2.Status()
    raw = _trailer(error, _DETAILS_KEY)
    if isinstance(raw, bytes):
        for detail in status_pb2.Status.FromString(raw).details:
            if detail.Is(meta_v1_pb2.Status.DESCRIPTOR):
                detail.Unpack(found)
    return found


def _trailer(error: grpc.aio.AioRpcError, key: str) -> str | bytes | None:
    trailers: Iterable[tuple[str, str | bytes]] = error.trailing_metadata() or ()
    return next((value for name, value in trailers if name == key), None)
