"""The owners that creates, updates and patches record. The differential test compares the fields with Kubernetes."""

from __future__ import annotations

import json

import pytest

from controlplane.api.codec import read_object
from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.nodes.pod_status import PodStatusWriter
from controlplane.api.ownership.entries import read_entries
from controlplane.api.ownership.fields import shown
from controlplane.api.ownership.managers import KUBELET, manager_of
from controlplane.api.ownership.recording import FieldWriter, record_create, record_update
from controlplane.base.clock import SystemClock
from controlplane.base.limits import OBJECT_BYTES_MAX
from controlplane.kube.errors import NotFoundError
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2
from tests.unit.api.extensions.custom_resources_support import created, definition
from tests.unit.api.support import config_map, pod
from tests.unit.rest.server_support import DEPLOYMENTS, MAPS, WEB, Site

APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"
JSON = "application/json-patch+json"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"


def owned(obj) -> dict[str, set[str]]:
    """The fields of a message's managers. A subresource follows the name after a slash."""
    entries = read_entries(obj.metadata)
    return {f"{one.manager}/{one.subresource}".rstrip("/"): set(map(shown, one.fields)) for one in entries}


async def owners_of(site: Site, resource: str, name: str, namespace: str = "default") -> dict[str, set[str]]:
    return owned(await site.cluster.get(resource, name, namespace))


async def test_the_creator_owns_defaults_but_no_fields_from_admission(site):
    fields = owned(await site.cluster.create(pod("a"), field_manager="tool"))["tool"]
    assert {".spec.dnsPolicy", '.spec.containers[name="main"].imagePullPolicy'} <= fields
    assert not [field for field in fields if field.startswith((".spec.tolerations", ".spec.serviceAccount", ".status"))]


async def test_pods_that_differ_only_in_a_key_or_an_empty_value_get_their_own_fields(site):
    """Such pods must not share an entry of the cache."""
    found = []
    for number, (name, value, label) in enumerate([("A", "1", "x"), ("B", "1", "x"), ("B", "", "x"), ("B", "", "y")]):
        made = pod(f"p{number}", labels={label: "1"})
        made.spec.containers[0].env.add(name=name, value=value)
        found.append(owned(await site.cluster.create(made, field_manager="tool"))["tool"])
    variable = '.spec.containers[name="main"].env[name="B"]'
    assert found[1] - found[0] == {variable, f"{variable}.name", f"{variable}.value"}
    assert found[1] - found[2] == {f"{variable}.value"}
    assert found[3] - found[2] == {".metadata.labels.y"}


async def test_our_components_write_under_the_manager_names_of_kubernetes(site):
    assert (await owners_of(site, "namespaces", "default", "")).keys() == {"kube-apiserver"}
    made = await site.cluster.create(pod("a", node="n1"))
    report = node_pb2.PodStatusReport(namespace="default", name="a", uid=made.metadata.uid)
    report.status.phase = "Running"
    await PodStatusWriter(site.cluster.api.acting_as(manager=KUBELET), site.cluster.api.flow, SystemClock()).store(
        "n1", [report]
    )
    fields = await owners_of(site, "pods", "a")
    assert fields.keys() == {"kube-controller-manager", "kubelet/status"}
    assert ".status.phase" in fields["kubelet/status"]


@pytest.mark.parametrize(
    ("user_agent", "manager"),
    [("helm/v4 (linux)", "helm"), ("a\tb c", "ab c"), ("é" * 99, "é" * 64), ("/1", "unknown")],
    ids=["version", "unprintable", "long", "empty"],
)
def test_the_user_agent_names_the_manager(user_agent, manager):
    assert manager_of([("user-agent", user_agent)]) == manager


async def test_a_write_that_a_default_undoes_keeps_the_time_and_writes_nothing(site):
    """The apply removes nothing, but its quantity differs from the stored form."""
    quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": {"cpu": "1000m"}}}
    path = "/api/v1/namespaces/default/resourcequotas/q"
    await site.ask("PATCH", f"{path}?fieldManager=a", quota, APPLY)
    earlier = [{"op": "replace", "path": "/metadata/managedFields/0/time", "value": "2020-01-01T00:00:00Z"}]
    earlier.append({"op": "add", "path": "/metadata/labels", "value": {"a": "b"}})  # a time alone is not written
    _, before = await site.ask("PATCH", path, earlier, JSON)
    assert before["metadata"]["managedFields"][0]["time"] == "2020-01-01T00:00:00Z"
    assert await site.ask("PATCH", f"{path}?fieldManager=a", quota, APPLY) == (200, before)
    assert await site.ask("PUT", f"{path}?fieldManager=b", before) == (200, before)


async def test_invalid_entries_of_a_client_do_not_replace_the_stored_ones(site):
    made = await site.cluster.create(config_map("x", a="1"), field_manager="first")
    made.metadata.managedFields[0].fieldsV1.Raw = b"{"
    made.data["b"] = "2"
    assert owned(await site.cluster.update(made, field_manager="second")) == {
        "first": {".data", ".data.a"},
        "second": {".data.b"},
    }
    made.metadata.name, made.metadata.resourceVersion = "copy", ""
    assert owned(await site.cluster.create(made, field_manager="second")).keys() == {"second"}


async def test_after_the_entries_are_cleared_only_an_apply_records_new_ones(site):
    await site.cluster.create(config_map("x", a="1"))
    await site.ask("PATCH", f"{MAPS}/x", {"metadata": {"managedFields": [{}]}}, MERGE)
    assert owned(await site.cluster.patch("configmaps", "x", {"data": {"b": "2"}})) == {}
    config = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "1"}}
    await site.ask("PATCH", f"{MAPS}/x?fieldManager=tool", config, APPLY)
    assert await owners_of(site, "configmaps", "x") == {
        "tool": {".data.a"},
        "before-first-apply": {".data", ".data.a", ".data.b"},
    }


