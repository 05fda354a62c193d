"""The table of goals, and the figures of large clusters that it shows."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tools.bench.budget import BenchSettings
from tools.bench.figures import Figure
from tools.bench.goals import goal_rows
from tools.bench.large import NodeStep
from tools.bench.usage import ClusterUsage


def row(name: str, unit: str, ours: list[float], peer: list[float]) -> list[str]:
    rows = goal_rows([Figure(name, unit, True, ours, peer).result()], BenchSettings())
    return next(row["cells"] for row in rows if row["figure"] == name)


def test_a_relative_goal_is_judged_before_its_ratio_is_rounded() -> None:
    name = "writes, 1 client: throughput"
    assert row(name, "/s", [1_000], [1_000])[1:] == ["1,000 /s", "1,000 /s (etcd)", "1.00", "ratio ≥ 1", "yes"]
    assert row(name, "/s", [999], [1_000])[3:] == ["1.00", "ratio ≥ 1", "**no**"]


def test_the_longest_gap_counts_and_the_row_names_the_trials() -> None:
    assert row("longest write gap, kill -9 of the leader", "s", [0.05, 0.05, 0.2], [1.0, 2.5]) == [
        "longest write gap in 3 leader kills", "0.20 s", "2.50 s (etcd, of 2)", "0.08", "≤ 0.15 s", "**no**",
    ]  # fmt: skip


def test_without_the_competitor_only_absolute_goals_are_judged() -> None:
    assert row("5,000 pods on 1,000 KWOK nodes: ready", "/s", [600], [])[-1] == "not measured (`pods`)"
    assert row("5,000 pods on 1,000 KWOK nodes: slowest GET", "s", [0.05], [])[-1] == "yes"


def test_a_goal_is_met_only_with_its_second_step_and_at_its_size() -> None:
    pods, gap = "5,000 pods on 1,000 KWOK nodes: ready", "longest write gap, kill -9 of the leader"
    assert [row(pods, "/s", [ours], [100])[-1] for ours in (299, 300, 500)] == ["**no**", "first step", "yes"]
    assert [row(gap, "s", [0.1] * trials, [])[-1] for trials in (49, 50)] == ["not at this size", "yes"]


def test_a_run_without_results_has_every_row() -> None:
    rows = goal_rows([], BenchSettings())
    assert len(rows) == 17
    assert all(row["cells"][-1].startswith("not measured") for row in rows)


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
    before, after = ClusterUsage(10, {"r1": 5}, 0), ClusterUsage(20, {"r1": 6, "manager of r1": 2}, 0)
    assert after.cores_since(before) == {"r1": 0.1, "manager of r1": 0.2}
