"""The view of a node has what the node needs and nothing else, on any replica and after any history."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.rand import SeededRand
from controlplane.client.informer import Informer
from controlplane.client.interface import NotFoundError
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.network_policies import NETWORK_POLICIES, as_network_policy
from controlplane.kube.objects import UNFINISHED
from controlplane.network.isolation import IsolatedPods, isolate_pods
from controlplane.node_views.node_view import NodeView
from controlplane.node_views.policies import OWN_PODS, POLICY_PREFIX, PolicyIndex
from controlplane.node_views.publisher import ViewPublisher
from controlplane.node_views.topics import Subscription
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod, Service
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import ViewRequest, ViewUpdate
from node.policy.rules import ruleset
from tests.unit.api.support import node, service
from tests.unit.node.policy.support import app, isolated_by, manifest, running
from tests.unit.node_views.support import ViewRig, cancel, view_rig
from tests.waiting import eventually, settle

NAMESPACES = ("default", "shop", "lab")


@pytest.fixture
async def rig() -> AsyncIterator[ViewRig]:
    async with view_rig() as made:
        for name in NAMESPACES[1:]:
            await made.cluster.create(Namespace(metadata={"name": name}))
        yield made


async def start(rig: ViewRig, pod: Pod) -> Pod:
    made = await rig.client.create(pod)
    made.status.podIP = pod.status.podIP
    return await rig.client.update_status(made)


def rules_in(view: NodeView) -> str:
    return ruleset("node", isolated_in(view).isolation)


def isolated_in(view: NodeView) -> IsolatedPods:
    topics = view.topics
    policies = [one.entries[""].data for key, one in topics.items() if key.startswith(POLICY_PREFIX)]
    pods = [Pod.FromString(one.data) for one in topics[OWN_PODS].entries.values()] if OWN_PODS in topics else []
    return isolate_pods(map(NetworkPolicy.FromString, policies), pods, {k: t.entries for k, t in topics.items()})


def received_bytes(view: NodeView) -> list[int]:
    """Return a list that gets the size of each further update."""
    sizes: list[int] = []
    view.listeners.append(lambda updates: sizes.append(sum(one.ByteSize() for one in updates)))
    return sizes


async def pass_marker(rig: ViewRig, view: NodeView, name: str) -> None:
    """Create a Service, and wait until the view has it."""
    await rig.client.create(service(name))
    await eventually(lambda: "services" in view.topics and f"default/{name}" in view.topics["services"].entries)


def random_peer(rand: random.Random) -> dict[str, Any]:
    team = {"namespaceSelector": {"matchLabels": {"team": rand.choice("xy")}}}
    return rand.choice([
        app(rand.choice("abc")), {"podSelector": {}}, team, team | app(rand.choice("abc")), {"namespaceSelector": {}},
        {"ipBlock": {"cidr": "10.0.0.0/29"}},
    ])  # fmt: skip


async def change_something(rig: ViewRig, rand: random.Random, number: int) -> None:
    client, namespace, step = rig.client, rand.choice(NAMESPACES), rand.random()
    pods = (await client.list(Pod)).items
    if step < 0.3 or not pods:
        pod = running(rand.choice("abc"), f"10.0.0.{rand.randint(1, 30)}", rand.choice(("n0", "n1", "n2")), namespace)
        pod.metadata.name, pod.spec.containers[0].ports[0].containerPort = f"p{number}", rand.choice((80, 8080))
        await start(rig, pod)
    elif step < 0.55:
        meta, patch = rand.choice(pods).metadata, {"metadata": {"labels": {"app": rand.choice("abc")}}}
        if step < 0.4:
            await client.patch(Pod, meta.name, patch, namespace=meta.namespace)
        elif step < 0.45:
            failed = {"status": {"phase": "Failed"}}
            await client.patch(Pod, meta.name, failed, namespace=meta.namespace, subresource="status")
        else:
            await client.delete(Pod, meta.name, namespace=meta.namespace, grace_period_s=0)
    elif step < 0.65:
        await client.patch(Namespace, namespace, {"metadata": {"labels": {"team": rand.choice("xy")}}})
    elif step < 0.92:
        peers, ports = [random_peer(rand) for _ in range(rand.randint(0, 2))], rand.choice(([], [{"port": "http"}]))
        rules = {"ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers, "ports": ports}]}
        policy = manifest(rand.choice("abc"), policyTypes=rand.choice((["Ingress"], ["Egress"])), **rules)
        policy["metadata"]["namespace"] = namespace
        await client.apply(policy)
    else:
        with suppress(NotFoundError):
            await client.delete(NETWORK_POLICIES, rand.choice("abc"), namespace=namespace)


async def expected_rules(rig: ViewRig, name: str) -> str:
    pods = (await rig.client.list(Pod, field_selector=UNFINISHED)).items
    pods.sort(key=lambda pod: pod.metadata.uid)
    labels = {one.metadata.name: dict(one.metadata.labels) for one in (await rig.client.list(Namespace)).items}
    own = [pod for pod in pods if pod.spec.nodeName == name]
    needed = [
        policy
        for policy in map(as_network_policy, (await rig.client.list(NETWORK_POLICIES)).items)
        for mine in [[pod for pod in own if pod.metadata.namespace == policy.metadata.namespace]]
        if any(selector_matches_labels(policy.spec.podSelector, pod.metadata.labels) for pod in mine)
    ]
    return ruleset("node", isolated_by(needed, pods, labels, name).isolation)


@pytest.mark.parametrize("seed", range(6))
async def test_the_rules_of_nodes_are_right_after_random_changes_and_restarts(rig: ViewRig, seed: int) -> None:
    rand, views = random.Random(seed), {name: rig.follow(name) for name in ("n0", "n1")}
    for number in range(80):
        await change_something(rig, rand, number)
        if number % 20 == 7:
            for replica in rig.replicas[:: rand.choice((1, -1))][: rand.choice((1, 2))]:
                await replica.stop()
                await change_something(rig, rand, rand.randint(100, 10**9))
                await replica.start()
        for name, view in views.items() if number % 10 == 9 else ():
            wanted = sorted((await expected_rules(rig, name)).splitlines())
            await eventually(lambda: sorted(rules_in(view).splitlines()) == wanted, timeout_s=20)  # noqa: B023


async def test_a_node_gets_nothing_of_pods_and_policies_that_do_not_concern_its_own(rig: ViewRig) -> None:
    await start(rig, running("db", "10.0.0.1"))
    await rig.client.apply(manifest("db", ingress=[{"from": [app("web")]}]))
    view = rig.follow("node")
    await view.synced.wait()
    sizes = received_bytes(view)
    await rig.client.apply(manifest("job", ingress=[{"from": [{"namespaceSelector": {}}]}]))
    for namespace in NAMESPACES:
        await start(rig, running("job", "10.0.1.1", "other", namespace))
    await start(rig, running("web", "10.0.1.2", "other"))
    await eventually(lambda: "10.0.1.2" in rules_in(view))
    assert len(sizes) == 1
    assert sizes[0] < 100


async def test_a_pod_appears_only_together_with_the_policy_before_it(rig: ViewRig) -> None:
    view, seen = rig.follow("node"), []
    view.listeners.append(lambda _: seen.append((len(view.topics[OWN_PODS].entries), len(view.topics))))
    await view.synced.wait()
    for number in range(20):
        await rig.client.apply(manifest(f"db{number}"))
        await start(rig, running(f"db{number}", f"10.0.0.{number + 1}"))
    await eventually(lambda: seen[-1][0] == 20)
    assert {topics - pods for pods, topics in seen} == {seen[0][1]}


async def test_a_namespace_with_expensive_selectors_fails_closed(rig: ViewRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.node_views.policies.SELECTING_COST_MAX", 250)
    await start(rig, running("db", "10.0.0.1"))
    await rig.client.apply(manifest("db", ingress=[{"from": [app(name) for name in ("db", "b", "c")]}]))
    view = rig.follow("node")
    await view.synced.wait()
    rules = isolated_in(view)
    assert (rules.too_large, len(rules.pods)) == (["default/db"], 1)
    assert "jump" not in rules_in(view)


async def test_a_node_gets_the_labels_of_its_own_node_and_only_the_network_of_others(rig: ViewRig) -> None:
    for name in ("own", "other"):
        await rig.client.create(node(name))
    nodes = Informer(view := rig.follow("own"), Node, clock=SystemClock(), rand=SeededRand(1))
    rig.tasks.append(asyncio.create_task(nodes.run()))
    await nodes.wait_synced()
    changed: list[str] = []
    view.listeners.append(lambda updates: changed.extend(one.key for topic in updates for one in topic.entries))
    for name in ("other", "own"):
        await rig.client.patch(Node, name, {"metadata": {"labels": {"a": "b"}}, "spec": {"unschedulable": True}})
    await eventually(lambda: nodes.get("own").spec.unschedulable)
    assert (changed, dict(nodes.get("own").metadata.labels)) == (["own"], {"a": "b"})
    await rig.client.patch(Node, "other", {"spec": {"podCIDR": "10.0.1.0/24"}})
    await eventually(lambda: nodes.get("other").spec.podCIDR)
    await rig.client.delete(Node, "other")
    await eventually(lambda: len(nodes) == 1)


async def test_a_view_gets_only_the_missed_changes_from_the_next_replica(rig: ViewRig) -> None:
    for number in range(100):
        await rig.client.create(service(f"s{number}"))
    sizes = received_bytes(view := rig.follow("node", [Service]))
    await view.synced.wait()
    await rig.replicas[0].stop()
    await rig.client.delete(Service, "s1", namespace="default")
    await pass_marker(rig, view, "new")
    assert len((await view.list(Service)).items) == 100
    assert sum(sizes[1:]) < sizes[0] / 5


async def test_a_view_follows_a_store_that_has_gone_back_in_time(rig: ViewRig) -> None:
    view = rig.follow("node", [Service])
    for name in ("a", "b", "c", "d"):
        await pass_marker(rig, view, name)
    for replica in rig.replicas:
        await replica.stop()
    async with view_rig() as restored:
        await restored.client.create(service("restored"))
        await restored.replicas[0].stop()
        restored.replicas[0].endpoint = rig.replicas[0].endpoint
        await restored.replicas[0].start()
        await eventually(lambda: list(view.topics["services"].entries) == ["default/restored"])


async def test_a_replica_that_is_behind_the_node_sends_nothing_until_it_has_caught_up(rig: ViewRig) -> None:
    cache = Informer(rig.client, Service, clock=SystemClock(), rand=SeededRand(1))
    await cache.relist()
    newer = await rig.client.create(service("newer"))
    publisher = ViewPublisher(lambda _kind: cache, SystemClock())
    rig.tasks.append(asyncio.create_task(publisher.run()))
    request = ViewRequest(resources=["services"], revisions={"services": int(newer.metadata.resourceVersion)})
    first = asyncio.ensure_future(anext(updates := publisher.follow(request)))
    await settle(500)
    assert not first.done()
    rig.tasks.append(asyncio.create_task(cache.run()))
    assert b"default/newer" in await first
    await updates.aclose()


async def test_many_followers_get_many_changes_in_few_updates(rig: ViewRig) -> None:
    clock = rig.cluster.clock
    cache = Informer(rig.client, Service, clock=clock, rand=SeededRand(1))
    publisher, updates = ViewPublisher(lambda _kind: cache, clock), []

    async def follow() -> None:
        async for update in publisher.follow(ViewRequest(resources=["services"])):
            updates.append(update)  # noqa: PERF401 - the stream never ends

    tasks = [asyncio.create_task(work) for work in (cache.run(), publisher.run(), *(follow() for _ in range(100)))]
    await eventually(lambda: len(updates) == 100)
    for number in range(20):
        await rig.client.create(service(f"s{number}"))
        await settle()
    clock.advance(0.2)
    await eventually(lambda: sum(b"default/s19" in update for update in updates) == 100)
    assert len(updates) == 300
    for task in tasks:
        await cancel(task)


@pytest.mark.parametrize(
    ("nodes", "round_s", "delay_ms"), [(5_000, 0.0, 200), (5_000, 0.25, 5_000), (5_000, 2.0, 9_500), (100, 2.0, 200)]
)
async def test_a_busy_replica_of_a_large_cluster_combines_changes_for_longer(
    rig: ViewRig, nodes: int, round_s: float, delay_ms: int
) -> None:
    """With 5,000 agents on two cores, the updates of views left too little time for heartbeats."""
    clock = rig.cluster.clock
    cache = Informer(rig.client, Service, clock=clock, rand=SeededRand(1))
    publisher = ViewPublisher(lambda _kind: cache, clock, lambda: nodes)
    updates = []

    async def follow() -> None:
        async for update in publisher.follow(ViewRequest(resources=["services"])):
            updates.append(update)
            if len(updates) == 101:
                clock.advance(round_s)

    tasks = [asyncio.create_task(work) for work in (cache.run(), publisher.run(), *(follow() for _ in range(100)))]
    await eventually(lambda: len(updates) == 100)
    await rig.client.create(service("first"))
    await eventually(lambda: len(updates) == 200)
    await rig.client.create(service("second"))
    await settle()
    clock.advance(0.2)
    await eventually(lambda: len(updates) == 300)
    assert ViewUpdate.FromString(updates[-1]).delay_ms == pytest.approx(delay_ms, rel=0.05)
    for task in tasks:
        await cancel(task)


async def test_a_node_leaves_its_own_watches_when_a_replica_serves_its_view(rig: ViewRig) -> None:
    async def restart(*, serves_views: bool) -> None:
        for replica in rig.replicas:
            await replica.stop()
            replica.serves_views = serves_views
            await replica.start()

    await restart(serves_views=False)
    view = rig.follow("node")
    view.accept_stale_objects()
    await pass_marker(rig, view, "before")
    assert view.has_policies_of("any pod, because there is no policy")
    await restart(serves_views=True)
    await eventually(lambda: not view.has_policies_of("a pod that the replica has not named"))
    await pass_marker(rig, view, "after")


async def test_a_node_of_a_large_cluster_pings_less_often(rig: ViewRig, monkeypatch: pytest.MonkeyPatch) -> None:
    view = rig.follow("node", [Service])
    await pass_marker(rig, view, "small")
    assert rig.clients[0].pool.ping_s == 1
    monkeypatch.setattr("controlplane.node_views.publisher.heartbeat_interval_s", lambda _nodes: 10.0)
    for name in ("large", "still"):
        await pass_marker(rig, view, name)
    assert rig.clients[0].pool.ping_s == 10.5


async def test_a_node_that_arrives_during_an_update_waits_for_the_policies_that_it_may_know(rig: ViewRig) -> None:
    clock = SystemClock()
    caches = [
        Informer(rig.client, kind, clock=clock, rand=SeededRand(1)) for kind in (NETWORK_POLICIES, Namespace, Pod)
    ]
    index, arrived = PolicyIndex(*caches, clock), []
    await rig.client.create(running("p", "10.0.0.1", node="node"))
    await caches[2].relist()
    with ExitStack() as stack:

        async def arrive() -> None:
            arrived.append(stack.enter_context(index.serving("node", Subscription({}, lambda: None))))

        with pytest.MonkeyPatch.context() as patches:
            patches.setattr(CooperativeLoop, "give", lambda _turns: arrive())
            await index.update()
        assert arrived
        assert not any(one.is_set() for one in arrived)
        await index.update()
        assert all(one.is_set() for one in arrived)