async def test_an_object_that_fits_only_without_its_entries_loses_them(site):
    data = {f"{number:0200}": "" for number in range(OBJECT_BYTES_MAX // 320)}
    made = await site.cluster.create(config_map("x", **data))
    assert (len(made.data), owned(made)) == (len(data), {})


async def test_a_manager_of_another_version_loses_the_field_under_its_own_name(site):
    path = "/apis/autoscaling/{}/namespaces/default/horizontalpodautoscalers"
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}
    spec = {"maxReplicas": 3, "scaleTargetRef": target, "targetCPUUtilizationPercentage": 50}
    await site.ask("POST", path.format("v1") + "?fieldManager=old", {"metadata": {"name": "web"}, "spec": spec})
    metric = {
        "type": "Resource",
        "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 9}},
    }
    config = {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "spec": {"metrics": [metric]}}
    url = path.format("v2") + "/web?fieldManager=new"
    status, refused = await site.ask("PATCH", url, config, APPLY)
    assert (status, refused["details"]["causes"][0]["field"]) == (409, ".spec.targetCPUUtilizationPercentage")
    status, changed = await site.ask("PATCH", url, config, MERGE)
    assert (status, "targetCPU" in json.dumps(changed["metadata"]["managedFields"])) == (200, False)


async def test_the_owner_of_the_replicas_is_the_same_for_the_object_and_its_scale(site):
    await site.ask("PATCH", f"{DEPLOYMENTS}/web?fieldManager=tool", WEB, APPLY)
    url = f"{DEPLOYMENTS}/web/scale?fieldManager=scaler"
    scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "web"}, "spec": {"replicas": 3}}
    assert (await site.ask("PATCH", url, scale, APPLY))[0] == 409
    assert (await site.ask("PATCH", url, [{"op": "add", "path": "/spec/replicas", "value": 4}], JSON))[0] == 200
    assert (await owners_of(site, "deployments", "web"))["scaler/scale"] == {".spec.replicas"}
    assert (await site.ask("PATCH", f"{DEPLOYMENTS}/web?fieldManager=tool", WEB, APPLY))[0] == 409
    assert (await site.ask("PUT", url, {**scale, "spec": {}}))[1]["spec"] == {}
    assert (await site.cluster.get("deployments", "web")).spec.replicas == 0


async def test_a_client_creates_a_missing_lease_by_an_update_but_a_controller_does_not(site):
    lease = {"metadata": {"name": "new"}, "spec": {"holderIdentity": "a"}}
    assert (await site.ask("PUT", f"{LEASES}/new?fieldManager=tool", lease))[0] == 201
    assert await owners_of(site, "leases", "new") == {"tool": {".spec.holderIdentity"}}
    assert (await site.ask("PUT", f"{MAPS}/new", {"metadata": {"name": "new"}}))[0] == 404
    gone = api_pb2.Unstructured(api_version="coordination.k8s.io/v1", kind="Lease")
    gone.metadata.name, gone.metadata.namespace = "gone", "default"
    with pytest.raises(NotFoundError):
        await site.cluster.update(gone)


async def test_a_patch_with_resource_version_0_is_unconditional(site):
    await site.cluster.create(config_map("x", a="1"))
    patch = {"metadata": {"resourceVersion": "0"}, "data": {"a": "2"}}
    assert (await site.ask("PATCH", f"{MAPS}/x", patch, MERGE))[1]["data"] == {"a": "2"}


async def test_the_error_for_an_existing_name_says_if_the_object_is_being_deleted(site):
    held = {"metadata": {"name": "x", "finalizers": ["example.com/hold"]}}
    await site.ask("POST", MAPS, held)
    assert (await site.ask("POST", MAPS, held))[1]["message"] == 'configmaps "x" already exists'
    await site.ask("DELETE", f"{MAPS}/x")
    assert (await site.ask("POST", MAPS, held))[1][
        "message"
    ] == 'object is being deleted: configmaps "x" already exists'


async def test_a_removed_top_level_mapping_loses_its_owner(site):
    """The client that removed ``related`` from an Event became its owner."""
    events = "/api/v1/namespaces/default/events"
    event = {"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}, "related": {"name": "b"}}
    await site.ask("POST", f"{events}?fieldManager=first", event)
    await site.ask("PATCH", f"{events}/a?fieldManager=second", {"related": None}, MERGE)
    assert await owners_of(site, "events", "a") == {"first": {".involvedObject"}}


async def test_a_removed_immutable_false_loses_its_owner(site):
    made = config_map("a", key="value")
    made.immutable = False
    await site.cluster.create(made, field_manager="first")
    patched = await site.cluster.patch("configmaps", "a", {"immutable": None})
    assert owned(patched) == {"first": {".data", ".data.key"}}


async def test_an_added_immutable_false_gets_an_owner(site):
    await site.cluster.create(config_map("a", key="value"), field_manager="first")
    await site.ask("PATCH", f"{MAPS}/a?fieldManager=second", {"immutable": False}, MERGE)
    assert (await owners_of(site, "configmaps", "a"))["second"] == {".immutable"}


async def test_an_empty_list_does_not_clear_the_owners_of_a_custom_object():
    (kind,) = kinds_of(await created(definition()))
    old, new = (read_object(kind, {"metadata": {"managedFields": none}, "spec": {"crew": 1}}) for none in (None, []))
    record_create(kind, old, FieldWriter("first", 1))
    record_update(kind, new, new, old, FieldWriter("second", 2))
    assert ".spec.crew" in owned(new)["first"]
