"""Create, read, update, status, delete: Kubernetes' object semantics on the real store."""

from __future__ import annotations

import pytest

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.kinds import BUILT_IN
from controlplane.api.registry import kind_of
from controlplane.base.errors import Code
from controlplane.base.limits import MIB
from controlplane.kube.errors import AlreadyExistsError, ApiError, ConflictError, InvalidError, NotFoundError
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.extensions.custom_resources_support import created, definition
from tests.unit.api.support import Cluster, config_map, node, pod


def deployment(name: str = "web") -> Deployment:
    made = Deployment()
    made.metadata.name, made.metadata.namespace = name, "default"
    made.spec.selector.matchLabels["app"] = name
    made.spec.template.metadata.labels["app"] = name
    made.spec.template.spec.containers.add(name="web", image="host")
    return made


async def test_a_new_object_gets_identity_defaults_and_its_first_status(cluster: Cluster) -> None:
    asked = pod("a")
    asked.status.phase = "Running"
    asked.metadata.generation = 7
    made = await cluster.create(asked)
    assert made.metadata.uid
    assert made.metadata.creationTimestamp.seconds == cluster.clock.wall_ms() // 1000
    assert made.metadata.generation == 1
    assert made.metadata.resourceVersion == str(cluster.kv.revision)
    assert (made.status.phase, made.status.qosClass) == ("Pending", "BestEffort")
    assert made.spec.restartPolicy == "Always"
    assert await cluster.get("pods", "a") == made


async def test_a_node_keeps_the_status_it_registers_with(cluster: Cluster) -> None:
    asked = node("n1")
    asked.status.conditions.add(type="Ready", status="True")
    assert (await cluster.create(asked)).status.conditions[0].status == "True"


async def test_a_name_is_unique(cluster: Cluster) -> None:
    await cluster.create(config_map("a"))
    with pytest.raises(AlreadyExistsError, match='configmaps "a" already exists'):
        await cluster.create(config_map("a"))
    with pytest.raises(AlreadyExistsError):
        await cluster.create(config_map("a"), dry_run=True)


async def test_a_generated_name_is_new_each_time(cluster: Cluster) -> None:
    asked = pod("")
    asked.metadata.generateName = "web-"
    names = {(await cluster.create(asked)).metadata.name for _ in range(20)}
    assert len(names) == 20
    assert all(name.startswith("web-") and len(name) == 9 for name in names)


@pytest.mark.parametrize(
    ("name", "namespace", "said"),
    [
        ("", "default", "metadata.name: Required value: name or generateName is required"),
        ("a/b", "default", 'metadata.name: Invalid value: "a/b": a lowercase RFC 1123'),
        ("UP", "default", 'metadata.name: Invalid value: "UP": a lowercase RFC 1123 subdomain must'),
        ("a", "", "metadata.namespace: Required value: a ConfigMap lives in a namespace"),
        ("a" * 254, "default", "must be no more than 253 characters"),
    ],
)
async def test_an_invalid_name_is_refused_with_the_allowed_form(
    cluster: Cluster, name: str, namespace: str, said: str
) -> None:
    with pytest.raises(InvalidError) as caught:
        await cluster.create(config_map(name, namespace=namespace))
    assert said in caught.value.message
    assert caught.value.causes[0].field.startswith("metadata.")


async def test_cluster_scoped_objects_have_no_namespace(cluster: Cluster) -> None:
    asked = node("n1")
    asked.metadata.namespace = "default"
    assert (await cluster.create(asked)).metadata.namespace == ""


async def test_an_object_needs_its_namespace(cluster: Cluster) -> None:
    with pytest.raises(NotFoundError, match='namespaces "nowhere" not found'):
        await cluster.create(config_map("a", namespace="nowhere"))


async def test_a_config_map_holds_at_most_a_megabyte_of_data(cluster: Cluster) -> None:
    await cluster.create(config_map("fits", blob="x" * MIB))
    with pytest.raises(InvalidError, match=r"\[\]: Too long: may not be more than 1048576 bytes"):
        await cluster.create(config_map("big", blob="x" * MIB, more="x"))


async def test_the_error_for_an_empty_request_or_unknown_resource_lists_the_choices(cluster: Cluster) -> None:
    with pytest.raises(ApiError, match="the object is empty: set one of namespace, node, pod"):
        await cluster.api.create(api_pb2.CreateRequest())
    with pytest.raises(ApiError, match="doesn't have a resource type 'pod'; it has: namespaces, nodes, pods"):
        await cluster.get("pod", "a")
    with pytest.raises(ApiError, match="namespace: Required value"):
        await cluster.get("pods", "a", namespace="")


