"""Each machine joins with one command, and the cluster serves on when the first machine dies."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.machines import PATIENCE_S, Machines, machines_on, release
from tests.e2e.support import REPOSITORY, WEB, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(600)]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, ("m1", "m2", "m3", "m4"), network=310) as made:
        yield made


def test_three_replicas_and_a_node_join_and_serve_on_when_the_first_machine_dies(machines: Machines) -> None:
    machines.type("m1", "server")
    as_node = next(line for line in machines.wait_said("m1", " --node").splitlines() if line.endswith(" --node"))
    as_replica = machines.replica_command("m1")
    machines.install("m4", release(machines.folder / "earlier"))
    machines.type("m4", *as_node.split()[1:])
    machines.type("m2", *as_replica)
    assert "survives the loss of none" in machines.wait_said("m2", "the replica votes")
    machines.type("m3", *machines.replica_command("m1"))
    assert "survives the loss of 1" in machines.wait_said("m3", "the replica votes")
    assert [one["allows"] for one in json.loads(machines.qd("m3", "token", "list", "-o", "json"))] == [["node"]]
    assert as_replica[-1] not in Path(f"/proc/{machines.command_pid('m2')}/cmdline").read_text()
    machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")
    machines.qd("m1", "apply", "-f", str(WEB))
    machines.qd("m1", "rollout", "status", "deployment/web", "--timeout", "100s")
    service = json.loads(machines.qd("m2", "get", "service", "web", "-o", "json"))
    url = f"http://{service['spec']['clusterIP']}:8080/"

    def answers(name: str) -> int:
        """The number of machines whose pods answer requests from this machine; 0 if a request fails."""
        get = "r.urlopen(sys.argv[1], timeout=5).read().decode()"
        ask = f"import sys, urllib.request as r\nfor _ in range(12): print({get})"
        done = machines.ask(name, "python3", "-c", ask, url)
        pods = {line.partition(" at ")[2].rpartition(".")[0] for line in done.stdout.splitlines() if line}
        return len(pods) if done.returncode == 0 else 0

    wait_until(lambda: answers("m4") > 1, PATIENCE_S)

    # A killed command leaves its processes running. The same command takes them over, and does not join again.
    machines.kill_command("m2")
    machines.type("m2", *as_replica)
    machines.wait_said("m2", "runs: a replica and a node")

    # The node has an earlier release. The upgrade replaces the release within the same process.
    machines.install("m4", REPOSITORY)
    assert "the pods continue to run" in machines.qd("m4", "upgrade", "--dry-run")
    assert machines.qd("m4", "upgrade").startswith("m4 runs ")

    machines.die("m1")
    wait_until(lambda: answers("m4") > 1 and answers("m2") > 1, PATIENCE_S)
    machines.qd("m3", "scale", "deployment/web", "--replicas", "2")

    assert machines.stop("m4") == 0
    assert machines.pids("m4") == []
