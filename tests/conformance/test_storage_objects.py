"""The API of volumes, claims and the kinds for CSI drivers."""

from tests.conformance.api_operations_support import CONDITION
from tests.conformance.node_objects_support import discovered, lifecycle
from tests.conformance.objects import Space, condition, names
from tests.conformance.pods import named
from tests.conformance.support import BUSYBOX, pod, unique

STORAGE = "/apis/storage.k8s.io/v1"
DRIVER = "csi.conf.example"
VOLUMES, CLAIMS = "persistentvolumes", "persistentvolumeclaims"
ATTACHMENT = {"attacher": DRIVER, "nodeName": "absent", "source": {"persistentVolumeName": "absent"}}


@named(
    "kind, path, fields",
    {
        "[sig-storage] CSIInlineVolumes should run through the lifecycle of a CSIDriver": (
            "CSIDriver",
            "csidrivers",
            {"spec": {"volumeLifecycleModes": ["Ephemeral"]}},
        ),
        "[sig-storage] CSIStorageCapacity should support CSIStorageCapacities API operations": (
            "CSIStorageCapacity",
            "namespaces/{ns}/csistoragecapacities",
            {"storageClassName": "absent", "capacity": "1Gi"},
        ),
        "[sig-storage] CSINodes CSI Conformance should run through the lifecycle of a csinode": (
            "CSINode",
            "csinodes",
            {"spec": {"drivers": [{"name": DRIVER, "nodeID": "one"}]}},
        ),
        "[sig-storage] StorageClasses CSI Conformance should run through the lifecycle of a StorageClass": (
            "StorageClass",
            "storageclasses",
            {"provisioner": DRIVER},
        ),
        "[sig-storage] VolumeAttachment Conformance should run through the lifecycle of a VolumeAttachment": (
            "VolumeAttachment",
            "volumeattachments",
            {"spec": ATTACHMENT},
        ),
        "[sig-storage] VolumeAttributesClass should run through the lifecycle of a VolumeAttributesClass": (
            "VolumeAttributesClass",
            "volumeattributesclasses",
            {"driverName": DRIVER, "parameters": {"speed": "high"}},
        ),
    },
)
def test_whole_api(api, ns, kind, path, fields):
    """All verbs work on the kind, and discovery lists them."""
    path = f"{STORAGE}/{path.format(ns=ns)}"
    lifecycle(api, path, kind, **fields)
    discovered(api, path)


def test_attachment_status(api):
    """[sig-storage] VolumeAttachment Conformance should apply changes to a volumeattachment status"""
    every, plural, name = Space(api), "volumeattachments", unique("conf")
    every.create(plural, {"metadata": {"name": name}, "spec": ATTACHMENT})
    try:
        assert every.patch(plural, name, {"metadata": {"labels": {"patched": "yes"}}})["metadata"]["labels"] == {
            "patched": "yes"
        }
        assert every.get(plural, name, "status")["status"]["attached"] is False
        assert every.patch(plural, name, {"status": {"attached": True}}, "status")["status"]["attached"] is True
        assert (
            every.update(plural, name, lambda one: one["status"].update(attached=False), "status")["status"]["attached"]
            is False
        )
    finally:
        every.delete(plural, name)
    api.wait(lambda: every.gone(plural, name), 30, "the deletion")


def test_inline_volume(at):
    """[sig-storage] CSIInlineVolumes should support CSIVolumeSource in Pod API"""
    volume = {"name": "v", "csi": {"driver": DRIVER, "readOnly": True, "volumeAttributes": {"size": "1Mi"}}}
    at.create(
        "pods",
        pod(
            "one",
            image=BUSYBOX,
            labels={"of": at.ns},
            volumes=[volume],
            container={"volumeMounts": [{"name": "v", "mountPath": "/v"}]},
        ),
    )
    assert volume in at.get("pods", "one")["spec"]["volumes"]
    assert names(Space(at.api).list("pods", f"of={at.ns}")) == {"one"}
    assert volume in at.patch("pods", "one", {"metadata": {"annotations": {"patched": "yes"}}})["spec"]["volumes"]
    at.delete("pods", "one")
    at.api.wait(lambda: at.gone("pods", "one"), 60, "the deletion")


def volume_and_claim(at):
    """Create a CSI volume and its claim, both named like the namespace. Return the Space and the plural of each."""
    metadata, size = {"name": at.ns, "labels": {"of": at.ns}}, {"storage": "1Gi"}
    shared = {"accessModes": ["ReadWriteOnce"], "storageClassName": at.ns}
    source = {"driver": DRIVER, "volumeHandle": at.ns}
    made = Space(at.api).create(VOLUMES, {"metadata": metadata, "spec": {**shared, "capacity": size, "csi": source}})
    assert made["spec"]["csi"] == source
    at.create(CLAIMS, {"metadata": metadata, "spec": {**shared, "resources": {"requests": size}}})
    both = ((at, CLAIMS), (Space(at.api), VOLUMES))
    for where, plural in both:
        assert names(where.list(plural, f"of={at.ns}")) == {at.ns}
    return both


def delete_both(both, **which):
    name = both[0][0].ns
    for where, plural in both:
        where.delete(plural, **which)
        where.api.wait(lambda where=where, plural=plural: where.gone(plural, name), 60, f"the deletion of {plural}")


def test_volume_lifecycle(at):
    """[sig-storage] PersistentVolumes CSI Conformance should run through the lifecycle of a PV and a PVC"""
    both = volume_and_claim(at)
    for where, plural in both:
        patched = where.patch(plural, at.ns, {"metadata": {"labels": {"patched": "yes"}}}, kind="strategic")
        assert patched["metadata"]["labels"]["patched"] == "yes"
        assert where.get(plural, at.ns)["metadata"]["uid"] == patched["metadata"]["uid"]
    delete_both(both, name=at.ns)
    for where, plural in volume_and_claim(at):
        updated = where.update(plural, at.ns, lambda one: one["metadata"]["labels"].update(updated="yes"))
        assert updated["metadata"]["labels"] == {"of": at.ns, "updated": "yes"}
    delete_both(both, selector=f"of={at.ns}")


def test_volume_status(at):
    """[sig-storage] PersistentVolumes CSI Conformance should apply changes to a pv/pvc status"""
    both, every = volume_and_claim(at), Space(at.api)
    try:
        for where, plural in both:
            assert where.get(plural, at.ns, "status")["status"]["phase"] in ("Pending", "Available", "Bound")
        patched = at.patch(CLAIMS, at.ns, {"status": {"conditions": [CONDITION]}}, "status")
        assert condition(patched, "Tried")["message"] == CONDITION["message"]
        updated = at.update(
            CLAIMS, at.ns, lambda one: one["status"].update(conditions=[CONDITION | {"type": "Updated"}]), "status"
        )
        assert condition(updated, "Updated")["status"] == "True"
        first, second = ({"reason": word, "message": f"{word} by a test"} for word in ("Patched", "Updated"))
        assert first.items() <= every.patch(VOLUMES, at.ns, {"status": first}, "status")["status"].items()
        assert (
            second.items()
            <= every.update(VOLUMES, at.ns, lambda one: one["status"].update(second), "status")["status"].items()
        )
    finally:
        delete_both(both, name=at.ns)
