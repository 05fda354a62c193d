"""A node with static pods from files, and how a control plane shows them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.interface import NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.testing.cluster import Cluster, cluster
from tests.integration.node_agent_support import an_agent
from tests.unit.node.support import FakeReplica
from tests.waiting import eventually

MANIFEST = """
apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {containers: [{name: main, image: host, command: [sleep, "300"]}]}
"""


@pytest.fixture
def control_plane() -> Iterator[Cluster]:
    with cluster(nodes=0) as made:
        yield made


@pytest.fixture
async def replica() -> AsyncIterator[FakeReplica]:
    fake = FakeReplica()
    await fake.start()
    yield fake
    await fake.stop()


async def test_files_are_followed_while_nobody_can_be_shown_their_pods(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replica: FakeReplica
) -> None:
    """Regression: without a replica, each pod without a mirror pod delayed changes of the files by ten seconds."""

    async def no_answer(_client: GrpcClient, _obj: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(GrpcClient, "create", no_answer)
    monkeypatch.setattr("node.agent._STATIC_S", 0.01)
    replica.node_uid = "node-uid"
    async with an_agent(tmp_path, replica, manifests=tmp_path) as agent:
        await eventually(lambda: agent.pods.desired.complete)
        await replica.stop()
        await eventually(lambda: not agent.session.connected)
        for count, name in enumerate(("one", "two"), start=1):
            (tmp_path / f"{name}.yaml").write_text(MANIFEST.replace("web", name))
            await eventually(lambda count=count: len(agent.pods.running_uids()) == count)


async def test_kubectl_shows_a_static_pod_and_cannot_delete_it(tmp_path: Path, control_plane: Cluster) -> None:
    (tmp_path / "web.yaml").write_text(MANIFEST)
    replica = FakeReplica()
    replica.endpoint = control_plane.endpoint
    client = GrpcClient((control_plane.endpoint,), clock=SystemClock(), rand=SystemRand())

    async def mirror(*, unlike: str = "") -> Pod:
        """Return the mirror pod once it shows a running pod."""
        while True:  # the test's own timeout ends this loop
            try:
                pod = await client.get(Pod, "web-node-1", namespace="default")
            except NotFoundError:
                pod = Pod()
            if pod.status.phase == "Running" and pod.metadata.uid != unlike:
                return pod
            await asyncio.sleep(0.05)

    async def gone() -> None:
        while True:
            if not (await client.list(Pod, namespace="default")).items:
                return
            await asyncio.sleep(0.05)

    async with an_agent(tmp_path, replica, manifests=tmp_path) as agent:
        first = await mirror()
        assert first.metadata.ownerReferences[0].kind == "Node"
        (running,) = agent.pods.running_uids()
        await client.delete(Pod, "web-node-1", namespace="default")
        await mirror(unlike=first.metadata.uid)
        assert agent.pods.running_uids() == [running]
        (tmp_path / "web.yaml").unlink()
        await eventually(lambda: not agent.pods.workers)
        await gone()
    await client.close()
