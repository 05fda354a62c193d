"""Rules that Kubernetes changed in its releases 1.35 to 1.37, and DeviceTaintRules."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.kube.encoding.jsonpb import time_text
from tests.unit.rest.server_support import Site
from tests.unit.rest.stored_kinds_support import JOB, JOBS

MERGE = "application/merge-patch+json"
SERVICES = "/api/v1/namespaces/default/services"
SCALERS = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers"
TAINTS = "/apis/resource.k8s.io/v1/devicetaintrules"
PORTS = {"ports": [{"port": 80}]}
TO_ZERO = {
    "minReplicas": 0,
    "maxReplicas": 1,
    "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"},
}
QUEUE = {"type": "External", "external": {"metric": {"name": "queue"}, "target": {"type": "Value", "value": "1"}}}
TAINT = {"key": "example.com/broken", "effect": "None"}


@pytest.fixture
async def site():
    async with Site() as site:
        yield site


@pytest.mark.parametrize(
    ("path", "spec", "error"),
    [
        (SERVICES, PORTS, ""),
        (SCALERS, {**TO_ZERO, "metrics": [QUEUE]}, ""),
        (SCALERS, TO_ZERO, "Object or External metric"),
        (TAINTS, {"taint": TAINT, "deviceSelector": {"driver": "Example.com", "pool": "a/b", "device": "c"}}, ""),
        (TAINTS, {"taint": {**TAINT, "effect": "PreferNoSchedule"}}, "spec.taint.effect"),
        (TAINTS, {"taint": TAINT, "deviceSelector": {"pool": "a//b"}}, "spec.deviceSelector.pool"),
        (TAINTS, {}, "spec.taint.effect: Required"),
    ],
)
async def test_a_new_object_is_validated(site: Site, path: str, spec: dict[str, Any], error: str) -> None:
    status, answer = await site.ask("POST", path, {"metadata": {"name": "1st"}, "spec": spec})
    assert status == (422 if error else 201), answer
    assert error in answer.get("message", "")


@pytest.mark.parametrize(("suspend", "active", "status"), [(True, 0, 200), (True, 1, 422), (False, 0, 422)])
async def test_the_resources_of_a_job_change_only_while_it_is_suspended(site, suspend, active, status):
    await site.ask("POST", JOBS, {**JOB, "spec": {**JOB["spec"], "suspend": suspend}})
    await site.ask("PATCH", f"{JOBS}/once/status", {"status": {"active": active}}, MERGE)
    patch = [{"op": "add", "path": "/spec/template/spec/containers/0/resources", "value": {"requests": {"cpu": "1"}}}]
    assert (await site.ask("PATCH", f"{JOBS}/once", patch, "application/json-patch+json"))[0] == status


async def test_a_device_taint_gets_a_new_time_only_with_a_new_effect(site: Site) -> None:
    clock = site.cluster.clock
    created = time_text(clock.wall_ms() // 1000)
    await site.ask("POST", TAINTS, {"metadata": {"name": "a"}, "spec": {"taint": TAINT}})
    clock.advance(60)
    for change, expected in (
        ({"value": "v"}, created),
        ({"effect": "NoExecute"}, time_text(clock.wall_ms() // 1000)),
        ({"effect": "None", "timeAdded": "2001-01-01T00:00:00Z"}, "2001-01-01T00:00:00Z"),
    ):
        _, changed = await site.ask("PATCH", f"{TAINTS}/a", {"spec": {"taint": change}}, MERGE)
        assert changed["spec"]["taint"]["timeAdded"] == expected
