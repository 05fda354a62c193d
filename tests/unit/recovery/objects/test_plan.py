"""What the plan of a copy contains."""

from controlplane.kube.pod_moves import REBALANCE
from controlplane.recovery.objects.plan import plan_namespace
from controlplane.recovery.resources import Contents, ObjectId, object_of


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
