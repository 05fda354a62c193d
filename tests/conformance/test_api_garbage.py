"""The garbage collector, and the lifecycle of namespaces."""

import time

from tests.conformance.objects import Space, condition, names, owner, service, status_works, uids, workload
from tests.conformance.support import BUSYBOX, pod, unique

#: No node has this label, so pods with this selector cost no containers.
NOWHERE = {"nodeSelector": {"conf.example/node": "none"}}
HELD = "conf.example/held"


def pods_exist(at, count):
    return at.api.wait(lambda: len(found := at.list("pods")) == count and found, 60, f"{count} pods")


def controller_with_pods(at, count, name="app", **more):
    made = at.create("replicationcontrollers", workload("ReplicationController", name, count, **more))
    at.api.wait(lambda: at.get("replicationcontrollers", name)["status"]["replicas"] == count, 60, f"{count} replicas")
    return made


def reference(to):
    keys = {"apiVersion": to["apiVersion"], "kind": to["kind"], "blockOwnerDeletion": True}
    return keys | {"name": to["metadata"]["name"], "uid": to["metadata"]["uid"]}


def test_deployment_background(at):
    """[sig-api-machinery] Garbage collector should delete RS created by deployment when not orphaning"""
    at.create("deployments", workload("Deployment", replicas=2))
    pods_exist(at, 2)
    at.delete("deployments", "app")
    at.api.wait(lambda: not at.list("replicasets") and not at.list("pods"), 60, "no ReplicaSets and no pods")


def test_deployment_orphans(at):
    """[sig-api-machinery] Garbage collector should orphan RS created by deployment when
    deleteOptions.PropagationPolicy is Orphan"""
    at.create("deployments", workload("Deployment", replicas=2, template=NOWHERE))
    before = uids(pods_exist(at, 2))
    at.delete("deployments", "app", propagation="Orphan")
    at.api.wait(lambda: at.gone("deployments", "app"), 60, "the deletion")
    time.sleep(3)
    (kept,) = at.list("replicasets")
    assert not kept["metadata"].get("ownerReferences")
    assert uids(at.pods()) == before


def test_controller_background(at):
    """[sig-api-machinery] Garbage collector should delete pods created by rc when not orphaning"""
    controller_with_pods(at, 2)
    at.delete("replicationcontrollers", "app")
    at.api.wait(lambda: not at.list("pods"), 60, "no pods")


def test_controller_foreground(at):
    """[sig-api-machinery] Garbage collector should keep the rc around until all its pods are deleted if the
    deleteOptions says so"""
    controller_with_pods(at, 20, template=NOWHERE)
    last = min(names(pods_exist(at, 20)))
    at.patch("pods", last, {"metadata": {"finalizers": [HELD]}})
    try:
        at.delete("replicationcontrollers", "app", propagation="Foreground")
        assert names(pods_exist(at, 1)) == {last}
        time.sleep(3)
        assert "foregroundDeletion" in at.get("replicationcontrollers", "app")["metadata"]["finalizers"]
    finally:
        at.patch("pods", last, {"metadata": {"finalizers": None}})
    at.api.wait(lambda: at.gone("replicationcontrollers", "app"), 60, "the deletion")
    assert not at.list("pods")


def test_controller_orphans(at):
    """[sig-api-machinery] Garbage collector should orphan pods created by rc if delete options say so"""
    controller_with_pods(at, 20, template=NOWHERE)
    before = uids(pods_exist(at, 20))
    at.delete("replicationcontrollers", "app", propagation="Orphan")
    at.api.wait(lambda: at.gone("replicationcontrollers", "app"), 60, "the deletion")
    time.sleep(3)
    assert uids(at.pods()) == before
    assert {owner(one) for one in at.pods()} == {None}


def test_two_owners(at):
    """[sig-api-machinery] Garbage collector should not delete dependents that have both valid owner and owner that's
    waiting for dependents to be deleted"""
    controller_with_pods(at, 20, template=NOWHERE)
    second = reference(controller_with_pods(at, 0, "second"))
    shared = pods_exist(at, 20)[:10]
    for name in names(shared):
        at.patch("pods", name, {"metadata": {"ownerReferences": [second]}}, kind="strategic")
    at.delete("replicationcontrollers", "app", propagation="Foreground")
    at.api.wait(lambda: at.gone("replicationcontrollers", "app"), 60, "the deletion")
    assert uids(at.list("pods")) == uids(at.pods()) == uids(shared)
    assert [one["metadata"]["ownerReferences"] for one in at.pods()] == [[second]] * 10


