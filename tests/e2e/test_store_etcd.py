"""The same cluster and the same demo with an external etcd cluster as the store: ``make demo STORE=etcd``."""

from __future__ import annotations

import json

import pytest

from tests.e2e.support import SLACK, WEB, Qd

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.needs("etcd", "etcd-server")]

PORT_BASE = 15400
ACTS = ("leader-kill", "store-leader-kill", "node-kill", "scaling", "noisy-program", "disaster", "autoscaling")


@pytest.mark.long
@pytest.mark.needs("etcdctl", "etcd-client")
def test_nobody_notices_on_an_external_etcd_either(qd: Qd) -> None:
    numbers = ("--port-base", str(PORT_BASE), "--store", "etcd")
    done = qd.run("chaos", "demo", *SLACK, *numbers, "--apply", str(WEB), timeout_s=800.0)
    said = f"{done.stdout}\n{done.stderr}"
    assert done.returncode == 0, said
    assert "Killed the leader of etcd" in " ".join(done.stdout.split())
    history = min((qd.root / "chaos").glob("*/history.jsonl"))
    report = json.loads(history.with_name("report.json").read_text())
    assert [(act["act"], act["verdict"]) for act in report["acts"]] == [(name, "PASS") for name in ACTS]
    for act in report["acts"]:
        assert act["served"]["writes_acknowledged"] > 100
        # Clients cannot know the outcome of writes that a lost etcd leader had received. The verdict counts these
        # writes.
        assert act["act"] == "store-leader-kill" or act["served"]["operations_failed"] == 0
        assert act["served"]["http_requests_failed"] == 0
        assert act["observed"]["pods_restarted"] == act["observed"]["processes_ended"] == 0

    found = qd.status()
    assert [member["version"].startswith("3.") for member in found["store"]] == [True] * 3
    assert [member["leader"] for member in found["store"]].count(True) == 1
    assert found["pods_ready"] == 6
    assert found["leader"] in {"r1", "r2", "r3"}

    assert "verified" in qd.ok("snapshot", "save").stderr
    assert "stopped 9 processes" in qd.ok("local", "down").stderr
    assert qd.processes() == []


@pytest.mark.long
@pytest.mark.parametrize("fault", ["majority-loss", "hang", "full", "compaction", "maintenance", "away-at-start"])
def test_replicas_stay_linearizable_on_etcds_bad_days(qd: Qd, fault: str) -> None:
    qd.ok("local", "up", "--nodes=1", f"--port-base={PORT_BASE}", "--store=etcd", f"--apply={WEB}")
    qd.ok("chaos", "run", f"store-{fault}", *SLACK)


def test_the_store_of_a_cluster_is_not_changed_by_starting_it_otherwise(qd: Qd) -> None:
    up = ("local", "up", "--replicas", "1", "--nodes", "0", "--port-base", str(PORT_BASE + 1000))
    qd.ok(*up, "--store", "etcd")
    qd.ok("local", "down")
    refused = qd.run(*up, "--store", "embedded")
    assert refused.returncode == 2
    assert "--store etcd" in refused.stderr
