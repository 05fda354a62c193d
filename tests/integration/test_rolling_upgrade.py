"""Replicas, and agents with their pods, are replaced one by one under load, by another version or by the same one.

No client notices, no data is lost, no pod restarts, and the replicas' states agree.

The tests use real processes on one machine. The old version is the last release from the repository's history, and runs
with the dependencies of this environment. Without that history (in a shallow clone) these tests fail and are never
skipped.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, Literal

import pytest

from chaos import releases
from chaos.cluster.observe import ObservedPod, processes_of_pods, view
from chaos.history import Header, History, Listing, Recorder, load
from chaos.judge.checks import check_all
from chaos.judge.findings import Verdict
from chaos.run.probes import node_ready, service_address
from chaos.workload import AcknowledgedKeys, KeyWatcher, Pace, Reader, ServiceClient, Writer, fetch, read_prefix
from controlplane.api.codec import load_manifests
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client import EtcdClient, GrpcClient
from controlplane.client.shared import SharedInformers
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service
from controlplane.qd.local_cluster.spec import ReplicaSpec
from tests.integration.rolling_upgrade_support import _TIMEOUT_S, Fleet, running

#: A rolling upgrade replaces three replicas, and waits for the workload after each. On a busy machine that takes
#: minutes.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

log = logging.getLogger(__name__)

_WEB: Final = Path(__file__).resolve().parents[2] / "examples" / "web.yaml"
_PODS = 4
#: Agents of the newest release say goodbye and close the connection. A busy replica may notice only the closed
#: connection, and would consider the node dead after two seconds. Operators are told to let pods tolerate this for a
#: minute during the upgrade.
_WAITS_FOR_ITS_AGENT: Final = {
    "key": "node.kubernetes.io/unreachable",
    "operator": "Exists",
    "effect": "NoExecute",
    "tolerationSeconds": 60,
}
#: The number of acknowledged writes between two steps, so that every mixture of versions does some work.
_WRITES_BETWEEN = 60


class Load:
    """A writer and a reader for every replica, a watch of all keys, and a client of the Service, if there is one.
    Everything is recorded."""

    def __init__(self, endpoints: list[str], path: Path, service: tuple[str, int] | None = None) -> None:
        clock, rand = SystemClock(), SystemRand()
        self._prefix = f"{path.stem}/"
        self.recorder = Recorder(path, Header("upgrade", self._prefix, "", endpoints), clock)
        self._clients = [EtcdClient(endpoints, first=first) for first in endpoints for _ in range(2)]
        self.board = AcknowledgedKeys()
        self._stopping = asyncio.Event()
        self._parts: list[Writer | Reader | ServiceClient] = []
        for n in range(len(endpoints)):
            writer, reader = self._clients[2 * n : 2 * n + 2]
            self._parts.append(Writer(n, self._prefix, writer, self.board, self.recorder, Pace(30, clock), rand))
            self._parts.append(Reader(n, reader, self.board, self.recorder, Pace(10, clock)))
        if service is not None:
            self._parts.append(ServiceClient(0, service, self.recorder, Pace(30, clock), timeout_s=2.0))
        self._watching_client = EtcdClient(endpoints)
        self._watcher = KeyWatcher(self._prefix, self._watching_client, self.recorder, clock)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        await self._watcher.begin()
        self._tasks = [asyncio.create_task(self._watcher.run())]
        self._tasks += [asyncio.create_task(part.run(self._stopping)) for part in self._parts]

    async def more(self, writes: int = _WRITES_BETWEEN) -> None:
        """Return after this number of further acknowledged writes."""
        enough = self.board.revision + writes
        async with asyncio.timeout(_TIMEOUT_S):
            while self.board.revision < enough:  # noqa: ASYNC110 - polls the progress of other tasks
                await asyncio.sleep(0.02)

    async def finish(self) -> None:
        """Stop the workload, and read all keys back."""
        self._stopping.set()
        await asyncio.gather(*self._tasks[1:])
        revision, rows = await read_prefix(self._watching_client, self._prefix)
        await self._watcher.reached(max(row.mod_revision for row in rows), _TIMEOUT_S)
        self.recorder.listing(Listing("final", 0, revision, self.recorder.now_ns(), rows))

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.gather(*(client.close() for client in (*self._clients, self._watching_client)))
        self.recorder.close()


async def roll(
    fleet: Fleet,
    history: Path,
    source: Path | None,
    *,
    leader: Literal["last", "always"],
    half_way: Callable[[ReplicaSpec], Awaitable[None]] | None = None,
    service: tuple[str, int] | None = None,
) -> None:
    """Replace every replica and then every agent under load. Afterwards, no operation may have failed and no data may
    be missing.

    Args:
        source: the code of the new processes; None: this source tree.
        leader: ``last``: the initial leader is replaced last; ``always``: the current leader is always replaced next,
            if it has not been replaced yet.
        half_way: called with each replaced replica while others are not replaced yet.
        service: the address that a client calls all the time; it may retry a request once.
    """
    work = Load(fleet.clients, history, service)
    try:
        await work.start()
        await work.more()
        old = [r.name for r in fleet.cluster.spec.replicas]
        while old:
            leads = await fleet.leader()
            old.sort(key=lambda name: (name == leads) is (leader == "last"))
            replaced = old.pop(0)
            await fleet.replace(replaced, source)
            if half_way is not None and old:
                await half_way(fleet.cluster.replica(replaced))
            await work.more()
        for node in fleet.cluster.spec.nodes:
            await fleet.replace(node.name, source)
            await work.more()
        await work.finish()
    finally:
        await work.close()
    judge(load(history))


def judge(history: History) -> None:
    """Check that no write and no read failed or had an unknown outcome, and that the history satisfies every rule."""
    lost = [op for op in history.of_kind("put", "get", "http") if op.outcome != "ok"]
    assert not lost, f"{len(lost)} of {len(history.ops)} operations were not served, such as {lost[0]}"
    assert len(history.of_kind("put")) >= 4 * _WRITES_BETWEEN
    for finding in check_all(history):
        assert finding.verdict is Verdict.PASS, finding


async def web(fleet: Fleet) -> tuple[str, int]:
    """Create four pods behind a Service and wait until all serve. Return the Service's address."""
    async with asyncio.timeout(_TIMEOUT_S), api(fleet) as client:
        for manifest in load_manifests(_WEB.read_text()):
            if manifest["kind"] == "Deployment":
                manifest["spec"]["replicas"] = _PODS
                manifest["spec"]["template"]["spec"]["tolerations"] = [_WAITS_FOR_ITS_AGENT]
            await client.apply(manifest)
        while True:
            if len(await serving(client)) == _PODS:
                address = await service_address(client)
                if await fetch(*address, timeout_s=2.0) is None:
                    return address
            await asyncio.sleep(0.1)


