"""Turns a replica's diagnosis into the metrics that the alert rules use."""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from controlplane.diagnosis.data_at_risk import NOTHING
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.kube.objects import split_key
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse

__all__ = ["NAMED_MAX", "ProblemCounts", "backup_metrics", "problem_metrics"]

#: Maximum number of objects that the metrics name for one cause.
NAMED_MAX: Final = 50


class ProblemCounts:
    """Counts problems by cause and severity, and chooses the objects to name. Each affected pod is one problem.

    Every workload gets one name before any gets a second, and namespaces take turns. So the many pods of one workload
    hide no other problem.
    """

    def __init__(self) -> None:
        self.totals: Counter[tuple[str, str]] = Counter()
        self._turns: Counter[tuple[str, ...]] = Counter()
        self._objects: defaultdict[tuple[str, str], list[tuple[int, int, str, str, str]]] = defaultdict(list)

    def add(self, findings: Iterable[ClusterFinding]) -> None:
        for one in findings:
            for namespace, name in [split_key(pod) for pod in one.pods] or [(one.namespace, one.name)]:
                self.totals[one.cause, one.severity] += 1
                if name:
                    in_workload = self._next_turn(one.cause, namespace, one.about or name)
                    in_namespace = self._next_turn(one.cause, namespace, str(in_workload), "")
                    self._objects[one.cause, one.severity].append(
                        (in_workload, in_namespace, one.kind, namespace, name)
                    )

    def named(self) -> Iterator[tuple[str, ...]]:
        """Yield the cause, severity, kind, namespace and name of each chosen problem."""
        for problem, objects in self._objects.items():
            yield from ((*problem, *one[2:]) for one in heapq.nsmallest(NAMED_MAX, objects))

    def _next_turn(self, *group: str) -> int:
        self._turns[group] += 1
        return self._turns[group]


def problem_metrics(*counts: ProblemCounts) -> Iterator[Metric]:
    """Yield the totals and the objects. They are two metrics, because names of objects may need a certificate."""
    totals = GaugeMetricFamily(
        "quarterdeck_problems", "Problems that this replica sees, as in qd status.", labels=["cause", "severity"]
    )
    for problem, count in sorted(sum((one.totals for one in counts), Counter()).items()):
        totals.add_metric(problem, count)
    yield totals
    objects = GaugeMetricFamily(
        "quarterdeck_problem_objects",
        "The same problems by the object that has them, for at most 50 objects of each cause.",
        labels=["cause", "severity", "kind", "namespace", "name"],
    )
    for labels, count in sorted(Counter(labels for one in counts for labels in one.named()).items()):
        objects.add_metric(labels, count)
    yield objects


def backup_metrics(status: StatusResponse) -> Iterator[Metric]:
    """Yield the data at risk. Only the leader reports it, because the bounds of other replicas are much higher."""
    risk = status.data_at_risk
    leads = status.HasField("data_at_risk") and status.leader == status.name
    at_risk = GaugeMetricFamily(
        "quarterdeck_data_at_risk_seconds",
        "As leader: age of the oldest write that the safest copy lacks, with the loss that this copy survives. "
        "+Inf: there is no copy, or its end is unknown.",
        labels=["part", "survives"],
    )
    if leads:
        at_risk.add_metric(["objects", risk.survives], risk.objects_seconds)
    if leads and (risk.volumes_unknown or risk.HasField("volumes_seconds")):
        at_risk.add_metric(["volumes", risk.survives], math.inf if risk.volumes_unknown else risk.volumes_seconds)
    yield at_risk
    yield GaugeMetricFamily(
        "quarterdeck_archive_lag_seconds",
        "The value of quarterdeck_data_at_risk_seconds for objects. NaN: this replica does not lead, or has no copy.",
        value=risk.objects_seconds if leads and risk.survives != NOTHING else math.nan,
    )
    yield GaugeMetricFamily(
        "quarterdeck_archive_shared",
        "1 if this replica has an --archive that only the leader writes.",
        value=status.archives,
    )
