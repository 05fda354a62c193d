"""The effect of the page's buttons on processes of this machine."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.cuts import LinkCuts
from chaos.cluster.undo import Injection, Undo, UndoList
from chaos.run.progress import RunProgress
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.qd.console.machine import FolderCluster
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tests.unit.local.support import ENVIRONMENT, SLEEPER
from tests.waiting import wait_until

FULL = Injection("disk-full", ("r1",), {}, (Undo("disk-full", {"name": "r1"}),), False, "the disk of r1 is full")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A cluster with two processes on record as running. They are only sleepers."""
    made = LocalCluster.create(tmp_path, plan(replicas=3, nodes=1, port_base=23300))
    for name in ("r1", "node-1"):
        made.processes.start(name, SLEEPER, env=ENVIRONMENT, cwd=tmp_path)
    yield made
    for name in ("r1", "node-1"):
        made.processes.signal(name, signal.SIGKILL)
        made.processes.wait_gone(name)


@pytest.fixture
def machine(cluster: LocalCluster) -> Iterator[FolderCluster]:
    clock = SystemClock()
    made = FolderCluster(cluster.root, clock, LinkCuts(cluster.root, SeededRand(1)), RunProgress(cluster.root, clock))
    yield made
    made.close()


def seen(machine: FolderCluster, *names: str) -> list[Any]:
    view = machine.view()
    return [view[name] for name in names]


async def test_replicas_and_nodes_are_killed_and_it_is_said_what_runs(
    cluster: LocalCluster, machine: FolderCluster
) -> None:
    runs = {"r1": "runs", "r2": "stopped", "r3": "stopped", "node-1": "runs"}
    assert seen(machine, "processes", "broken", "run") == [runs, [], None]
    assert await machine.kill("r1") == "r1 was killed"
    assert await machine.kill("r1") == "r1 was not running"
    assert await machine.kill("node-1") == "node-1 and its 0 pods were killed"
    assert set(machine.view()["processes"].values()) == {"stopped"}


async def test_a_frozen_process_is_told_from_one_that_runs(cluster: LocalCluster, machine: FolderCluster) -> None:
    cluster.kill("r1", signal.SIGSTOP)
    wait_until(lambda: machine.view()["processes"]["r1"] == "frozen")


async def test_what_is_no_process_of_the_cluster_is_refused(machine: FolderCluster) -> None:
    for action in (machine.kill, machine.start):
        with pytest.raises(ConfigError, match=r"no process '\.\./r1' in this cluster; there are: r1, r2, r3, node-1"):
            await action("../r1")


async def test_nothing_is_started_over_what_chaos_has_broken(cluster: LocalCluster, machine: FolderCluster) -> None:
    UndoList(cluster.root / "chaos").add("a-run", FULL)
    assert machine.view()["broken"] == ["the disk of r1 is full"]
    with pytest.raises(ConfigError, match="qd chaos heal"):
        await machine.start("r2")
    assert machine.view()["processes"]["r2"] == "stopped"


async def test_where_links_cannot_be_cut_it_is_said_how_to_get_some_that_can(machine: FolderCluster) -> None:
    (links,) = seen(machine, "links")
    assert "--hosts links" in links["missing"]
    with pytest.raises(ConfigError, match="--hosts links"):
        await machine.cut("r1", "r2")
