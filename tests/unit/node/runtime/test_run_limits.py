"""The processor time and memory that containers leave for the rest of the machine."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.rules.pressure import Observation
from node.runtime import priorities
from node.runtime.available_memory import available_memory
from node.runtime.control_groups import PODS_SHARES, ControlGroups, leave
from node.runtime.priorities import BusyContainer, nice_values

MIB = 1 << 20


def weight(nice: int) -> float:
    return 1024 / 1.25**nice


@pytest.mark.parametrize("millis", [0, 10, 4000])
@pytest.mark.parametrize(("containers", "sessions", "threads"), [(1, 1, 1), (30, 1, 1), (2, 5, 200)])
def test_busy_containers_together_weigh_less_than_one_other_process(
    millis: int, containers: int, sessions: int, threads: int
) -> None:
    values = nice_values(dict.fromkeys(range(containers), BusyContainer(millis, sessions, threads))).values()
    assert sum(sessions * weight(nice) for nice, _ in values) == pytest.approx(PODS_SHARES, rel=0.15)
    assert sum(threads * weight(nice) for _, nice in values) == pytest.approx(PODS_SHARES, rel=0.15)


def test_requests_weigh_containers_against_each_other() -> None:
    values = nice_values({1: BusyContainer(100, 1, 1), 2: BusyContainer(400, 1, 1)})
    assert weight(values[2][0]) / weight(values[1][0]) == pytest.approx(4, rel=0.25)


def test_a_busy_process_gets_its_nice_value() -> None:
    code = "import time\nprint(flush=True)\nend = time.monotonic() + 30\nwhile time.monotonic() < end: pass"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            priorities.rebalance({process.pid: 100}, {})
            assert os.getpriority(os.PRIO_PROCESS, process.pid) == max(3, os.nice(0))
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("unified", "expected"),
    [
        (True, {"cpu.weight": "50", "memory.max": "1000", "cgroup.subtree_control": "+cpu"}),
        (False, {"cpu.shares": "512", "memory.limit_in_bytes": "1000"}),
    ],
)
def test_containers_are_inside_one_group_for_all_pods(tmp_path: Path, unified: bool, expected: dict[str, str]) -> None:
    pods = ControlGroups(tmp_path, unified=unified).for_pods(Path("/state"), "cpu")
    pods.weigh(PODS_SHARES)
    pods.limit_all(1000)
    group = pods.slow_down("c1", os.getpid(), 0)
    pods.close()
    assert group.parent.parent == tmp_path
    assert {path.name: path.read_text() for path in group.parent.iterdir() if path.is_file()} == expected


def test_the_group_of_a_pod_has_its_limits(tmp_path: Path) -> None:
    top = ControlGroups(tmp_path, unified=False)
    group = top.for_pod("a").slow_down("c1", os.getpid(), 100).parent
    for uid in ("a", "without-group"):
        top.hold_pod(uid, 4096)
        top.slow_down_pod(uid, 250, 7)
    names = ("memory.limit_in_bytes", "cpu.cfs_quota_us", "cpu.shares")
    assert [(group / name).read_text() for name in names] == ["4096", "25000", "7"]
    assert list(tmp_path.iterdir()) == [group]


def test_a_pod_is_not_limited_below_its_usage(tmp_path: Path) -> None:
    (group := tmp_path / "quarterdeck-pod-a").mkdir()
    (group / "memory.stat").write_text("anon 3000\nshmem 2000\n")
    with pytest.raises(OSError, match="below current usage"):
        ControlGroups(tmp_path, unified=True).hold_pod("a", 4096)


def test_the_group_of_a_pod_ends_with_its_last_container(tmp_path: Path) -> None:
    (group := tmp_path / "quarterdeck-pod-a/quarterdeck-c1").mkdir(parents=True)
    leave(group)
    assert not list(tmp_path.iterdir())


def test_the_empty_groups_of_killed_agents_are_removed(tmp_path: Path) -> None:
    top = ControlGroups(tmp_path, unified=False)
    (top.pods_group(Path("/killed")) / "quarterdeck-c1").mkdir(parents=True)
    agents = [top.for_pods(Path(name), "cpu") for name in ("/a", "/b")]
    assert set(tmp_path.iterdir()) == {top.pods_group(Path(name)) for name in ("/a", "/b")}
    for agent in agents:
        agent.close()
    assert not list(tmp_path.iterdir())


def test_a_container_of_an_earlier_release_keeps_its_group(tmp_path: Path) -> None:
    (old := tmp_path / "quarterdeck-c1").mkdir()
    pods = ControlGroups(tmp_path, unified=True).for_pods(Path("/state"), "memory")
    assert pods.beside("", str(old)).hold("c1", os.getpid(), 1000) == old
    pods.close()


@pytest.mark.parametrize(
    ("limit", "usage", "prefix"),
    [("memory.max", "memory.current", ""), ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")],
)
def test_the_limit_of_a_container_around_the_agent_counts(tmp_path: Path, limit: str, usage: str, prefix: str) -> None:
    (tmp_path / limit).write_text(str(10 * MIB))
    (tmp_path / usage).write_text(str(9 * MIB))
    (tmp_path / "memory.stat").write_text(f"{prefix}active_file {MIB}\n{prefix}inactive_file {MIB}\n")
    assert available_memory([tmp_path]) == Observation(3 * MIB, 10 * MIB)
    (tmp_path / limit).write_text("max")
    assert available_memory([tmp_path]).capacity > 10 * MIB