def test_circle(at):
    """[sig-api-machinery] Garbage collector should not be blocked by dependency circle"""
    made = [at.create("pods", pod(f"pod-{i}", "exec sleep 100000", image=BUSYBOX)) for i in range(3)]
    for i in range(3):
        at.patch("pods", f"pod-{i}", {"metadata": {"ownerReferences": [reference(made[i - 1]) | {"controller": True}]}})
    at.delete("pods", "pod-0", propagation="Foreground")
    at.api.wait(lambda: not at.list("pods"), 90, "no pods")


def test_namespace_finalizer(api, ns):
    """[sig-api-machinery] Namespaces should apply a finalizer to a Namespace"""
    every = Space(api)
    every.update("namespaces", ns, lambda n: n["spec"]["finalizers"].append(HELD), "finalize", read="")
    assert every.get("namespaces", ns)["spec"]["finalizers"] == ["kubernetes", HELD]
    every.update("namespaces", ns, lambda n: n["spec"]["finalizers"].remove(HELD), "finalize", read="")
    assert every.get("namespaces", ns)["spec"]["finalizers"] == ["kubernetes"]


def test_namespace_update(api, ns):
    """[sig-api-machinery] Namespaces should apply an update to a Namespace"""
    Space(api).update("namespaces", ns, lambda n: n["metadata"]["labels"].update(updated="yes"))
    assert Space(api).get("namespaces", ns)["metadata"]["labels"]["updated"] == "yes"


def test_namespace_patch(api, ns):
    """[sig-api-machinery] Namespaces should patch a Namespace"""
    Space(api).patch("namespaces", ns, {"metadata": {"labels": {"patched": "yes"}}}, kind="strategic")
    assert Space(api).get("namespaces", ns)["metadata"]["labels"]["patched"] == "yes"


def test_namespace_status(api, ns):
    """[sig-api-machinery] Namespaces should apply changes to a namespace status"""
    assert Space(api).get("namespaces", ns, "status")["status"]["phase"] == "Active"
    assert status_works(Space(api), "namespaces", ns)["metadata"]["annotations"]["patched"] == "yes"


def is_empty_when_created_again(at, plural):
    every = Space(at.api)
    every.delete("namespaces", at.ns)
    at.api.wait(lambda: every.gone("namespaces", at.ns), 120, "the deletion of the namespace")
    every.create("namespaces", {"metadata": {"name": at.ns}})
    return not at.list(plural)


def test_namespace_removes_pods(at):
    """[sig-api-machinery] Namespaces should ensure that all pods are removed when a namespace is deleted"""
    at.create("pods", pod("one", "exec sleep 100000", image=BUSYBOX))
    at.ready("app=one", 1)
    assert is_empty_when_created_again(at, "pods")


def test_namespace_removes_services(at):
    """[sig-api-machinery] Namespaces should ensure that all services are removed when a namespace is deleted"""
    at.create("services", service())
    assert is_empty_when_created_again(at, "services")


def test_pods_are_deleted_first(at):
    """[sig-api-machinery] OrderedNamespaceDeletion namespace deletion should delete pod first"""
    every, name, body = Space(at.api), unique("map"), pod("one", "exec sleep 100000", image=BUSYBOX)
    body["metadata"]["finalizers"] = [HELD]
    at.create("pods", body)
    try:
        at.create("configmaps", {"metadata": {"name": name}})
        at.ready("app=one", 1)
        every.delete("namespaces", at.ns)
        at.api.wait(lambda: at.get("pods", "one")["metadata"]["deletionTimestamp"], 60, "the deletion of the pod")
        at.api.wait(
            lambda: condition(every.get("namespaces", at.ns), "NamespaceDeletionContentFailure")["status"],
            60,
            "conditions of the namespace",
        )
        time.sleep(3)
        assert "deletionTimestamp" not in at.get("configmaps", name)["metadata"]
    finally:
        at.patch("pods", "one", {"metadata": {"finalizers": None}})
    at.api.wait(lambda: every.gone("namespaces", at.ns), 120, "the deletion of the namespace")
    assert at.gone("configmaps", name)
