"""Reads what the folder of a local cluster adds to the diagnosis."""

from __future__ import annotations

from controlplane.base.errors import ConfigError
from controlplane.diagnosis.cluster import LocalFacts
from controlplane.local.cluster import LocalCluster
from controlplane.local.losses import find_loss
from controlplane.local.unhealed import broken

__all__ = ["facts_of"]


def facts_of(cluster: LocalCluster) -> LocalFacts:
    """Return the states of the cluster's processes, except those that only forward traffic, and the faults of chaos."""
    names = [name for name in cluster.names if name not in cluster.spec.fixtures]
    processes = {name: {"gone": "stopped", "T": "frozen"}.get(cluster.state(name), "runs") for name in names}
    loss = find_loss(cluster)
    lost = dict.fromkeys(loss.members, f"Its data is missing. {loss.remedy}") if loss is not None else {}
    try:
        return LocalFacts(processes, broken(cluster.root), lost)
    except ConfigError as error:
        return LocalFacts(processes, [str(error)], lost)