@asynccontextmanager
async def api(fleet: Fleet) -> AsyncIterator[GrpcClient]:
    client = GrpcClient(fleet.clients)
    try:
        yield client
    finally:
        await client.close()


async def serving(client: GrpcClient) -> Mapping[str, ObservedPod]:
    """The pods that are Ready, by UID."""
    pods = (await client.list(Pod, namespace="default")).items
    return {pod.metadata.uid: view(pod) for pod in pods if view(pod).ready and not view(pod).deleting}


@asynccontextmanager
async def nothing_deleted(client: GrpcClient) -> AsyncIterator[set[str]]:
    """Check that no watch reports the deletion of a node, Service or pod, even if the object moves in the store. Yields
    the names of all existing pods."""
    gone: list[str] = []
    pods: set[str] = set()
    informers = SharedInformers(client, clock=SystemClock(), rand=SystemRand())

    def note(old: Node | Service | Pod | None, new: object) -> None:
        if old is not None and new is None:
            gone.append(old.metadata.name)
        if isinstance(new, Pod):
            pods.add(new.metadata.name)

    for kind in (Node, Service, Pod):
        informers.of(kind).on_change(note)
    running = asyncio.create_task(informers.run())
    try:
        await informers.wait_synced()
        assert informers.of(Node).list()
        yield pods
        assert not gone, f"reported as deleted: {gone}"
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def relocated(fleet: Fleet, *, nodes: int) -> None:
    """Return when all objects are at the keys that Kubernetes uses."""
    client = fleet.client()
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            while (await client.get_prefix(b"/registry/nodes/")).kvs:  # noqa: ASYNC110 - polls the leader's progress
                await asyncio.sleep(0.1)
        assert len((await client.get_prefix(b"/registry/minions/")).kvs) == nodes
        assert (await client.get_prefix(b"/registry/services/specs/default/web")).kvs
    finally:
        await client.close()


