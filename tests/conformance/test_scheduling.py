"""Scheduling and preemption. The tests use extended resources of their own, so they preempt no other pods."""

import pytest

from tests.conformance.apps_sets_support import nodes
from tests.conformance.objects import Space, condition, is_ready, names, workload
from tests.conformance.support import pod, unique

SLEEP = "exec sleep 100000"


@pytest.fixture
def unit(api):
    """A node, and the name of a resource of which only this node has 10 units."""
    node, name = min(nodes(Space(api))), f"example.com/{unique('conf')}"

    def offer(amount):
        Space(api).patch(
            "nodes", node, {"status": {"capacity": {name: amount}, "allocatable": {name: amount}}}, "status"
        )

    offer("10")
    yield node, name
    offer(None)


def taking(resource, amount, **container):
    """Return the fields of a container that requests this amount."""
    return {"resources": {side: {resource: str(amount)} for side in ("requests", "limits")}, **container}


def refused(at, name, message):
    """Wait until the scheduler says that a pod fits nowhere, for this reason."""
    why = at.api.wait(
        lambda: (c := condition(at.get("pods", name), "PodScheduled"))["status"] == "False" and c,
        60,
        f"{name} to be unschedulable",
    )
    assert why["reason"] == "Unschedulable", why
    assert message in why["message"], why
    assert not at.get("pods", name)["spec"].get("nodeName")


def placed(at, name):
    """Wait until a pod is ready, and return its node."""
    return at.api.wait(lambda: is_ready(p := at.get("pods", name)) and p["spec"]["nodeName"], 60, f"{name} to run")


def test_limitrange(at):
    """[sig-scheduling] LimitRange should create a LimitRange with defaults and ensure pod has those defaults
    applied."""

    def sides(cpu, memory):
        return {"cpu": cpu, "memory": memory}

    def resources(name, **given):
        return at.create("pods", pod(name, SLEEP, container={"resources": given}))["spec"]["containers"][0]["resources"]

    def refusal(name, **given):
        return at.api.request("POST", at.path("pods"), pod(name, SLEEP, container={"resources": given}))[0]

    one = {
        "type": "Container",
        "min": sides("50m", "10Mi"),
        "max": sides("500m", "500Mi"),
        "default": sides("300m", "300Mi"),
        "defaultRequest": sides("100m", "100Mi"),
    }
    at.create("limitranges", {"metadata": {"name": "range"}, "spec": {"limits": [one]}})
    assert at.get("limitranges", "range")["spec"]["limits"][0].items() >= one.items()
    at.api.wait(
        lambda: resources(unique("p")) == {"requests": sides("100m", "100Mi"), "limits": sides("300m", "300Mi")},
        30,
        "the defaults",
    )
    assert resources("some", requests={"cpu": "200m"}, limits={"memory": "400Mi"}) == {
        "requests": {"cpu": "200m", "memory": "400Mi"},
        "limits": {"cpu": "300m", "memory": "400Mi"},
    }
    assert refusal("small", requests={"cpu": "10m"}) == refusal("big", limits={"cpu": "600m"}) == 403
    at.update(
        "limitranges",
        "range",
        lambda r: r["spec"]["limits"][0].update(min=sides("5m", "1Mi"), max=sides("700m", "500Mi")),
    )
    at.api.wait(lambda: refusal(unique("small"), requests={"cpu": "10m"}) == 201, 30, "the new minimum")
    assert refusal("big", limits={"cpu": "600m"}) == 201
    assert refusal("bigger", limits={"cpu": "800m"}) == 403
    at.delete("limitranges", "range")
    at.api.wait(lambda: resources(unique("p")) == {}, 30, "no defaults")


