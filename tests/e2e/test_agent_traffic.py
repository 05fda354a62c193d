"""The simulated agents of `make scale` ask for what a real one does, and that does not grow with the cluster's pods."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from chaos.flood.kube import KubeClient, kube_client
from chaos.flood.simulated_agent import credentials_of_node
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.transport.tls import client_context
from tests.e2e.machine_network_support import Cluster, network_pod
from tests.e2e.machines import PATIENCE_S, Machines
from tests.e2e.subnets import subnets
from tests.unit.node.policy.support import app, manifest
from tools.bench.agent_traffic import BusyAgent
from tools.bench.observer import PODS, is_ready

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(900)]

POLICIES = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    rules = [{"level": "Metadata", "userGroups": ["system:nodes"]}]
    policy = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules}
    (tmp_path / "audit.json").write_text(json.dumps(policy))
    with subnets(("m1",), (), network=347) as hosts:
        machines = Machines(tmp_path, hosts)
        try:
            made = Cluster(machines, hosts)
            flags = f"--audit-policy-file={tmp_path}/audit.json", f"--audit-log-path={tmp_path}/audit.log"
            made.found(*(f"--replica-arg={flag}" for flag in flags))
            yield made
        finally:
            machines.clean_up()


def endpoint_of(cluster: Cluster) -> str:
    return MachineSettings.load(cluster.machines.folder / "m1").client


@asynccontextmanager
async def with_twin(cluster: Cluster) -> AsyncIterator[KubeClient]:
    """Run the simulated agent ``twin``, and yield a client of the administrator."""
    pki, endpoint = pki_of(cluster.machines.folder / "m1"), endpoint_of(cluster)
    twin = BusyAgent("twin", [endpoint], credentials_of_node(pki.ca, "twin"))
    running = asyncio.create_task(twin.run())
    async with kube_client([f"https://{endpoint}"], client_context(pki.admin)) as client:
        await until(client, "/api/v1/nodes", lambda nodes: sum(map(is_ready, nodes)) == 2)
        await until(client, "/api/v1/namespaces/default/configmaps", bool)
        yield client
    assert not running.done()
    running.cancel()
    await asyncio.wait([running])


async def until(client: KubeClient, path: str, holds: Callable[[list[Any]], bool]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not holds((await client.get(path))["items"]):  # noqa: ASYNC110
            await asyncio.sleep(0.2)


def requests_of(cluster: Cluster, node: str) -> Counter[tuple[str, str]]:
    events = map(json.loads, (cluster.machines.folder / "audit.log").read_text().splitlines())
    return Counter(
        (event["verb"], event.get("objectRef", {}).get("resource") or event["requestURI"])
        for event in events
        if event["stage"] == "RequestReceived" and event["user"]["username"].endswith(f":{node}")
    )


@pytest.mark.parametrize("has_policy", [False, True], ids=["without policies", "with a policy"])
async def test_a_simulated_agent_causes_the_requests_of_a_real_one(cluster: Cluster, has_policy: bool) -> None:
    async with with_twin(cluster) as client:
        service = {"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}
        await client.request("POST", "/api/v1/namespaces/default/services", service)
        backend = {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
        ingress = {"metadata": {"name": "web"}, "spec": backend}
        await client.request("POST", "/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress)
        if has_policy:
            await client.request("POST", POLICIES, manifest("web", ingress=[{"from": [app("web")]}]))
        await client.create(PODS, (network_pod("web", node, "host", "sleep", "600") for node in ("m1", "twin")))
        await until(client, PODS, lambda pods: all(map(is_ready, pods)))
        await asyncio.sleep(12)
        assert ("-policy" in cluster.hosts.run("m1", "nft", "list", "tables")) == has_policy
        await client.request("DELETE", PODS)
        await until(client, PODS, lambda pods: not pods)
        await asyncio.sleep(2)
    real, simulated = requests_of(cluster, "m1"), requests_of(cluster, "twin")
    assert real == simulated
    assert real["get", "configmaps"] == 1
    assert real["post", "/quarterdeck.internal.v1.Views/Follow"] == 1


def agent_of(cluster: Cluster) -> psutil.Process:
    processes = (psutil.Process(int(pid)) for pid in cluster.machines.pids("m1"))
    return next(one for one in processes if one.cmdline()[1:3] == ["-m", "node"])


def received_bytes(cluster: Cluster, agent: psutil.Process) -> int:
    sockets = cluster.hosts.run("m1", "ss", "-HOtinp", "dst", endpoint_of(cluster)).splitlines()
    return sum(int(re.search(r"bytes_received:(\d+)", one)[1]) for one in sockets if f"pid={agent.pid}," in one)


async def test_ten_times_the_pods_elsewhere_cost_an_agent_no_traffic_and_no_memory(cluster: Cluster) -> None:
    async with with_twin(cluster) as client:
        await client.request("POST", POLICIES, manifest("web", ingress=[{"from": [app("web")]}]))
        await client.request("POST", PODS, network_pod("web", "m1", "host", "sleep", "600"))
        await until(client, PODS, lambda pods: all(map(is_ready, pods)))
        agent, costs = agent_of(cluster), []

        async def run_elsewhere(numbers: range) -> None:
            for number in numbers:
                pod = network_pod(f"job{number}", "elsewhere", "host", "true")
                await client.request("POST", PODS, pod)
                status = {"status": {"phase": "Running", "podIP": f"10.200.{number // 250}.{number % 250 + 1}"}}
                await client.request("PATCH", f"{PODS}/{pod['metadata']['name']}/status", status)

        await client.request("POST", "/api/v1/nodes", {"metadata": {"name": "elsewhere"}})
        for numbers in (range(200), range(200, 2_000)):
            began_s, before = time.monotonic(), received_bytes(cluster, agent)
            await asyncio.gather(asyncio.sleep(15), *(run_elsewhere(numbers[part::8]) for part in range(8)))
            costs.append(
                ((received_bytes(cluster, agent) - before) / (time.monotonic() - began_s), agent.memory_info().rss)
            )
    print(f"bytes a second and bytes of memory, at 200 and 2,000 pods: {costs}")  # noqa: T201
    assert all(many <= 1.5 * few for few, many in zip(*costs, strict=True))
