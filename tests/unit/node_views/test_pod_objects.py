"""A node gets the ConfigMaps and Secrets of its pods through its view, and no others."""

from __future__ import annotations

import asyncio
import base64
import random
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.base.security.pki import Authority
from controlplane.client.informer import Informer
from controlplane.kube.kinds import info_named
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.node_views import pod_objects
from controlplane.node_views.contents import CARRIED, POD_OBJECTS, TRUST_BUNDLES
from controlplane.node_views.node_view import NodeView
from controlplane.node_views.topics import Subscription
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace, Pod, Service
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest, Object
from node.kubelet.pod_objects import PodObjects
from node.storage.pod_sources import NotNowError, PodSources, TrustBundle, secret_in
from tests.unit.api.support import Cluster, config_map, pod
from tests.unit.node_views.support import ViewRig, view_rig
from tests.waiting import eventually, settle

KINDS = {"configmaps": ConfigMap, "secrets": info_named("v1", "Secret")}
#: The ways in which a pod can refer to an object, each with the object's resource.
WAYS = (
    ("configmaps", lambda spec: spec.volumes.add(name="v").volumeSource.configMap.localObjectReference),
    ("configmaps", lambda spec: spec.containers[0].envFrom.add().configMapRef.localObjectReference),
    (
        "secrets",
        lambda spec: spec.volumes.add(name="v").volumeSource.projected.sources.add().secret.localObjectReference,
    ),
    ("secrets", lambda spec: spec.containers[0].envFrom.add().secretRef.localObjectReference),
    ("secrets", lambda spec: spec.imagePullSecrets.add()),
)


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ViewRig]:
    monkeypatch.setattr(pod_objects, "_PAUSE_S_MIN", 0.0)
    monkeypatch.setattr("node.kubelet.pod_objects.refresh_interval_s", lambda _slack_s: 0.01)
    monkeypatch.setattr("node.kubelet.pod_objects._NEXT_POD_S", 0.0)
    async with view_rig() as made:
        yield made


def user_of(name: str, *, way: int = 0, pod_name: str = "user", node: str = "node", namespace: str = "default") -> Pod:
    made = pod(pod_name, node=node, namespace=namespace)
    WAYS[way][1](made.spec).name = name
    return made


async def write(rig: ViewRig, resource: str, name: str, value: str, namespace: str = "default") -> None:
    data = {"k": base64.b64encode(value.encode()).decode() if resource == "secrets" else value}
    kind, meta = "Secret" if resource == "secrets" else "ConfigMap", {"name": name, "namespace": namespace}
    await rig.client.apply({"apiVersion": "v1", "kind": kind, "metadata": meta, "data": data})


def values_in(view: NodeView) -> dict[str, str | None]:
    def value_of(data: bytes) -> str:
        found = Object.FromString(data)
        return found.config_map.data["k"] if found.HasField("config_map") else secret_in(found).data["k"].decode()

    topics = (topic for name, topic in view.topics.items() if name.startswith(CARRIED) and "root-ca" not in name)
    return {one.name: value_of(one.entries[""].data) if one.entries else None for one in topics}


class Agent:
    """Keeps the file of one pod up to date, and records its contents and its requests."""

    def __init__(self, rig: ViewRig, user: Pod) -> None:
        self.view = rig.follow("node", [Service])
        self.objects = PodObjects(self.view, self, SystemClock())
        self._client = rig.clients[-1]
        self._user = user
        self.contents: list[str | None] = []
        self.refreshes = 0
        self.requests = 0
        rig.tasks.append(asyncio.create_task(self.objects.run(lambda: [user.metadata.uid], self._refresh, float)))

    async def get_for_pod(self, *names: str, **options: Any) -> Object:
        self.requests += 1
        return await self._client.get_for_pod(*names, **options)

    async def _refresh(self, _uid: str, sources: PodSources) -> None:
        self.sources = sources
        with suppress(NotNowError):
            await self.read(sources)
        self.refreshes += 1

    async def read(self, sources: PodSources) -> None:
        found = await sources.config_map(self._user, "settings")
        if [content := found and found.data["k"]] != self.contents[-1:]:
            self.contents.append(content)

    async def rest(self) -> None:
        later = self.refreshes + 3
        await eventually(lambda: self.refreshes >= later)


