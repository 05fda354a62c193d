"""The exception hierarchy of Quarterdeck. The modules that call a third-party library convert its exceptions, and chain
the original.

::

    QuarterdeckError
    ├── StatusError            the client gets this error: a gRPC code and a text (etcd's text, if etcd has one)
    ├── ConfigError            a setting is invalid; names the setting, its value and the allowed values
    ├── CorruptStateError      data on disk or state in memory are damaged; the process must stop
    ├── StorageError           a disk operation failed (ENOSPC, EIO); the replica acknowledges nothing more
    ├── NotCoveredError        a backup does not contain the requested state; names what it contains
    ├── RemovedError           this replica is no longer a member, or must not return under its old identity
    └── StoppedError           the component is shutting down
"""

from __future__ import annotations

from enum import IntEnum

__all__ = [
    "Code",
    "ConfigError",
    "CorruptStateError",
    "NotCoveredError",
    "QuarterdeckError",
    "RemovedError",
    "StatusError",
    "StoppedError",
    "StorageError",
]


class Code(IntEnum):
    """The status codes of gRPC (google.rpc.Code) with the same numbers. So pure packages need not import grpc."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class QuarterdeckError(Exception):
    """Base class of all exceptions that this project raises intentionally."""


class StatusError(QuarterdeckError):
    """A request failed, for a reason that the client receives.

    Args:
        code: gRPC status code.
        message: the text of the error. Where etcd defines a text, it is the same, because etcd clients compare it.
        unknown_outcome: whether the request was a write that may have taken effect. Retry it only with the same request
            id.
    """

    def __init__(self, code: Code, message: str, *, unknown_outcome: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.unknown_outcome = unknown_outcome


class ConfigError(QuarterdeckError):
    """A setting is invalid. The message names the setting, its value, and the allowed values."""


class CorruptStateError(QuarterdeckError):
    """Durable or replicated state is damaged. The process must stop: never catch this exception in order to
    continue.
    """


class StorageError(QuarterdeckError):
    """The disk reported an error for a read, write or sync. Nothing that depends on the operation is acknowledged.

    Args:
        errno: the system's error number, or 0 if the error did not come from the system.
    """

    def __init__(self, message: str, *, errno: int = 0) -> None:
        super().__init__(message)
        self.errno = errno


class NotCoveredError(QuarterdeckError):
    """A backup does not contain the requested state, or not with certainty. The message says what it contains."""


class RemovedError(QuarterdeckError):
    """This replica does not belong to the cluster, or no longer does, and stops permanently. The message says what to
    do."""


class StoreChangedError(QuarterdeckError):
    """etcd was restored, or the cluster has moved. The replica must drop its caches, and open its store again."""


class StoppedError(QuarterdeckError):
    """The component is stopped or stopping."""
