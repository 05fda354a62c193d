"""The cloud controllers on a cluster in memory, with the provider from docs/operating/cloud.md."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.shared import SharedInformers
from controlplane.cloud import node_marks
from controlplane.cloud.local import LocalProvider
from controlplane.cloud.manager import CloudControllers
from controlplane.cloud.provider import CloudError, Instance, NodeGroup
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service
from tests.unit.cloud.manager_support import World, at_work, shown
from tests.unit.controllers.objects import node, pod

ZONE = "topology.kubernetes.io/zone"
FINALIZER = "service.kubernetes.io/load-balancer-cleanup"


def machine(name: str) -> Node:
    made = node(name)
    made.status.allocatable["cpu"].string = "4"
    return made


def waiting() -> Pod:
    made = pod("waiting", node="", phase="Pending")
    made.spec.containers.add().resources.requests["cpu"].string = "2"
    made.status.conditions.add(type="PodScheduled", status="False", reason="Unschedulable")
    return made


@pytest.fixture
async def world() -> World:
    return World()


def balanced(**spec: Any) -> Service:
    made = Service()
    made.metadata.name, made.metadata.namespace = "web", "default"
    made.spec.type = "LoadBalancer"
    made.spec.ports.add(port=80)
    for name, value in spec.items():
        setattr(made.spec, name, value)
    return made


def silence(world: World, name: str) -> None:
    quiet = world.node(name)
    quiet.status.conditions[0].status = "Unknown"
    world.api.put(quiet)


async def test_a_node_gets_its_zone_and_provider_id_and_loses_the_taint_of_waiting_for_them(world: World) -> None:
    new = node("node-1")
    new.spec.taints.add(key="node.cloudprovider.kubernetes.io/uninitialized", value="true", effect="NoSchedule")
    new.spec.taints.add(key="mine", effect="NoSchedule")
    world.api.put(new)
    async with at_work(world, shown()):
        await world.until(lambda: world.node("node-1").spec.providerID)
    known = world.node("node-1")
    assert (known.spec.providerID, known.metadata.labels[ZONE]) == ("acme://node-1", "zone-1")
    assert [taint.key for taint in known.spec.taints] == ["mine"]


async def test_a_zone_that_the_agent_names_stays(world: World) -> None:
    new = node("node-1")
    new.metadata.labels[ZONE] = "mine"
    world.api.put(new)
    async with at_work(world, shown()):
        await world.until(lambda: world.node("node-1").spec.providerID)
    assert world.node("node-1").metadata.labels[ZONE] == "mine"


async def test_the_node_of_an_instance_that_is_gone_is_deleted_and_no_other(world: World) -> None:
    there: dict[str, Any] = {"node-1": "zone-1", "node-2": "zone-2", "node-3": "zone-1"}

    class Shrinking(shown()):
        async def instance(self, node: Node) -> Instance | None:
            zone = there.get(node.metadata.name)
            if isinstance(zone, CloudError):
                raise zone
            return Instance(f"acme://{node.metadata.name}", zone=zone) if zone else None

    for name in (*there, "foreign"):
        world.api.put(node(name))
    async with at_work(world, Shrinking):
        await world.until(lambda: all(world.node(name).spec.providerID for name in there))
        del there["node-1"]  # the instance is gone and the node is silent
        there["node-2"] = CloudError("the cloud provider does not respond")
        for name in ("node-1", "node-2", "node-3", "foreign"):
            silence(world, name)
        await world.until(lambda: world.api.peek(Node, "node-1") is None)
        await world.pass_time(30)
    assert [one.metadata.name for one in world.api.all(Node)] == ["foreign", "node-2", "node-3"]
    assert {reason for reason, _ in world.events.said} == {"DeletingNode", "FailedToGetInstance"}


async def test_a_node_that_is_ready_is_kept_whatever_the_cloud_says(world: World) -> None:
    new = node("node-9")
    new.spec.providerID = "acme://node-9"
    world.api.put(new)
    async with at_work(world, shown()):
        await world.pass_time(15)
        assert world.api.peek(Node, "node-9") is not None
        silence(world, "node-9")
        await world.until(lambda: world.api.peek(Node, "node-9") is None)


async def test_a_node_that_speaks_again_while_the_cloud_is_asked_is_kept(world: World) -> None:
    """Regression: the cloud answered slowly that the instance was gone. The controller then deleted the Node, although
    the machine was back by then."""
    asked, answer = asyncio.Event(), asyncio.Event()

    class Slow(shown()):
        async def instance(self, node: Node) -> Instance | None:
            asked.set()
            await answer.wait()
            return None

    silent = node("node-1", ready=False)
    silent.spec.providerID = "acme://node-1"
    world.api.put(silent)
    async with at_work(world, Slow):
        await world.until(asked.is_set)
        silent.status.conditions[0].status = "True"
        world.api.put(silent)
        answer.set()
        await world.pass_time(15)
        assert world.node("node-1").status.conditions[0].status == "True"
    assert world.events.said == []


async def test_a_service_gets_its_address_and_is_kept_until_the_cloud_has_removed_the_balancer(world: World) -> None:
    refusals = [CloudError("try later")] * 3

    class Reluctant(shown()):
        async def remove(self, service: Service) -> None:
            if refusals:
                raise refusals.pop()

    await world.api.create(balanced())
    async with at_work(world, Reluctant):
        await world.until(
            lambda: ("SyncLoadBalancerFailed", "Error syncing load balancer: no node is ready") in world.events.said
        )
        world.api.put(node("node-1"))
        await world.until(lambda: world.service().status.loadBalancer.ingress)
        made = world.service()
        assert made.status.loadBalancer.ingress[0].hostname == f"{made.metadata.uid}.lb.acme.example"
        assert list(made.metadata.finalizers) == [FINALIZER]
        await world.api.delete(Service, "web", namespace="default")
        assert world.service().metadata.HasField("deletionTimestamp")
        await world.until(lambda: world.api.peek(Service, "web", "default") is None)
    assert not refusals


async def test_a_service_of_another_type_loses_the_address_and_one_of_a_class_gets_none(world: World) -> None:
    world.api.put(node("node-1"))
    await world.api.create(balanced())
    other = balanced(loadBalancerClass="theirs")
    other.metadata.name = "other"
    await world.api.create(other)
    async with at_work(world, shown()):
        await world.until(lambda: world.service().status.loadBalancer.ingress)
        changed = world.service()
        changed.spec.type = "ClusterIP"
        await world.api.update(changed)
        await world.until(lambda: not world.service().status.loadBalancer.ingress)
        await world.until(lambda: not world.service().metadata.finalizers)
    found = world.api.peek(Service, "other", "default")
    assert found is not None
    assert not found.status.loadBalancer.ingress


async def test_a_service_learns_that_the_cloud_has_no_load_balancers(world: World) -> None:
    class Plain(shown()):
        load_balancers = None

    world.api.put(balanced())
    async with at_work(world, Plain):
        await world.until(lambda: world.events.said)
    assert [reason for reason, _ in world.events.said] == ["NoLoadBalancers"]


async def test_a_service_that_never_got_an_address_is_let_go_by_the_next_leader(world: World) -> None:
    """Regression: after a change of its type, the Service kept the finalizer for the cloud, and could not be
    deleted."""
    await world.api.create(balanced())
    async with at_work(world, shown()):
        await world.until(lambda: world.events.said and world.service().metadata.finalizers)
    changed = world.service()
    changed.spec.type = "ClusterIP"
    await world.api.update(changed)
    async with at_work(world, shown()):
        await world.until(lambda: not world.service().metadata.finalizers)


async def test_the_cloud_removes_what_each_of_several_services_of_one_name_had(world: World) -> None:
    """Regression: of the Services that were deleted while the cloud refused requests, only the last one's load balancer
    was removed."""
    answering, removed = asyncio.Event(), set[str]()

    class Reluctant(shown()):
        keeps = False

        async def remove(self, service: Service) -> None:
            if not answering.is_set():
                raise CloudError("try later")
            removed.add(service.metadata.uid)

    world.api.put(node("node-1"))
    made = set[str]()
    async with at_work(world, Reluctant):
        for _ in range(2):
            made.add((await world.api.create(balanced())).metadata.uid)
            await world.pass_time(1)
            await world.api.delete(Service, "web", namespace="default")
            await world.pass_time(1)
        answering.set()
        await world.until(lambda: removed)
        await world.pass_time(70)
    assert removed == made


async def test_a_service_keeps_its_address_though_another_waited_for_one_since_an_earlier_term(world: World) -> None:
    """Regression: a new leader handled a Service without an address first, and gave it an address that was in use."""
    asked = asyncio.Event()

    class Silent(LocalProvider):
        keeps = False

        @property
        def load_balancers(self) -> Any:
            return self

        async def ensure(self, service: Service, nodes: Any) -> Any:
            asked.set()
            await asyncio.Event().wait()

    await world.api.create(balanced())
    providers = iter([Silent(), LocalProvider()])
    caches = SharedInformers(world.api, clock=world.api.clock, rand=SeededRand(1))
    controllers = CloudControllers(
        lambda: next(providers), world.api, caches, events=world.events, clock=world.api.clock
    )
    following = asyncio.create_task(caches.run())
    await caches.wait_synced()
    term = asyncio.create_task(controllers.run())
    await world.until(asked.is_set)
    term.cancel()
    await asyncio.wait([term])

    other = balanced()
    other.metadata.name = "other"
    other.status.loadBalancer.ingress.add(ip="127.16.0.1", ipMode="VIP")
    world.api.put(other)
    await world.pass_time(1)
    term = asyncio.create_task(controllers.run())
    await world.until(lambda: world.service().status.loadBalancer.ingress)
    await world.pass_time(1)
    assert world.service().status.loadBalancer.ingress[0].ip == "127.16.0.2"
    kept = world.api.peek(Service, "other", "default")
    assert kept is not None
    assert kept.status.loadBalancer.ingress[0].ip == "127.16.0.1"
    for task in (term, following):
        task.cancel()
    await asyncio.gather(term, following, return_exceptions=True)


async def test_each_node_has_a_route_to_its_pods_and_one_that_is_gone_has_none(world: World) -> None:
    there = {"old": "10.1.9.0/24", "node-1": "10.1.7.0/24"}

    class Routed(shown()):
        @property
        def routes(self) -> Any:
            return Table()

    class Table:
        async def list(self) -> Mapping[str, str]:
            return dict(there)

        async def add(self, node: Node) -> None:
            there[node.metadata.name] = node.spec.podCIDR

        async def remove(self, name: str) -> None:
            del there[name]

    for name, cidr in (("node-1", "10.1.1.0/24"), ("node-2", "10.1.2.0/24")):
        new = node(name)
        new.spec.podCIDR = cidr
        world.api.put(new)
    async with at_work(world, Routed):
        await world.until(lambda: there == {"node-1": "10.1.1.0/24", "node-2": "10.1.2.0/24"})
        world.api.remove(Node, "node-2")
        await world.until(lambda: there == {"node-1": "10.1.1.0/24"})


async def test_a_load_balancer_leaves_a_node_that_is_drained_for_removal(world: World) -> None:
    targets: list[list[str]] = []

    class Balancing(shown()):
        async def ensure(self, service: Service, nodes: Any) -> Any:
            targets.append([one.metadata.name for one in nodes])
            return await super().ensure(service, nodes)

    for one in (node("node-1"), node("node-2"), balanced()):
        world.api.put(one)
    async with at_work(world, Balancing):
        await world.pass_time(1)
        world.api.put(node_marks.closed(world.node("node-2"), 0))
        await world.pass_time(1)
    assert (targets[0], targets[-1]) == (["node-1", "node-2"], ["node-1"])


async def test_a_provider_without_groups_gives_back_the_nodes_that_another_one_was_draining(world: World) -> None:
    world.api.put(node_marks.closed(node("node-1"), 0))
    async with at_work(world, shown()):
        await world.pass_time(5)
    assert not world.node("node-1").spec.unschedulable


async def test_controllers_that_do_not_scale_watch_only_nodes_and_services(world: World) -> None:
    caches = SharedInformers(world.api, clock=world.api.clock, rand=SeededRand(1))
    CloudControllers(shown(), world.api, caches, events=world.events, clock=world.api.clock, scales=False)
    assert [info.resource for info, _ in caches.all()] == ["nodes", "services"]


async def test_no_pod_is_examined_while_the_cloud_has_no_groups(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[None] = []
    examined: list[Pod] = []

    class Fixed(shown()):
        @property
        def node_groups(self) -> Any:
            return self

        async def list(self) -> list[NodeGroup]:
            asked.append(None)
            return []

    monkeypatch.setattr("controlplane.cloud.view.pod_is_finished", examined.append)
    world.api.put(waiting())
    async with at_work(world, Fixed):
        await world.until(lambda: len(asked) == 2)
    assert examined == []


async def test_a_group_grows_while_pods_wait_and_shrinks_when_machines_are_idle(world: World) -> None:
    names = ["node-1"]

    class Elastic(shown()):
        @property
        def node_groups(self) -> Any:
            return Group()

        async def instance(self, node: Node) -> Instance | None:
            return Instance(f"acme://{node.metadata.name}") if node.metadata.name in names else None

    class Group:
        async def list(self) -> list[NodeGroup]:
            return [NodeGroup("workers", tuple(names), 1, 3)]

        async def grow(self, group: str) -> None:
            names.append(f"node-{len(names) + 1}")
            world.api.put(machine(names[-1]))

        async def remove(self, group: str, node: Node) -> None:
            names.remove(node.metadata.name)
            silence(world, node.metadata.name)

    world.api.put(machine("node-1"))
    full = pod("here", node="node-1")
    full.spec.containers.add().resources.requests["cpu"].string = "3"
    world.api.put(full)
    stuck = world.api.put(waiting())
    async with at_work(world, Elastic):
        await world.until(lambda: len(names) == 2)
        stuck.spec.nodeName = "node-2"
        world.api.put(stuck)
        await world.pass_time(30)
        assert names == ["node-1", "node-2"]
        world.api.remove(Pod, "waiting", "default")
        await world.until(lambda: world.api.peek(Node, "node-2") is None)
    assert names == ["node-1"]
