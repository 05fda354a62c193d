"""A replica on an etcd with TLS and the user of the manual, as a client of Kubernetes' API sees it."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess

import pytest

from tests.e2e.support import PATIENCE_S, wait_until
from tests.integration.guarded_etcd import guarded_etcd
from tests.integration.replica_on_etcd import Replica
from tests.ports import free_port

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.needs("etcd", "etcd-server"),
    pytest.mark.needs("etcdctl", "etcd-client"),
]


@pytest.fixture
def etcd(tmp_path):
    with guarded_etcd(tmp_path, f"--quota-backend-bytes={8 << 20}") as made:
        # A snapshot of the built-in store has such a key, without a lease. It once prevented every election.
        made.etcdctl("put", "/quarterdeck/leader", "r9 7")
        yield made


@pytest.fixture
def replica(etcd):
    made = Replica(etcd)
    try:
        made.create("first")
        yield made
        wait_until(lambda: made.status().ready, PATIENCE_S)
    finally:
        made.stop()


@pytest.mark.parametrize(
    "meanwhile", ["runs", *(pytest.param(one, marks=pytest.mark.long) for one in ("is down", "is overtaken"))]
)
def test_clients_must_list_again_and_the_settings_stay_after_etcd_was_restored(etcd, replica, meanwhile):
    etcd.kill()
    shutil.copytree(etcd.data, etcd.folder / "older")
    replica.wait_said("waits for etcd")
    etcd.start()
    lost = [replica.create(f"lost-{number}") for number in range(20)]
    etcd.etcdctl("put", "/quarterdeck/token-algorithm", "RS256")
    replica.create("lost-too")  # so the replica has seen the setting
    if meanwhile == "is down":
        replica.stop()
    elif meanwhile == "is overtaken":
        replica.process.send_signal(signal.SIGSTOP)
    etcd.kill()
    etcd.data = etcd.folder / "older"
    etcd.start()
    if meanwhile == "is down":
        replica.start()
    elif meanwhile == "is overtaken":
        while json.loads(etcd.etcdctl("put", "/other", "x", "-w=json"))["header"]["revision"] < lost[-1] + 50:
            pass
        replica.process.send_signal(signal.SIGCONT)
    assert replica.create("afterwards") > lost[-1]
    assert [replica.ask("GET", f"/{name}?resourceVersion=0")[0] for name in ("first", "lost-0")] == [200, 404]
    assert "RS256" in etcd.etcdctl("get", "/quarterdeck/token-algorithm"), "the installation stays"
    for version in (lost[0], lost[-1]):
        _, answer = replica.ask("GET", f"?watch=1&resourceVersion={version}")
        assert answer.get("object", answer)["code"] == 410
        assert answer.get("object", answer)["details"]["causes"][0]["reason"] == "Restored"


@pytest.mark.long
def test_a_replica_does_not_found_a_new_cluster_in_an_emptied_etcd(etcd, replica):
    etcd.kill()
    data, etcd.data = etcd.data, etcd.folder / "empty"
    etcd.start()
    replica.wait_said("none of the cluster's objects")
    assert not etcd.etcdctl("get", "--prefix", "/")
    etcd.kill()
    etcd.data = data
    etcd.start()
    replica.create("afterwards")


@pytest.mark.long
def test_a_full_etcd_serves_reads_and_deletions_also_after_a_restart(etcd, replica):
    def fill():
        code, _ = replica.ask(
            "PUT", "/first", {"metadata": {"name": "first"}, "data": {"a": f"{free_port()}" * 100_000}}
        )
        return code != 200

    replica.create("second")
    wait_until(fill, PATIENCE_S)
    replica.stop()
    replica.start()
    replica.wait_said("etcd is full")
    assert replica.ask("GET", "/first")[0] == replica.ask("GET")[0] == 200
    assert "space" in replica.ask("POST", body={"metadata": {"name": "more"}})[1]["message"]
    if not replica.status().store_members[0].version.startswith("3.4."):  # which refuses every transaction
        assert replica.ask("DELETE", "/second")[0] == 200
    etcd.etcdctl("compact", "--physical", str(json.loads(etcd.etcdctl("get", "x", "-w=json"))["header"]["revision"]))
    etcd.etcdctl("defrag")
    assert replica.ask("DELETE", "/first")[0] == 200
    etcd.etcdctl("alarm", "disarm")
    replica.create("more")


@pytest.mark.long
def test_a_replica_waits_while_etcd_hangs_is_away_or_refuses_its_user(etcd, replica):
    etcd.process.send_signal(signal.SIGSTOP)
    replica.wait_said("waits for etcd")
    assert replica.ask("GET", "/first")[0] == 503
    etcd.process.send_signal(signal.SIGCONT)
    replica.create("after-the-hang")
    etcd.etcdctl("user", "revoke-role", "control", "control")
    assert replica.ask("GET", "/first")[0] == 503
    etcd.kill()
    replica.stop()
    replica.start()
    replica.wait_said("cannot connect")
    etcd.start()
    replica.wait_said("permission denied")
    etcd.etcdctl("user", "grant-role", "control", "control")
    replica.create("afterwards")


@pytest.mark.long
def test_a_replica_follows_etcd_to_a_member_at_a_new_address(etcd, replica):
    endpoint, peer = f"127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    old = json.loads(etcd.etcdctl("member", "list", "-w=json"))["members"][0]["ID"]
    etcd.etcdctl("member", "add", "new", f"--peer-urls={peer}", "-w=json")
    flags = (f"--initial-cluster=solo={etcd.peer},new={peer}", "--initial-cluster-state=existing")
    first, etcd.process = (
        etcd.process,
        subprocess.Popen([*etcd.command("new", etcd.folder / "new", endpoint, peer), *flags]),
    )
    try:
        wait_until(lambda: len(replica.status().store_members) == 2, PATIENCE_S)
        etcd.endpoint = endpoint
        wait_until(lambda: etcd.succeeds("member", "remove", f"{old:x}") or first.poll() is not None, PATIENCE_S)
    finally:
        first.kill()
        first.wait()
    replica.create("afterwards")
    wait_until(lambda: [one.endpoint for one in replica.status().store_members] == [endpoint], PATIENCE_S)
