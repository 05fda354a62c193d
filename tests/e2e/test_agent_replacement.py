"""With the userspace proxy, a machine refuses no connection to a Service while its agent is replaced.

``QD_EARLIER_RELEASE`` names a folder with the code of another release, from which the machine is upgraded and to which
it returns. By default, that is a copy of this code.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from tests.e2e.machine_network_support import ECHO, Cluster, network_pod
from tests.e2e.machines import PATIENCE_S, Machines, release
from tests.e2e.subnets import subnets
from tests.e2e.support import REPOSITORY, wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(600)]

#: Connects to each ``host:port`` without a pause, and prints the counts after each round.
_LOAD = """
import collections, json, socket, sys, time
counts = collections.Counter()
while True:
    for host, port in (word.split(":") for word in sys.argv[1:]):
        try:
            with socket.create_connection((host, int(port)), 60) as sock:
                counts["answered" if sock.recv(99) else f"closed: {host}"] += 1
        except OSError as error:
            counts[f"{host}: {error}"] += 1
    print(json.dumps(counts), flush=True)
    time.sleep(0.05)
"""


def test_an_upgrade_and_the_way_back_refuse_no_connection(tmp_path: Path) -> None:
    earlier = release(tmp_path / "earlier", Path(os.environ.get("QD_EARLIER_RELEASE", REPOSITORY)))
    with subnets(["m1"], [], network=334) as hosts:
        machines = Machines(tmp_path, hosts)
        cluster = Cluster(machines, hosts)

        def last_round() -> str:
            return machines.ask("m1", *machines.command("m1"), "logs", "load-m1", "--tail", "1").stdout

        try:
            machines.install("m1", earlier)
            cluster.found("--proxy-mode", "userspace")
            wait_until(lambda: "m1" in machines.qd("m1", "get", "nodes"), PATIENCE_S)
            service = cluster.serve(["m1"], "host", sys.executable, "-Ic", ECHO)
            cluster.visit("m1", service["clusterIP"], 80, 1)
            cluster.apply(network_pod("load", "m1", "host", sys.executable, "-Ic", _LOAD, f"{service['clusterIP']}:80"))
            wait_until(lambda: "answered" in last_round(), PATIENCE_S)
            for code in (REPOSITORY, earlier):
                machines.install("m1", code)
                machines.qd("m1", "upgrade")
                before = last_round()
                wait_until(lambda: last_round() != before, PATIENCE_S)  # noqa: B023
                assert list(json.loads(last_round())) == ["answered"], code
        finally:
            machines.clean_up()
