"""``qd timeline`` after the faults and the maintenance of a real cluster."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import WEB, Qd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

MAINTENANCE = {
    "apiVersion": "v1", "kind": "Event", "metadata": {"name": "rotation", "namespace": "kube-system"},
    "involvedObject": {"kind": "Namespace", "name": "kube-system", "namespace": "kube-system"},
    "reason": "Maintenance", "message": "alice began a rotation",
}  # fmt: skip


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    yield made
    made.clean_up()


def wait_shown(read: Callable[[], str], *texts: str) -> None:
    wait_until(lambda: all(map(read().__contains__, texts)), PATIENCE_S)


def test_the_timeline_outlives_restores_and_needs_no_replica(qd: Qd) -> None:
    def read() -> str:
        return qd.run("timeline").stdout  # it exits with 1 while a replica is down

    qd.ok("local", "up", "--nodes", "1", "--port-base", "26300", "--apply", str(WEB))
    qd.ok("rollout", "status", "deployment/web")
    qd.ok("snapshot", "save", "old.qdsnap")
    (qd.folder / "event.json").write_text(json.dumps(MAINTENANCE))
    qd.ok("apply", "-f", "event.json")
    killed = qd.kill_leader()
    qd.ok("local", "kill", "node-1")
    texts = ["alice began", f"replica {killed} was lost", "node node-1 was lost", "default/web had no ready pod"]
    wait_shown(read, *texts)

    qd.ok("local", "start", killed)
    qd.ok("delete", "node", "node-1")
    qd.ok("snapshot", "restore", "old.qdsnap", "--yes")
    texts += ["user admin deleted Node node-1", "user admin restored a snapshot", f"{killed} started after a crash"]
    wait_shown(read, *texts)
    qd.run("doctor", "--bundle", "report.tar.gz")
    with tarfile.open(qd.folder / "report.tar.gz") as bundle:
        assert b"alice began" in bundle.extractfile("quarterdeck-bundle/timeline.txt").read()
        assert b"Started container" in bundle.extractfile("quarterdeck-bundle/events.txt").read()

    for name in ("r1", "r2", "r3"):
        qd.ok("local", "kill", name)
    from_files = qd.run("timeline", "-o", "json")
    assert (from_files.returncode, "entries may be missing" in from_files.stderr) == (1, True)
    assert MAINTENANCE["message"] in [one["text"] for one in json.loads(from_files.stdout)]
    qd.ok("snapshot", "restore", "old.qdsnap", "--yes")
    wait_shown(read, *texts, "restored the local cluster")


@pytest.mark.hosts
def test_a_pulled_plug_shows_as_an_election_a_lost_machine_and_a_moved_address(tmp_path: Path) -> None:
    with machines_on(tmp_path, ("m1", "m2", "m3"), network=391) as machines:

        def read_on_m2() -> str:
            return machines.ask("m2", *machines.command("m2"), "timeline").stdout

        machines.found("m1")
        machines.qd("m1", "address", "api", machines.hosts.free_address(100))
        wait_shown(lambda: machines.qd("m1", "timeline"), "moved to m1")
        for name in ("m2", "m3"):
            machines.join(name, "m1")
        wait_until(lambda: machines.qd("m1", "get", "nodes").count(" Ready") == 3, PATIENCE_S)
        machines.qd("m1", "leader", "move", "m1")
        machines.pull_plug("m1")
        texts = ("m1 stopped answering", "node m1 was lost", "replica m1 was lost", "moved from m1", "added a replica")
        wait_shown(read_on_m2, *texts)
        machines.plug_in("m1")
        wait_shown(read_on_m2, "node m1 returned", "m1 started after a crash or a power cut")
