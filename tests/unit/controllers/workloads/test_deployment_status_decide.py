"""The condition Available: the minimum number of pods for each strategy. ``test_deployment_decide`` covers
Progressing."""

from __future__ import annotations

import pytest

from controlplane.controllers.workloads.deployment_status_decide import condition_of, decide_status
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet


@pytest.mark.parametrize(
    ("strategy", "wanted", "available", "is_available"),
    [
        ("Recreate", 2, 0, "False"),
        ("Recreate", 2, 1, "False"),
        ("Recreate", 2, 2, "True"),
        ("Recreate", 0, 0, "True"),
        ("RollingUpdate", 4, 2, "False"),
        ("RollingUpdate", 4, 3, "True"),
    ],
)
def test_a_deployment_is_available_with_all_pods_but_those_its_strategy_may_miss(
    strategy: str, wanted: int, available: int, is_available: str
) -> None:
    """Regression: with the strategy Recreate, 0 of 2 pods were enough for Available=True."""
    deployment = Deployment()
    deployment.spec.replicas = wanted
    deployment.spec.strategy.type = strategy
    new = ReplicaSet()
    new.spec.replicas = new.status.replicas = wanted
    new.status.availableReplicas = available
    condition = condition_of(decide_status(deployment, new, [], now_s=1, progress_age_s=0), "Available")
    assert condition is not None
    assert condition.status == is_available
