"""The problems on the page. They are the findings that ``qd status`` prints, and those of Services, workloads and
autoscalers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from controlplane.diagnosis.cluster import LocalFacts, diagnose
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.diagnosis.workload import natural, of_nodes, of_pods
from controlplane.kube.objects import split_key
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.console.pod_health import PodHealth
from controlplane.qd.console.rows import Row
from controlplane.qd.console.workload import EVERYTHING, JudgedObjects, KnownObjects, Selection
from controlplane.qd.local_cluster import hints

__all__ = ["WorkloadProblems", "problems_view"]

#: Maximum number of pods that a problem names.
_PODS_MAX: Final = 10
#: The critical findings that say that nothing can be written.
_NO_WRITES: Final = ("no_majority", "etcd_member_down")
#: Stands for a leader that only answered writes prove.
_UNSEEN_LEADER: Final = "?"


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
        health = judged.health if judged else PodHealth(pods, objects.list(Node), now_ms)
        selected = of_pods(selection.pods(pods, health), now_ms, onsets)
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
    replicas: Sequence[ReplicaAnswer],
    leader: str | None,
    workload: WorkloadProblems,
    local: LocalFacts | None,
    *,
    serves: bool = False,
    is_current: bool = True,
) -> dict[str, Any]:
    """The section ``problems``. Rows with ``cached`` come from objects.

    Args:
        serves: whether writes are answered. That proves a majority, even if too few replicas answer this console.
        is_current: whether the objects are current. Outdated objects give no advice.
    """
    on_etcd = any(one.status and one.status.store_members for one in replicas)
    if serves and leader is None and not on_etcd:
        leader = _UNSEEN_LEADER
    findings = diagnose(replicas, leader, workload.findings, local)
    if serves:
        findings = [one for one in findings if not (one.critical and one.cause in _NO_WRITES)]
    if local is not None:
        findings = _with_processes(findings, local, is_current=is_current)
    cached = {(finding.cause, finding.about) for finding in workload.findings}
    rows: dict[str, dict[str, Any]] = {}
    for found in findings:
        is_cached = (found.cause, found.about) in cached
        finding = replace(found, remedy="") if is_cached and not is_current else found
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
            "cached": is_cached,
        }
    return {"rows": [*rows.values()], "elsewhere": workload.elsewhere}


def _with_processes(findings: Sequence[ClusterFinding], local: LocalFacts, *, is_current: bool) -> list[ClusterFinding]:
    """Merge the findings that stopped or frozen processes of a local cluster explain."""
    if set(local.processes.values()) == {"stopped"} and not (local.faults or local.lost):
        return [ClusterFinding("process_down", "", f"Run `{hints.start()}`", "Local cluster", "stopped")]
    halted = {one.about.removeprefix("Process "): one for one in findings if one.cause == "process_down"}
    advised = []
    explained = set()
    for finding in findings:
        remedy = finding.remedy
        if finding.cause == "node_not_ready" and finding.name in halted:
            remedy = halted[finding.name].remedy
            if is_current:
                explained.add(halted[finding.name])
        advised.append(replace(finding, remedy=remedy))
    return [finding for finding in advised if finding not in explained]
