"""The enforcer follows the API, and does nothing while no policy exists."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from controlplane.base.clock import run_until_first
from controlplane.kube.ingresses import PROXY_ANNOTATION
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.network.allowances import NetworkFlow
from controlplane.network.policy_gate import PolicyGate
from controlplane.node_views.node_view import NodeView
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from node.policy.enforcer import PolicyEnforcer
from node.policy.mechanisms import Mechanisms
from tests.fakes.threads import run_thread_jobs_inline
from tests.unit.api.support import Cluster
from tests.unit.node.ingress.support import Api
from tests.unit.node.policy.support import app, manifest, running


class Rig(Api):
    """An enforcer whose calls of ``nft`` are recorded."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        super().__init__(cluster)
        self.folder = folder
        self.loaded: list[str] = []
        self.loaded_at_start: list[str] = []
        self.reports: list[str] = []
        self.removed: set[str] = set()
        self.code = 0
        self.refusal = ""
        self.why_unfiltered = ""
        self.view = self.new_view()
        self.enforcer = self.new_enforcer(self.view)

    def new_view(self) -> NodeView:
        return NodeView(self.client, "node", [NETWORK_POLICIES], clock=self.clock, rand=self.rand)

    def new_enforcer(self, view: NodeView | None = None) -> PolicyEnforcer:
        return PolicyEnforcer(
            view or self.new_view(),
            Mechanisms(
                "quarterdeck_node-policy", lambda _: self.why_unfiltered, has_pod=lambda uid: uid not in self.removed
            ),
            self.folder,
            clock=self.clock,
            report=lambda pod, why: self.reports.append(f"{pod.metadata.name}: {why}"),
        )

    async def nft(self, _command: Sequence[str], *, stdin: bytes) -> tuple[int, str]:
        self.loaded.append(stdin.decode())
        return self.code, "no memory"

    async def start_pod(self, pod: Pod) -> None:
        made = await self.client.create(pod)
        made.status.podIP = pod.status.podIP
        await self.client.update_status(made)

    async def isolate(self, enforcer: PolicyEnforcer, pod: Pod, step_s: float = 0.1) -> bool:
        async def isolate() -> None:
            self.refusal = await enforcer.isolate(pod, pod.status.podIP)
            self.loaded_at_start = list(self.loaded)

        task = asyncio.create_task(isolate())
        await self.until(task.done, step_s)
        task.result()
        return not self.refusal

    def has(self, text: str) -> bool:
        return bool(self.loaded) and text in self.loaded[-1]


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    rig = Rig(await Cluster().start(), tmp_path)
    run_thread_jobs_inline(monkeypatch)
    monkeypatch.setattr("controlplane.network.commands.run_program", rig.nft)
    await rig.start_pod(running("db", "10.0.0.1"))
    task = asyncio.create_task(run_until_first(rig.view.run(), rig.enforcer.run()))
    yield rig
    assert not task.done()
    task.cancel()
    await asyncio.wait([task])


async def test_without_policies_no_pods_are_read_and_nft_is_not_run(rig: Rig) -> None:
    await rig.pass_time(1, 60, 60)
    await rig.enforcer.stop()
    assert (rig.view.topics["own pods"].entries, rig.loaded) == ({}, [])
    assert await rig.isolate(rig.enforcer, running("db", "10.0.0.1"))


async def test_the_table_follows_policies_pods_and_namespaces(rig: Rig) -> None:
    here = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}}
    await rig.client.apply(manifest("db", ingress=[{"from": [app("web") | here]}]))
    await rig.until(lambda: rig.has("drop"))
    await rig.start_pod(running("web", "10.0.1.1", "kubelet"))
    await rig.until(lambda: rig.has("10.0.1.1"))
    await rig.client.delete(NETWORK_POLICIES, "db", namespace="default")
    await rig.until(lambda: not rig.has("chain"))
    assert rig.has("delete table ip quarterdeck_node-policy")
    assert list(rig.folder.iterdir()) == rig.reports == []


async def test_the_next_agent_removes_a_table_that_was_left(rig: Rig) -> None:
    await rig.client.apply(manifest("db"))
    await rig.until(lambda: rig.has("drop"))
    await rig.enforcer.stop(leave=True)
    assert rig.has("drop")
    await rig.new_enforcer().stop()
    assert not rig.has("chain")


