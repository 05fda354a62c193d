"""StatefulSets, DaemonSets, ControllerRevisions and PodDisruptionBudgets."""

import time

from tests.conformance.apps_sets_support import nodes
from tests.conformance.objects import (
    Space,
    condition,
    is_ready,
    names,
    owner,
    scale_works,
    status_works,
    uids,
    workload,
)
from tests.conformance.support import PATIENCE, pod, unique

#: A container that is ready until it has a file /sick.
MOODY = {
    "readinessProbe": {
        "exec": {"command": ["test", "!", "-e", "/sick"]},
        "periodSeconds": 1,
        "failureThreshold": 1,
        "timeoutSeconds": 10,
    }
}


def statefulset(**more):
    return workload("StatefulSet", **{"serviceName": "app", **more})


def mood(at, sick, *pods):
    """Make the readiness probes of these pods fail or succeed, and wait until their status shows it."""
    for name in pods:
        at.api.kubectl("exec", name, "-n", at.ns, "--", *(["touch", "/sick"] if sick else ["rm", "-f", "/sick"]))
    for name in pods:
        at.api.wait(lambda name=name: at.gone("pods", name) or is_ready(at.get("pods", name)) is not sick, 60)


def env(value):
    return {"spec": {"template": {"spec": {"containers": [{"name": "c", "env": [{"name": "V", "value": value}]}]}}}}


def stays(at, wanted, seconds=8):
    """Check for some seconds that exactly these pods exist."""
    end = time.monotonic() + seconds * PATIENCE
    while time.monotonic() < end:
        assert names(at.pods("app=app")) == wanted
        time.sleep(1)


def history(at, version, until, seconds=10):
    """The events of the pods since a version."""
    return at.api.watch(f"{at.path('pods')}?watch=1&labelSelector=app=app&resourceVersion={version}", seconds, until)


def version(at):
    return at.api.ok("GET", at.path("pods"))["metadata"]["resourceVersion"]


