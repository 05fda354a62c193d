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


PODS = "/api/v1/namespaces/default/pods"
POD_SPEC = {"containers": [{"name": "app", "image": "app:1"}]}


@pytest.mark.parametrize(("node", "label", "status"), [("n1", "a", 201), ("two words", "a", 400), ("n1", "a b", 422)])
async def test_a_valid_binding_gives_its_labels_to_the_pod(site, node, label, status):
    await site.ask("POST", PODS, {"metadata": {"name": "p"}, "spec": POD_SPEC})
    binding = {"metadata": {"name": "p", "labels": {"rack": label}}, "target": {"name": node}}
    assert (await site.ask("POST", f"{PODS}/p/binding", binding))[0] == status
    _, pod = await site.ask("GET", f"{PODS}/p")
    assert pod["metadata"].get("labels") == ({"rack": label} if status == 201 else None)


async def test_a_pod_keeps_the_status_of_its_claims_if_a_write_leaves_it_out(site):
    spec = {**POD_SPEC, "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "gpu"}]}
    await site.ask("POST", PODS, {"metadata": {"name": "p"}, "spec": spec})
    claims = [{"name": "gpu", "resourceClaimName": "p-gpu"}]
    for sent in (claims, None):
        _, pod = await site.ask("PATCH", f"{PODS}/p/status", {"status": {"resourceClaimStatuses": sent}}, MERGE)
        assert pod["status"]["resourceClaimStatuses"] == claims


async def test_a_stateful_set_updates_one_pod_at_a_time_and_names_its_immutable_fields(site):
    sets, labels = "/apis/apps/v1/namespaces/default/statefulsets", {"app": "db"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": POD_SPEC}}
    _, made = await site.ask("POST", sets, {"metadata": {"name": "db"}, "spec": spec})
    assert made["spec"]["updateStrategy"]["rollingUpdate"] == {"partition": 0, "maxUnavailable": 1}
    _, refused = await site.ask("PATCH", f"{sets}/db", {"spec": {"serviceName": "other"}}, MERGE)
    assert [cause["field"] for cause in refused["details"]["causes"]] == ["spec.serviceName"]


async def test_the_status_of_a_csi_node_is_served_but_stays_empty(site):
    nodes = "/apis/storage.k8s.io/v1/csinodes"
    _, made = await site.ask("POST", nodes, {"metadata": {"name": "n"}, "spec": {"drivers": []}})
    code, written = await site.ask("PUT", f"{nodes}/n/status", {**made, "status": {"storageHealth": [{"name": "d"}]}})
    assert (code, written["status"]) == (200, {})


@pytest.mark.parametrize(
    ("valid", "fields"),
    [
        ({"min": "250m", "step": "250m"}, set()),
        ({"min": "0", "step": "2"}, {"step"}),
        ({"min": "-1", "step": "1"}, {"min"}),
        ({"min": "1", "max": "-2", "step": "2"}, {"default", "max"}),
    ],
)
async def test_the_steps_of_a_shared_capacity_need_bounds_that_are_not_negative(site, valid, fields):
    capacity = {"lanes": {"value": "8", "requestPolicy": {"default": "1", "validRange": valid}}}
    spec = {"driver": "example.com", "pool": {"name": "a", "resourceSliceCount": 1}, "allNodes": True}
    spec["devices"] = [{"name": "a", "allowMultipleAllocations": True, "capacity": capacity}]
    body = {"metadata": {"name": "a"}, "spec": spec}
    code, answer = await site.ask("POST", "/apis/resource.k8s.io/v1/resourceslices", body)
    causes = [] if code == 201 else answer["details"]["causes"]
    assert {cause["field"].rpartition(".")[2] for cause in causes} == fields


async def test_an_update_of_a_device_class_accepts_any_path_segment_as_name_prefix(site):
    classes = "/apis/resource.k8s.io/v1/deviceclasses"
    await site.ask("POST", classes, {"metadata": {"name": "a"}, "spec": {}})
    for prefix, code in (("GPU", 200), ("a/b", 422)):
        assert (await site.ask("PATCH", f"{classes}/a", {"metadata": {"generateName": prefix}}, MERGE))[0] == code


async def test_an_empty_first_address_of_a_pod_is_also_an_error_of_the_list(site):
    await site.ask("POST", PODS, {"metadata": {"name": "p"}, "spec": POD_SPEC})
    _, refused = await site.ask("PATCH", f"{PODS}/p/status", {"status": {"podIPs": [{}]}}, MERGE)
    assert [cause["field"] for cause in refused["details"]["causes"]] == ["status.podIPs[0]", "status.podIPs"]
