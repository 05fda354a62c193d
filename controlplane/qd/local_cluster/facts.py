"""Reads what the folder of a local cluster adds to the diagnosis."""

from __future__ import annotations

from controlplane.base.errors import ConfigError
from controlplane.diagnosis.cluster import LocalFacts
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.faults.unhealed import broken
from controlplane.qd.local_cluster.losses import find_loss, is_damaged, is_refused

__all__ = ["facts_of"]


def facts_of(cluster: LocalCluster) -> LocalFacts:
    """Return the states of the cluster's processes, except those that only forward traffic, and the faults of chaos."""
    names = [name for name in cluster.names if name not in cluster.spec.fixtures]
    processes = {name: {"gone": "stopped", "T": "frozen"}.get(cluster.state(name), "runs") for name in names}
    lost = _remedies(cluster)
    try:
        return LocalFacts(processes, broken(cluster.root), lost)
    except ConfigError as error:
        return LocalFacts(processes, [str(error)], lost)


def _remedies(cluster: LocalCluster) -> dict[str, str]:
    """Say what to do about each member of the store that a start would not bring back."""
    names = [one.name for one in cluster.spec.replicas]
    refusal = f"It is no longer a member. Run `{hints.start()}`, which adds it as a new member"
    found = {name: refusal for name in names if is_refused(cluster, name)}
    damaged = [name for name in names if is_damaged(cluster, name)]
    if (loss := find_loss(cluster, damaged)) is not None:
        for name in loss.members:
            found[name] = f"Its data is {'damaged' if name in damaged else 'missing'}. {loss.remedy}"
    return found
