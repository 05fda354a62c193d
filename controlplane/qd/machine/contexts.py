"""The contexts of a kubeconfig for a cluster of several machines."""

from __future__ import annotations

from collections.abc import Iterable

from controlplane.qd.local_cluster.kubeconfig import SHARED
from controlplane.qd.machine.cluster import JoinedReplica

__all__ = ["contexts_of"]


def contexts_of(replicas: Iterable[JoinedReplica], api_address: str) -> dict[str, dict[str, str]]:
    """Return the server of each context: the cluster's address first, if it has one, then each replica by its name."""
    own = {one.name: {"server": f"https://{one.client}"} for one in replicas if one.client}
    if not api_address:
        return own
    # Only replicas have this name in their certificates, so a new address needs no new certificates.
    shared = {"server": f"https://{api_address}", "tls-server-name": "kubernetes"}
    return {SHARED: shared} | {name: server for name, server in own.items() if name != SHARED}
