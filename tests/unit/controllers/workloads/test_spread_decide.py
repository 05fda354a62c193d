"""A shrinking ReplicaSet keeps its topology spread constraints."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from itertools import combinations

import pytest

from controlplane.controllers.workloads.replicaset_decide import DELETION_COST, decide_scale
from controlplane.controllers.workloads.spread_decide import Surroundings
from controlplane.pb.k8s.core_v1_pb2 import Pod, TopologySpreadConstraint
from tests.unit.controllers.objects import pod, replica_set, whole


def labels_of(node: str) -> dict[str, str]:
    """The node ``a1`` is in the zone ``a`` and in the rack ``1``. The node ``x`` has no labels."""
    return {"zone": node[0], "rack": node[1], "host": node} if node[1:] else {}


def spread(key: str, max_skew: int = 1, when: str = "DoNotSchedule") -> TopologySpreadConstraint:
    selector = {"matchLabels": {"app": "web"}}
    return TopologySpreadConstraint(topologyKey=key, maxSkew=max_skew, whenUnsatisfiable=when, labelSelector=selector)


def pods_on(nodes: str, prefix: str = "p") -> list[Pod]:
    """A pod on each of the named nodes. The first ones are the newest."""
    return [pod(f"{prefix}{n}", node=node, created_s=100 - n) for n, node in enumerate(nodes.split())]


def shrink(pods: list[Pod], replicas: int, *rules: TopologySpreadConstraint, others: Sequence[Pod] = ()) -> list[Pod]:
    """Return the pods that remain."""
    rs = replica_set(replicas)
    rs.spec.template.spec.topologySpreadConstraints.extend(rules)
    around = Surroundings(lambda _labels: [*pods, *others], labels_of)
    deleted = whole(decide_scale(rs, pods, lambda _node: True, around=around)).delete
    return [one for one in pods if one not in deleted]


def nodes_of(pods: Sequence[Pod]) -> str:
    return " ".join(sorted(one.spec.nodeName for one in pods))


def counts(pods: Sequence[Pod], key: str) -> Counter[str]:
    return Counter(labels_of(one.spec.nodeName)[key] for one in pods)


@pytest.mark.parametrize("when", ["DoNotSchedule", "ScheduleAnyway"])
@pytest.mark.parametrize("steps", [[3], [9, 8, 7, 6, 5, 4, 3]], ids=["one step", "many steps"])
def test_no_zone_is_emptied(when: str, steps: list[int]) -> None:
    """Regression: zones with 4, 3 and 3 pods ended with 2, 1 and 0."""
    pods = pods_on("a1 a1 a1 a1 b1 b1 b2 c1 c2 c3")
    for replicas in steps:
        pods = shrink(pods, replicas, spread("zone", when=when))
    assert counts(pods, "zone") == {"a": 1, "b": 1, "c": 1}


def test_without_constraints_no_node_is_emptied_while_another_has_several_pods() -> None:
    assert nodes_of(shrink(pods_on("a1 a1 a1 a1 b1 b1 b1 c1 c1 c1"), 3)) == "a1 b1 c1"


def test_unready_and_cheap_pods_go_first_and_count_as_gone() -> None:
    pods = pods_on("a1 a2 b1 b2 c1 c2 c3")
    pods[0].status.conditions[0].status = "False"
    pods[1].metadata.annotations[DELETION_COST] = "-1"
    assert nodes_of(shrink(pods, 5, spread("zone"))) == "b1 b2 c1 c2 c3"
    assert counts(shrink(pods, 2, spread("zone")), "zone") == {"b": 1, "c": 1}


def test_the_pods_of_another_revision_count_unless_the_constraint_excludes_them() -> None:
    old, new, rule = pods_on("a1 b1 c1"), pods_on("c2", prefix="new"), spread("zone")
    assert nodes_of(shrink(old, 2, rule, others=new)) == "a1 b1"
    new[0].metadata.labels["tier"] = "new"
    rule.labelSelector.matchExpressions.add(key="tier", operator="DoesNotExist")
    assert nodes_of(shrink(old, 2, rule, others=new)) == "b1 c1"


def test_a_hard_constraint_wins_against_a_soft_one() -> None:
    pods = pods_on("a1 a1 b1 b2 b3")
    assert nodes_of(shrink(pods, 4, spread("zone", when="ScheduleAnyway"), spread("host"))) == "a1 b1 b2 b3"
    assert nodes_of(shrink(pods, 4, spread("zone"), spread("host", when="ScheduleAnyway"))) == "a1 a1 b2 b3"


def test_a_pod_outside_all_domains_goes_first() -> None:
    assert nodes_of(shrink(pods_on("a1 b1 x"), 2, spread("zone"))) == "a1 b1"


@pytest.mark.parametrize("keys", [("zone",), ("zone", "host"), ("zone", "rack")])
def test_constraints_that_hold_are_kept_whenever_a_search_of_all_choices_can_keep_them(keys: tuple[str, ...]) -> None:
    def holds(some: Sequence[Pod]) -> bool:
        found = ([counts(some, one.topologyKey)[domain] for domain in counts(pods, one.topologyKey)] for one in rules)
        return all(max(sizes) - min(sizes) <= one.maxSkew for sizes, one in zip(found, rules, strict=True))

    broken = []
    for seed in range(300):
        rand = random.Random(seed)
        pods = pods_on(" ".join(rand.choice("abc") + rand.choice("123") for _ in range(rand.randint(4, 8))))
        rules, replicas = [spread(key, rand.choice((1, 1, 2))) for key in keys], rand.randint(2, len(pods) - 1)
        if holds(pods) and not holds(shrink(pods, replicas, *rules)) and any(map(holds, combinations(pods, replicas))):
            broken.append(seed)
    assert broken == []
