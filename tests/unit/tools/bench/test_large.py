"""The figures of large clusters."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tools.bench.large import NodeStep
from tools.bench.usage import ClusterUsage


@pytest.mark.parametrize(
    ("change", "kept", "overloaded"),
    [
        ({}, True, False),
        ({"slowest_get_s": 0.1}, False, False),
        ({"get_p99_s": 0.1, "slowest_get_s": 0.1}, False, True),
        ({"oldest_heartbeat_s": 16}, False, True),
        ({"missing": 1}, False, True),
    ],
)
def test_nodes_count_only_if_all_is_in_time(change: dict[str, int], kept: bool, overloaded: bool) -> None:
    step = replace(NodeStep(missing=0, oldest_heartbeat_s=10.5, get_p99_s=0.02, slowest_get_s=0.09), **change)
    assert (step.kept, step.overloaded) == (kept, overloaded)


def test_processor_use_is_counted_for_each_process_including_new_ones() -> None:
    before, after = ClusterUsage(10, {"r1": 5}, {}), ClusterUsage(20, {"r1": 6, "manager of r1": 2}, {})
    assert after.cores_since(before) == {"r1": 0.1, "manager of r1": 0.2}