@pytest.mark.parametrize("seed", range(3))
async def test_views_have_exactly_the_objects_of_their_pods_after_random_changes_and_restarts(
    rig: ViewRig, seed: int
) -> None:
    rand, views = random.Random(seed), {name: rig.follow(name, [Service]) for name in ("n0", "n1")}
    for view in views.values():
        view.resources.append(POD_OBJECTS)
    await rig.cluster.create(Namespace(metadata={"name": "shop"}))
    stored: dict[str, str] = {}
    users: dict[tuple[str, str], tuple[str, str]] = {}
    for number in range(60):
        namespace, name, way = rand.choice(("default", "shop")), rand.choice("ab"), rand.randrange(len(WAYS))
        resource, step = WAYS[way][0], rand.random()
        topic = f"{resource} {namespace}/{name}"
        if step < 0.35 or not users:
            node = rand.choice(("n0", "n1", "n2", ""))
            await rig.client.create(user_of(name, way=way, pod_name=f"p{number}", node=node, namespace=namespace))
            users[namespace, f"p{number}"] = node, topic
        elif step < 0.55:
            del users[gone := rand.choice(sorted(users))]
            if step < 0.45:
                await rig.client.delete(Pod, gone[1], namespace=gone[0], grace_period_s=0)
            else:
                failed = {"status": {"phase": "Failed"}}
                await rig.client.patch(Pod, gone[1], failed, namespace=gone[0], subresource="status")
        elif step < 0.9:
            stored[topic] = str(number)
            await write(rig, resource, name, str(number), namespace)
        elif stored.pop(topic, None):
            await rig.client.delete(KINDS[resource], name, namespace=namespace)
        if number % 20 == 7:
            await (replica := rand.choice(rig.replicas)).stop()
            await replica.start()
        for node, view in views.items() if number % 5 == 4 else ():
            wanted = {topic: stored.get(topic) for place, topic in users.values() if place == node}
            await eventually(lambda: values_in(view) == wanted, timeout_s=8)  # noqa: B023


def test_a_node_gets_no_secret_through_a_mirror_pod() -> None:
    """The API refuses such a pod, so this one stands for a pod of an earlier release."""
    mirror = user_of("key", way=3)
    assert pod_objects._needs_of("node", mirror)
    mirror.metadata.annotations[MIRROR_ANNOTATION] = "hash"
    assert not pod_objects._needs_of("node", mirror)


async def test_a_node_that_does_not_ask_gets_no_objects(rig: ViewRig) -> None:
    await rig.client.create(user_of("settings"))
    await (view := rig.follow("node")).synced.wait()
    assert not values_in(view)


async def test_a_running_pod_gets_changes_without_a_request(rig: ViewRig) -> None:
    agent = Agent(rig, await rig.client.create(user_of("settings")))
    await eventually(lambda: agent.contents == [None])
    for value in ("one", "two"):
        await write(rig, "configmaps", "settings", value)
        await eventually(lambda: agent.contents[-1] == value)  # noqa: B023
    await agent.rest()
    assert agent.requests == 0
    await rig.client.delete(ConfigMap, "settings", namespace="default")
    await eventually(lambda: agent.contents[-1] is None)
    requests = agent.requests
    await agent.rest()
    assert agent.requests == requests


async def test_a_pod_gets_changed_trust_bundles_from_the_view(rig: ViewRig) -> None:
    agent, pem = Agent(rig, user := user_of("settings")), Authority.create("a", now_ms=0).pair.certificate.decode()
    for name, signer in (("a.example:x:one", "a.example/x"), ("other", "")):
        bundle = {"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": pem}}
        await rig.client.apply({"apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle", **bundle})
    await eventually(lambda: agent.view.synced.is_set() and len(agent.view.topics[TRUST_BUNDLES].entries) == 2)
    await agent.rest()
    assert await agent.sources.trust_bundles(user, signer="a.example/x") == [TrustBundle({}, pem, "a.example/x")]
    assert await agent.sources.trust_bundles(user, name="other") == [TrustBundle({}, pem)]
    assert (await agent.sources.trust_bundles(user, name="absent"), agent.requests) == ([], 0)