def test_limitrange_collection(at):
    """[sig-scheduling] LimitRange should list, patch and delete a LimitRange by collection"""
    other = Space(at.api, unique("conf"))
    Space(at.api).create("namespaces", {"metadata": {"name": other.ns}})
    try:
        for where in (at, other):
            where.create(
                "limitranges",
                {
                    "metadata": {"name": "range", "labels": {"of": at.ns}},
                    "spec": {"limits": [{"type": "Container", "min": {"cpu": "5m"}}]},
                },
            )
        assert {r["metadata"]["namespace"] for r in Space(at.api).list("limitranges", f"of={at.ns}")} == {
            at.ns,
            other.ns,
        }
        patched = at.patch(
            "limitranges",
            "range",
            {
                "metadata": {"labels": {"patched": "yes"}},
                "spec": {"limits": [{"type": "Container", "min": {"cpu": "6m"}}]},
            },
            kind="strategic",
        )
        assert patched["metadata"]["labels"]["patched"] == "yes"
        assert at.get("limitranges", "range")["spec"]["limits"][0]["min"] == {"cpu": "6m"}
        at.delete("limitranges", selector="patched=yes")
        at.api.wait(
            lambda: (
                [r["metadata"]["namespace"] for r in Space(at.api).list("limitranges", f"of={at.ns}")] == [other.ns]
            ),
            30,
        )
    finally:
        at.api.request("DELETE", f"/api/v1/namespaces/{other.ns}")


def test_resource_limits(at, unit):
    """[sig-scheduling] SchedulerPredicates validates resource limits of pods that are allowed to run"""
    node, resource = unit
    at.create("pods", pod("most", SLEEP, container=taking(resource, 7)))
    assert placed(at, "most") == node
    at.create("pods", pod("more", SLEEP, container=taking(resource, 4)))
    refused(at, "more", f"Insufficient {resource}")
    at.create("pods", pod("rest", SLEEP, container=taking(resource, 3)))
    assert placed(at, "rest") == node
    at.create("pods", pod("huge", SLEEP, container={"resources": {"requests": {"cpu": "100000"}}}))
    refused(at, "huge", "Insufficient cpu")


def test_node_selector(at):
    """[sig-scheduling] SchedulerPredicates validates that NodeSelector is respected if matching"""
    node, key = max(nodes(at)), f"{unique('conf')}/label"
    at.create("pods", pod("one", SLEEP, nodeSelector={key: "42"}))
    refused(at, "one", "node affinity/selector")
    Space(at.api).patch("nodes", node, {"metadata": {"labels": {key: "42"}}})
    try:
        assert placed(at, "one") == node
    finally:
        Space(at.api).patch("nodes", node, {"metadata": {"labels": {key: None}}})


def test_node_selector_unmatched(at):
    """[sig-scheduling] SchedulerPredicates validates that NodeSelector is respected if not matching"""
    at.create("pods", pod("one", SLEEP, nodeSelector={"label": "nonempty"}))
    refused(at, "one", "node affinity/selector")


def test_host_port_conflict(at):
    """[sig-scheduling] SchedulerPredicates validates that there exists conflict between pods with same hostPort and
    protocol but one using 0.0.0.0 hostIP"""
    port, where = 25102, {"nodeSelector": {"kubernetes.io/hostname": min(nodes(at))}}

    def ports(**more):
        return {"ports": [{"containerPort": 8080, "hostPort": port, "protocol": "TCP", **more}]}

    at.create("pods", pod("any", SLEEP, container=ports(), **where))
    placed(at, "any")
    at.create("pods", pod("one", SLEEP, container=ports(hostIP="127.0.0.1"), **where))
    refused(at, "one", "free ports")
    at.delete("pods", "any")
    placed(at, "one")


@pytest.fixture
def classes(api):
    """Four PriorityClasses, the lowest first."""
    stem, at = unique("conf"), Space(api)
    made = [
        at.create("priorityclasses", {"metadata": {"name": f"{stem}-{i}", "labels": {"of": stem}}, "value": i})[
            "metadata"
        ]["name"]
        for i in (1, 2, 3, 4)
    ]
    yield made
    at.delete("priorityclasses", selector=f"of={stem}")


