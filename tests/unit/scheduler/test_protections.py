"""Pods go to nodes that enforce the protections which they ask for."""

from __future__ import annotations

from controlplane.kube.agent_support import DECLARED_FEATURES
from controlplane.kube.protections import Protection, declared
from tests.unit.scheduler.agent_support_support import with_runtime
from tests.unit.scheduler.mixed_nodes_support import with_kubelet
from tests.unit.scheduler.objects import pod, table
from tests.unit.scheduler.plan_support import run, where, why


def agent(name, *lacking, runtime="process://1"):
    made = with_runtime(name, runtime)
    made.status.declaredFeatures.extend(sorted([*DECLARED_FEATURES, *declared(lacking)]))
    return made


def with_own_users(name):
    made = pod(name)
    made.spec.containers[0].image = "web"
    made.spec.hostUsers = False
    return made


def test_a_pod_that_no_node_can_protect_is_told_the_field_and_the_remedies():
    assert why(table(agent("a", Protection.OWN_USERS)), with_own_users("p")) == (
        "0/1 nodes are available: 1 node(s) cannot enforce spec.hostUsers, which needs an agent without root, or a "
        "kubelet; remove it to run without that protection."
    )


def test_pods_go_to_the_node_that_enforces_their_demands():
    pods = [with_own_users(name) for name in "pqr"]
    for able in (agent("k"), with_kubelet()):
        assert where(table(agent("a", Protection.OWN_USERS), able), *pods) == ["k"] * 3


def test_an_agent_that_declares_no_protections_gets_only_pods_that_its_release_protects():
    filtered = pod("filtered")
    filtered.spec.containers[0].image = "web"
    filtered.spec.securityContext.seccompProfile.type = "RuntimeDefault"
    planned = run(table(with_runtime("old")), with_own_users("users"), filtered)
    assert [one.candidate.pod.metadata.name for one in planned.placements] == ["filtered"]


def test_an_annotation_separates_pods_with_equal_specs():
    limited = pod("limited")
    limited.metadata.annotations["kubernetes.io/egress-bandwidth"] = "1M"
    planned = run(table(agent("a")), pod("first"), limited, pod("third"))
    assert [one.candidate.pod.metadata.name for one in planned.placements] == ["first", "third"]


def test_a_runtime_class_prefers_containerd_but_is_scheduled_without_it():
    pods = [pod(name) for name in "pqr"]
    for one in pods:
        one.spec.containers[0].image = "web"
        one.spec.runtimeClassName = "gvisor"
    assert where(table(agent("a"), agent("c", runtime="containerd://2.0.0")), *pods) == ["c"] * 3
    assert where(table(agent("a")), pods[0]) == ["a"]
