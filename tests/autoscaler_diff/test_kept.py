"""The comparison with Kubernetes excuses only scaling against the metrics."""

from __future__ import annotations

import pytest

from tests.api_diff.values import Object
from tests.autoscaler_diff.cases import resource
from tests.autoscaler_diff.kept import scales_against_metrics


def status(percent: int, desired: int) -> Object:
    metric = {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": percent}}}
    return {"currentReplicas": 4, "desiredReplicas": desired, "currentMetrics": [metric], "conditions": []}


@pytest.mark.parametrize(
    ("percent", "theirs", "ours", "is_kept"),
    [(40, 5, 4, True), (60, 3, 4, True), (60, 5, 4, False), (40, 3, 4, False), (40, 6, 5, False), (40, 4, 5, False)],
)
def test_only_a_step_of_kubernetes_against_the_metric_is_kept(
    percent: int, theirs: int, ours: int, is_kept: bool
) -> None:
    assert scales_against_metrics([resource(50)], status(percent, theirs), status(percent, ours)) == is_kept
