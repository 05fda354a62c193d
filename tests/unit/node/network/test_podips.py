"""Pod addresses: each pod has its own, recently used ones are not reused, and the next agent remembers them."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from node.network.address_use import describe_user
from node.network.podips import NoAddressError, PodIPs
from node.runtime import procs


def test_each_pod_has_its_own_and_keeps_it(tmp_path: Path) -> None:
    ips = PodIPs(tmp_path / "ips.json")
    ips.set_cidr("127.130.1.0/24")
    assert ips.allocate("a") == "127.130.1.2"
    assert ips.allocate("b") == "127.130.1.3"
    assert ips.allocate("a") == "127.130.1.2"


def test_a_freed_address_is_the_last_to_come_back_also_after_a_restart(tmp_path: Path) -> None:
    ips = PodIPs(tmp_path / "ips.json")
    ips.set_cidr("127.130.1.0/29")  # hosts .2 to .6
    assert ips.allocate("a") == "127.130.1.2"
    ips.release("a")
    again = PodIPs(tmp_path / "ips.json")
    assert [again.allocate(uid) for uid in "bcde"] == [f"127.130.1.{n}" for n in (3, 4, 5, 6)]
    assert again.allocate("f") == "127.130.1.2"
    with pytest.raises(NoAddressError, match="all 5 addresses"):
        again.allocate("g")


def test_an_adopted_address_is_not_given_twice(tmp_path: Path) -> None:
    ips = PodIPs(tmp_path / "ips.json")
    ips.set_cidr("127.130.1.0/24")
    ips.hold("old", "127.130.1.2")
    assert ips.allocate("new") == "127.130.1.3"


def test_without_a_range_there_is_no_address(tmp_path: Path) -> None:
    with pytest.raises(NoAddressError, match="no pod range"):
        PodIPs(tmp_path / "ips.json").allocate("a")


def test_the_address_of_a_pod_that_outlived_its_agent_is_not_given(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression: the next cluster's probes reached the old pods, and its own pods crashed with "address already in
    use"."""
    serve = "import socket; s = socket.create_server(('127.253.7.2', 0)); print(flush=True); s.accept()"
    left = subprocess.Popen(
        [sys.executable, "-ISc", serve], stdout=subprocess.PIPE, env={procs.MARKER: "old"}, start_new_session=True
    )
    assert left.stdout is not None
    with left:
        try:
            left.stdout.readline()
            ips = PodIPs(tmp_path / "ips.json")
            ips.set_cidr("127.253.7.0/29")
            assert ips.allocate("a") == "127.253.7.3"
            ips.set_cidr("127.253.7.0/30")  # the range has one address
            with pytest.raises(NoAddressError, match=f"127.253.7.2 is used by process {left.pid} "):
                ips.allocate("b")
            command = re.search(r"To stop it, run: kill -- -(\d+)", caplog.text)
            assert command is not None
            os.killpg(int(command[1]), signal.SIGTERM)
            assert left.wait() == -signal.SIGTERM
            assert ips.allocate("b") == "127.253.7.2"
        finally:
            left.kill()  # otherwise a failure would wait for the process forever


def test_the_connections_of_a_busy_machine_are_not_read(tmp_path: Path) -> None:
    """Regression: agents read all connections for each new pod. They sent no heartbeats meanwhile, and their pods lost
    their traffic."""
    (tmp_path / "net").mkdir()
    line = "0: {}:1F90 00000000:0000 {} 00000000:00000000 00:00000000 00000000 0 0 {} 1\n".format
    table = ["sl local_address\n", line("0207FD7F", "0A", 77), line("0307FD7F", "06", 0), line("0407FD7F", "0A", 78)]
    (tmp_path / "net" / "tcp").write_text("".join(table))
    assert "127.253.7.2 is used by a process" in describe_user("127.253.7.2", tmp_path)
    assert describe_user("127.253.7.4", tmp_path) == ""  # the kernel lists no listener after a connection
