"""A test machine falls silent without its link or its power, and returns with its disk."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.qd.machine.settings import PORT
from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import WEB, wait_until

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(600)]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, ("m1", "m2"), network=314) as made:
        yield made


def connect(machines: Machines, name: str, timeout_s: float = 1.0) -> socket.socket:
    return socket.create_connection((machines.hosts.address(name), PORT + 1), timeout_s)


@pytest.mark.parametrize("carrier", [True, False])
def test_a_link_that_is_down_drops_even_arp(machines: Machines, carrier: bool) -> None:
    machines.link_down("m1", carrier=carrier)
    with pytest.raises(TimeoutError):
        connect(machines, "m1")
    assert machines.run("m1", "ip", "neighbour") == ""
    machines.link_up("m1")
    with pytest.raises(ConnectionRefusedError):
        connect(machines, "m1", PATIENCE_S)


def test_the_client_outside_reaches_both_sides_of_a_partition(machines: Machines) -> None:
    machines.partition("m1")
    for name in ("m1", "m2"):
        with pytest.raises(ConnectionRefusedError):
            connect(machines, name, PATIENCE_S)
    machines.ask("m2", "timeout", "1", "bash", "-c", f": < /dev/tcp/{machines.hosts.address('m1')}/{PORT}")
    assert machines.dropped("m1") > 0


def test_an_unplugged_machine_says_nothing_and_returns_with_its_disk_and_a_new_boot_id(machines: Machines) -> None:
    def reported_boot_id() -> str:
        done = machines.ask("m1", *machines.command("m1"), "get", "node", "m1", "-o", "json")
        return str(json.loads(done.stdout)["status"]["nodeInfo"]["bootID"]) if done.returncode == 0 else ""

    machines.add_disk("m1", 1024)
    machines.form_cluster(["m1"])
    machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")
    machines.qd("m1", "apply", "-f", str(WEB))
    machines.qd("m1", "rollout", "status", "deployment/web", "--timeout", "100s")
    before = reported_boot_id()
    with connect(machines, "m1") as kept:
        machines.pull_plug("m1")
        with pytest.raises(TimeoutError):
            kept.recv(1)
    with pytest.raises(TimeoutError):
        connect(machines, "m1")
    assert (machines.pids("m1"), machines.run("m1", "nft", "list", "ruleset")) == ([], "")

    machines.plug_in("m1")
    assert machines.boot_id("m1") != before
    wait_until(lambda: reported_boot_id() == machines.boot_id("m1"), PATIENCE_S)
    machines.qd("m1", "rollout", "status", "deployment/web", "--timeout", "100s")
