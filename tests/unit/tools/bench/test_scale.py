"""`make scale`: its verdict, its live figures, its simulated agents, and the options that it refuses."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from ipaddress import IPv4Network
from itertools import count
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from tools.bench.agents import _run_before_replicas, room_for
from tools.bench.kubelets import ready_status
from tools.bench.observer import ClusterObserver, ReadyPods, deployments, is_ready
from tools.bench.prober import ProbeTiming, TimedKind
from tools.bench.scale import main
from tools.bench.scale_costs import ScaleCosts
from tools.bench.scale_verdict import HEADER, ScaleOutcome, control_limit_s, figures_line, judge
from tools.bench.usage import ClusterUsage, UsageRecord

CALM = [
    ProbeTiming(TimedKind.WRITE, "a", 9.9, 10.0),
    ProbeTiming(TimedKind.WRITE, "b", 10.1, 10.2),
    ProbeTiming(TimedKind.WRITE, "unanswered", 10.25, 10.3, finished=False),
    ProbeTiming(TimedKind.CONTROL, "set-0", 10.0, 10.4),
    *(ProbeTiming(kind, "", 10.0, 10.1) for kind in (TimedKind.GET, TimedKind.CREATE, TimedKind.DELETE)),
    ProbeTiming(TimedKind.POD_START, "pod-0", 10.0, 14.0),
    ProbeTiming(TimedKind.ROUTE, "server-0", 10.0, 13.0),
]
GOOD = ScaleOutcome(
    nodes=10, ready_nodes=10, lost_nodes=(), pods=1_000, ready_pods=1_000, lost_pods=(), surplus_pods=(), timings=CALM,
    stored=("a", "b"), began_s=0, kills_s=[10.0], changes_began_s=5, lists_s=[2], heartbeat_s=10,
)  # fmt: skip


def instead(kind, began_s, ended_s, finished=True):
    """Return the change of the outcome that replaces the last timing of a kind."""
    last = [timing for timing in CALM if timing.kind == kind][-1]
    new = last._replace(began_s=began_s, ended_s=ended_s, finished=finished and last.finished)
    return {"timings": [new if timing is last else timing for timing in CALM]}


LOSSES = [
    ({"ready_pods": 999}, "pods ready: 999 of 1,000"),
    ({"ready_nodes": 9}, "nodes ready: 9 of 10"),
    ({"lost_nodes": {"node-3"}}, "lost nodes: 1, such as node-3"),
    ({"lost_pods": {"app-0-x"}}, "lost pods: 1, such as app-0-x"),
    ({"surplus_pods": {"app-0-y"}}, "surplus pods: 1, such as app-0-y"),
    ({"stored": ("a", "c")}, "acknowledged writes lost: 1 of 2, such as b"),
    ({"changes_began_s": None}, "did not reach its size"),
    (instead(TimedKind.ROUTE, 10, 11, finished=False), "routes to a ready pod: not until the end"),
    ({"timings": [*CALM, ProbeTiming(TimedKind.POD_START, "pod-1", 0, 600, finished=False)]}, "never ended: 1"),
    ({"lists_s": []}, "lists of all pods: inf"),
    (instead(TimedKind.CONTROL, 10, 10.1, finished=False), "work again after the last kill: not until the end"),
]
DELAYS = [
    (instead(TimedKind.WRITE, 10.25, 10.6), "write gap at the kill at 10.0 s: 0.40 s (limit 0.3 s)"),
    (instead(TimedKind.GET, 10, 11.4), "(GET): 1.40 s of 1 (limit 1 s)"),
    (instead(TimedKind.CONTROL, 10.1, 10.5), "work again after the last kill: 0.50 s (limit 0.46 s"),
    (instead(TimedKind.DELETE, 10, 11.5), "(delete of a pod): 1.50 s of 1 (limit 1 s)"),
    (instead(TimedKind.POD_START, 10, 16, finished=False), "starts of pods: 6.00 s of 1 (limit 5 s)"),
    ({"lists_s": [2, 31]}, "lists of all pods: 31.00 s of 2 (limit 30 s)"),
    ({"heartbeat_s": 17}, "oldest heartbeat of a node: 17.0 s (limit 15.3 s)"),
]


def test_a_run_within_all_limits_passes() -> None:
    passed, lines = judge(GOOD)
    assert passed
    assert lines[-1] == "verdict: PASS"


@pytest.mark.parametrize(("change", "line"), LOSSES + DELAYS)
def test_each_check_fails_the_run_alone(change: dict[str, Any], line: str) -> None:
    passed, lines = judge(replace(GOOD, **change))
    (failed,) = (text for text in lines if text.startswith("  FAIL"))
    assert not passed
    assert line in failed
    assert lines[-1] == "verdict: FAIL"


def test_delays_miss_only_the_speed_goals_but_losses_and_hangs_fail_safety() -> None:
    *delays, silent_node = (change for change, _ in DELAYS)
    broken = [*(change for change, _ in LOSSES), silent_node, instead(TimedKind.WRITE, 10.25, 30, finished=False)]
    assert judge(GOOD)[1][-2] == "safety PASS, speed PASS"
    assert {judge(replace(GOOD, **change))[1][-2] for change in delays} == {"safety PASS, speed FAIL"}
    assert all(judge(replace(GOOD, **change))[1][-2].startswith("safety FAIL") for change in broken)


def test_a_write_gap_away_from_the_kills_is_only_reported() -> None:
    passed, lines = judge(replace(GOOD, timings=[ProbeTiming(TimedKind.WRITE, "a", 1.0, 9.8), *CALM]))
    assert passed
    assert "  ok    longest write gap: 8.80 s, at 1.0 s" in lines


def test_slack_excuses_delays_but_not_losses() -> None:
    assert all(judge(replace(GOOD, **change), slack=2)[0] for change, _ in DELAYS)
    assert not any(judge(replace(GOOD, **change), slack=100)[0] for change, _ in LOSSES)


def test_a_prober_without_timings_fails_the_run() -> None:
    _, lines = judge(replace(GOOD, timings=[]))
    assert "  FAIL  acknowledged writes lost: 0 of 0" in lines
    assert "  FAIL  slowest GET: the prober has measured nothing" in lines


def test_the_limit_for_controllers_grows_with_the_pods() -> None:
    limits_s = [control_limit_s(pods) for pods in (0, 5_000, 10_000, 100_000, 145_000)]
    assert limits_s == pytest.approx([0.4, 0.7, 1, 3, 4])


def test_usage_adds_up_across_a_restart() -> None:
    record = UsageRecord()
    for cpu_s, memory in (({"r1": 5.0}, {"r1": 300}), ({}, {}), ({"r1": 1.0}, {"r1": 100}), ({"r1": 3.0}, {"r1": 200})):
        record.add(ClusterUsage(0, cpu_s, memory))
    assert (record.cpu_s, record.peak_bytes) == ({"r1": 8.0}, {"r1": 300})


def test_live_figures_are_plain_text_below_their_header() -> None:
    line = figures_line(12, 1_000, (5_000, 10_000), 250, (0.004, 0.005, 0.120), 1_500_000_000)
    assert " ".join(line.split()) == "12 s 1,000 5,000 [######......] 250 5 ms 120 ms 1,500 MB"
    assert len(line) == len(HEADER) == len(figures_line(1, 0, (0, 1), 0, (), 0))


@pytest.mark.parametrize("pods", [1, 100, 250, 10_001, 150_000])
def test_few_deployments_have_exactly_the_requested_pods(pods: int) -> None:
    made = list(deployments(pods, "app"))
    assert sum(one["spec"]["replicas"] for one in made) == pods
    assert len({one["metadata"]["name"] for one in made}) == len(made) <= 50


def test_surplus_and_terminating_pods_do_not_count_as_ready() -> None:
    ready = ReadyPods(101)  # app-0 wants 100 pods, and app-1 wants one
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    for name, app, deleted in (("a", "app-1", None), ("b", "app-1", None), ("c", "app-0", None), ("d", "app-0", "now")):
        meta = {"name": name, "labels": {"app": app}, "deletionTimestamp": deleted}
        ready.record("ADDED", {"metadata": meta, "status": status})
    assert len(ready) == 2


@pytest.mark.parametrize(
    ("events", "surplus", "lost"),
    [
        ("a:pending a:ready a:ready", "", ""),
        ("a:ready b:pending b:deleted", "b", ""),
        ("a:ready b:ready a:deleted", "b", ""),
        ("a:ready a:deleted b:ready", "", "a"),
        ("a:ready a:pending a:ready", "", "a"),
    ],
)
def test_surplus_pods_and_lost_pods_are_counted_separately(events: str, surplus: str, lost: str) -> None:
    counted = ReadyPods(1)
    for name, _, state in (event.partition(":") for event in events.split()):
        status = {"conditions": [{"type": "Ready", "status": str(state == "ready")}]}
        pod = {"metadata": {"name": name, "labels": {"app": "app-0"}}, "status": status}
        counted.record("DELETED" if state == "deleted" else "MODIFIED", pod)
    assert (counted.surplus, counted.lost) == (set(surplus), set(lost))


def test_a_node_is_lost_only_after_it_was_ready_and_stays_lost() -> None:
    observer = ClusterObserver(cast(Any, None), lambda: None)
    for event, name, ready in (
        ("ADDED", "slow", "False"), ("MODIFIED", "slow", "True"),
        ("ADDED", "flaps", "True"), ("MODIFIED", "flaps", "Unknown"), ("MODIFIED", "flaps", "True"),
        ("ADDED", "deleted", "True"), ("DELETED", "deleted", "True"),
    ):  # fmt: skip
        status = {"conditions": [{"type": "Ready", "status": ready}]}
        observer.node_changed(event, {"metadata": {"name": name}, "status": status})
    assert (observer.ready_nodes, observer.lost_nodes) == ({"slow", "flaps"}, {"flaps", "deleted"})


async def test_a_get_without_an_answer_counts() -> None:
    observer = ClusterObserver(cast(Any, SimpleNamespace(request=lambda *_: asyncio.Event().wait())), lambda: None)
    observer.spawn(observer.time_gets())
    await asyncio.sleep(0)
    assert (len(observer.gets_s), len(observer.all_gets_s())) == (0, 1)
    await observer.close()


async def test_a_failure_in_the_background_ends_the_wait() -> None:
    async def fail() -> None:
        raise RuntimeError("refused")

    observer = ClusterObserver(cast(Any, None), lambda: None)
    observer.spawn(fail())
    with pytest.raises(RuntimeError, match="refused"):
        await observer.until(lambda: False)


async def test_a_wait_lasts_as_long_as_there_is_progress() -> None:
    observer, steps = ClusterObserver(cast(Any, None), lambda: None), count()
    assert await observer.while_progressing(lambda: next(steps) > 100, lambda: next(steps), stall_s=0)
    assert not await observer.while_progressing(lambda: False, lambda: -next(steps), stall_s=0)


def test_the_verdict_says_if_the_simulated_agents_were_late() -> None:
    assert not any("were late" in line for line in judge(GOOD)[1])
    assert "late together 2 times, by up to 3.0 s" in judge(replace(GOOD, agent_delays_s=[0.6, 3]))[1][-3]


def test_the_costs_of_replicas_and_of_managers_are_added_up_separately() -> None:
    costs = ScaleCosts(at_rest={"r1": 0.1, "r2": 0.2, "manager of r1": 0.05}, per_pod_s={"r1": 0.004})
    *_, replicas, managers = (" ".join(line.split()) for line in costs.table(["r1", "r2"], {}))
    assert replicas == "all replicas - 0.300 cores - 4.0 ms - -"
    assert managers == "all managers - 0.050 cores - - - -"


@pytest.mark.parametrize("nodes", [1, 255, 256, 1_023, 1_024, 10_000])
def test_every_node_gets_a_pod_range_although_the_first_is_not_used(nodes: int) -> None:
    assert IPv4Network(room_for(nodes)[1]).num_addresses // 256 > nodes


def test_a_kubelet_reports_a_pod_ready_and_keeps_its_other_conditions() -> None:
    conditions = [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": "False"}]
    pod = {"spec": {"containers": [{"name": "main", "image": "x"}]}, "status": {"conditions": conditions}}
    patch = ready_status(pod, "10.0.0.1", "2030-01-01T00:00:00Z")
    assert is_ready(patch)
    assert sorted(c["type"] for c in patch["status"]["conditions"]) == [
        "ContainersReady",
        "Initialized",
        "PodScheduled",
        "Ready",
    ]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--nodes", "2", "--pods", "221"], "221 pods need at least 3 nodes"),
        (["--kwok", "kwok", "--agents"], "use either --kwok or --agents"),
        (["--nodes", "0"], "not in the range"),
        (["--kwok", "./no-such-kwok"], "./no-such-kwok is not a program"),
    ],
)
def test_impossible_options_are_refused_before_anything_starts(arguments: list[str], error: str) -> None:
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 2
    assert error in result.output


def test_simulated_agents_also_run_if_root_may_not_raise_a_priority(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Root lacks CAP_SYS_NICE in most containers."""
    monkeypatch.setattr("os.setpriority", Mock(side_effect=PermissionError))
    _run_before_replicas()
    assert "busy replicas may delay" in caplog.text