async def test_a_new_pod_is_isolated_before_the_api_has_its_address(rig: Rig) -> None:
    """Regression: the first connections of a pod passed its policies, and then continued."""
    await rig.client.apply(manifest("db"))
    await rig.client.apply(manifest("job", policyTypes=["Egress"]))
    await rig.until(lambda: rig.has("drop"))
    job = await rig.client.create(running("job", ""))
    job.status.podIP = "10.0.0.2"
    assert await rig.isolate(rig.enforcer, job)
    assert "chain Egress/10.0.0.2" in rig.loaded_at_start[-1]
    rig.removed.add(job.metadata.uid)
    await rig.until(lambda: not rig.has("10.0.0.2"), step_s=10)


@pytest.mark.quick
async def test_a_pod_that_the_view_lacks_does_not_start(rig: Rig) -> None:
    await rig.client.apply(manifest("job"))
    await rig.pass_time(1, 1)
    job = running("job", "10.0.0.2")
    job.metadata.uid = "unknown"
    assert not await rig.isolate(rig.enforcer, job, step_s=10)


async def test_no_pod_starts_before_the_agent_has_a_view(rig: Rig) -> None:
    """On a new node whose view was slow, a selected pod started unfiltered after 10 s."""
    assert not await rig.isolate(rig.new_enforcer(), running("db", "10.0.0.1"), step_s=10)


async def test_relays_keep_the_rules_of_a_stopped_agent_until_its_directory_is_deleted(rig: Rig) -> None:
    file, gate, flow = (
        rig.folder / "rules",
        PolicyGate(rig.folder / "shared"),
        NetworkFlow("10.0.0.9", "10.0.0.1", 80, "tcp"),
    )
    mechanisms = Mechanisms("", lambda _: "", file=file, link=rig.folder / "shared" / "node.json")
    enforcer = PolicyEnforcer(rig.view, mechanisms, rig.folder, clock=rig.clock, report=print)
    await rig.client.apply(manifest("db"))
    task = asyncio.create_task(enforcer.run())
    await rig.until(lambda: not gate.allows(flow))
    task.cancel()
    await asyncio.wait([task])
    await enforcer.stop()
    assert not gate.allows(flow)
    file.unlink()
    assert gate.allows(flow)


async def test_refused_rules_are_reported_once_and_tried_again(rig: Rig) -> None:
    rig.code = 1
    await rig.client.apply(manifest("db"))
    await rig.until(lambda: len(rig.loaded) > 2, step_s=10)
    assert rig.reports == ["db: the node cannot load the rules: nft: no memory"]


async def test_a_selected_pod_does_not_start_while_the_kernel_refuses_its_rules(rig: Rig) -> None:
    rig.code = 1
    await rig.client.apply(manifest("job"))
    job = await rig.client.create(running("job", ""))
    job.status.podIP = "10.0.0.2"
    assert not await rig.isolate(rig.enforcer, job)
    assert rig.refusal.endswith("cannot be enforced: the node cannot load the rules: nft: no memory")
    rig.code = 0
    assert await rig.isolate(rig.enforcer, job)


async def test_a_node_that_cannot_filter_refuses_only_selected_pods_and_reports_them(rig: Rig) -> None:
    rig.why_unfiltered = "it shares the network"
    await rig.client.apply(manifest("job"))
    job, web = [await rig.client.create(running(name, "")) for name in ("job", "web")]
    job.status.podIP = "10.0.0.2"
    web.status.podIP = "10.0.0.3"
    assert await rig.isolate(rig.enforcer, web)
    assert not await rig.isolate(rig.enforcer, job)
    assert rig.enforcer.problem == "NetworkPolicies cannot be enforced for pod default/job: it shares the network"
    await rig.client.delete(NETWORK_POLICIES, "job", namespace="default")
    await rig.until(lambda: not rig.enforcer.problem)
    assert await rig.isolate(rig.enforcer, job)


async def test_a_namespace_selector_admits_the_ingress_of_each_agent_but_opens_no_way_to_its_node(rig: Rig) -> None:
    for number, proxy in enumerate(("true", "false")):
        metadata = {"name": f"m{number}", "annotations": {PROXY_ANNOTATION: proxy}}
        await rig.client.create(Node(metadata=metadata, spec={"podCIDR": f"10.7.{number}.0/24"}))
    await rig.client.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}})
    everyone = [{"namespaceSelector": {}}]
    await rig.client.apply(manifest("db", ingress=[{"from": everyone}], egress=[{"to": everyone}]))
    await rig.until(lambda: rig.has("ip saddr { 10.0.0.1, 10.7.0.1 } jump"))
    assert rig.has("ip daddr { 10.0.0.1 } jump")
    await rig.client.delete(Node, "m0")
    await rig.until(lambda: not rig.has("10.7.0.1"))
