"""A HorizontalPodAutoscaler in both versions of its API."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api import tables
from controlplane.api.autoscaling_v1 import SPEC_ANNOTATIONS, STATUS_ANNOTATIONS, from_v2, to_v2
from controlplane.api.groups.autoscaling import KINDS
from controlplane.kube.encoding.unstructured import fields_of, set_fields, to_values
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

TARGET = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}
MEMORY = {"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}}}
PACE = {"scaleDown": {"stabilizationWindowSeconds": 60}}


def scaler(version: str, spec: dict[str, Any], status: dict[str, Any] | None = None) -> Unstructured:
    made = Unstructured(api_version=f"autoscaling/{version}", kind="HorizontalPodAutoscaler")
    made.metadata.name = "web"
    set_fields(made, {"spec": spec} if status is None else {"spec": spec, "status": status})
    return made


def test_the_cpu_utilization_target_is_the_same_in_both_versions() -> None:
    old = scaler("v1", {"scaleTargetRef": TARGET, "maxReplicas": 9, "targetCPUUtilizationPercentage": 70})
    stored = to_v2(old)
    assert stored.api_version == "autoscaling/v2"
    target = {"type": "Utilization", "averageUtilization": 70}
    assert fields_of(stored)["spec"]["metrics"] == [{"type": "Resource", "resource": {"name": "cpu", "target": target}}]
    assert to_values(from_v2(stored)) == to_values(old)


def test_fields_that_v1_lacks_survive_an_update_through_v1() -> None:
    spec = {"scaleTargetRef": TARGET, "maxReplicas": 9, "metrics": [MEMORY], "behavior": PACE}
    old = from_v2(scaler("v2", spec))
    values = fields_of(old)
    assert "metrics" not in values["spec"]
    values["spec"]["maxReplicas"] = 5
    set_fields(old, values)
    changed = to_v2(old)
    assert fields_of(changed)["spec"] == {**spec, "maxReplicas": 5}
    assert not changed.metadata.annotations


def test_the_current_cpu_utilization_is_in_the_v1_status() -> None:
    current = {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 42}}}
    made = from_v2(scaler("v2", {"maxReplicas": 1}, {"currentReplicas": 1, "currentMetrics": [current]}))
    assert fields_of(made)["status"] == {"currentReplicas": 1, "currentCPUUtilizationPercentage": 42}


@pytest.mark.parametrize("text", ["{", "[1]", '{"metrics": 1}', "[" * 100_000], ids=len)
@pytest.mark.parametrize("name", [*SPEC_ANNOTATIONS, *STATUS_ANNOTATIONS])
def test_a_malformed_annotation_is_ignored(name: str, text: str) -> None:
    old = scaler("v1", {"maxReplicas": 9})
    old.metadata.annotations[name] = text
    assert fields_of(to_v2(old)) == {"spec": {"maxReplicas": 9, "metrics": []}}


def test_the_table_of_v1_shows_each_target_with_its_current_value() -> None:
    """Regression: the column Targets always showed ``<none>``."""
    cpu = {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}}}
    current = [
        {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 42, "averageValue": "1"}}},
        {"type": "Resource", "resource": {"name": "memory", "current": {"averageValue": "5Mi"}}},
    ]
    stored = scaler("v2", {"scaleTargetRef": TARGET, "metrics": [cpu, MEMORY]}, {"currentMetrics": current})
    v2, v1 = KINDS
    assert tables.row(v2, v2.from_wire(stored))[2] == "cpu: 42%/70%, memory: 5Mi/1Gi"
    assert tables.row(v1, from_v2(stored))[2] == "memory: 5Mi/1Gi, cpu: 42%/70%"
