"""The agent serves the kubelet's metrics over HTTPS on its gRPC port, to callers that may get ``nodes/metrics``."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import grpc
import pytest
from aiohttp import web

from controlplane.api.nodes import agents
from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.security.identity import ADMINS, USERS, Identity, member, node, user
from controlplane.base.security.pki import read_certificate
from controlplane.client import reviews
from controlplane.local.ports import free_port
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, PodStatus
from controlplane.pb.quarterdeck.v1.api_pb2 import UsageRequest
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentStub
from controlplane.replica.backend import certificate_behind
from controlplane.rest.routing import KubernetesApi
from controlplane.transport.channel import ChannelOptions, new_channel
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.tls import Reloader, caller_of, client_context
from node.kubelet.usage import UsageMeter
from node.layout import Layout
from node.serving import https
from node.serving.resource_metrics import ContainerTotals, MachineTotals, resource_metrics
from node.serving.server import AgentServer
from node.serving.usage_paths import UsagePaths
from node.stats.collector import NodeStats
from tests.unit.api.access.access_support import ALICE, Gate, binding

READ_METRICS = {"verbs": ["get"], "apiGroups": [""], "resources": ["nodes/metrics"]}
PATIENT = ChannelOptions(connect_ms=600_000, keepalive_timeout_ms=600_000)


class Rig:
    """A replica that enforces roles, and the agent of node n1. Both use TLS."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.gate = Gate(folder)
        self.clock = ManualClock()
        self.stack = stack
        self.layout = Layout(folder)
        self.port = 0
        self.workers: dict[str, Any] = {}
        self.pod_logs = folder / "pod-logs"

    def tls(self, who: Identity) -> Reloader:
        return Reloader(self.gate.pki.files(who))

    async def start_replica(self, routes: Any = None) -> str:
        api = self.gate.cluster.api
        rest = KubernetesApi(self.gate.service, api.served_kinds, certificate_behind, SystemClock(), access=api.access)
        tls = self.tls(member("r1")).server("http/1.1")
        server = ObservabilityServer("127.0.0.1:0", {}, routes=routes or rest.routes(), tls=tls)
        await server.start()
        self.stack.push_async_callback(server.stop)
        return f"127.0.0.1:{server.port}"

    async def start_agent(self, *replicas: str, kubelet_listen: str = "") -> None:
        pods, runtime = SimpleNamespace(workers=self.workers), SimpleNamespace(list_containers=list)
        stats = NodeStats("n1", self.layout, pods, runtime, UsageMeter(pods, runtime, self.clock), self.clock)
        paths = UsagePaths(stats, self.clock)
        self.stack.push_async_callback(paths.stop)
        agent = AgentServer(
            pods,
            runtime,
            self.clock,
            self.tls(node("n1")),
            replicas=replicas,
            usage_paths=paths,
            pod_logs=self.pod_logs,
        )
        await agent.start("127.0.0.1:0")
        self.stack.push_async_callback(agent.stop)
        await agent.open_kubelet_port(kubelet_listen)
        self.port = agent.port

    async def get(self, who: Identity | None = None, token: str = "", path: str = "/metrics/resource") -> Any:
        """Return the status and the text of a response."""
        files = self.gate.pki.files(who or ALICE)
        context = client_context(files) if who else ssl.create_default_context(cafile=files.ca)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        async with (
            aiohttp.ClientSession() as http,
            http.get(f"https://127.0.0.1:{self.port}{path}", ssl=context, headers=headers) as answer,
        ):
            return answer.status, await answer.text()


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    monkeypatch.setattr(reviews, "_ATTEMPT_S", 600.0)
    async with AsyncExitStack() as stack:
        rig = Rig(tmp_path, stack)
        await rig.gate.cluster.start()
        yield rig


async def refuse(_request: web.Request) -> web.Response:
    """Answer a review as a replica of an earlier release does."""
    return web.Response(status=403)


