"""Cutting links by command: the commands change the files of a real relay, and each cut is on the list of faults to
undo."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.cluster.cuts import LinkCuts
from chaos.cluster.undo import UndoList, only_one
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.faults.unhealed import broken
from controlplane.qd.local_cluster.spec import RELAY, plan
from tests.unit.local.support import ENVIRONMENT, SLEEPER


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """A cluster with a fake relay that confirms every change at once. The relay's process only sleeps."""
    monkeypatch.setattr("chaos.cluster.links._TAKEN_UP_S", 60.0)
    made = LocalCluster.create(tmp_path, plan(replicas=3, nodes=2, port_base=24_500, hosts="links"))
    made.prepare()
    made.processes.start(RELAY, SLEEPER, env=ENVIRONMENT, cwd=tmp_path)
    ended = threading.Event()

    def answer() -> None:
        while not ended.wait(0.005):
            made.relay.write_stats({name: {} for name in made.relay.faults()})

    relay = threading.Thread(target=answer)
    relay.start()
    yield made
    ended.set()
    relay.join()
    made.kill(RELAY)


def test_a_link_is_cut_both_ways_and_mended_whoever_is_named_first(cluster: LocalCluster) -> None:
    cuts = LinkCuts(cluster.root, SeededRand(1))
    assert cuts.missing() == ""
    assert cuts.cut("r1", "r2") == "the link between r1 and r2 is cut"
    (fault,) = cluster.relay.faults().values()
    assert (fault["kind"], fault["links"]) == ("cut", [["r1", "r2"], ["r2", "r1"]])
    assert cuts.cut("r2", "r1").endswith("is already cut")
    assert cuts.cut("node-1", "r3") == "the link between node-1 and r3 is cut"
    assert [ends for *ends, _ in cuts.now()] == [["node-1", "r3"], ["r1", "r2"]]
    assert cuts.mend("r2", "r1") == "the link between r2 and r1 is restored"
    assert [fault["links"][0] for fault in cluster.relay.faults().values()] == [["node-1", "r3"]]
    assert "was not cut" in cuts.mend("r2", "r1")


def test_a_cut_link_is_known_to_everybody_and_undone_as_a_partition(cluster: LocalCluster) -> None:
    LinkCuts(cluster.root, SeededRand(1)).cut("r1", "r2")
    assert broken(cluster.root) == ["the link between r1 and r2 is cut"]
    (entry,) = UndoList(cluster.root / "chaos").entries
    (undo,) = entry.injection.undo
    assert (undo.fault, undo.args["token"]) == ("partition", *cluster.relay.faults())


@pytest.mark.parametrize("ends", [("r1", "r1"), ("r1", "r9"), ("node-1", "node-2"), ("r1", "relay"), ("../r1", "r2")])
def test_where_there_is_no_link_nothing_is_cut(cluster: LocalCluster, ends: tuple[str, str]) -> None:
    with pytest.raises(ConfigError, match="there is no link between"):
        LinkCuts(cluster.root, SeededRand(1)).cut(*ends)
    assert cluster.relay.faults() == {}


def test_a_run_that_is_at_work_is_not_disturbed(cluster: LocalCluster) -> None:
    with only_one(cluster.root / "chaos"), pytest.raises(ConfigError, match="another chaos run is using"):
        LinkCuts(cluster.root, SeededRand(1)).cut("r1", "r2")
    assert cluster.relay.faults() == {}


def test_a_cut_that_the_relay_does_not_take_up_is_not_left_on_the_list(cluster: LocalCluster) -> None:
    cluster.kill(RELAY)
    with pytest.raises(Exception, match="the relay does not run"):
        LinkCuts(cluster.root, SeededRand(1)).cut("r1", "r2")
    assert json.loads((cluster.root / "chaos" / "undo.json").read_text())["entries"] == []
