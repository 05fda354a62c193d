"""The fields of topology spread and pod affinity have the effect that they have in kube-scheduler."""

from __future__ import annotations

import pytest

from tests.unit.scheduler.objects import node, pod, table
from tests.unit.scheduler.plan_support import run

APP = {"app": "web"}


def spread(name, *keys, labels=APP, **fields):
    made = pod(name, labels=labels)
    for key in keys or ("zone",):
        given = {"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": APP}, **fields}
        made.spec.topologySpreadConstraints.add(topologyKey=key, **given)
    return made


def placed(nodes, *pods, running=()):
    return len(run(table(*nodes, pods=running), *pods).placements)


@pytest.mark.parametrize(
    "closed", [{"taints": (("repair", "", "NoSchedule"),)}, {"unschedulable": True}, {"ready": False}], ids=str
)
@pytest.mark.parametrize(("policy", "count"), [("Honor", 3), ("Ignore", 1), (None, 1)])
def test_a_tainted_node_is_a_domain_unless_taints_are_honoured(closed, policy, count):
    """Regression: pods with `nodeTaintsPolicy: Honor` stayed Pending after a drain."""
    nodes = [node("a", labels={"zone": "a"}), node("b", labels={"zone": "b"}, **closed)]
    assert placed(nodes, *(spread(name, nodeTaintsPolicy=policy) for name in "pqr")) == count


@pytest.mark.parametrize(("policy", "count"), [("Honor", 3), (None, 3), ("Ignore", 1)])
def test_an_unselected_node_is_a_domain_if_affinity_is_ignored(policy, count):
    pods = [spread(name, nodeAffinityPolicy=policy) for name in "pqr"]
    for one in pods:
        one.spec.nodeSelector["zone"] = "a"
    assert placed([node(name, labels={"zone": name}) for name in "ab"], *pods) == count


def test_min_domains_counts_only_eligible_domains():
    nodes = [node("a", labels={"zone": "a"}), node("b", labels={"zone": "b"}, unschedulable=True)]
    assert placed(nodes, *(spread(name, nodeTaintsPolicy="Honor", minDomains=2) for name in "pqr")) == 1


def test_topology_spread_ignores_nodes_that_lack_any_topology_key():
    nodes = [node("a", labels={"zone": "a", "rack": "1"}), node("b", labels={"zone": "b"})]
    assert placed(nodes, *(spread(name, "zone", "rack") for name in "pqr")) == 3


@pytest.mark.parametrize(("keys", "count"), [([], 3), (["app"], 1)])
def test_an_empty_selector_counts_no_pods_without_match_label_keys(keys, count):
    nodes = [node("a", labels={"zone": "a"}), node("b", labels={"zone": "b"}, unschedulable=True)]
    assert placed(nodes, *(spread(name, labelSelector={}, matchLabelKeys=keys) for name in "pqr")) == count


def test_one_pod_must_match_all_terms_of_a_required_affinity():
    wanting = pod("p")
    terms = wanting.spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution
    for key in "xy":
        terms.add(topologyKey="zone", labelSelector={"matchLabels": {key: "1"}})
    nodes = [node("a", labels={"zone": "a"})]
    assert placed(nodes, wanting, running=tuple(pod(key, node_name="a", labels={key: "1"}) for key in "xy")) == 0
    assert placed(nodes, wanting, running=(pod("both", node_name="a", labels={"x": "1", "y": "1"}),)) == 1
