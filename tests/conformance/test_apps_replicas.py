"""Deployments, ReplicaSets and ReplicationControllers."""

from tests.conformance.objects import (
    Space,
    client,
    condition,
    is_ready,
    names,
    owner,
    scale_works,
    serving,
    status_works,
    uids,
    workload,
)
from tests.conformance.pods import named
from tests.conformance.support import BUSYBOX, IMAGE, pod

REVISION = "deployment.kubernetes.io/revision"
CONTROLLERS = "replicationcontrollers"
#: No node has this image, so its pods never become ready.
MISSING = "localhost/none:1"


def plural_of(kind):
    return f"{kind.lower()}s"


def set_image(at, image, plural="deployments"):
    change = {"spec": {"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}}
    return at.patch(plural, "app", change, kind="strategic")


def image_of(replica_set):
    return replica_set["spec"]["template"]["spec"]["containers"][0]["image"]


def sizes(at, wanted):
    """Wait until the ReplicaSets of these images have these sizes, and no others exist."""

    def reached():
        found = {image_of(one): one["spec"]["replicas"] for one in at.list("replicasets")}
        assert found == wanted
        return True

    at.api.wait(reached, 90, "the sizes of the ReplicaSets")


def rolled_out(at):
    """Wait until all pods of the Deployment are new and available, and return the Deployment."""

    def complete():
        found = at.get("deployments", "app")
        status = found["status"]
        assert status["observedGeneration"] == found["metadata"]["generation"]
        assert {status[key] for key in ("replicas", "updatedReplicas", "availableReplicas")} == {
            found["spec"]["replicas"]
        }, status
        return found

    return at.api.wait(complete, 120, "a complete rollout")


def pod_events_of_update(at):
    """Give the Deployment a new image, and return the events of its pods until the last old pod is deleted."""
    listed = at.api.ok("GET", at.path("pods"))
    old, total = uids(listed["items"]), len(listed["items"])
    set_image(at, IMAGE)
    rolled_out(at)
    at.api.wait(lambda: not old & uids(at.list("pods")), 60, "the deletion of the old pods")
    added = set()

    def is_last(kind, one):
        if kind == "DELETED":
            old.discard(one["metadata"]["uid"])
        elif kind == "ADDED":
            added.add(one["metadata"]["uid"])
        return not old and len(added) == total

    return at.api.watch(
        f"{at.path('pods')}?watch=1&resourceVersion={listed['metadata']['resourceVersion']}", 30, is_last
    )


@named(
    "kind",
    {
        "[sig-apps] Deployment Deployment should have a working scale subresource": "Deployment",
        "[sig-apps] ReplicaSet Replicaset should have a working scale subresource": "ReplicaSet",
        "[sig-apps] ReplicationController should get and update a ReplicationController scale": "ReplicationController",
    },
)
def test_scale(at, kind):
    """The scale subresource sets the number of pods."""
    at.create(plural_of(kind), workload(kind))
    at.ready("app=app", 1)
    scale_works(at, plural_of(kind), kind)


@named(
    "kind",
    {
        "[sig-apps] Deployment should validate Deployment Status endpoints": "Deployment",
        "[sig-apps] ReplicaSet should validate Replicaset Status endpoints": "ReplicaSet",
    },
)
def test_status(at, kind):
    """Clients can add conditions to the status."""
    at.create(plural_of(kind), workload(kind))
    at.api.wait(lambda: at.get(plural_of(kind), "app")["status"]["availableReplicas"] == 1, 90, "an available pod")
    status_works(at, plural_of(kind))


def test_recreate(at):
    """[sig-apps] Deployment RecreateDeployment should delete old pods and create new ones"""
    at.create("deployments", workload("Deployment", replicas=2, strategy={"type": "Recreate"}))
    active = uids(at.ready("app=app", 2))
    added = 0
    for kind, one in pod_events_of_update(at):
        if kind == "DELETED" or one["status"]["phase"] in ("Succeeded", "Failed"):
            active.discard(one["metadata"]["uid"])
        if kind == "ADDED":
            assert not active, "a new pod was created while old ones ran"
            added += 1
    assert added == 2


def test_rolling_update(at):
    """[sig-apps] Deployment RollingUpdateDeployment should delete old pods and create new ones"""
    body = workload("ReplicaSet", replicas=2)
    body["metadata"]["annotations"] = {REVISION: "3546343826724305832"}
    at.create("replicasets", body)
    ready = uids(at.ready("app=app", 2))
    uid = at.create("deployments", workload("Deployment", replicas=2))["metadata"]["uid"]
    rolled_out(at)
    assert owner(at.get("replicasets", "app")) == uid
    for kind, one in pod_events_of_update(at):
        serves = kind != "DELETED" and is_ready(one) and "deletionTimestamp" not in one["metadata"]
        (ready.add if serves else ready.discard)(one["metadata"]["uid"])
        assert len(ready) >= 2, "a pod was deleted before its replacement was ready"
    sizes(at, {BUSYBOX: 0, IMAGE: 2})
    assert at.get("deployments", "app")["metadata"]["annotations"][REVISION] == "3546343826724305833"


def test_history_limit(at):
    """[sig-apps] Deployment deployment should delete old replica sets"""
    at.create("replicasets", workload("ReplicaSet"))
    at.ready("app=app", 1)
    at.create("deployments", workload("Deployment", image=IMAGE, revisionHistoryLimit=0))
    sizes(at, {IMAGE: 1})


def test_proportional_scaling(at):
    """[sig-apps] Deployment deployment should support proportional scaling"""
    strategy = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}
    at.create("deployments", workload("Deployment", replicas=5, strategy=strategy))
    rolled_out(at)
    set_image(at, MISSING)
    sizes(at, {BUSYBOX: 4, MISSING: 2})
    at.patch("deployments", "app", {"spec": {"replicas": 10}})
    sizes(at, {BUSYBOX: 7, MISSING: 4})


def test_rollover(at):
    """[sig-apps] Deployment deployment should support rollover"""
    strategy = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
    at.create("replicasets", workload("ReplicaSet"))
    at.ready("app=app", 1)
    at.create("deployments", workload("Deployment", image=MISSING, strategy=strategy, minReadySeconds=3))
    sizes(at, {BUSYBOX: 1, MISSING: 1})
    set_image(at, IMAGE)
    assert rolled_out(at)["metadata"]["annotations"][REVISION] == "2"
    sizes(at, {BUSYBOX: 0, MISSING: 0, IMAGE: 1})


@named(
    "kind",
    {
        "[sig-apps] Deployment should run the lifecycle of a Deployment": "Deployment",
        "[sig-apps] ReplicaSet should list and delete a collection of ReplicaSets": "ReplicaSet",
        "[sig-apps] ReplicationController should test the lifecycle of a "
        "ReplicationController": "ReplicationController",
    },
)
def test_lifecycle(at, kind):
    """Patch, list, update and delete a workload, and patch its status. A watch reports the deletion."""
    plural = plural_of(kind)
    made = at.create(plural, workload(kind, replicas=2))
    at.ready("app=app", 2)
    patched = at.patch(
        plural, "app", {"metadata": {"labels": {"of": at.ns}}, "spec": {"replicas": 1}}, kind="strategic"
    )
    assert (patched["metadata"]["labels"]["of"], patched["spec"]["replicas"]) == (at.ns, 1)
    at.ready("app=app", 1)
    assert names(Space(at.api).list(plural, f"of={at.ns}")) == {"app"}
    at.update(plural, "app", lambda one: one["spec"].update(replicas=2))
    at.api.wait(lambda: at.get(plural, "app", "status")["status"]["availableReplicas"] == 2, 90, "two available pods")
    wrong = {"readyReplicas": 1, "availableReplicas": 1}
    assert wrong.items() <= at.patch(plural, "app", {"status": wrong}, "status", "strategic")["status"].items()
    at.api.wait(lambda: at.get(plural, "app")["status"]["readyReplicas"] == 2, 60, "a corrected status")
    at.delete(plural, selector=f"of={at.ns}")
    watch = f"{at.path(plural)}?watch=1&resourceVersion={made['metadata']['resourceVersion']}"
    assert at.api.watch(watch, 30, lambda event, _: event == "DELETED")[-1][0] == "DELETED"
    at.api.wait(lambda: not at.list("pods"), 60, "no pods")


def test_replace_and_patch(at):
    """[sig-apps] ReplicaSet Replace and Patch tests"""
    at.create("replicasets", workload("ReplicaSet"))
    at.ready("app=app", 1)
    at.update("replicasets", "app", lambda one: one["spec"].update(replicas=2))
    at.ready("app=app", 2)
    assert image_of(set_image(at, IMAGE, "replicasets")) == IMAGE
    at.patch("replicasets", "app", {"spec": {"replicas": 3}})
    assert sorted(one["spec"]["containers"][0]["image"] for one in at.ready("app=app", 3)) == [BUSYBOX, BUSYBOX, IMAGE]


def adopts(at, kind):
    at.create("pods", pod("app", "exec sleep 100000", image=BUSYBOX))
    uid = at.create(plural_of(kind), workload(kind))["metadata"]["uid"]
    at.api.wait(lambda: owner(at.get("pods", "app")) == uid, 60, "the adoption")
    assert names(at.ready("app=app", 1)) == {"app"}


def releases(at):
    (name,) = names(at.ready("app=app", 1))
    at.patch("pods", name, {"metadata": {"labels": {"app": "other"}}})
    at.api.wait(lambda: owner(at.get("pods", name)) is None, 60, "the release")
    assert names(at.ready("app=app", 1)) != {name}


def test_replica_set_adopts_and_releases(at):
    """[sig-apps] ReplicaSet should adopt matching pods on creation and release no longer matching pods"""
    adopts(at, "ReplicaSet")
    releases(at)


def test_controller_adopts(at):
    """[sig-apps] ReplicationController should adopt matching pods on creation"""
    adopts(at, "ReplicationController")


def test_controller_releases(at):
    """[sig-apps] ReplicationController should release no longer matching pods"""
    at.create(CONTROLLERS, workload("ReplicationController"))
    releases(at)


@named(
    "kind",
    {
        "[sig-apps] ReplicaSet should serve a basic image on each replica with a public image": "ReplicaSet",
        "[sig-apps] ReplicationController should serve a basic image on each replica with a "
        "public image": "ReplicationController",
    },
)
def test_each_replica_serves(at, kind):
    """Each pod answers with its own name."""
    at.create(plural_of(kind), workload(kind, replicas=2, **serving("http:8080")))
    ask = client(at)
    for one in at.ready("app=app", 2):
        assert ask(f"curl -sm20 http://{one['status']['podIP']}:8080", ok=True) == one["metadata"]["name"]


def test_failure_condition(at):
    """[sig-apps] ReplicationController should surface a failure condition on a common issue like exceeded quota"""

    def failure():
        return condition(at.get(CONTROLLERS, "app"), "ReplicaFailure")

    at.create("resourcequotas", {"metadata": {"name": "quota"}, "spec": {"hard": {"pods": "2"}}})
    at.api.wait(lambda: at.get("resourcequotas", "quota")["status"]["hard"], 30, "the status of the quota")
    at.create(CONTROLLERS, workload("ReplicationController", replicas=3))
    at.api.wait(lambda: (failure()["status"], failure()["reason"]) == ("True", "FailedCreate"), 60, "the condition")
    at.update(CONTROLLERS, "app", lambda one: one["spec"].update(replicas=2))
    at.api.wait(lambda: failure()["status"] is None, 60, "no condition")
