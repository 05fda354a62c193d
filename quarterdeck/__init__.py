"""Quarterdeck, for programs that use it: clusters for tests, scripts and notebooks, and clients.

>>> import quarterdeck
>>> with quarterdeck.cluster() as cluster:
...     cluster.kubeconfig  # for any client of Kubernetes

What is behind a name is imported when it is first used: pytest imports this package in every run.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from controlplane.client import ApiError, EtcdClient, GrpcClient
    from controlplane.testing.cluster import Cluster, Pods, cluster

__all__ = ["ApiError", "Cluster", "EtcdClient", "GrpcClient", "Pods", "cluster"]

# protoc writes a user's own stubs to quarterdeck/v1 in another folder. This package would hide that folder.
_FOLDERS = [f"{entry or os.curdir}/{__name__}" for entry in sys.path]
__path__ += [folder for folder in _FOLDERS if os.access(f"{folder}/v1", os.X_OK)]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name in ("Cluster", "Pods", "cluster"):
        from controlplane.testing.load import load

        return getattr(load(), name)
    from controlplane import client

    return getattr(client, name)


def __dir__() -> list[str]:
    return __all__
