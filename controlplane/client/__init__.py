"""The client of the API, for all other packages. Start with ``interface``, the protocol of all clients.

Processes that run an API server import the in-process client (``controlplane.client.inprocess``) explicitly.

- Clients of the resource API: ``grpc_client``, ``socket_client`` and ``inprocess``, all built on ``typed``;
  ``http_client`` for plain JSON.
- Other clients: ``etcd_client``, ``members_client``, ``operator_client``, ``reviews``.
- Fail-over: ``endpoints``, ``replicas``, ``retry``, ``status``.
- For controllers: ``informer``, ``shared``, ``caches``, ``workqueue``, ``events``; for leaders: ``fence``, ``fenced``.
- ``encoded_objects`` saves the memory of large caches.
- Particular objects: ``storage_objects``, ``backup_objects``.
- ``restic`` runs the program that stores the files of volumes.

``metrics`` has the clients' metrics.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from controlplane.client.events import EventRecorder
from controlplane.client.informer import Informer
from controlplane.client.interface import (
    AlreadyExistsError,
    ApiClient,
    ApiError,
    ConflictError,
    ExpiredError,
    FencedError,
    FieldCause,
    InvalidError,
    ListResult,
    NotFoundError,
    UnavailableError,
    UnreadableError,
    WatchEvent,
    WatchType,
)
from controlplane.client.workqueue import WorkQueue

if TYPE_CHECKING:
    from controlplane.client.etcd_client import EtcdClient
    from controlplane.client.grpc_client import GrpcClient
    from controlplane.client.operator_client import OperatorClient

__all__ = [
    "AlreadyExistsError",
    "ApiClient",
    "ApiError",
    "ConflictError",
    "EtcdClient",
    "EventRecorder",
    "ExpiredError",
    "FencedError",
    "FieldCause",
    "GrpcClient",
    "Informer",
    "InvalidError",
    "ListResult",
    "NotFoundError",
    "OperatorClient",
    "UnavailableError",
    "UnreadableError",
    "WatchEvent",
    "WatchType",
    "WorkQueue",
]

#: These clients are imported at their first use, because a manager does not need gRPC, which takes 10 MB.
_MODULES = {"EtcdClient": "etcd_client", "GrpcClient": "grpc_client", "OperatorClient": "operator_client"}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return [*globals(), *_MODULES]