def test_preemption_of_replicasets(at, unit, classes):
    """[sig-scheduling] SchedulerPreemption PreemptionExecutionPath runs ReplicaSets to verify preemption running
    path"""

    def running(i):
        return len([p for p in at.pods(f"app=rs-{i}") if is_ready(p)])

    _, resource = unit
    for i, replicas, each in ((0, 5, 1), (1, 1, 2), (2, 1, 3), (3, 1, 6)):
        at.create(
            "replicasets",
            workload(
                "ReplicaSet",
                f"rs-{i}",
                replicas,
                container=taking(resource, each),
                template={"priorityClassName": classes[i]},
            ),
        )
        at.api.wait(lambda i=i, replicas=replicas: running(i) == replicas, 90, f"the pods of priority {i + 1}")
    # 3 + 6 of 10 are taken: there is room for one pod of the lowest
    at.api.wait(lambda: [running(i) for i in range(4)] == [1, 0, 1, 1], 60, "what the highest leave")
    assert [len(at.pods(f"app=rs-{i}")) for i in range(4)] == [5, 1, 1, 1]


def test_priorityclasses(at, classes):
    """[sig-scheduling] SchedulerPreemption PriorityClass endpoints verify PriorityClass endpoints can be operated
    with different HTTP methods"""
    every, name = Space(at.api), classes[0]
    assert set(classes) <= names(every.list("priorityclasses"))
    assert every.patch("priorityclasses", name, {"description": "patched"})["description"] == "patched"
    assert every.update("priorityclasses", name, lambda c: c.update(description="updated"))["description"] == "updated"
    path = every.path("priorityclasses", name)
    assert at.api.request("PATCH", path, {"value": 9}, content="application/merge-patch+json")[0] == 422
    found = every.get("priorityclasses", name)
    assert at.api.request("PUT", path, {**found, "value": 9})[0] == 422
    assert every.get("priorityclasses", name)["value"] == found["value"] == 1


def preempts(at, resource, low, high, **more):
    """Fill the node's resource with pods of low and middle priority, then create a pod of high priority."""
    at.create("pods", pod("low", SLEEP, container=taking(resource, 6), priorityClassName=low[0], **more))
    at.create("pods", pod("middle", SLEEP, container=taking(resource, 4), priorityClassName=low[1]))
    placed(at, "low"), placed(at, "middle")
    at.create("pods", pod("high", SLEEP, container=taking(resource, 5), priorityClassName=high))


def test_preemption(at, unit, classes):
    """[sig-scheduling] SchedulerPreemption validates basic preemption works"""
    preempts(at, unit[1], classes, classes[3])
    assert placed(at, "high") == unit[0]
    assert at.gone("pods", "low")
    assert is_ready(at.get("pods", "middle"))


def test_preemption_critical(at, unit, classes):
    """[sig-scheduling] SchedulerPreemption validates lower priority pod preemption by critical pod"""
    preempts(at, unit[1], classes, "system-cluster-critical")
    assert placed(at, "high") == unit[0]
    assert at.gone("pods", "low")
    assert is_ready(at.get("pods", "middle"))


def test_preemption_condition(at, unit, classes):
    """[sig-scheduling] SchedulerPreemption validates pod disruption condition is added to the preempted pod"""
    held = pod("low", SLEEP, container=taking(unit[1], 10), priorityClassName=classes[0])
    held["metadata"]["finalizers"] = ["example.com/held"]
    at.create("pods", held)
    try:
        placed(at, "low")
        at.create("pods", pod("high", SLEEP, container=taking(unit[1], 10), priorityClassName=classes[3]))
        found = at.api.wait(
            lambda: (
                "deletionTimestamp" in (p := at.get("pods", "low"))["metadata"]
                and condition(p, "DisruptionTarget")["status"]
                and p
            ),
            60,
            "the preempted pod",
        )
        why = condition(found, "DisruptionTarget")
        assert (why["status"], why["reason"]) == ("True", "PreemptionByScheduler")
    finally:
        at.patch("pods", "low", {"metadata": {"finalizers": None}})
    placed(at, "high")
