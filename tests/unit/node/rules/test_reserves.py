"""Who is blamed when a node falls below its reserve."""

from __future__ import annotations

import random

import pytest

from controlplane.base.errors import ConfigError
from node.rules.reserves import RULES, UsageHistory, parse_reserved, rules_for
from tests.unit.node.support import make_pod

MIB = 1 << 20


class Node:
    """A node with a reserve of 256 MiB. Amounts are in MiB."""

    def __init__(self, available: int, signal: str = "nodefs.available") -> None:
        self.available = available
        self.used: dict[str, int] = {}
        self.pods = {name: make_pod(name) for name in ("db", "web", "hog")}
        self._history = UsageHistory(RULES[signal])
        self.take()

    def take(self, others: int = 0, **growth: int) -> str:
        """Let pods and other programs grow. Return the name of the blamed pod, or an empty text."""
        self.available -= others + sum(growth.values())
        for name, amount in growth.items():
            self.used[name] = self.used.get(name, 0) + amount
        self._history.add(self.available * MIB, {f"uid-{name}": mib * MIB for name, mib in self.used.items()})
        blame = self._history.blame(self.pods.values(), 256 * MIB)
        return blame.pod.metadata.name if blame else ""


def test_the_pod_that_grows_is_blamed_and_not_the_largest() -> None:
    node = Node(10_000)
    assert node.take(db=8_000) == ""
    assert node.take(hog=1_700, db=5) == "", "the node is above its reserve"
    assert node.take(hog=300) == "hog"


def test_nobody_is_blamed_when_another_program_fills_the_disk() -> None:
    node = Node(2_000)
    node.take(db=500)
    assert node.take(others=1_490, db=5) == ""
    assert node.take(db=5) == ""


@pytest.mark.parametrize("signal", ["nodefs.available", "memory.available"])
def test_a_pod_that_only_replaces_another_is_not_blamed_for_the_growth_of_other_programs(signal: str) -> None:
    node = Node(1_000, signal)
    node.take(db=300)
    assert node.take(db=-300, web=300, others=400) == ""
    assert node.take(others=60) == ""
    assert node.take(hog=200) == "hog"


@pytest.mark.parametrize("signal", ["nodefs.available", "memory.available"])
def test_a_pod_that_caused_the_smaller_part_of_a_loss_is_blamed_only_in_the_last_quarter_of_the_reserve(
    signal: str,
) -> None:
    node = Node(600, signal)
    assert node.take(web=80, others=290) == ""
    assert node.take(web=40, others=140) == "web"


def test_on_a_nearly_full_disk_pods_may_use_half_of_what_is_left() -> None:
    node = Node(200)
    assert node.take(web=90) == ""
    assert node.take(hog=100) == "hog"


def test_a_pod_that_takes_the_rest_after_another_program_is_blamed() -> None:
    node = Node(100_000)
    assert node.take(others=99_900) == ""
    assert node.take(hog=100) == "hog"


def test_a_slow_writer_is_blamed_at_the_reserve() -> None:
    node = Node(1_000)
    while not node.take(hog=5):
        assert node.available >= 256


def test_a_pod_is_blamed_when_pods_of_other_nodes_fill_the_same_disk() -> None:
    assert Node(2_000).take(hog=400, others=1_600) == "hog"


def test_critical_pods_are_never_blamed_and_nobody_is_blamed_for_them() -> None:
    node = Node(2_000)
    node.pods["hog"].spec.priority = 2_000_000_000
    assert node.take(hog=1_990, web=10) == ""


def test_a_pod_that_grows_within_its_memory_request_displaces_one_without_a_request() -> None:
    node = Node(2_000, "memory.available")
    node.pods["db"].spec.containers[0].resources.requests["memory"].string = "1Gi"
    node.take(hog=1_000)
    assert node.take(db=900) == "hog"


@pytest.mark.parametrize("seed", range(20))
def test_pods_that_hardly_grow_are_never_blamed_whatever_others_do(seed: int) -> None:
    rand, node = random.Random(seed), Node(5_000)
    node.take(db=2_000)
    for step in range(200):
        amount = rand.randint(-500, node.available)
        growth = {"others": amount} if rand.random() < 0.5 else {"hog": max(amount, -node.used.get("hog", 0))}
        blamed = node.take(**growth, web=step % 2 * 2 - 1 if step else 1)
        assert blamed in ("", "hog")
        if blamed:
            assert node.available < 256
            node.take(hog=-node.used["hog"])


def test_users_can_switch_reserves_off_or_replace_them_with_thresholds() -> None:
    assert parse_reserved("none") == ()
    signals = [rule.signal for rule in rules_for(parse_reserved("disk, cpu"), {"nodefs.available"})]
    assert signals == ["nodefs.inodesFree"]
    with pytest.raises(ConfigError, match="want none, or some of cpu,memory,disk"):
        parse_reserved("none,disk")