async def test_a_missing_object_gives_the_not_found_message_of_kubernetes(cluster: Cluster) -> None:
    with pytest.raises(NotFoundError, match='pods "x" not found') as caught:
        await cluster.get("pods", "x")
    assert caught.value.reason == "NotFound"
    with pytest.raises(NotFoundError, match=r'deployments\.apps "x" not found'):
        await cluster.delete("deployments", "x")


async def test_a_dry_run_validates_and_stores_nothing(cluster: Cluster) -> None:
    revision = cluster.kv.revision
    assert (await cluster.create(pod("a"), dry_run=True)).spec.restartPolicy == "Always"
    assert cluster.kv.revision == revision
    made = await cluster.create(config_map("c", k="1"))
    made.data["k"] = "2"
    assert (await cluster.update(made, dry_run=True)).data["k"] == "2"
    await cluster.delete("configmaps", "c", options=api_pb2.WriteOptions(dry_run=True))
    assert (await cluster.get("configmaps", "c")).data["k"] == "1"


async def test_an_update_on_an_old_version_is_a_conflict(cluster: Cluster) -> None:
    first = await cluster.create(config_map("c", k="1"))
    second = await cluster.get("configmaps", "c")
    second.data["k"] = "2"
    await cluster.update(second)
    first.data["k"] = "3"
    for options in ({}, {"request_id": b"0123456789abcdef"}, {"dry_run": True}):
        with pytest.raises(ConflictError, match='Operation cannot be fulfilled on configmaps "c"') as caught:
            await cluster.update(first, **options)
        assert (caught.value.code, caught.value.reason) == (Code.ABORTED, "Conflict")
    assert (await cluster.get("configmaps", "c")).data["k"] == "2"


async def test_an_update_without_a_version_uses_the_current_one(cluster: Cluster) -> None:
    made = await cluster.create(config_map("c", k="1"))
    asked = config_map("c", k="2")
    updated = await cluster.update(asked)
    assert updated.data["k"] == "2"
    assert updated.metadata.uid == made.metadata.uid
    assert updated.metadata.creationTimestamp == made.metadata.creationTimestamp


async def test_some_kinds_refuse_an_update_without_a_version(cluster: Cluster) -> None:
    """Regression: there could be two leaders, because each client that elects by a Lease took the Lease without having
    read its holder."""
    lease = api_pb2.Unstructured(api_version="coordination.k8s.io/v1", kind="Lease")
    lease.metadata.name, lease.metadata.namespace = "leader", "default"
    made = await cluster.create(lease)
    with pytest.raises(InvalidError) as caught:
        await cluster.update(lease)
    assert caught.value.message == (
        'leases.coordination.k8s.io "leader" is invalid: metadata.resourceVersion: Invalid value: 0x0: '
        "must be specified for an update"
    )
    made.fields.text = b'{"spec":{"holderIdentity":"a"}}'
    await cluster.update(made)
    with pytest.raises(ConflictError):
        await cluster.update(made)
    await cluster.patch("leases", "leader", {"spec": {"holderIdentity": "b"}})
    lease.metadata.name = "missing"
    with pytest.raises(NotFoundError):
        await cluster.update(lease)


async def test_the_same_kinds_as_in_kubernetes_need_a_version_for_updates() -> None:
    assert all(kind.versioned_updates for kind in kinds_of(await created(definition())))
    assert {kind.resource for kind in BUILT_IN if kind.versioned_updates} == {
        "csidrivers", "csinodes", "csistoragecapacities", "customresourcedefinitions", "leases",
        "apiservices", "clustertrustbundles", "devicetaintrules", "podcertificaterequests", "storageversionmigrations",
        "mutatingadmissionpolicies", "mutatingadmissionpolicybindings",
        "mutatingwebhookconfigurations", "poddisruptionbudgets", "runtimeclasses", "validatingadmissionpolicies",
        "validatingadmissionpolicybindings", "validatingwebhookconfigurations", "volumeattachments",
    }  # fmt: skip


