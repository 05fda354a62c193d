"""Real machines pass an address on, with the frames, the kernel and the thread of the product."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.network.serving import ServingReport, report_path
from controlplane.qd.local_cluster.faults.hosts import Hosts
from controlplane.qd.machine.movable.election import Fitness
from controlplane.qd.machine.movable.frames import _decode
from controlplane.qd.machine.movable.keeper import Standing, fitness_of
from tests.e2e.support import wait_until

PATIENCE_S = 60.0
#: Keeps an address until its input ends. After the line "upgrade", it ends as if the command were replaced.
KEEPER = """
import os, socket, sys
from pathlib import Path
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.kube.movable_addresses import MovableAddresses
from controlplane.qd.machine.movable.keeper import AddressKeeper, Standing
keeper = AddressKeeper(Path(sys.argv[1]), "name", clock=SystemClock(), rand=SystemRand())
keeper.update(Standing(MovableAddresses((sys.argv[2],), 7410), (sys.argv[3] + ":7410",)))
replica = socket.create_server((sys.argv[3], 7410))
keeper.start()
print("started", flush=True)
if sys.stdin.read() == "upgrade":
    with keeper.left_to_next_command():
        os._exit(0)
keeper.stop()
"""


class Keepers:
    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self.hosts, self.folder, self.address = hosts, folder, hosts.free_address()
        self.running: dict[str, subprocess.Popen[str]] = {}

    def start(self, name: str) -> None:
        words = [sys.executable, "-c", KEEPER, str(self.folder / name), self.address, self.hosts.address(name)]
        pipe = subprocess.PIPE
        self.running[name] = subprocess.Popen([*self.hosts.enter(name), *words], stdin=pipe, stdout=pipe, text=True)
        assert self.running[name].stdout.readline() == "started\n"

    def end(self, name: str, line: str = "") -> None:
        self.running.pop(name).communicate(line, PATIENCE_S)

    def wait_held_by(self, *names: str) -> None:
        wait_until(lambda: self.hosts.holders(self.address) == list(names), PATIENCE_S)

    def ask(self, name: str, *words: str) -> str:
        return subprocess.run([*self.hosts.enter(name), *words], capture_output=True, text=True, check=True).stdout


@pytest.fixture
def keepers(tmp_path: Path) -> Iterator[Keepers]:
    with Hosts(["a", "b"], network=62) as hosts:
        made = Keepers(hosts, tmp_path)
        yield made
        for name in list(made.running):
            made.end(name)


@pytest.mark.hosts
@pytest.mark.slow
def test_an_address_outlasts_an_upgrade_follows_the_agents_report_and_leaves_nothing_behind(keepers: Keepers) -> None:
    keepers.start("a")
    keepers.wait_held_by("a")
    keepers.end("a", "upgrade")
    (link,) = (one for one in json.loads(keepers.ask("a", "ip", "-j", "-4", "address")) if one["ifname"] == "eth0")
    assert [one["valid_life_time"] > 30 for one in link["addr_info"] if one["local"] == keepers.address] == [True]
    assert f"dnat to {keepers.hosts.address('a')}:7410" in keepers.ask("a", "nft", "list", "ruleset")
    keepers.start("a")
    keepers.start("b")

    (keepers.folder / "b" / "node").mkdir(parents=True)
    ServingReport(served=(keepers.address,)).save(report_path(keepers.folder / "b" / "node"))
    keepers.wait_held_by("b")
    keepers.end("b")
    keepers.wait_held_by("a")
    keepers.end("a")
    assert keepers.hosts.holders(keepers.address) == []
    assert [keepers.ask(name, "nft", "list", "ruleset") for name in "ab"] == ["", ""]


@pytest.mark.hosts
@pytest.mark.slow
def test_an_address_moves_before_it_expires_if_its_silent_holder_refuses_connections(keepers: Keepers) -> None:
    """Regression: after all processes of the holder were killed, its kernel kept the clients for six seconds."""
    keepers.start("a")
    keepers.wait_held_by("a")
    keepers.start("b")
    time.sleep(2.0)  # b must hear an advert
    keepers.end("a", "upgrade")  # the address stays for a minute
    keepers.wait_held_by("a", "b")


def test_a_node_that_serves_the_applications_beats_a_voter_even_if_it_is_isolated_and_cordoned() -> None:
    report = ServingReport(is_cordoned=True, is_isolated=True, served=("10.0.0.100",))
    voter = fitness_of("10.0.0.100", Standing(reaches_api=True), None)
    assert fitness_of("10.0.0.100", Standing(), report) > voter > Fitness.LEAVING


@pytest.mark.parametrize("rest", [b"", b"xx\x01\x01" + bytes(80), b"qd\x01\x09" + bytes(80), b"qd\x01\x04\x05\x02\x00"])
def test_a_foreign_or_damaged_frame_is_ignored(rest: bytes) -> None:
    assert _decode(bytes(4) + rest, b"sender") is None
