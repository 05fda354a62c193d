"""A fleet repairs its network settings, refuses connections to a dead machine, and serves from one survivor."""

from __future__ import annotations

import asyncio
import errno
import json
from contextlib import ExitStack
from ipaddress import IPv4Address

import pytest

from chaos.cluster.machine_cluster import MachineCluster
from chaos.run.machines import start_machines
from chaos.workload.application import SERVICE_PORT, application
from chaos.workload.fleet import fleet_objects
from chaos.workload.fresh import fetch
from controlplane.qd.local_cluster.containerd_image import IMAGE
from node.dns.dns_server import address_for
from tests.e2e.machine_network_support import running_containerd
from tests.e2e.support import wait_until

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(900)]

PATIENCE_S = 120
ROWS_PORT = 8001
POLICY = {
    "apiVersion": "networking.k8s.io/v1",
    "kind": "NetworkPolicy",
    "metadata": {"name": "closed"},
    "spec": {"podSelector": {"matchLabels": {"app": "chaos-client"}}, "policyTypes": ["Ingress"]},
}


@pytest.fixture
def empty_fleet(tmp_path):
    made = MachineCluster(tmp_path, 3)
    try:
        made.build()
        yield made
    finally:
        made.remove()


@pytest.fixture(params=["process", "cri"])
def containerds(request, empty_fleet):
    with ExitStack() as stack:
        names = empty_fleet.names if request.param == "cri" else ()
        yield {name: stack.enter_context(running_containerd(empty_fleet.machines, name)) for name in names}


@pytest.fixture
def fleet(empty_fleet, containerds):
    made, objects = empty_fleet, [POLICY, *application(6), *fleet_objects()]
    if containerds:
        made.machines.found("m1", *containerds["m1"].options)
        for name in ("m2", "m3"):
            made.machines.join(name, "m1", *containerds[name].options)
        made.machines.qd("m1", "address", "api", made.address)
        use_busybox(objects)
    else:
        asyncio.run(start_machines(made, print))
    made.apply(objects)
    wait_until(lambda: serves(made, 80, SERVICE_PORT, ROWS_PORT) and "-policy" in settings_of(made), PATIENCE_S)
    made.machines.qd("m1", "rollout", "status", "deployment/web")
    return made


def use_busybox(objects):
    """Replace the programs of the host, which containerd cannot run."""
    script = f"cd /tmp; echo ok > index.html; httpd -p {ROWS_PORT}; exec httpd -f -p 8080"
    for spec in (one["spec"]["template"]["spec"] for one in objects if "template" in one.get("spec", ())):
        spec["terminationGracePeriodSeconds"] = 1
        spec["containers"][0].update(image=IMAGE, command=["sh", "-c", script])


def serves(fleet, *ports):
    return all(asyncio.run(fetch(fleet.address, port, timeout_s=2)) is None for port in ports * 6)


def settings_of(fleet):
    shown = "nft list tables | grep -v address | sort; ip -4 route show table all root 240.0.0.0/4"
    shown += "; cat /proc/sys/net/ipv4/ip_forward"
    return fleet.machines.run("m1", "sh", "-c", shown)


def is_refused(fleet, address):
    with fleet.socket_in_pod("m1") as sock:
        sock.settimeout(0.5)
        return sock.connect_ex((address, 8080)) == errno.ECONNREFUSED


@pytest.mark.needs("dig", "bind9-dnsutils")
def test_a_fleet_survives_a_reload_of_the_network_and_a_power_cut_from_which_one_machine_returns(fleet, containerds):
    def boot(name):
        if containerds:
            containerds[name].start()
        machines.plug_in(name)

    machines, before = fleet.machines, settings_of(fleet)
    for damage in (
        "nft flush ruleset",
        "ip route flush table all proto 113; ip route flush table all proto boot",
        "echo 0 > /proc/sys/net/ipv4/ip_forward",
    ):
        machines.run("m1", "sh", "-c", damage)
        wait_until(lambda: settings_of(fleet) == before, 15)  # the regular repair needs 30 s

    pods = json.loads(machines.qd("m1", "get", "pods", "-l", "app=web", "-o", "json"))["items"]
    on_m3 = next(pod["status"]["podIP"] for pod in pods if pod["spec"]["nodeName"] == "m3")
    if containerds:  # socket_in_pod finds only pods of the default runtime
        machines.pull_plug("m3")
    else:
        assert not is_refused(fleet, on_m3)
        machines.pull_plug("m3")
        wait_until(lambda: is_refused(fleet, on_m3), PATIENCE_S)

    machines.pull_plug("m1", "m2")
    boot("m1")
    wait_until(lambda: serves(fleet, 80, SERVICE_PORT), PATIENCE_S)
    assert "-policy" in settings_of(fleet)
    resolver = machines.hosts.address("m1") if containerds else address_for(fleet.node_dir("m1"))
    assert IPv4Address(machines.run("m1", "dig", "+short", f"@{resolver}", "web.default.svc.cluster.local").strip())
    assert not serves(fleet, ROWS_PORT), "a pod with a claim waits for the majority"

    boot("m2")
    wait_until(lambda: serves(fleet, 80, SERVICE_PORT, ROWS_PORT), PATIENCE_S)