class Controllers:
    """Makes the controllers create pods while replicas of two versions run. Two active sets of controllers would create
    too many pods."""

    def __init__(self, fleet: Fleet, client: GrpcClient) -> None:
        self._fleet = fleet
        self._client = client
        self.pods_wanted = 0

    async def work(self) -> None:
        """Return when the leader's controllers have created the pods of a new ReplicaSet."""
        name = f"set-{self.pods_wanted}"
        self.pods_wanted += _PODS
        labels = {"set": name}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "host"}]}}
        spec = {"replicas": _PODS, "selector": {"matchLabels": labels}, "template": template}
        await self._client.apply(
            {"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": name}, "spec": spec}
        )
        async with asyncio.timeout(_TIMEOUT_S):
            while len((await self._client.list(Pod, label_selector=f"set={name}")).items) < _PODS:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def work_under_each(self, replaced: ReplicaSpec) -> None:
        """Let a replica of each version lead while its controllers work."""
        names = [replica.name for replica in self._fleet.cluster.spec.replicas]
        is_old = replaced.name in self._fleet.cluster.sources
        other = next(name for name in names if (name in self._fleet.cluster.sources) is not is_old)
        for name in (replaced.name, other):
            await self._fleet.lead(name)
            await self.work()


async def make_objects(client: GrpcClient) -> None:
    """Create a Service, and a Node without an agent."""
    manifests: list[dict[str, object]] = [
        {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "silent"}},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}},
    ]
    async with asyncio.timeout(_TIMEOUT_S):
        for manifest in manifests:
            await client.apply(manifest)


async def test_the_last_release_is_upgraded_to_this_tree_and_back_under_load(tmp_path: Path) -> None:
    old = await asyncio.to_thread(releases.source_of, releases.newest(), tmp_path / "old")
    # Snapshots are frequent, so that each version starts from its own snapshots and from those of the other version.
    async with running(tmp_path, old, "--snapshot-entries", "150") as fleet, api(fleet) as client:
        assert list((old / "controlplane" / "raft" / "__pycache__").glob("*.pyc")), "the old code did not run"
        await make_objects(client)
        controllers = Controllers(fleet, client)
        async with nothing_deleted(client) as pods:
            for source in (None, old):
                history = tmp_path / f"{'back' if source else 'up'}.jsonl"
                await roll(fleet, history, source, leader="always", half_way=controllers.work_under_each)
                assert (await fleet.agreed()).state_hash
                assert len(pods) == controllers.pods_wanted
        assert fleet.cluster.running() == [r.name for r in fleet.cluster.spec.replicas]


@pytest.mark.long
async def test_agents_with_pods_and_a_service_are_upgraded_with_the_replicas(tmp_path: Path) -> None:
    old = await asyncio.to_thread(releases.source_of, releases.newest(), tmp_path / "old")
    async with running(tmp_path, old, nodes=2) as fleet:
        service = await web(fleet)
        assert list((old / "node" / "__pycache__").glob("agent.*.pyc")), "the old code did not run"
        processes = processes_of_pods(fleet.cluster)
        assert len(processes) == _PODS
        async with api(fleet) as client, nothing_deleted(client):
            await roll(fleet, tmp_path / "history.jsonl", None, leader="last", service=service)
            await relocated(fleet, nodes=len(fleet.cluster.spec.nodes))
        requests = load(tmp_path / "history.jsonl").of_kind("http")
        log.info("%d requests, %d attempts failed", len(requests), sum(op.attempts_failed for op in requests))
        assert len(requests) > 100
        assert processes_of_pods(fleet.cluster) == processes, "pods did not run on as the same processes"
        async with api(fleet) as client:
            now = await serving(client)
            assert set(now) == set(processes), "the API says that they are others, or do not serve"
            assert [pod.restarts for pod in now.values()] == [0] * _PODS
            for node in fleet.cluster.spec.nodes:
                assert await node_ready(client, node.name), node.name