async def test_an_update_with_the_uid_of_a_replaced_object_is_a_conflict(cluster: Cluster) -> None:
    made = await cluster.create(config_map("c"))
    await cluster.delete("configmaps", "c")
    await cluster.create(config_map("c"))
    made.metadata.resourceVersion = ""
    with pytest.raises(ConflictError, match="UID in precondition"):
        await cluster.update(made)


async def test_generation_counts_changes_of_the_spec_alone(cluster: Cluster) -> None:
    made = await cluster.create(deployment())
    made.metadata.labels["a"] = "b"
    made = await cluster.update(made)
    assert made.metadata.generation == 1
    made.spec.replicas = 5
    made.metadata.generation = 99
    made = await cluster.update(made)
    assert made.metadata.generation == 2


async def test_an_update_ignores_the_status_and_a_status_update_ignores_the_spec(cluster: Cluster) -> None:
    made = await cluster.create(deployment())
    made.status.replicas = 3
    made.spec.replicas = 7
    made.metadata.labels["x"] = "y"
    after_status = await cluster.update_status(made)
    assert (after_status.status.replicas, after_status.spec.replicas) == (3, 1)
    assert after_status.metadata.generation == 1
    assert "x" not in after_status.metadata.labels
    after_status.status.replicas = 9
    after_status.spec.replicas = 2
    after_update = await cluster.update(after_status)
    assert (after_update.status.replicas, after_update.spec.replicas) == (3, 2)


async def test_a_status_update_changes_the_same_metadata_as_in_kubernetes(cluster: Cluster) -> None:
    """Regression: ``kubectl patch --subresource=status`` changed no annotation."""
    await cluster.create(deployment())
    meta = {"annotations": {"a": "b"}, "labels": {"c": "d"}, "finalizers": ["example.com/x"]}
    patch = {"metadata": meta, "status": {"replicas": 3}, "spec": {"replicas": 9}}
    after = await cluster.patch("deployments", "web", patch, subresource="status")
    assert (dict(after.metadata.annotations), list(after.metadata.finalizers)) == ({"a": "b"}, ["example.com/x"])
    assert (dict(after.metadata.labels), after.status.replicas, after.spec.replicas) == ({}, 3, 1)
    with pytest.raises(InvalidError, match=r"metadata\.annotations"):
        await cluster.patch("deployments", "web", {"metadata": {"annotations": {"a b": "c"}}}, subresource="status")

    await cluster.create(pod("a"))
    labelled = await cluster.patch("pods", "a", {"metadata": {"labels": {"c": "d"}}}, subresource="status")
    assert dict(labelled.metadata.labels) == {"c": "d"}
    unread = pod("a")
    unread.status.message = "x"
    after = await cluster.update_status(unread)
    assert (dict(after.metadata.labels), after.status.message) == ({"c": "d"}, "x")


async def test_a_kind_without_status_has_none_to_update(cluster: Cluster) -> None:
    made = await cluster.create(config_map("c"))
    with pytest.raises(ApiError, match="configmaps have no status to update"):
        await cluster.update_status(made)


async def test_a_write_that_changes_nothing_makes_no_revision(cluster: Cluster) -> None:
    made = await cluster.create(deployment())
    revision = cluster.kv.revision
    assert (await cluster.update(made)).metadata.resourceVersion == made.metadata.resourceVersion
    assert (await cluster.update_status(made)).metadata.resourceVersion == made.metadata.resourceVersion
    assert cluster.kv.revision == revision


async def test_an_object_with_its_empty_fields_written_out_is_no_change(cluster: Cluster) -> None:
    """Regression: an update by a client written in Go, which sends every empty string, made a new generation and
    replaced every pod."""
    made = await cluster.create(deployment())
    written_out = type(made).FromString(made.SerializeToString())
    spec = written_out.spec.template.spec
    spec.nodeName = spec.hostname = spec.containers[0].workingDir = written_out.metadata.generateName = ""
    spec.hostNetwork = False
    assert await cluster.update(written_out) == made
    written_out.spec.replicas += 1
    scaled = await cluster.update(written_out)
    assert scaled.metadata.generation == made.metadata.generation + 1
    assert scaled.spec.template == made.spec.template, "replicas of the first release compare every byte"
    spec.terminationGracePeriodSeconds = 0
    written_out.metadata.resourceVersion = ""
    assert (await cluster.update(written_out)).spec.template.spec.terminationGracePeriodSeconds == 0


