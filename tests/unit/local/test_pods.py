"""Killing the pods of a dead node: the agent's own records identify the processes, and no others are killed."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from controlplane.local.pods import kill_all, running
from controlplane.local.procfs import boot_id, stat_of
from tests.unit.local.pods_support import Node
from tests.unit.local.support import zombie
from tests.waiting import wait_until


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    made = Node(tmp_path)
    yield made
    for group in made.groups:
        if group.returncode is None:
            os.killpg(group.pid, signal.SIGKILL)
            group.wait()


def members(group: int) -> list[int]:
    """PIDs of the living processes in a group."""
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rpartition(")")[2].split()
        except FileNotFoundError, ProcessLookupError:
            continue
        if int(fields[2]) == group and fields[0] != "Z":
            found.append(int(path.parent.name))
    return found


def test_every_process_of_every_pod_is_killed(node: Node) -> None:
    first, second, third = node.container("u1", "c1"), node.container("u1", "c2"), node.container("u2")
    wait_until(lambda: all(len(members(g.pid)) >= 2 for g in node.groups))
    assert running(node.root) == {"u1": [first.pid, second.pid], "u2": [third.pid]}
    assert kill_all(node.root) == 2
    wait_until(lambda: not any(members(g.pid) for g in node.groups))
    for group in node.groups:
        group.wait()
    assert running(node.root) == {}
    assert kill_all(node.root) == 0


@pytest.mark.parametrize(
    "changed",
    [{"start_ticks": 1}, {"boot_id": "another boot"}, {"finished_at_ms": 5}, {"pgid": 0}, {"pgid": 1}, {"pid": 0}],
)
def test_what_a_record_does_not_surely_name_is_left_alone(node: Node, changed: dict[str, Any]) -> None:
    group = node.container("u1", **changed)
    assert kill_all(node.root) == 0
    assert group.poll() is None


@pytest.mark.parametrize("text", ["", "{", "[]", "null", '{"pid": null}', '{"pid": "many"}'])
def test_a_record_that_cannot_be_read_is_passed_over(node: Node, text: str) -> None:
    node.write("u1", "c1", text)
    kept = node.container("u2")
    assert running(node.root) == {"u2": [kept.pid]}


def test_a_container_whose_first_process_nobody_has_waited_for_yet_still_has_its_group(node: Node) -> None:
    child = zombie()
    try:
        stat = stat_of(child.pid)
        assert stat is not None
        known = {"pid": child.pid, "pgid": child.pid, "start_ticks": stat.start_ticks, "boot_id": boot_id()}
        node.write("u1", "c1", json.dumps(known | {"finished_at_ms": 0}))
        assert running(node.root) == {"u1": [child.pid]}, "its children may live, so its group is killed"
    finally:
        child.wait()


def test_a_node_without_pods_has_none(tmp_path: Path) -> None:
    assert kill_all(tmp_path / "never") == 0


def test_a_pod_that_is_removed_during_the_search_is_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a chaos run crashed while it waited for the steady state."""
    folder = tmp_path / "pods" / "uid" / ".agent" / "containers"
    folder.mkdir(parents=True)
    scandir = os.scandir

    def remove_first(path):
        if Path(path).name == "containers":
            folder.rmdir()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", remove_first)
    assert running(tmp_path) == {}
    assert not folder.exists()