def test_statefulset_burst(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality Burst scaling should run to completion even with
    unhealthy pods"""
    at.create("statefulsets", statefulset(container=MOODY, podManagementPolicy="Parallel"))
    at.ready("app=app", 1)
    mood(at, True, "app-0")
    at.patch("statefulsets", "app", {"spec": {"replicas": 3}})
    at.api.wait(lambda: names(filter(is_ready, at.pods("app=app"))) == {"app-1", "app-2"}, 60, "pods beside a sick one")
    mood(at, True, "app-1", "app-2")
    at.patch("statefulsets", "app", {"spec": {"replicas": 0}})
    at.api.wait(lambda: not at.list("pods"), 60, "no pods, though they are sick")
    at.api.wait(lambda: at.get("statefulsets", "app")["status"]["replicas"] == 0, 30)


def test_statefulset_order(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality Scaling should happen in predictable order and halt if
    any stateful pod is unhealthy"""
    start = version(at)
    at.create("statefulsets", statefulset(container=MOODY))
    at.ready("app=app", 1)
    mood(at, True, "app-0")
    at.patch("statefulsets", "app", {"spec": {"replicas": 3}})
    stays(at, {"app-0"})
    mood(at, False, "app-0")
    at.ready("app=app", 3)
    ready = set()
    for kind, one in history(at, start, lambda t, o: o["metadata"]["name"] == "app-2" and is_ready(o)):
        name = one["metadata"]["name"]
        if kind == "ADDED":
            assert ready == {f"app-{i}" for i in range(int(name[-1]))}, f"{name} was made when {ready} were ready"
        (ready.add if is_ready(one) else ready.discard)(name)
    mood(at, True, "app-0", "app-1", "app-2")
    at.patch("statefulsets", "app", {"spec": {"replicas": 0}})
    stays(at, {"app-0", "app-1", "app-2"})
    start = version(at)
    for name in ("app-0", "app-1", "app-2"):
        at.api.kubectl("exec", name, "-n", at.ns, "--", "rm", "-f", "/sick", ok=False)
    at.api.wait(lambda: not at.list("pods"), 90)
    gone = []
    for kind, one in history(at, start, lambda t, o: t == "DELETED" and o["metadata"]["name"] == "app-0"):
        name = one["metadata"]["name"]
        if "deletionTimestamp" in one["metadata"]:
            assert gone == ["app-2", "app-1", "app-0"][: 2 - int(name[-1])], f"{name} went after {gone}"
        gone += [name] if kind == "DELETED" else []


def test_statefulset_failed_pod(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality Should recreate evicted statefulset"""
    port = 25101
    ports = {"ports": [{"containerPort": port, "hostPort": port}]}
    at.create("pods", pod("first", "exec sleep 100000", container=ports))
    node = at.ready("app=first", 1)[0]["spec"]["nodeName"]
    # The node rejects each pod, because the port is taken. A pod exists so briefly that only a watch sees it for sure.
    created = at.create("statefulsets", statefulset(container=ports, template={"nodeName": node}))
    since = created["metadata"]["resourceVersion"]
    event, rejected = history(at, since, lambda event, _: event == "DELETED", 60)[-1]
    assert (event, rejected["status"]["phase"]) == ("DELETED", "Failed")
    since = rejected["metadata"]["resourceVersion"]
    assert [event for event, _ in history(at, since, lambda *_: True, 60)] == ["ADDED"]
    at.delete("pods", "first")
    at.ready("app=app", 1)


def test_statefulset_scale(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality should have a working scale subresource"""
    at.create("statefulsets", statefulset())
    at.ready("app=app", 1)
    scale_works(at, "statefulsets", "StatefulSet")


def test_statefulset_collection(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality should list, patch and delete a collection of
    StatefulSets"""
    at.create("statefulsets", statefulset())
    at.create("statefulsets", statefulset(name="other"))
    at.ready("app=app", 1)
    patched = at.patch(
        "statefulsets",
        "app",
        {
            "metadata": {"labels": {"of": at.ns}},
            "spec": {"replicas": 2, "template": {"spec": {"terminationGracePeriodSeconds": 0}}},
        },
        kind="strategic",
    )
    assert (patched["metadata"]["labels"]["of"], patched["spec"]["replicas"]) == (at.ns, 2)
    assert {
        p["spec"]["terminationGracePeriodSeconds"]
        for p in at.api.wait(
            lambda: at.get("statefulsets", "app")["status"].get("updatedReplicas") == 2 and at.ready("app=app", 2), 90
        )
    } == {0}
    assert names(Space(at.api).list("statefulsets", f"of={at.ns}")) == {"app"}
    at.delete("statefulsets", selector=f"of={at.ns}")
    at.api.wait(lambda: names(at.list("statefulsets")) == {"other"} and not at.list("pods", "app=app"), 60)


def revisions(at):
    """The revision of each pod."""
    return [
        p["metadata"]["labels"]["controller-revision-hash"]
        for p in sorted(at.ready("app=app", 3), key=lambda p: p["metadata"]["name"])
    ]


def test_statefulset_canary(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality should perform canary updates and phased rolling
    updates of template modifications"""

    def partition(number):
        at.patch("statefulsets", "app", {"spec": {"updateStrategy": {"rollingUpdate": {"partition": number}}}})

    at.create(
        "statefulsets",
        statefulset(replicas=3, updateStrategy={"type": "RollingUpdate", "rollingUpdate": {"partition": 3}}),
    )
    old, *_ = revisions(at)
    at.patch("statefulsets", "app", env("new"), kind="strategic")
    new = at.api.wait(lambda: (r := at.get("statefulsets", "app")["status"]["updateRevision"]) != old and r, 30)
    stays(at, {"app-0", "app-1", "app-2"}, 3)
    assert revisions(at) == [old, old, old], "the partition was passed over"
    partition(2)
    at.api.wait(lambda: revisions(at) == [old, old, new], 60, "a canary")
    before = uids(at.pods("app=app"))
    for name in ("app-0", "app-2"):
        at.delete("pods", name)
    at.api.wait(lambda: len(uids(at.ready("app=app", 3)) - before) == 2, 60)
    assert revisions(at) == [old, old, new], "a pod came back in another revision"
    partition(1)
    at.api.wait(lambda: revisions(at) == [old, new, new], 60)
    partition(0)
    at.api.wait(lambda: revisions(at) == [new, new, new], 60)
    at.api.wait(lambda: at.get("statefulsets", "app")["status"]["currentRevision"] == new, 30)


def test_statefulset_rolling(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality should perform rolling updates and roll backs of
    template modifications"""
    at.create("statefulsets", statefulset(replicas=3))
    old, *_ = revisions(at)
    at.api.wait(
        lambda: {at.get("statefulsets", "app")["status"][k] for k in ("currentRevision", "updateRevision")} == {old}, 30
    )
    for value in ("new", None):
        start, before = version(at), uids(at.pods("app=app"))
        at.patch(
            "statefulsets",
            "app",
            {
                "spec": {
                    "template": {
                        "spec": {
                            "containers": [{"name": "c", "env": [{"name": "V", "value": value}] if value else None}]
                        }
                    }
                }
            },
            kind="strategic",
        )
        status = at.api.wait(
            lambda: (s := at.get("statefulsets", "app")["status"])["updateRevision"] != s["currentRevision"] and s,
            30,
            "an update under way",
        )
        wanted = status["updateRevision"]
        assert (wanted == old) is (value is None), (
            "putting the old template back made a new revision" if value is None else "no new revision"
        )
        at.api.wait(lambda wanted=wanted: revisions(at) == [wanted] * 3, 120)
        at.api.wait(lambda wanted=wanted: at.get("statefulsets", "app")["status"]["currentRevision"] == wanted, 30)
        away, order = set(), []
        for kind, one in history(
            at,
            start,
            lambda t, o, before=before: (
                o["metadata"]["name"] == "app-0" and o["metadata"]["uid"] not in before and is_ready(o)
            ),
        ):
            name = one["metadata"]["name"]
            (
                away.discard
                if is_ready(one) and "deletionTimestamp" not in one["metadata"] and kind != "DELETED"
                else away.add
            )(name)
            order += [name] if kind == "ADDED" else []
            assert len(away) < 2, "two pods were away at a time"
        assert order == ["app-2", "app-1", "app-0"]
    assert len(at.list("controllerrevisions")) == 2


def test_statefulset_status(at):
    """[sig-apps] StatefulSet Basic StatefulSet functionality should validate Statefulset Status endpoints"""
    at.create("statefulsets", statefulset())
    at.ready("app=app", 1)
    at.api.wait(lambda: at.get("statefulsets", "app")["status"].get("availableReplicas") == 1, 30)
    status_works(at, "statefulsets")


def everywhere(at, on=None, selector="app=app"):
    """Wait until one pod is ready on each node, and return the pods."""
    wanted = sorted(nodes(at) if on is None else on)
    found = at.ready(selector, len(wanted))
    assert sorted(p["spec"]["nodeName"] for p in found) == wanted
    return found


def rolled(at):
    """Wait until a DaemonSet's pods are all new and available."""

    def look():
        found = at.get("daemonsets", "app")
        s = found["status"]
        return s.get("observedGeneration") == found["metadata"]["generation"] and s.get(
            "updatedNumberScheduled"
        ) == s.get("numberAvailable") == s["desiredNumberScheduled"] == len(nodes(at))

    at.api.wait(look, 120, "a complete rollout")


def test_daemonset_collection(at):
    """[sig-apps] Daemon set should list and delete a collection of DaemonSets"""
    body = workload("DaemonSet")
    body["metadata"]["labels"]["of"] = at.ns
    at.create("daemonsets", body)
    everywhere(at)
    assert names(Space(at.api).list("daemonsets", f"of={at.ns}")) == {"app"}
    at.delete("daemonsets", selector=f"of={at.ns}")
    at.api.wait(lambda: not at.list("daemonsets") and not at.list("pods"), 60)


def test_daemonset_failed_pod(at):
    """[sig-apps] Daemon set should retry creating failed daemon pods"""
    at.create("daemonsets", workload("DaemonSet"))
    one, *_ = everywhere(at)
    name = one["metadata"]["name"]
    at.patch("pods", name, {"status": {"phase": "Failed"}}, "status")
    at.api.wait(lambda: at.gone("pods", name), 60, "the failed pod to go")
    everywhere(at)


def test_daemonset_rollback(at):
    """[sig-apps] Daemon set should rollback without unnecessary restarts"""
    at.create("daemonsets", workload("DaemonSet"))
    before = uids(everywhere(at))
    rolled(at)
    image = at.get("daemonsets", "app")["spec"]["template"]["spec"]["containers"][0]["image"]
    for name in ("localhost/none:1", image):
        at.patch(
            "daemonsets",
            "app",
            {"spec": {"template": {"spec": {"containers": [{"name": "c", "image": name}]}}}},
            kind="strategic",
        )
        if name != image:
            at.api.wait(
                lambda name=name: any(p["spec"]["containers"][0]["image"] == name for p in at.pods("app=app")),
                60,
                "a broken pod",
            )
            kept = uids(at.pods("app=app")) & before
            assert len(kept) == len(before) - 1
    rolled(at)
    assert uids(everywhere(at)) & before == kept, "a pod was restarted that had not been updated"


def test_daemonset_selection(at):
    """[sig-apps] Daemon set should run and stop complex daemon"""
    key, all_nodes = unique("conformance") + "/color", Space(at.api)
    node = min(nodes(at))
    at.create("daemonsets", workload("DaemonSet", template={"nodeSelector": {key: "blue"}}))
    at.api.wait(lambda: at.get("daemonsets", "app")["status"].get("observedGeneration"), 30)
    assert not at.list("pods")
    try:
        for color in ("blue", "green"):
            all_nodes.patch("nodes", node, {"metadata": {"labels": {key: color}}})
            everywhere(at, [node] if color == "blue" else [])
        at.patch(
            "daemonsets",
            "app",
            {
                "spec": {
                    "updateStrategy": {"type": "RollingUpdate"},
                    "template": {"spec": {"nodeSelector": {key: "green"}}},
                }
            },
        )
        everywhere(at, [node])
    finally:
        all_nodes.patch("nodes", node, {"metadata": {"labels": {key: None}}})


def test_daemonset_simple(at):
    """[sig-apps] Daemon set should run and stop simple daemon"""
    at.create("daemonsets", workload("DaemonSet"))
    one, *_ = everywhere(at)
    at.delete("pods", one["metadata"]["name"])
    at.api.wait(lambda: one["metadata"]["uid"] not in uids(at.pods("app=app")), 30)
    everywhere(at)
    at.delete("daemonsets", "app")
    at.api.wait(lambda: not at.list("pods"), 60)


def test_daemonset_rolling(at):
    """[sig-apps] Daemon set should update pod when spec was updated and update strategy is RollingUpdate"""
    at.create("daemonsets", workload("DaemonSet", updateStrategy={"type": "RollingUpdate"}))
    before = everywhere(at)
    rolled(at)
    at.patch("daemonsets", "app", env("new"), kind="strategic")
    rolled(at)
    after = everywhere(at)
    assert not uids(before) & uids(after)
    assert all(p["spec"]["containers"][0]["env"] for p in after)
    old, new = ({p["metadata"]["labels"]["controller-revision-hash"] for p in pods} for pods in (before, after))
    assert len(new) == 1
    assert new != old


def test_daemonset_status(at):
    """[sig-apps] Daemon set should verify changes to a daemon set status"""
    at.create("daemonsets", workload("DaemonSet"))
    everywhere(at)
    rolled(at)
    status_works(at, "daemonsets")


def test_controllerrevision(at):
    """[sig-apps] ControllerRevision should manage the lifecycle of a ControllerRevision"""

    def count(wanted):
        return at.api.wait(
            lambda: len(found := at.list("controllerrevisions", "app=app")) == wanted and found,
            60,
            f"{wanted} revisions",
        )

    made = at.create("daemonsets", workload("DaemonSet"))
    rolled(at)
    (first,) = Space(at.api).list("controllerrevisions", "app=app", f"&fieldSelector=metadata.namespace={at.ns}")
    name = first["metadata"]["name"]
    assert (owner(first), first["revision"]) == (made["metadata"]["uid"], 1)
    assert (
        at.patch("controllerrevisions", name, {"metadata": {"labels": {"patched": "yes"}}})["metadata"]["labels"][
            "patched"
        ]
        == "yes"
    )
    labels = {**first["metadata"]["labels"], "controller-revision-hash": "second"}
    at.create(
        "controllerrevisions",
        {
            "metadata": {
                "name": "app-second",
                "labels": labels,
                "ownerReferences": first["metadata"]["ownerReferences"],
            },
            "data": first["data"],
            "revision": 2,
        },
    )
    count(2)
    at.delete("controllerrevisions", name)
    (second,) = count(1)
    at.update(
        "controllerrevisions", second["metadata"]["name"], lambda r: r["metadata"]["labels"].update(updated="yes")
    )
    assert names(at.list("controllerrevisions", "updated=yes")) == names([second])
    at.patch("daemonsets", "app", {"spec": {"template": {"spec": {"terminationGracePeriodSeconds": 2}}}})
    count(2)
    at.delete("controllerrevisions", selector="updated=yes")
    assert count(1)[0]["revision"] == 3


def budget(name="budget", app="app", **spec):
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": app}}, **spec},
    }


def allowed(at, number, name="budget"):
    """Wait until a budget allows this number of disruptions."""

    def look():
        found = at.get("poddisruptionbudgets", name)
        return (
            found["status"].get("observedGeneration") == found["metadata"].get("generation")
            and found["status"]["disruptionsAllowed"] == number
        )

    at.api.wait(look, 60, f"{number} allowed disruptions")


def test_budget_collection(at):
    """[sig-apps] DisruptionController Listing PodDisruptionBudgets for all namespaces should list and delete a
    collection of PodDisruptionBudgets"""
    other = Space(at.api, unique("conf"))
    Space(at.api).create("namespaces", {"metadata": {"name": other.ns}})
    try:
        for where, name in ((at, "a"), (at, "b"), (other, "c")):
            where.create(
                "poddisruptionbudgets",
                {**budget(name, minAvailable=1), "metadata": {"name": name, "labels": {"of": at.ns}}},
            )
        assert names(Space(at.api).list("poddisruptionbudgets", f"of={at.ns}")) == {"a", "b", "c"}
        assert names(at.list("poddisruptionbudgets")) == {"a", "b"}
        at.delete("poddisruptionbudgets", selector=f"of={at.ns}")
        at.api.wait(lambda: names(Space(at.api).list("poddisruptionbudgets", f"of={at.ns}")) == {"c"}, 30)
    finally:
        at.api.request("DELETE", f"/api/v1/namespaces/{other.ns}")


def test_budget_blocks(at):
    """[sig-apps] DisruptionController should block an eviction until the PDB is updated to allow it"""

    def evict(one):
        return at.api.request(
            "POST",
            at.path("pods", one, "eviction"),
            {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": one}},
        )[0]

    at.create("replicasets", workload("ReplicaSet", replicas=3))
    one, two, _ = names(at.ready("app=app", 3))
    at.create("poddisruptionbudgets", budget(minAvailable=3))
    allowed(at, 0)
    assert evict(one) == 429
    assert one in names(at.pods())
    at.update("poddisruptionbudgets", "budget", lambda b: b["spec"].update(minAvailable=2))
    allowed(at, 1)
    assert evict(one) == 201
    at.api.wait(lambda: at.gone("pods", one) and at.ready("app=app", 3), 60)
    at.patch("poddisruptionbudgets", "budget", {"spec": {"minAvailable": None, "maxUnavailable": 0}})
    allowed(at, 0)
    assert evict(two) == 429
    at.delete("poddisruptionbudgets", "budget")
    at.api.wait(lambda: evict(two) == 201, 30, "no budget, no refusal")


def test_budget_crud(at):
    """[sig-apps] DisruptionController should create a PodDisruptionBudget"""
    at.create("poddisruptionbudgets", budget(minAvailable="1%"))
    allowed(at, 0)
    assert (
        at.update("poddisruptionbudgets", "budget", lambda b: b["spec"].update(minAvailable="2%"))["spec"][
            "minAvailable"
        ]
        == "2%"
    )
    assert (
        at.patch("poddisruptionbudgets", "budget", {"spec": {"minAvailable": "3%"}}, kind="strategic")["spec"][
            "minAvailable"
        ]
        == "3%"
    )
    allowed(at, 0)
    assert at.get("poddisruptionbudgets", "budget")["spec"] == {
        "selector": {"matchLabels": {"app": "app"}},
        "minAvailable": "3%",
    }
    at.delete("poddisruptionbudgets", "budget")
    assert at.api.wait(lambda: at.gone("poddisruptionbudgets", "budget"), 30)


def test_budget_status_seen(at):
    """[sig-apps] DisruptionController should observe PodDisruptionBudget status updated"""
    at.create("poddisruptionbudgets", budget(minAvailable=1))
    allowed(at, 0)
    at.create("replicasets", workload("ReplicaSet", replicas=3))
    allowed(at, 2)
    status = at.get("poddisruptionbudgets", "budget", "status")["status"]
    assert [status[k] for k in ("currentHealthy", "desiredHealthy", "expectedPods")] == [3, 1, 3]
    assert condition({"status": status}, "DisruptionAllowed")["status"] == "True"


def test_budget_status(at):
    """[sig-apps] DisruptionController should update/patch PodDisruptionBudget status"""
    at.create("poddisruptionbudgets", budget(minAvailable=1))
    allowed(at, 0)
    status_works(at, "poddisruptionbudgets", "budget")
