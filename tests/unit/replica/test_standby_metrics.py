"""A replica has all metric names even before its manager process has started."""

from __future__ import annotations

import subprocess
import sys

_NAMES = "from prometheus_client import REGISTRY; print(*(metric.name for metric in REGISTRY.collect()))"


def names_registered_by(module: str) -> set[str]:
    code = f"import {module}; {_NAMES}"
    return set(subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout.split())


def test_a_replica_has_the_names_of_all_metrics_of_its_manager() -> None:
    of_manager = names_registered_by("controlplane.manager.program")
    assert "scheduler_pending_pods" in of_manager
    assert of_manager - names_registered_by("controlplane.replica.leader_tasks") == set()
