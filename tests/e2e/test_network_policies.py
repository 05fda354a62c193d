"""Agents enforce NetworkPolicies for containers and processes, on one machine and across machines."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.qd.local_cluster.containerd_image import IMAGE
from tests.e2e.machine_network_support import ECHO, Cluster, network_pod, running_containerd
from tests.e2e.machines import PATIENCE_S, Machines
from tests.e2e.subnets import subnets
from tests.e2e.support import wait_until
from tests.unit.node.policy.support import app, manifest

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(1200)]

#: Prints for each round whether the Service and the pod's address answer.
_KNOCK = """
while sleep 1; do
  echo $(for to in 'echo 80' '{} 8080'; do nc -w 2 $to -e true 2> /dev/null; echo $?; done)
done
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with subnets(("m1",), ("m2",), network=336) as hosts:
        machines = Machines(tmp_path, hosts)
        try:
            yield Cluster(machines, hosts)
        finally:
            machines.clean_up()


def test_only_the_selected_containers_reach_an_isolated_one(cluster: Cluster) -> None:
    machines = cluster.machines

    def expect(**allowed: bool) -> None:
        for name, passes in allowed.items():
            for node in ("m1", "m2"):
                logs = *machines.command("m1"), "logs", f"{name}-{node}", "--tail", "1"
                wanted = "0 0" if passes else "1 1"
                wait_until(lambda: machines.ask("m1", *logs).stdout.strip() == wanted, PATIENCE_S)  # noqa: B023

    with running_containerd(cluster.machines, "m1") as first, running_containerd(cluster.machines, "m2") as second:
        cluster.found(*first.options)
        cluster.join("m2", "--node", *second.options)
        cluster.serve(("m2",), IMAGE, "nc", "-ll", "-p", "8080", "-e", "true")
        wait_until(lambda: cluster.get("pod", "echo-m2")["status"].get("podIP"), PATIENCE_S)
        knock = _KNOCK.format(cluster.get("pod", "echo-m2")["status"]["podIP"])
        cluster.apply(
            *(network_pod(name, node, IMAGE, "sh", "-c", knock) for name in ("web", "job") for node in ("m1", "m2"))
        )
        expect(web=True, job=True)

        cluster.apply(manifest("echo", ingress=[{"from": [app("web")], "ports": [{"port": 8080}]}]))
        expect(job=False, web=True)
        cluster.apply(manifest("web", policyTypes=["Egress"]))
        expect(web=False)

        cluster.apply(*(manifest(name, **app("absent")) for name in ("echo", "web")))
        expect(web=True, job=True)
        assert "-policy" not in cluster.hosts.run("m2", "nft", "list", "tables")


def test_policies_are_right_for_processes_behind_dockers_firewall(cluster: Cluster) -> None:
    """Regression: pods sent from their machine's address. So the allowed pod of another machine was blocked, and a
    stranger on the same machine got in."""
    machines, hosts = cluster.machines, cluster.hosts

    def expect(**allowed: bool) -> None:
        for name, passes in allowed.items():
            for node in ("m1", "m2"):
                logs = *machines.command("m1"), "logs", f"{name}-{node}", "--tail", "1"
                wanted = "0 0" if passes else "1 1"
                wait_until(lambda: machines.ask("m1", *logs).stdout.strip() == wanted, PATIENCE_S)  # noqa: B023

    for name in hosts.names:
        hosts.run(name, "iptables", "-P", "FORWARD", "DROP")
    cluster.found()
    cluster.join("m2", "--node")
    service = cluster.serve(("m2",), "host", sys.executable, "-Ic", ECHO)
    cluster.visit("m1", hosts.address("m2"), service["ports"][0]["nodePort"], 1)
    cluster.visit("m2", hosts.address("m1"), service["ports"][0]["nodePort"], 1)
    knock = _KNOCK.format(cluster.get("pod", "echo-m2")["status"]["podIP"]).replace("nc ", "busybox nc ")
    cluster.apply(
        *(network_pod(name, node, "host", "sh", "-c", knock) for name in ("web", "job") for node in ("m1", "m2"))
    )
    expect(web=True, job=True)

    cluster.apply(manifest("echo", ingress=[{"from": [app("web")], "ports": [{"port": 8080}]}]))
    expect(job=False, web=True)
    cluster.apply(manifest("web", policyTypes=["Egress"]))
    expect(web=False)
    assert "NetworkPolicyNotEnforced" not in machines.qd("m1", "get", "events")
    assert [cluster.problem(name) for name in hosts.names] == ["", ""]
