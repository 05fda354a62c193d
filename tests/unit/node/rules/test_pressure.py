"""Which pod is evicted when a node runs short of resources, and in which order pods end when the node shuts down."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.rules.pressure import (
    ContainerUsage,
    GracePeriods,
    MetThreshold,
    NodePressure,
    Observation,
    met,
    over_storage_limit,
    parse_soft_thresholds,
    parse_thresholds,
    ranked,
    why_evicted,
)
from node.rules.shutdown import parse_periods, shutdown_order
from tests.unit.node.support import make_pod

MIB = 1 << 20


def asking(name: str, *, memory: str = "", priority: int = 0) -> Pod:
    pod = make_pod(name)
    pod.spec.priority = priority
    if memory:
        pod.spec.containers[0].resources.requests["memory"].string = memory
    return pod


def test_thresholds_are_quantities_or_shares_of_what_there_is() -> None:
    thresholds = parse_thresholds("memory.available<100Mi, nodefs.available<5%,nodefs.inodesFree<0%")
    seen = {"memory.available": Observation(99 * MIB, 8192 * MIB), "nodefs.available": Observation(6, 100)}
    assert [(one.threshold.signal, one.quantity) for one in met(thresholds, seen)] == [("memory.available", 100 * MIB)]
    seen = {"memory.available": Observation(100 * MIB, 8192 * MIB), "nodefs.available": Observation(4, 100)}
    assert [(one.threshold.signal, one.quantity) for one in met(thresholds, seen)] == [("nodefs.available", 5)]


@pytest.mark.parametrize(
    "text",
    ["memory.available", "memory.available<", "memory.free<1Mi", "memory.available<1x", "nodefs.available<100%",
     "nodefs.available<1.2.3%", "memory.available<1Mi,memory.available<2Mi", "memory.available<-1"],
)  # fmt: skip
def test_a_threshold_that_makes_no_sense_is_refused_by_name(text: str) -> None:
    with pytest.raises(ConfigError, match="--eviction-hard"):
        parse_thresholds(text)


def test_a_soft_threshold_costs_a_pod_once_it_has_been_met_for_its_grace_period() -> None:
    (hard,) = parse_thresholds("nodefs.available<5%")
    (soft,) = parse_soft_thresholds("memory.available<1Gi", "memory.available=1m30s,nodefs.available=1h")
    assert soft.grace_s == 90
    periods, low = GracePeriods(), MetThreshold(soft, 1, 2)
    assert periods.over([low], 0) == []
    assert periods.over([low], 89) == []
    assert periods.over([low, MetThreshold(hard, 1, 2)], 90) == [MetThreshold(hard, 1, 2), low]
    assert periods.over([], 91) == []
    assert periods.over([low], 92) == [], "it begins anew"


@pytest.mark.parametrize(
    ("soft", "grace", "named"),
    [
        ("memory.available<1Gi", "", "grace period must be specified for the soft eviction threshold memory.available"),
        ("memory.available<1Gi", "memory.available=", "--eviction-soft-grace-period 'memory.available='"),
        ("memory.available<1Gi", "memory.available=-9", "want SIGNAL=DURATION"),
        ("memory.available<1Gi", "memory=1m", "--eviction-soft-grace-period 'memory=1m'"),
        ("memory.available", "memory.available=1m", "--eviction-soft 'memory.available'"),
    ],
)
def test_a_soft_threshold_that_makes_no_sense_is_refused_by_name(soft: str, grace: str, named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        parse_soft_thresholds(soft, grace)


def test_who_uses_more_than_asked_for_goes_first_then_low_priority_then_who_uses_most_more() -> None:
    uses = [
        ContainerUsage(asking("modest", memory="200Mi", priority=-5), {"main": 100 * MIB}),
        ContainerUsage(asking("important", priority=1000), {"main": 900 * MIB}),
        ContainerUsage(asking("small"), {"main": 10 * MIB}),
        ContainerUsage(asking("large"), {"main": 50 * MIB}),
        ContainerUsage(asking("critical", priority=2_000_000_000), {"main": 5000 * MIB}),
    ]
    assert [use.pod.metadata.name for use in ranked(uses, "memory")] == ["large", "small", "important", "modest"]
    assert next(use.pod.metadata.name for use in ranked(uses, "")) == "modest"


def test_the_reason_is_given_in_kubernetes_words() -> None:
    (threshold,) = parse_thresholds("memory.available<100Mi")
    use = ContainerUsage(asking("web", memory="32Mi"), {"main": 64 * MIB})
    assert why_evicted(MetThreshold(threshold, 50 * MIB, 100 * MIB), use) == (
        "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. "
        "Container main was using 64Mi, request is 32Mi, has larger consumption of memory. "
    )


def test_a_condition_stays_true_for_a_while_after_its_threshold_was_last_met() -> None:
    (threshold,) = parse_thresholds("memory.available<100Mi")
    pressures = NodePressure(300)
    pressures.note([MetThreshold(threshold, 1, 2)], 10)
    pressures.note([], 309)
    assert pressures.types == ["MemoryPressure"]
    pressures.note([], 310)
    assert pressures.types == []


def test_without_such_a_while_it_is_true_as_long_as_its_threshold_is_met() -> None:
    """Regression: without a grace period, the condition was never true."""
    (threshold,) = parse_thresholds("memory.available<100Mi")
    pressures = NodePressure(0)
    pressures.note([MetThreshold(threshold, 1, 2)], 10)
    assert pressures.types == ["MemoryPressure"]
    pressures.note([], 10)
    assert pressures.types == []


def test_a_pod_may_keep_on_the_disk_what_its_limits_say() -> None:
    pod = make_pod("web")
    assert over_storage_limit(pod, {"main": 10**12}, 10**12) == ""
    pod.spec.containers[0].resources.limits["ephemeral-storage"].string = "2Mi"
    assert over_storage_limit(pod, {"main": 2 * MIB}, 2 * MIB) == ""
    assert 'Container main exceeded its local ephemeral storage limit "2Mi"' in over_storage_limit(
        pod, {"main": 3 * MIB}, 3 * MIB
    )
    assert "exceeds the total limit of containers 2Mi" in over_storage_limit(pod, {"main": MIB}, 3 * MIB)


def test_pods_end_by_priority_the_critical_ones_last() -> None:
    pods = [asking("dns", priority=2_000_000_000), asking("batch", priority=-10), asking("web", priority=1000)]

    def order(periods: str) -> list[tuple[float, list[str]]]:
        groups = shutdown_order(pods, 10, parse_periods(periods))
        return [(grace_s, [pod.metadata.name for pod in group]) for grace_s, group in groups]

    assert order("") == [(10, ["batch", "web"]), (10, ["dns"])]
    assert order("0=60,1000=5") == [(10, ["batch"]), (5, ["dns", "web"])]


@pytest.mark.parametrize("text", ["10", "a=1", "1=a", "1=-1", "1=nan", "99999999999=1"])
def test_a_period_that_makes_no_sense_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="--shutdown-grace-by-priority"):
        parse_periods(text)


@pytest.mark.quick
def test_a_static_pod_is_never_evicted() -> None:
    static = asking("static")
    static.metadata.uid = "0123456789abcdef"
    assert ranked([ContainerUsage(static, {"main": MIB})], "memory") == []