async def test_explicit_empty_fields_do_not_count_as_a_change_of_a_pod_spec(cluster: Cluster) -> None:
    """Regression: the update was refused with "pod updates may not change fields other than the image"."""
    made = await cluster.create(pod("a"))
    made.spec.nodeName = made.spec.containers[0].workingDir = made.status.message = ""
    assert (await cluster.update_status(made)).metadata.resourceVersion == made.metadata.resourceVersion
    made.spec.containers[0].image = "host:2"
    assert (await cluster.update(made)).spec.containers[0].image == "host:2"


async def test_an_update_cannot_add_or_remove_the_mirror_pod_annotation(cluster: Cluster) -> None:
    """Regression: the node ended such a pod, because none of the node's manifest files contained it."""
    made = await cluster.create(pod("a"))
    made.metadata.annotations["kubernetes.io/config.mirror"] = "x"
    with pytest.raises(InvalidError, match="Forbidden: may not add mirror pod"):
        await cluster.update(made)
    shown = pod("b", node="n1")
    shown.metadata.annotations["kubernetes.io/config.mirror"] = "x"
    made = await cluster.create(shown)
    del made.metadata.annotations["kubernetes.io/config.mirror"]
    with pytest.raises(InvalidError, match="Forbidden: may not remove or update mirror pod annotation"):
        await cluster.update(made)


async def test_a_selector_never_changes(cluster: Cluster) -> None:
    made = await cluster.create(deployment())
    made.spec.selector.matchLabels["more"] = made.spec.template.metadata.labels["more"] = "x"
    with pytest.raises(InvalidError, match=r"spec.selector: Invalid value: .*field is immutable"):
        await cluster.update(made)


async def test_bootstrap_is_idempotent_and_creates_the_system_namespaces(cluster: Cluster) -> None:
    await cluster.api.bootstrap()
    assert await cluster.names("namespaces") == ["default", "kube-node-lease", "kube-public", "kube-system"]
    made: Namespace = await cluster.get("namespaces", "default", "")
    assert made.status.phase == "Active"
    assert made.metadata.labels["kubernetes.io/metadata.name"] == "default"


async def test_a_value_that_is_not_an_object_gives_an_error_with_its_key(cluster: Cluster) -> None:
    await cluster.put_raw(b"/registry/configmaps/default/odd", b"garbage")
    with pytest.raises(ApiError, match="stored at /registry/configmaps/default/odd is not a valid ConfigMap") as caught:
        await cluster.get("configmaps", "odd")
    assert caught.value.code is Code.INTERNAL


async def test_the_kinds_are_listed_with_their_short_names(cluster: Cluster) -> None:
    kinds = (await cluster.api.kinds(api_pb2.KindsRequest())).kinds
    deploy = next(k for k in kinds if k.kind == "Deployment")
    assert (deploy.api_version, deploy.resource, list(deploy.short_names), deploy.namespaced) == (
        "apps/v1", "deployments", ["deploy"], True,
    )  # fmt: skip
    assert len({k.resource for k in kinds}) == len(kinds)


async def test_negative_generation_of_a_new_object_is_refused(cluster: Cluster) -> None:
    """A kind without a generation of its own stored the client's -1."""
    asked = config_map("a")
    asked.metadata.generation = -1
    with pytest.raises(InvalidError, match=r"metadata\.generation: Invalid value: -1"):
        await cluster.create(asked)


@pytest.mark.parametrize(
    ("resource", "prefix"), [("configmaps", "Bad_"), ("configmaps", "a/b"), ("deployments", "a/b")]
)
async def test_update_with_malformed_generate_name_is_refused(cluster: Cluster, resource: str, prefix: str) -> None:
    await cluster.create(config_map("web"))
    await cluster.create(deployment())
    with pytest.raises(InvalidError, match=r"metadata\.generateName: Invalid value"):
        await cluster.patch(resource, "web", {"metadata": {"generateName": prefix}})


async def test_update_of_a_deployment_accepts_any_path_segment_as_generate_name(cluster: Cluster) -> None:
    await cluster.create(deployment())
    patched = await cluster.patch("deployments", "web", {"metadata": {"generateName": "Bad_"}})
    assert patched.metadata.generateName == "Bad_"


def test_stored_malformed_generate_name_does_not_prevent_updates() -> None:
    old, new = config_map("a"), config_map("a", key="value")
    old.metadata.generateName = new.metadata.generateName = "a/b"
    kind_of(old).check_update(new, old)
