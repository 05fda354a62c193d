"""Patches and apply: merging plain values, and patching stored objects."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import pytest

from controlplane.api.codec import as_answered, load_manifests, read_object, to_dict
from controlplane.api.kinds import ServedKinds
from controlplane.api.patches.json_patch import OPERATIONS_MAX, json_patch
from controlplane.api.patches.manifests import LAST_APPLIED
from controlplane.api.patches.patch import merge_patch, three_way_merge
from controlplane.base.limits import MIB, OBJECT_BYTES_MAX
from controlplane.kube.encoding.schema import Schema, definition, published
from controlplane.kube.errors import ApiError, ConflictError, InvalidError
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster, config_map, node, pod

CREATED, CONFIGURED, UNCHANGED = (
    api_pb2.ApplyResponse.CREATED,
    api_pb2.ApplyResponse.CONFIGURED,
    api_pb2.ApplyResponse.UNCHANGED,
)
DATA = Path(__file__).parents[1] / "data"
#: One schema with fields of several messages.
FIELDS = Schema(
    {
        "type": "object",
        "properties": {
            field: definition(name)["properties"][field]
            for name, field in (
                ("io.k8s.api.apps.v1.DeploymentSpec", "strategy"),
                ("io.k8s.api.core.v1.Container", "args"),
                ("io.k8s.api.core.v1.PodSpec", "containers"),
                ("io.k8s.api.core.v1.PodSpec", "volumes"),
                ("io.k8s.api.core.v1.ServiceSpec", "ports"),
                ("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta", "finalizers"),
            )
        },
    }
)
FILES = {path.stem: path.read_text() for path in DATA.glob("*.yaml")}


def manifests_of(name: str) -> list[dict[str, Any]]:
    return load_manifests(FILES[name])


@pytest.mark.parametrize(
    ("target", "patch", "result"),  # the examples of RFC 7386, appendix A
    [
        ({"a": "b"}, {"a": "c"}, {"a": "c"}),
        ({"a": "b"}, {"b": "c"}, {"a": "b", "b": "c"}),
        ({"a": "b"}, {"a": None}, {}),
        ({"a": "b", "b": "c"}, {"a": None}, {"b": "c"}),
        ({"a": ["b"]}, {"a": "c"}, {"a": "c"}),
        ({"a": "c"}, {"a": ["b"]}, {"a": ["b"]}),
        ({"a": {"b": "c"}}, {"a": {"b": "d", "c": None}}, {"a": {"b": "d"}}),
        ({"a": [{"b": "c"}]}, {"a": [1]}, {"a": [1]}),
        (["a", "b"], ["c", "d"], ["c", "d"]),
        ({"a": "b"}, ["c"], ["c"]),
        ({"a": "foo"}, None, None),
        ({"a": "foo"}, "bar", "bar"),
        ({"e": None}, {"a": 1}, {"e": None, "a": 1}),
        ([1, 2], {"a": "b", "c": None}, {"a": "b"}),
        ({}, {"a": {"bb": {"ccc": None}}}, {"a": {"bb": {}}}),
    ],
)
def test_a_merge_patch_follows_rfc_7386(target: Any, patch: Any, result: Any) -> None:
    before = copy.deepcopy(target)
    assert merge_patch(target, patch) == result
    assert target == before


@pytest.mark.parametrize(
    ("operations", "said"),
    [
        ({}, "must be a list of operations"),
        ([{"op": "add"}], "cannot be applied"),
        ([{"op": "fly", "path": "/a"}], "cannot be applied"),
        ([{"op": "remove", "path": "/x"}], "cannot be applied"),
        ([{"op": "test", "path": "/a", "value": 2}], "cannot be applied"),
        ([{"op": "add", "path": "a", "value": 2}], "cannot be applied"),
        ([{"op": "test", "path": "/a", "value": 1}] * (OPERATIONS_MAX + 1), f"at most {OPERATIONS_MAX} operations"),
    ],
)
def test_a_json_patch_that_does_not_fit_is_refused(operations: Any, said: str) -> None:
    with pytest.raises(ApiError, match=said):
        json_patch({"a": 1}, operations)


@pytest.mark.parametrize(
    ("operation", "after"),
    [
        ({"op": "replace", "path": "/b", "value": 2}, {"a": [1, 2], "b": 2}),
        ({"op": "test", "path": "/b", "value": None}, {"a": [1, 2]}),
        ({"op": "add", "path": "/b"}, {"a": [1, 2], "b": None}),
        ({"op": "add", "path": "/a/-1", "value": 3}, {"a": [1, 2, 3]}),
        ({"op": "remove", "path": "/a/-2"}, {"a": [2]}),
        ({"op": "move", "from": "/a/0", "path": "/b~1~0"}, {"a": [2], "b/~": 1}),
        ({"op": "replace", "path": "", "value": {"b": 1}}, {"b": 1}),
    ],
)
def test_a_json_patch_is_as_lenient_as_in_kubernetes(operation: Any, after: Any) -> None:
    assert json_patch({"a": [1, 2]}, [operation]) == after


def test_a_json_patch_cannot_nest_values_without_limit() -> None:
    deeper = [
        {"op": "add", "path": "/b", "value": {}},
        {"op": "move", "from": "/a", "path": "/b/a"},
        {"op": "move", "from": "/b", "path": "/a"},
    ]
    with pytest.raises(ApiError, match="nested deeper"):
        json_patch({"a": 1}, deeper * 3_000)


def test_apply_removes_only_the_fields_that_the_manifest_has_dropped() -> None:
    original = {"data": {"mine": "1", "gone": "1"}, "old": {"a": 1}}
    modified = {"data": {"mine": "2"}}
    live = {"data": {"mine": "1", "gone": "1", "others": "1"}, "old": {"a": 1}, "status": {"x": 1}}
    assert three_way_merge(original, modified, live, None) == {"data": {"mine": "2", "others": "1"}, "status": {"x": 1}}


def test_apply_merges_named_lists_by_name_in_the_manifests_order() -> None:
    original = {"containers": [{"name": "a", "env": [{"name": "X", "value": "1"}, {"name": "Y", "value": "1"}]}]}
    modified = {
        "containers": [{"name": "b", "image": "i"}, {"name": "a", "env": [{"name": "X", "value": "2"}]}],
        "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "name": "tcp"}],
    }
    live = {
        "containers": [
            {"name": "sidecar", "image": "s"},
            {
                "name": "a",
                "imagePullPolicy": "Always",
                "env": [
                    {"name": "X", "value": "1"},
                    {"name": "Y", "value": "1"},
                    {"name": "INJECTED", "value": "z"},
                ],
            },
        ],
        "ports": [{"port": 53, "protocol": "TCP", "name": "old", "nodePort": 30053}],
    }
    assert three_way_merge(original, modified, live, FIELDS) == {
        "containers": [
            {"name": "b", "image": "i"},
            {
                "name": "a",
                "imagePullPolicy": "Always",
                "env": [{"name": "X", "value": "2"}, {"name": "INJECTED", "value": "z"}],
            },
            {"name": "sidecar", "image": "s"},
        ],
        "ports": [
            {"port": 53, "protocol": "UDP"},
            {"port": 53, "protocol": "TCP", "name": "tcp", "nodePort": 30053},
        ],
    }


def test_apply_replaces_unnamed_lists_and_joins_sets() -> None:
    assert three_way_merge({}, {"args": ["b"]}, {"args": ["a"]}, FIELDS) == {"args": ["b"]}
    merged = three_way_merge(
        {"finalizers": ["mine", "gone"]}, {"finalizers": ["mine"]}, {"finalizers": ["mine", "gone", "theirs"]}, FIELDS
    )
    assert merged == {"finalizers": ["mine", "theirs"]}


def test_one_volume_source_or_strategy_replaces_another() -> None:
    live = {
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%"}},
        "volumes": [{"name": "v", "emptyDir": {}}],
    }
    modified = {"strategy": {"type": "Recreate"}, "volumes": [{"name": "v", "configMap": {"name": "c"}}]}
    assert three_way_merge({}, modified, live, FIELDS) == modified


def test_a_manifest_leaves_the_taints_of_others() -> None:
    mine, theirs = {"key": "a", "effect": "NoSchedule"}, {"key": "b", "effect": "NoSchedule"}
    node = published("v1", "Node")
    merged = three_way_merge({}, {"spec": {"taints": [mine]}}, {"spec": {"taints": [mine, theirs]}}, node)
    assert merged == {"spec": {"taints": [mine, theirs]}}


@pytest.mark.parametrize("name", sorted(FILES))
async def test_ordinary_manifests_apply_unchanged_and_twice(cluster: Cluster, name: str) -> None:
    manifests = manifests_of(name)
    for expected in (CREATED, UNCHANGED):
        for manifest in manifests:
            response = await cluster.apply(manifest)
            assert response.outcome == expected, manifest["metadata"]["name"]


async def test_apply_creates_an_object_and_then_updates_the_fields_of_the_manifest(cluster: Cluster) -> None:
    manifest = manifests_of("nginx-deployment")[0]
    made = await cluster.apply(manifest)
    assert made.outcome == CREATED
    assert json.loads(made.object.deployment.metadata.annotations[LAST_APPLIED])["spec"]["replicas"] == 3
    # another client scales the Deployment, and a controller writes its status
    await cluster.patch("deployments", "nginx-deployment", {"spec": {"minReadySeconds": 7}})
    await cluster.patch("deployments", "nginx-deployment", {"status": {"replicas": 3}}, subresource="status")
    manifest["spec"]["template"]["spec"]["containers"][0]["image"] = "nginx:1.16"
    del manifest["spec"]["template"]["spec"]["containers"][0]["resources"]
    changed = await cluster.apply(manifest)
    assert changed.outcome == CONFIGURED
    spec = changed.object.deployment.spec
    assert spec.template.spec.containers[0].image == "nginx:1.16"
    assert not spec.template.spec.containers[0].resources.limits
    assert spec.minReadySeconds == 7
    assert changed.object.deployment.status.replicas == 3
    assert changed.object.deployment.metadata.generation == 3
    assert (await cluster.apply(manifest)).outcome == UNCHANGED


def config_map_manifest(bytes_count: int, **more: str) -> dict[str, Any]:
    data = {"blob": "x" * bytes_count, **more}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "big"}, "data": data}


async def test_a_manifest_too_long_for_the_annotation_is_applied_with_a_warning(cluster: Cluster) -> None:
    made = await cluster.apply(config_map_manifest(300_000, other="1"))
    assert made.outcome == CREATED
    assert LAST_APPLIED not in made.object.config_map.metadata.annotations
    assert any("131072" in warning and "not be removed" in warning for warning in made.warnings)
    again = await cluster.apply(config_map_manifest(300_000))
    assert again.object.config_map.data["other"] == "1"
    # Once the annotation is short again, it is stored again.
    short = await cluster.apply(config_map_manifest(10))
    assert LAST_APPLIED in short.object.config_map.metadata.annotations
    assert not short.warnings


async def test_an_object_over_the_size_limit_is_refused_with_its_size_and_the_limit(cluster: Cluster) -> None:
    manifest = {"apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": {"name": "big"}, "revision": 1}
    manifest["data"] = {"blob": "abcd" * 400_000}
    with pytest.raises(ApiError, match=rf'"big" is too large: 16\d+ bytes, at most {OBJECT_BYTES_MAX}') as told:
        await cluster.apply(manifest)
    assert told.value.reason == "RequestEntityTooLarge"
    manifest["data"] = {"blob": "abcd" * (MIB // 3)}  # in base64, the size limit that Kubernetes has for a Secret
    await cluster.apply(manifest)


async def test_an_object_that_was_read_can_be_applied_again(cluster: Cluster) -> None:
    manifest = manifests_of("nginx-deployment")[0]
    made = await cluster.apply(manifest)
    read = to_dict(made.object.deployment)
    again = await cluster.apply(read)
    assert again.object.deployment.spec == made.object.deployment.spec
    await cluster.patch("deployments", "nginx-deployment", {"spec": {"replicas": 9}})
    with pytest.raises(ConflictError):  # the patch contains the version that the client has read
        await cluster.apply(read)


async def test_a_dry_run_of_apply_stores_nothing(cluster: Cluster) -> None:
    manifest = manifests_of("nginx-deployment")[0]
    assert (await cluster.apply(manifest, dry_run=True)).outcome == CREATED
    assert await cluster.names("deployments") == []
    await cluster.apply(manifest)
    manifest["spec"]["replicas"] = 8
    dry = await cluster.apply(manifest, dry_run=True)
    assert (dry.outcome, dry.object.deployment.spec.replicas) == (CONFIGURED, 8)
    assert (await cluster.get("deployments", "nginx-deployment")).spec.replicas == 3


async def test_a_retried_apply_happens_once(cluster: Cluster) -> None:
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"k": "v"}}
    rid = b"r" * 16
    cluster.raft.lose_next(applied=True)
    with pytest.raises(ApiError):
        await cluster.apply(manifest, request_id=rid)
    await cluster.apply(manifest, request_id=rid)
    assert await cluster.names("configmaps") == ["c"]


@pytest.mark.parametrize(
    ("manifest", "said"),
    [
        ("[]", "a manifest must be a mapping"),
        ("{apiVersion: v1, kind: Pod, metadata: {generateName: x-}}", "apply cannot generate one"),
        ("{apiVersion: v1, kind: Pod, metadata: {name: x}}", "spec.containers: Required value"),
        ("{apiVersion: v1, kind: Pod, metadata: {name: x}, specs: {}}", 'did you mean "spec"?'),
    ],
)
async def test_a_bad_manifest_is_refused_with_the_reason(cluster: Cluster, manifest: str, said: str) -> None:
    with pytest.raises(ApiError) as caught:
        await cluster.apply(manifest)
    assert said in caught.value.message


async def test_patches_change_objects(cluster: Cluster) -> None:
    await cluster.create(config_map("c", a="1", b="2"))
    merged = await cluster.patch("configmaps", "c", {"data": {"a": None, "c": "3"}})
    assert dict(merged.data) == {"b": "2", "c": "3"}
    operations = [{"op": "replace", "path": "/data/b", "value": "9"}, {"op": "test", "path": "/data/c", "value": "3"}]
    assert dict((await cluster.patch("configmaps", "c", operations, json_patch=True)).data) == {"b": "9", "c": "3"}


@pytest.mark.parametrize(
    ("patch", "said"),
    [
        ([], "a merge patch must be a JSON object"),
        ({"metadata": None}, "does not match the name on the URL"),
        ({"metadata": {"name": "d"}}, "the name of the object (d) does not match the name on the URL (c)"),
        ({"kind": "Pod"}, "may not change kind from 'ConfigMap' to 'Pod'"),
        ({"dta": {}}, 'dta: unknown field; did you mean "data"?'),
        ({"data": {"a": 1}}, "data.a: must be a string (quote it), not the number 1"),
    ],
)
async def test_a_bad_patch_is_refused_with_the_reason(cluster: Cluster, patch: Any, said: str) -> None:
    await cluster.create(config_map("c"))
    with pytest.raises(ApiError) as caught:
        await cluster.patch("configmaps", "c", patch)
    assert said in caught.value.message


def workload(kind: str) -> dict[str, Any]:
    hook = {"preStop": {"httpGet": {"port": 80}}}
    pods = {"containers": [{"name": "main", "image": "host", "lifecycle": hook}]}
    return {
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": "web"},
        "spec": {
            "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": pods},
        },
    }


WORKLOADS = ("Deployment", "ReplicaSet", "StatefulSet", "DaemonSet")


@pytest.mark.parametrize("kind", WORKLOADS)
async def test_a_json_patch_may_refer_to_unset_fields(cluster: Cluster, kind: str) -> None:
    """Regression: such patches were invalid here. Kubernetes always sets `resources: {}` and `securityContext: {}`."""
    await cluster.apply(workload(kind))
    resource, pods = f"{kind.lower()}s", "/spec/template/spec"
    limits = {"limits": {"cpu": "1"}}
    changes = [
        {"op": "replace", "path": f"{pods}/containers/0/resources", "value": limits},
        {"op": "add", "path": f"{pods}/securityContext/runAsUser", "value": 1000},
    ]
    spec = as_answered(await cluster.patch(resource, "web", changes, json_patch=True))["spec"]["template"]["spec"]
    assert (spec["containers"][0]["resources"], spec["securityContext"]) == (limits, {"runAsUser": 1000})


@pytest.mark.parametrize("kind", WORKLOADS)
async def test_sending_back_an_answer_changes_nothing(cluster: Cluster, kind: str) -> None:
    """If the defaults of an answer were not ignored, the template would differ and start a rollout."""
    await cluster.apply(workload(kind))
    stored = await cluster.get(f"{kind.lower()}s", "web")
    answer = as_answered(stored)
    pods = answer["spec"]["template"]["spec"]
    assert pods["containers"][0]["lifecycle"]["preStop"]["httpGet"] == {"port": 80, "path": "/", "scheme": "HTTP"}
    assert (pods["containers"][0]["resources"], pods["securityContext"]) == ({}, {})
    again = read_object(ServedKinds().of_manifest("apps/v1", kind), answer)
    assert await cluster.update(again) == stored


async def test_a_patch_with_a_resource_version_uses_it_as_a_precondition(cluster: Cluster) -> None:
    made = await cluster.create(config_map("c"))
    version = made.metadata.resourceVersion
    await cluster.patch("configmaps", "c", {"metadata": {"resourceVersion": version}, "data": {"k": "1"}})
    with pytest.raises(ConflictError):
        await cluster.patch("configmaps", "c", {"metadata": {"resourceVersion": version}, "data": {"k": "2"}})


async def test_a_patch_needs_a_known_type_and_subresource(cluster: Cluster) -> None:
    await cluster.create(pod("p"))
    with pytest.raises(ApiError, match=r'subresource: Unsupported value: "scale"'):
        await cluster.patch("pods", "p", {}, subresource="scale")
    request = api_pb2.PatchRequest(resource="pods", namespace="default", name="p", patch=b"{}")
    with pytest.raises(ApiError, match="type: Required value: MERGE"):
        await cluster.api.patch(request)


async def test_a_patch_is_validated_like_an_update(cluster: Cluster) -> None:
    await cluster.create(pod("p"))
    with pytest.raises(InvalidError, match=r"changed: spec\.hostname"):
        await cluster.patch("pods", "p", {"spec": {"hostname": "x"}})


@pytest.mark.parametrize("labels", [{}, {"labels": {}}, {"labels": None}])
async def test_a_manifest_without_labels_removes_only_its_own_labels(cluster: Cluster, labels: Any) -> None:
    """Regression: a Node lost all its labels, including those of its agent, and thus anti-affinity by hostname
    failed."""
    await cluster.create(node("n1", **{"kubernetes.io/hostname": "n1"}))
    manifest: dict[str, Any] = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": "n1", "labels": {"disk": "ssd"}},
    }
    applied = (await cluster.apply(manifest)).object.node
    assert dict(applied.metadata.labels) == {"kubernetes.io/hostname": "n1", "disk": "ssd"}
    manifest["metadata"] = {"name": "n1", **labels}
    applied = (await cluster.apply(manifest)).object.node
    assert dict(applied.metadata.labels) == {"kubernetes.io/hostname": "n1"}


async def test_a_merge_patch_changes_what_it_names_and_nothing_else() -> None:
    cluster = await Cluster().start()
    made = await cluster.create(config_map("x", a="1"))
    labelled = await cluster.patch("configmaps", "x", {"metadata": {"labels": {"tier": "b"}}})
    assert (dict(labelled.data), dict(labelled.metadata.labels)) == ({"a": "1"}, {"tier": "b"})
    assert labelled.metadata.uid == made.metadata.uid
    merged = await cluster.patch("configmaps", "x", {"data": {"b": "2"}, "binaryData": {"c": "AA=="}})
    assert (dict(merged.data), dict(merged.binaryData)) == ({"a": "1", "b": "2"}, {"c": b"\0"})
    emptied = await cluster.patch("configmaps", "x", {"data": None})
    assert (dict(emptied.data), dict(emptied.binaryData)) == ({}, {"c": b"\0"})
    assert dict(emptied.metadata.labels) == {"tier": "b"}
    with pytest.raises(InvalidError, match="unknown field"):
        await cluster.patch("configmaps", "x", {"dota": {"a": "b"}})
    with pytest.raises(ApiError, match="does not match the name on the URL"):
        await cluster.patch("configmaps", "x", {"metadata": {"name": "y"}})