async def test_a_change_wakes_its_pod_without_waiting_for_the_next_round(
    rig: ViewRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.kubelet.pod_objects.refresh_interval_s", lambda _slack_s: 3600.0)
    agent = Agent(rig, user := await rig.client.create(user_of("settings")))
    await agent.view.synced.wait()
    change = agent.objects.next_change(user)
    await agent.read(agent.objects)
    await write(rig, "configmaps", "settings", "one")
    await eventually(lambda: change.is_set() and agent.contents == [None, "one"], timeout_s=10)


async def test_a_change_between_the_first_read_and_the_first_write_of_a_volume_is_not_missed(
    rig: ViewRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.kubelet.pod_objects.refresh_interval_s", lambda _slack_s: 3_600)
    monkeypatch.setattr("node.kubelet.pod_objects._AFTER_START_S", 0.3)
    await write(rig, "configmaps", "settings", "old")
    agent = Agent(rig, await rig.client.create(user_of("settings")))
    await eventually(lambda: values_in(agent.view) == {"configmaps default/settings": "old"})
    await agent.read(agent.objects)
    await write(rig, "configmaps", "settings", "new")
    await eventually(lambda: agent.contents[-1] == "new")
    agent.contents.append("old")  # the starting pod now writes what it has read
    await eventually(lambda: agent.contents[-1] == "new", timeout_s=3)


async def test_a_view_that_lags_does_not_take_back_what_a_pod_has_read_at_its_start(
    rig: ViewRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pod_objects, "_PAUSE_S_MIN", 60.0)
    await write(rig, "configmaps", "settings", "old")
    agent = Agent(rig, await rig.client.create(user_of("settings")))
    await eventually(lambda: agent.contents)
    await write(rig, "configmaps", "settings", "new")
    await agent.read(agent.objects)
    await agent.rest()
    assert (agent.contents, values_in(agent.view)) == (["old", "new"], {"configmaps default/settings": "old"})


async def test_an_object_that_the_view_lacks_does_not_count_as_deleted(rig: ViewRig) -> None:
    agent = Agent(rig, user_of("settings"))
    await agent.view.synced.wait()
    await agent.rest()
    assert (agent.contents, agent.requests) == ([], 0)


async def test_a_pod_gets_the_older_value_of_a_restored_store(rig: ViewRig) -> None:
    agent = Agent(rig, await rig.client.create(user_of("settings")))
    for value in "abc":
        await write(rig, "configmaps", "settings", value)
    await eventually(lambda: agent.contents[-1:] == ["c"])
    for replica in rig.replicas:
        await replica.stop()
    async with view_rig() as restored:
        await write(restored, "configmaps", "settings", "restored")
        await restored.client.create(user_of("settings"))
        await restored.replicas[0].stop()
        restored.replicas[0].endpoint = rig.replicas[0].endpoint
        await restored.replicas[0].start()
        await eventually(lambda: agent.contents[-1] == "restored")


async def test_an_agent_polls_while_its_replica_sends_no_objects(rig: ViewRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.node_views.publisher.POD_OBJECTS", "unknown to release 0.9.0")
    agent = Agent(rig, user := await rig.client.create(user_of("settings")))
    for value in ("one", "two"):
        await write(rig, "configmaps", "settings", value)
        await eventually(lambda: agent.contents[-1:] == [value])  # noqa: B023
    assert agent.objects.next_change(user) is None


async def test_the_next_replica_does_not_send_an_unchanged_object_again(rig: ViewRig) -> None:
    await write(rig, "configmaps", "settings", "x" * 10_000)
    agent, sizes = Agent(rig, await rig.client.create(user_of("settings"))), []
    await agent.view.synced.wait()
    agent.view.listeners.append(lambda updates: sizes.append(sum(one.ByteSize() for one in updates)))
    await rig.replicas[0].stop()
    await eventually(lambda: sizes)
    assert sizes[0] < 200
    assert values_in(agent.view)


async def test_a_replica_reads_a_change_once_for_all_nodes_and_combines_the_changes_of_a_large_object(
    rig: ViewRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster: Cluster = rig.cluster
    pods, reads, get = Informer(rig.client, Pod, clock=cluster.clock, rand=SeededRand(1)), [], cluster.api.get

    async def counted(request: GetRequest) -> Object:
        reads.append(request.name)
        return await get(request)

    async def change(*values: str) -> None:
        for value in values:
            await cluster.update(config_map("settings", k=value * 100_000))
            await settle(200)

    await cluster.create(config_map("settings"))
    for number in range(20):
        await cluster.create(user_of("settings", pod_name=f"p{number}", node=f"n{number}"))
    monkeypatch.setattr(cluster.api, "get", counted)
    index = pod_objects.PodObjectIndex(cluster.api, pods, lambda: cluster.kv.revision, cluster.clock)
    rig.tasks += [asyncio.create_task(pods.run()), asyncio.create_task(index.run())]
    subscriptions = [Subscription({}, lambda: None) for _ in range(20)]
    with ExitStack() as stack:
        for number, subscription in enumerate(subscriptions):
            await stack.enter_context(index.serving(f"n{number}", subscription)).wait()
        await change("a", "b", "c")
        cluster.clock.advance(0.1)
        await settle(200)
        assert reads.count("settings") == 2, "the first state and the first change"
        cluster.clock.advance(0.1)
        await eventually(lambda: reads.count("settings") == 3)
        await settle(200)
        (piece,) = {one.take()[-1] for one in subscriptions}
        assert b"ccc" in piece
    await eventually(lambda: not index._objects)
