"""Describes the signs that a cluster was founded over another one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from controlplane.base.agent_state.lineage import LINEAGE_FILE
from controlplane.diagnosis.finding import ClusterFinding

__all__ = ["of_refused_nodes"]


def of_refused_nodes(names: Iterable[str]) -> Iterator[ClusterFinding]:
    """Describe the nodes whose agents belong to another lineage."""
    for name in names:
        yield ClusterFinding(
            "node_of_other_cluster",
            "it has pods or volumes of another cluster, so it keeps them, and does not obey this one",
            "If this cluster has replaced one whose data was lost, restore that one's backups with `qd snapshot "
            "restore LOCATION --allow-other-cluster`. To give the node to this cluster instead, which ends its pods, "
            f"delete the file '{LINEAGE_FILE}' in its agent's state directory",
            about=f"Node {name}",
            critical=True,
            kind="Node",
            name=name,
        )
