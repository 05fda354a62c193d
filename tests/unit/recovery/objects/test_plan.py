"""What the plan of a copy contains."""

import pytest
import yaml

from controlplane.api.registry import built_in
from controlplane.base.errors import ConfigError
from controlplane.kube.kinds import KindInfo
from controlplane.kube.pod_moves import REBALANCE
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace
from controlplane.recovery.objects.plan import is_retained, plan_namespace, plan_objects
from controlplane.recovery.resources import Contents, ObjectId, object_of
from tests.unit.qd.cli.rig import Rig


def test_a_copy_of_the_default_namespace_leaves_out_the_service_of_the_api(app):
    saved = Contents()
    versions = {"Service": "v1", "Endpoints": "v1", "EndpointSlice": "discovery.k8s.io/v1", "ConfigMap": "v1"}
    for kind, version in versions.items():
        manifest = {"apiVersion": version, "kind": kind, "metadata": {"namespace": "default", "name": "kubernetes"}}
        saved.objects[ObjectId(kind, "default", "kubernetes")] = object_of(manifest)[1]
    plan = app.call(lambda client: plan_namespace(client, saved, "default", now_ms=0, target="copy"))
    assert [step.which for step in plan.steps] == [ObjectId("ConfigMap", "copy", "kubernetes")]


def test_a_restore_of_kube_system_keeps_the_settings_in_its_annotations(app):
    """The owner's search found that such a restore changed the automatic rebalancing."""
    which, saved = ObjectId("Namespace", "", "kube-system"), Contents()
    meta = {"name": "kube-system", "annotations": {REBALANCE: "true", "mine": "old"}}
    saved.objects[which] = object_of({"apiVersion": "v1", "kind": "Namespace", "metadata": meta})[1]
    (step,) = app.call(lambda client: plan_namespace(client, saved, "kube-system", now_ms=0)).steps
    assert dict(step.saved.metadata.annotations) == {"mine": "old"}


CONFIG_MAP = "{apiVersion: v1, kind: ConfigMap, metadata: {name: one, namespace: default}, %s}"
CLAIM = """{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: one, namespace: default},
  spec: {accessModes: [%s], resources: {requests: {storage: 1Mi}}}}"""
STORAGE_CLASS = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: one}, provisioner: %s}"
STATEFUL_SET = """{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: one, namespace: default},
  spec: {selector: {matchLabels: {%s}},
    template: {metadata: {labels: {a: b, c: d}}, spec: {containers: [{name: main, image: app}]}}}}"""


def action_for(rig: Rig, manifest: str) -> str:
    """Plan the restore of one saved object."""
    values = yaml.safe_load(manifest)
    which, obj = object_of(values)
    saved = Contents(objects={which: obj}, infos={which: KindInfo.of(built_in(values["apiVersion"], which.kind))})
    return rig.do(plan_objects(rig.client(), saved, [which], now_ms=0)).steps[-1].action


@pytest.mark.quick
@pytest.mark.parametrize(
    ("present", "saved", "action"),
    [
        (CONFIG_MAP % "immutable: true", CONFIG_MAP % "data: {a: b}", "replace"),
        (CONFIG_MAP % "data: {}", CONFIG_MAP % "data: {'not a key': b}", "reset"),
        (CLAIM % "ReadWriteOnce", CLAIM % "ReadWriteMany", "keep"),
        (STORAGE_CLASS % "a", STORAGE_CLASS % "b", "reset"),
        (STATEFUL_SET % "a: b", STATEFUL_SET % "c: d", "reset"),
    ],
    ids=["immutable", "invalid", "claim", "class", "selector"],
)
def test_only_an_immutable_object_whose_deletion_loses_nothing_is_replaced(present, saved, action):
    rig = Rig()
    rig.do(rig.client().create(object_of(yaml.safe_load(present))[1]))
    assert action_for(rig, saved) == action


@pytest.mark.quick
def test_planning_overwrites_nothing():
    rig = Rig()
    present = rig.put(CONFIG_MAP % "data: {a: new}")
    assert action_for(rig, CONFIG_MAP % "data: {a: old}") == "reset"
    assert rig.get(ConfigMap, "one") == present


@pytest.mark.quick
def test_nothing_is_restored_into_a_namespace_that_is_being_emptied():
    rig = Rig()
    rig.put(shop := "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}")
    rig.delete(Namespace, "shop", "")
    with pytest.raises(ConfigError, match="is being deleted"):
        action_for(rig, shop)


@pytest.mark.quick
@pytest.mark.parametrize("policy", ["Retain", "Delete"])
def test_a_volume_that_its_provisioner_will_delete_is_not_retained(policy):
    rig = Rig()
    volume = f"""{{apiVersion: v1, kind: PersistentVolume,
      metadata: {{name: v, annotations: {{pv.kubernetes.io/provisioned-by: other}}}},
      spec: {{accessModes: [ReadWriteOnce], capacity: {{storage: 1Mi}}, hostPath: {{path: /tmp/v}},
        claimRef: {{namespace: default, name: one, uid: deleted}}, persistentVolumeReclaimPolicy: {policy}}}}}"""
    rig.do(rig.client().create(object_of(yaml.safe_load(volume))[1]))
    claim = ObjectId("PersistentVolumeClaim", "default", "one")
    assert rig.do(is_retained(rig.client(), claim, ObjectId("PersistentVolume", "", "v"))) == (policy == "Retain")
