"""The problems on the page. They are the findings that ``qd status`` prints."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

from controlplane.console.workload import EVERYTHING, KnownObjects, Selection
from controlplane.diagnosis.cluster import LocalFacts, diagnose
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.diagnosis.workload import of_nodes, of_pods
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["WorkloadProblems", "problems_view"]

#: Maximum number of pods that a problem names.
_PODS_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class WorkloadProblems:
    """The problems of all nodes and of the selected pods. ``elsewhere`` is the number of other pods with problems."""

    findings: Sequence[ClusterFinding] = ()
    elsewhere: int = 0

    @classmethod
    def find(cls, objects: KnownObjects, selection: Selection, now_ms: int, onsets: Mapping[str, int]) -> Self:
        """Examine the cached objects. ``onsets``: when pods began to crash."""
        pods = objects.list(Pod)
        selected = of_pods(selection.pods(pods), now_ms, onsets)
        everywhere = selected if selection == EVERYTHING else of_pods(pods, now_ms)
        elsewhere = sum(len(one.pods) for one in everywhere) - sum(len(one.pods) for one in selected)
        return cls([*of_nodes(objects.list(Node)), *selected], elsewhere)


def problems_view(
    replicas: Sequence[ReplicaAnswer], leader: str | None, workload: WorkloadProblems, local: LocalFacts | None
) -> dict[str, Any]:
    """The section ``problems``. Rows with ``cached`` come from objects, which are outdated without a majority."""
    cached = {id(finding) for finding in workload.findings}
    rows: dict[str, dict[str, Any]] = {}
    for finding in diagnose(replicas, leader, workload.findings, local):
        key = f"{finding.cause} {finding.about} {finding.status if finding.about else finding.what}"
        rows[key] = {
            "id": key,
            "text": str(finding),
            "about": finding.about,
            "status": finding.status,
            "reason": finding.what,
            "remedy": finding.remedy,
            "since_ms": finding.since_ms,
            "pods": finding.pods[:_PODS_MAX],
            "more": max(0, len(finding.pods) - _PODS_MAX),
            "cached": id(finding) in cached,
        }
    return {"rows": [*rows.values()], "elsewhere": workload.elsewhere}