async def test_a_service_account_needs_the_permission(rig: Rig) -> None:
    await rig.start_agent(await rig.start_replica())
    meta = {"name": "scraper", "namespace": "default"}
    await rig.gate.write({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": meta})
    token, _ = await rig.gate.cluster.api.access.tokens.issue("default", "scraper", {})
    assert (await rig.get(token=token))[0] == 403
    await rig.gate.let(READ_METRICS)
    await rig.gate.write(binding("r", subject="scraper") | {"subjects": [{"kind": "ServiceAccount", **meta}]})
    status, text = await rig.get(token=token)
    assert (status, "\nnode_cpu_usage_seconds_total " in text) == (200, True)
    assert "kubelet_running_pods" in (await rig.get(token=token, path="/metrics"))[1]


async def test_unknown_callers_and_other_nodes_are_refused(rig: Rig) -> None:
    await rig.start_agent(await rig.start_replica())
    assert (await rig.get())[0] == 401
    assert (await rig.get(path="/metrics"))[0] == 401
    assert (await rig.get(token="wrong"))[0] == 401
    assert (await rig.get(node("n2")))[0] == 403
    assert (await rig.get(user("root", [ADMINS])))[0] == 200


async def test_a_permission_for_another_node_is_not_enough(rig: Rig) -> None:
    await rig.start_agent(await rig.start_replica())
    await rig.gate.let(READ_METRICS | {"resourceNames": ["n2"]})
    assert (await rig.get(ALICE))[0] == 403
    await rig.gate.let(READ_METRICS | {"resourceNames": ["n1"]}, name="own")
    assert (await rig.get(ALICE))[0] == 200


async def test_the_summary_needs_the_permission_for_stats(rig: Rig) -> None:
    await rig.start_agent(await rig.start_replica())
    await rig.gate.let(READ_METRICS)
    assert (await rig.get(ALICE, path="/metrics/cadvisor"))[0] == 200
    assert await rig.get(ALICE, path="/stats/summary") == (403, 'User "alice" cannot get resource "nodes/stats"\n')
    await rig.gate.let(READ_METRICS | {"resources": ["nodes/stats"]}, name="stats")
    for who in (ALICE, member("r1")):
        assert '"fs"' in (await rig.get(who, path="/stats/summary"))[1]
    status, text = await rig.get(ALICE, path="/stats/summary?only_cpu_and_memory=true")
    assert (status, '"fs"' in text) == (200, False)


async def test_concurrent_scrapes_of_one_caller_share_a_review(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(https, "_REVIEWS_MAX", 1)
    await rig.start_agent(await rig.start_replica())
    answers = await asyncio.gather(*(rig.get(user("root", [ADMINS])) for _ in range(5)))
    assert {status for status, _ in answers} == {200}


async def test_a_revoked_permission_ends_within_a_minute(rig: Rig) -> None:
    await rig.start_agent(await rig.start_replica())
    await rig.gate.let(READ_METRICS)
    await rig.gate.write(binding("r", subject="all") | {"subjects": [{"kind": "Group", "name": USERS}]})
    assert (await rig.get(user("bob")))[0] == 200
    await rig.gate.cluster.delete("clusterrolebindings", "all-r", namespace="")
    rig.gate.cluster.clock.advance(2)
    assert (await rig.get(user("bob")))[0] == 200
    rig.clock.advance(60)
    assert (await rig.get(user("bob")))[0] == 403


async def test_a_replica_that_refuses_reviews_is_skipped(rig: Rig) -> None:
    old = await rig.start_replica([web.post("/apis/{rest:.*}", refuse)])
    await rig.start_agent(old)
    assert (await rig.get(user("root", [ADMINS])))[0] == 503
    await rig.start_agent(old, await rig.start_replica())
    assert (await rig.get(user("root", [ADMINS])))[0] == 200


async def test_concurrent_reviews_are_limited(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(https, "_REVIEWS_MAX", 1)
    asked, released = asyncio.Event(), asyncio.Event()

    async def hold(_request: web.Request) -> web.Response:
        asked.set()
        await released.wait()
        return web.json_response({"status": {"authenticated": False}}, status=201)

    await rig.start_agent(await rig.start_replica([web.post("/apis/{rest:.*}", hold)]))
    first = asyncio.create_task(rig.get(token="first"))
    await asked.wait()
    assert (await rig.get(token="second"))[0] == 429
    released.set()
    assert (await first)[0] == 401


async def test_grpc_calls_on_the_same_port_need_a_certificate(rig: Rig) -> None:
    await rig.start_agent()
    address, replica = f"127.0.0.1:{rig.port}", rig.tls(member("r1"))
    async with new_channel(address, PATIENT, credentials=replica) as channel:
        assert (await AgentStub(channel).Usage(UsageRequest(node="n1"))).nodes[0].node == "n1"
    async with new_channel(address, PATIENT, credentials=grpc.ssl_channel_credentials(replica.authorities)) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await AgentStub(channel).Usage(UsageRequest(node="n1"))
    assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_a_replica_calls_agents_with_its_renewed_certificate(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """An agent closes the connection when the old certificate expires or is revoked, and refuses it from then on."""
    presented = []

    def note_caller(context: Any) -> Identity | None:
        presented.append(read_certificate(context.auth_context()["x509_pem_cert"][0]).serial)
        return caller_of(context)

    monkeypatch.setattr("node.serving.server.caller_of", note_caller)
    monkeypatch.setattr(agents, "_OPTIONS", PATIENT)
    monkeypatch.setattr("tests.fakes.pki.NAMES", ("n1",))
    await rig.start_agent()
    n1 = Node(metadata={"name": "n1"}, status={"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]})
    n1.status.daemonEndpoints.kubeletEndpoint.Port = rig.port
    replica = rig.tls(member("r1"))
    calls, old = agents.Agents(replica), replica.certificate.serial
    rig.stack.push_async_callback(calls.close)
    await calls.ask(n1, "Usage", UsageRequest(), timeout_s=600)
    renewed = read_certificate(rig.gate.pki.files(member("r1")).cert.read_bytes()).serial
    await calls.ask(n1, "Usage", UsageRequest(), timeout_s=600)
    assert presented == [old, renewed]


def samples(*containers: ContainerTotals) -> list[str]:
    text = resource_metrics(MachineTotals(7.5, 900), containers, 5_000)
    return [line for line in text.splitlines() if not line.startswith("#")]


def test_the_metrics_have_the_names_and_labels_of_the_kubelet() -> None:
    main = ContainerTotals("shop", "web", "main", 1_500, 2 * 10**9, 100)
    side = ContainerTotals("shop", "web", "side", 2_000, 10**9, 20)
    assert samples(main, side) == [
        "node_cpu_usage_seconds_total 7.5 5000",
        "node_memory_working_set_bytes 900 5000",
        'pod_cpu_usage_seconds_total{namespace="shop",pod="web"} 3.0 5000',
        'pod_memory_working_set_bytes{namespace="shop",pod="web"} 120 5000',
        'container_cpu_usage_seconds_total{container="main",namespace="shop",pod="web"} 2.0 5000',
        'container_cpu_usage_seconds_total{container="side",namespace="shop",pod="web"} 1.0 5000',
        'container_memory_working_set_bytes{container="main",namespace="shop",pod="web"} 100 5000',
        'container_memory_working_set_bytes{container="side",namespace="shop",pod="web"} 20 5000',
        'container_start_time_seconds{container="main",namespace="shop",pod="web"} 1.5 5000',
        'container_start_time_seconds{container="side",namespace="shop",pod="web"} 2.0 5000',
    ]


def test_an_idle_container_has_some_processor_time() -> None:
    """metrics-server ignores a pod if one of its containers reports zero."""
    idle = samples(ContainerTotals("shop", "web", "main", 0, 0, 1))
    assert 'container_cpu_usage_seconds_total{container="main",namespace="shop",pod="web"} 0.001 5000' in idle


def test_a_replaced_pod_of_the_same_name_is_left_out() -> None:
    new, old = ContainerTotals("shop", "web", "main", 2, 0, 1), ContainerTotals("shop", "web", "main", 1, 0, 9)
    assert samples(new, old) == samples(new)


async def test_the_kubelet_port_has_the_same_paths_and_guard(rig: Rig) -> None:
    replica, port = await rig.start_replica(), free_port()
    await rig.start_agent(replica, kubelet_listen=f"127.0.0.1:{port}")
    rig.port = port
    assert [(await rig.get(who))[0] for who in (None, ALICE)] == [401, 403]
    await rig.gate.let(READ_METRICS)
    for path in ("", "/cadvisor", "/probes", "/resource"):
        assert (await rig.get(ALICE, path=f"/metrics{path}"))[0] == 200


async def test_a_busy_kubelet_port_is_only_logged(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    replica = await rig.start_replica()
    await rig.start_agent(replica, kubelet_listen=replica)
    assert "event=kubelet_port_busy" in caplog.text
    assert (await rig.get(user("root", [ADMINS])))[0] == 200


@pytest.mark.parametrize(
    ("subresource", "allowed"),
    [("healthz", ["/healthz"]), ("proxy", ["/healthz", "/pods"]), ("log", ["/logs/"]), ("metrics", [])],
)
async def test_each_path_needs_the_subresource_that_a_kubelet_demands(
    rig: Rig, subresource: str, allowed: list[str]
) -> None:
    await rig.start_agent(await rig.start_replica())
    await rig.gate.let(READ_METRICS | {"resources": [f"nodes/{subresource}"]})
    for path in ("/healthz", "/pods", "/logs/"):
        assert (await rig.get(ALICE, path=path))[0] == (200 if path in allowed else 403)


async def test_pods_are_listed_with_the_agents_status(rig: Rig) -> None:
    await rig.start_agent(await rig.start_replica())
    for phase in ("Running", "Failed"):
        status = PodStatus(phase=phase)
        rig.workers[phase] = SimpleNamespace(pod=Pod(), running=phase == "Running", status=lambda own=status: own)
    for path, phases in (("/pods", ["Running", "Failed"]), ("/runningpods", ["Running"])):
        listed = json.loads((await rig.get(member("r1"), path=path))[1])
        assert [one["status"]["phase"] for one in listed["items"]] == phases


async def test_only_the_log_files_of_pods_are_served(rig: Rig, tmp_path: Path) -> None:
    await rig.start_agent(await rig.start_replica())
    (rig.pod_logs / "web").mkdir(parents=True)
    (rig.pod_logs / "web/0.log").write_text("line\n")
    (tmp_path / "other.log").touch()
    (rig.pod_logs / "web/link").symlink_to(tmp_path / "other.log")
    for path, text in (("", "pods/\n"), ("pods/", "web/\n"), ("pods/web/0.log", "line\n")):
        assert await rig.get(member("r1"), path=f"/logs/{path}") == (200, text)
    for path in ("web/link", "..%2Fother.log", f"{tmp_path}/other.log", "%00"):
        assert (await rig.get(member("r1"), path=f"/logs/pods/{path}"))[0] == 404


async def test_a_log_that_becomes_a_link_after_its_check_shows_no_other_file(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.start_agent(await rig.start_replica())
    rig.pod_logs.mkdir()
    (log := rig.pod_logs / "0.log").write_text("line")
    (tmp_path / "other").write_text("other")
    is_file = Path.is_file

    def replace_log(path: Path) -> bool:
        if path.resolve() == log:
            log.unlink()
            log.symlink_to(tmp_path / "other")
        return is_file(path)

    monkeypatch.setattr(Path, "is_file", replace_log)
    assert await rig.get(member("r1"), path="/logs/pods/0.log") == (200, "line")
    assert log.is_symlink()
