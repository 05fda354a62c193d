"""The problems on the page. They are the findings that ``qd status`` prints, and those of Services, workloads and
autoscalers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

from controlplane.console.rows import Row
from controlplane.console.workload import EVERYTHING, JudgedObjects, KnownObjects, Selection
from controlplane.diagnosis.cluster import LocalFacts, diagnose
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.diagnosis.workload import natural, of_nodes, of_pods
from controlplane.kube.objects import split_key
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["WorkloadProblems", "problems_view"]

#: Maximum number of pods that a problem names.
_PODS_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class WorkloadProblems:
    """The problems of all nodes and of the selected objects. ``elsewhere`` is the number of other objects with
    problems."""

    findings: Sequence[ClusterFinding] = ()
    elsewhere: int = 0

    @classmethod
    def find(
        cls,
        objects: KnownObjects,
        selection: Selection,
        now_ms: int,
        onsets: Mapping[str, int],
        judged: JudgedObjects | None = None,
    ) -> Self:
        """Examine the cached objects. ``onsets``: when pods began to crash. Without ``judged``, only nodes and pods are
        examined."""
        pods = objects.list(Pod)
        selected = of_pods(selection.pods(pods), now_ms, onsets)
        everywhere = selected if selection == EVERYTHING else of_pods(pods, now_ms)
        elsewhere = sum(len(one.pods) for one in everywhere) - sum(len(one.pods) for one in selected)
        rows = [*judged.services, *judged.workloads, *judged.autoscalers] if judged else []
        failing = sorted((row for row in rows if row["is_problem"]), key=lambda row: natural(row["name"]))
        shown = selection.rows(failing)
        findings = [*of_nodes(objects.list(Node)), *selected, *map(_finding, shown)]
        return cls(findings, elsewhere + len(failing) - len(shown))


def _finding(row: Row) -> ClusterFinding:
    namespace, name = split_key(row["name"])
    kind = "hpa" if row["kind"] == "HorizontalPodAutoscaler" else row["kind"].lower()
    about = f"{'Autoscaler' if kind == 'hpa' else row['kind']} {name} in {namespace}"
    remedy = f"`qd describe {kind} {name} -n {namespace}` shows the details"
    return ClusterFinding(f"{kind}_failing", row["reason"], remedy, about, row["status"])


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
