"""The plans of the faults of overload, and their refusals."""

from __future__ import annotations

import pytest

from chaos.cluster.undo import FaultError, ImpossibleError
from chaos.faults import REGISTRY
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from tests.unit.chaos.faults.rig import cluster


def planned(test_cluster, fault, targets=(), **params):
    return REGISTRY[fault].plan(test_cluster, targets, params, SeededRand(1))


@pytest.mark.parametrize(
    ("fault", "params", "says"),
    [
        ("flood", {"clients": 10_001}, "clients is 10001: must be a whole number from 1 to 10000"),
        ("flood", {"requests": "dns"}, "requests is 'dns': must be one of list, "),
        ("crowd", {"off": "agents"}, "did you mean 'of'"),
        ("tenant", {"pods": 20_001}, "must be a whole number from 0 to 20000"),
        ("disconnect", {"percent": 0}, "must be a whole number from 1 to 100"),
    ],
)
def test_sizes_and_names_are_checked(tmp_path, fault, params, says):
    with pytest.raises(ConfigError, match=says):
        planned(cluster(tmp_path)[0], fault, **params)


@pytest.mark.parametrize(("fault", "needs"), [("flood", "tenant"), ("crowd", "tenant"), ("disconnect", "crowd")])
async def test_a_missing_preparation_is_named(tmp_path, fault, needs):
    test_cluster, _ = cluster(tmp_path)
    with pytest.raises(FaultError, match=f"put the action {needs} before it"):
        await REGISTRY[fault].inject(test_cluster, planned(test_cluster, fault))


async def test_proof_fails_and_undo_succeeds_if_the_generator_has_ended(tmp_path):
    test_cluster, _ = cluster(tmp_path)
    flood = planned(test_cluster, "flood")
    with pytest.raises(FaultError, match="has ended"):
        await REGISTRY["flood"].proof(test_cluster, flood)
    await REGISTRY["flood"].undo(test_cluster, flood.undo[0])


def test_disconnect_takes_its_share_of_the_active_crowd(tmp_path):
    test_cluster, _ = cluster(tmp_path)
    crowd = planned(test_cluster, "crowd", of="agents", clients=1000)
    test_cluster.undo.add("test", crowd)
    assert planned(test_cluster, "disconnect", percent=60).args["away"] == {crowd.args["generator"]: 600}


async def test_a_slow_disk_takes_no_replica_out_of_service(tmp_path):
    test_cluster, local = cluster(tmp_path)
    delay = planned(test_cluster, "disk-delay", ["r1", "r2"], ms=200)
    assert not delay.quorum_lost
    assert "down" not in delay.args
    await REGISTRY["disk-delay"].inject(test_cluster, delay)
    assert local.calls == [f"arm {name} wal.sync.before=delay:200" for name in ("r1", "r2")]


def test_more_clients_than_open_files_are_impossible(tmp_path, monkeypatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (1024, 4096))
    with pytest.raises(ImpossibleError, match="5000 clients need more than the 4096 open files"):
        planned(cluster(tmp_path)[0], "crowd", clients=5000)
