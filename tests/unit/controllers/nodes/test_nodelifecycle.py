"""The node lifecycle controller on real replicas with real sessions, in virtual time.

The tests follow a node from the death of its agent to the eviction of its pods, and cover the situations in which a
live node must keep its pods."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from unittest.mock import patch

import pytest

from controlplane.base.errors import Code
from controlplane.client.fenced import LEADER_KEY
from controlplane.client.interface import FencedError, NotFoundError
from controlplane.controllers.nodes import nodelifecycle
from controlplane.controllers.nodes import nodelifecycle_metrics as metrics
from controlplane.controllers.nodes.nodelifecycle_decide import LifecycleConfig
from controlplane.controllers.nodes.tainteviction import TaintEviction
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import BAD_DISK
from controlplane.kube.pod_mobility import lost_mark
from controlplane.pb.etcd.rpc_pb2 import PutRequest
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.restores import RESTORES_KEY, Restores
from tests.unit.api.session_rig import Agent
from tests.unit.controllers.nodes.lifecycle_support import ALIVE, DEAD, RECOVERED, SUSPECT, Ship, ship
from tests.waiting import settle


def evicted(reason: str) -> float:
    return float(metrics.EVICTIONS_BY_REASON.labels(reason)._value.get())


async def test_a_node_whose_runtime_is_down_is_not_ready_within_a_second_and_its_pods_stay() -> None:
    async with ship() as s:
        agents = await s.agents(3)
        await s.rig.bound_pod("p", "n1")
        agents[1].not_ready = "container runtime is down"
        await s.pass_time(1.0, *agents)
        assert await s.node("n1") == ("False", "", ["not-ready", "not-ready"])
        # When the agent moves to another replica, or the leader changes, the node never appears ready in between.
        await agents[1].hang_up()
        moved = s.rig.agent("n1", replica=2)
        moved.not_ready = agents[1].not_ready
        await moved.hello()
        agents[1] = moved
        for _ in range(20):
            await s.pass_time(0.1, *agents)
            assert (await s.node("n1"))[0] == "False"
        assert await s.pods() == {"p"}
        moved.not_ready = ""
        await s.pass_time(1.0, *agents)
        assert (await s.node("n1"))[0::2] == ("True", [])


@pytest.mark.parametrize(("ill", "evicted"), [(1, ["web"]), (3, [])])
async def test_a_node_with_a_failed_disk_has_its_stateless_pods_replaced_unless_most_nodes_are_ill(
    ill, evicted
) -> None:
    async with ship() as s:
        agents, eviction = await s.agents(3), TaintEviction(s.lifecycles[0].env)
        await s.rig.bound_pod("web", "n0")
        await s.rig.bound_pod("job", "n0", controller="Job")
        for agent in agents[:ill]:
            agent.not_ready = f"{BAD_DISK}: Read-only file system"
        for seconds, expected in ((1.0, []), (9.0, []), (2.0, evicted)):
            await s.pass_time(seconds, *agents)
            await eviction.reconcile("n0")
            pods = (await s.rig.client.list(Pod)).items
            assert [pod.metadata.name for pod in pods if lost_mark(pod)] == expected


@pytest.mark.parametrize("why", ["has not answered for 5 s", "I/O error"])
async def test_replaced_pods_wait_five_minutes_for_a_failed_disk(why) -> None:
    async with ship() as s:
        agents, eviction = await s.agents(3), TaintEviction(s.lifecycles[0].env)
        web = await s.rig.bound_pod("web", "n0")
        cache = Pod(metadata={"name": "cache", "namespace": "default"}, spec=web.spec)
        cache.metadata.ownerReferences.extend(web.metadata.ownerReferences)
        cache.spec.volumes.add(name="files", volumeSource={"emptyDir": {}})
        await s.rig.client.create(cache)
        agents[0].not_ready = f"{BAD_DISK}: /data {why}"
        for seconds in (1.0, 11.0):
            await s.pass_time(seconds, *agents)
            next_eviction_s = await eviction.reconcile("n0")
        pods = (await s.rig.client.list(Pod)).items
        assert [(bool(lost_mark(pod)), pod.metadata.HasField("deletionTimestamp")) for pod in pods] == [
            (True, False)
        ] * 2
        assert next_eviction_s == pytest.approx(289, abs=1)


async def test_a_killed_node_is_suspect_then_dead_and_its_pods_are_lost_within_three_seconds() -> None:
    async with ship() as s:
        dying, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await s.rig.bound_pod("b", "n1")
        await dying.hang_up()
        await s.pass_time(0.8, *living)
        assert await s.node("n0") == SUSPECT
        assert await s.pods() == {"a", "b"}
        await s.pass_time(1.6, *living)
        assert await s.node("n0") == DEAD
        assert await s.pods() == {"b"}
        assert await s.node("n1") == ALIVE
        assert s.events.reasons == ["NodeSuspect", "NodeNotReady", "PodLost"]
        assert metrics.NODES_DOWN.labels("")._value.get() == 1


async def test_a_node_that_falls_silent_without_closing_is_found_too() -> None:
    async with ship() as s:
        _, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await s.pass_time(3.2, *living)
        assert await s.node("n0") == SUSPECT
        await s.pass_time(2.0, *living)
        assert await s.node("n0") == DEAD
        assert await s.pods() == set()


@pytest.mark.parametrize("leads", [False, True])
async def test_a_short_outage_of_a_machine_ends_no_pod_and_replaces_only_stateless_ones(leads: bool) -> None:
    """Regression: a link that was down for 5 s shut a database down."""
    async with ship() as s:
        agents = await s.agents(3)
        name = agents.pop(0 if leads else 2).name
        for pod, controller in (("web", "ReplicaSet"), ("db", "StatefulSet"), ("bare", "")):
            await s.rig.bound_pod(pod, name, controller)
        pinned = await s.rig.client.get(Pod, "web", namespace="default")
        pinned.metadata.name, pinned.metadata.resourceVersion = "pinned", ""
        pinned.spec.nodeSelector["disk"] = "only-here"
        await s.rig.client.create(pinned)
        if leads:
            await s.rig.kill(0)
            await s.lead(1)
        await s.pass_time(8.0, *agents)
        assert await s.node(name) == DEAD
        left = (await s.rig.replicas[s.leader].client.list(Pod)).items
        assert [pod.metadata.HasField("deletionTimestamp") for pod in left] == [False] * 4
        assert await s.pods() == {"bare", "db", "pinned"}


async def test_pods_with_the_same_node_selection_share_one_search_for_another_node() -> None:
    """Regression: at 1,000 nodes, 100 pods that were tied to a dead node stalled the leader for a second."""
    async with ship() as s:
        silent, *living = await s.agents(3)
        await s.rig.bound_pod("free", silent.name, "ReplicaSet")
        pod = await s.rig.client.get(Pod, "free", namespace="default")
        pod.spec.nodeSelector["disk"] = "only-here"
        for number in range(20):
            pod.metadata.name, pod.metadata.resourceVersion = f"pinned-{number}", ""
            await s.rig.client.create(pod)
        with patch.object(nodelifecycle, "selects_node", wraps=selects_node) as search:
            await s.pass_time(8.0, *living)
        assert len(await s.pods()) == 20
        assert search.call_count < 10


async def test_a_session_opened_again_on_another_replica_changes_nothing() -> None:
    async with ship() as s:
        moving, *living = await s.agents(3)
        await moving.hang_up()
        await s.pass_time(0.3, *living)
        again = s.rig.agent("n0", replica=1)
        await again.hello()
        await s.pass_time(5.0, again, *living)
        assert await s.node("n0") == ALIVE
        assert s.events.reasons == []


async def test_pods_stay_on_a_node_that_returns_while_it_is_marked_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the controller evicted pods based on its state before the write, which may have waited for a
    majority."""
    async with ship() as s:
        dying, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        client, majority = s.lifecycles[0].env.client, asyncio.Event()
        store = client.update_status

        async def wait_and_store(node: Node) -> Node:
            if any(c.type == "Ready" and c.status == "Unknown" for c in node.status.conditions):
                await majority.wait()
            return await store(node)

        monkeypatch.setattr(client, "update_status", wait_and_store)
        await dying.hang_up()
        await s.pass_time(2.5, *living)
        again = s.rig.agent("n0", replica=1, boot_id="b2")
        await again.hello()
        await s.rig.pass_time(0.5, 0.1, again, *living)
        majority.set()
        await settle()
        assert await s.node("n0") == ("Unknown", "True", ["suspect"]), "the taint is a second write"
        await s.pass_time(2.0, again, *living)
        assert await s.pods() == {"a"}
        assert await s.node("n0") == RECOVERED


async def test_a_node_that_returns_while_others_are_marked_is_not_marked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.controllers.nodes.node_writes._PARALLEL", 1)
    async with ship() as s:
        first, second, *living = await s.agents(5)
        client, majority = s.lifecycles[0].env.client, asyncio.Event()
        store = client.update_status

        async def wait_and_store(node: Node) -> Node:
            await majority.wait()
            return await store(node)

        monkeypatch.setattr(client, "update_status", wait_and_store)
        await first.hang_up()
        await second.hang_up()
        await s.pass_time(0.8, *living)
        again = s.rig.agent("n1", replica=1, boot_id="b2")
        await again.hello()
        await s.rig.pass_time(0.5, 0.1, again, *living)
        majority.set()
        await settle()
        assert (await s.node("n0"), await s.node("n1")) == (SUSPECT, ALIVE)


async def test_a_wrong_mark_is_undone_while_other_marks_still_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: wrong marks stayed for a minute, until all other nodes were marked."""
    monkeypatch.setattr("controlplane.controllers.nodes.node_writes._PARALLEL", 1)
    async with ship() as s:
        first, second, *living = await s.agents(5)
        await first.hang_up()
        await s.pass_time(0.8, *living, second)
        client = s.lifecycles[0].env.client
        store = client.update_status

        async def hang_for_second(node: Node) -> Node:
            if node.metadata.name == "n1":
                await asyncio.Event().wait()
            return await store(node)

        monkeypatch.setattr(client, "update_status", hang_for_second)
        await second.hang_up()
        await s.pass_time(0.8, *living)
        assert await s.node("n0") == SUSPECT
        again = s.rig.agent("n0", replica=1, boot_id="b2")
        await again.hello()
        await s.pass_time(0.3, again, *living)
        assert await s.node("n0") == RECOVERED


async def test_a_node_that_returns_is_cleared() -> None:
    async with ship() as s:
        dying, *living = await s.agents(3)
        await dying.hang_up()
        await s.pass_time(4.0, *living)
        assert await s.node("n0") == DEAD
        again = s.rig.agent("n0", replica=1, boot_id="b2")
        await again.hello()
        await s.pass_time(0.5, again, *living)
        assert await s.node("n0") == RECOVERED
        assert s.events.reasons[-1] == "NodeReady"


async def test_a_dead_replicas_nodes_are_never_suspect_when_they_move_within_a_second() -> None:
    async with ship() as s:
        agents = await s.agents(6)
        living = [agent for i, agent in enumerate(agents) if i % 3 != 1]
        await s.rig.kill(1)
        for i in (1, 4):
            await agents[i].hang_up()
        await s.pass_time(1.0, *living)
        moved = [s.rig.agent(name, replica=0) for name in ("n1", "n4")]
        for agent in moved:
            await agent.hello()
        await s.pass_time(8.0, *moved, *living)
        assert s.events.reasons == []


async def test_a_dead_leaders_nodes_are_never_suspect_either() -> None:
    async with ship() as s:
        agents = await s.agents(6)
        living = [agent for i, agent in enumerate(agents) if i % 3 != 0]
        await s.rig.kill(0)
        for i in (0, 3):
            await agents[i].hang_up()
        await s.lead(1)
        await s.pass_time(1.0, *living)
        moved = [s.rig.agent(name, replica=2) for name in ("n0", "n3")]
        for agent in moved:
            await agent.hello()
        await s.pass_time(8.0, *moved, *living)
        assert s.events.reasons == []
        assert [await s.node(f"n{i}") for i in range(6)] == [ALIVE] * 6


async def test_a_new_leader_finds_a_node_that_died_with_the_old_one() -> None:
    async with ship() as s:
        agents = await s.agents(6)
        living = [agent for i, agent in enumerate(agents) if i % 3 != 0]
        await s.rig.kill(0)
        await s.lead(1)
        moved = s.rig.agent("n3", replica=2)
        await moved.hello()
        await s.pass_time(7.0, moved, *living)
        assert await s.node("n0") == DEAD
        assert await s.node("n3") == ALIVE


async def test_an_agent_that_said_goodbye_has_time_to_restart() -> None:
    async with ship() as s:
        restarting, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await restarting.goodbye()
        await s.pass_time(10.0, *living)
        again = s.rig.agent("n0", replica=1, boot_id="b2")
        await again.hello()
        await s.pass_time(2.0, again, *living)
        assert s.events.reasons == []
        assert await s.pods() == {"a"}


async def test_a_drained_nodes_pods_are_replaced_at_once() -> None:
    async with ship() as s:
        leaving, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        before = evicted("drained")
        await leaving.goodbye(drained=True)
        await s.pass_time(0.3, *living)
        assert await s.pods() == set()
        assert evicted("drained") - before == 1


async def test_when_most_nodes_are_lost_at_once_nobody_is_evicted_until_some_return() -> None:
    async with ship() as s:
        agents = await s.agents(5)
        for i in range(5):
            await s.rig.bound_pod(f"p{i}", f"n{i}")
        for agent in agents[:4]:
            await agent.hang_up()
        await s.pass_time(10.0, agents[4])
        assert await s.pods() == {"p0", "p1", "p2", "p3", "p4"}
        assert await s.node("n0") == ("Unknown", "True", ["suspect"])
        assert s.events.reasons.count("EvictionBrakeOn") == 1
        assert metrics.BRAKE._value.get() == 1
        back = [s.rig.agent(f"n{i}", replica=1, boot_id="b2") for i in (0, 1)]
        for agent in back:
            await agent.hello()
        await s.pass_time(2.0, agents[4], *back)
        assert await s.pods() == {"p0", "p1", "p2", "p3", "p4"}  # the other agents may still be reconnecting
        await s.pass_time(4.0, agents[4], *back)
        assert await s.pods() == {"p0", "p1", "p4"}
        assert s.events.reasons.count("EvictionBrakeOff") == 1


@pytest.mark.parametrize("count", [1, 2, 3])
async def test_when_all_nodes_are_cut_off_for_some_seconds_no_pod_is_evicted(count: int) -> None:
    """Regression: two nodes were isolated for four seconds, and every pod was evicted."""
    async with ship() as s:
        agents = await s.agents(count)
        pods = {f"p{i}" for i in range(count)}
        for i in range(count):
            await s.rig.bound_pod(f"p{i}", f"n{i}")
        await agents[0].hang_up()  # this connection is reset, but the others only hang
        await s.pass_time(8.0)
        back: list[Agent] = []
        for i in range(count):
            back.append(s.rig.agent(f"n{i}", replica=1, boot_id="b2"))
            await back[-1].hello()
            await s.pass_time(1.0, *back)
        await s.pass_time(6.0, *back)
        assert await s.pods() == pods
        assert [await s.node(f"n{i}") for i in range(count)] == [RECOVERED] * count


async def test_one_of_two_nodes_that_dies_is_replaced_as_quickly_as_one_of_many() -> None:
    async with ship() as s:
        dying, living = await s.agents(2)
        await s.rig.bound_pod("a", "n0")
        await dying.hang_up()
        await s.pass_time(2.4, living)
        assert await s.pods() == set()


async def restored(s: Ship) -> None:
    """Simulate a control plane that was restored from a snapshot of this one: its replicas never led, and its revisions
    are much higher."""
    for i in range(RESTORED.restore_revisions):
        config_map = ConfigMap()
        config_map.metadata.name, config_map.metadata.namespace = f"c{i}", "default"
        await s.rig.client.create(config_map)
    await s.lead(1)


RESTORED = LifecycleConfig(restore_revisions=50, restore_grace_s=60.0)


async def test_after_a_restore_agents_have_minutes_to_learn_the_new_addresses() -> None:
    """Regression: a control plane that was restored on new machines evicted every pod after 8 s, although all of them
    were running."""
    async with ship(config=RESTORED) as s:
        lost, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await lost.hang_up()
        await restored(s)
        await s.pass_time(20.0, *living)
        assert await s.node("n0") == ("Unknown", "True", ["suspect"])
        assert await s.pods() == {"a"}
        await s.lead(2)  # the next leader also knows about the restore
        await s.pass_time(20.0, *living)
        assert await s.pods() == {"a"}
        again = s.rig.agent("n0", replica=1, boot_id="b2")
        await again.hello()
        await s.pass_time(2.0, again, *living)
        assert await s.node("n0") == RECOVERED
        await again.hang_up()  # the agent has connected since the restore, so from now on its silence counts as usual
        await s.pass_time(2.5, *living)
        assert await s.pods() == set()


async def test_a_node_that_died_with_the_lost_control_plane_is_replaced_in_the_end() -> None:
    async with ship(config=RESTORED) as s:
        dead, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await dead.hang_up()
        await restored(s)
        await s.pass_time(62.0, *living)
        assert await s.pods() == set()


async def test_after_the_recovery_of_a_survivor_the_pods_of_a_lost_node_are_replaced_at_once() -> None:
    async with ship(config=RESTORED) as s:
        dead, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await dead.hang_up()
        await s.rig.replicas[0].kv.put(PutRequest(key=RESTORES_KEY, value=Restores(1, 50, is_recovery=True).encode()))
        await restored(s)
        await s.pass_time(20.0, *living)
        assert await s.pods() == set()


async def test_a_node_heard_after_a_restore_is_known_to_the_next_leader_too() -> None:
    async with ship(config=RESTORED) as s:
        dying, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await restored(s)
        await s.pass_time(1.0, dying, *living)
        await dying.hang_up()
        await s.lead(2)
        await s.pass_time(7.0, *living)
        assert await s.pods() == set()


async def test_a_restore_into_the_running_cluster_moves_no_replica_and_needs_no_patience() -> None:
    async with ship(config=RESTORED) as s:
        agents = await s.agents(3)
        await s.lead(1)
        await s.pass_time(1.0, *agents)
        gone = Node()
        gone.metadata.name = "gone"  # a node of the snapshot that no longer exists
        gone.status.conditions.add(type="Ready", status="True", reason="SessionOpen")
        await s.rig.client.create(gone)
        await s.rig.bound_pod("a", "gone")
        await restored(s)  # the leader stays the same
        await s.pass_time(7.0, *agents)
        assert await s.pods() == set()


@pytest.mark.quick
async def test_a_heard_node_is_written_again_after_as_many_writes_as_a_restore_skips() -> None:
    """Regression: `qd status` called the nodes of a busy cluster unknown until the next election."""
    async with ship(1, RESTORED) as s:
        agents = await s.agents(1)
        for _ in range(RESTORED.restore_revisions):
            written = await s.rig.replicas[0].kv.put(PutRequest(key=b"busy"))
        await s.pass_time(12.0, *agents)  # until the watch of the nodes gets a bookmark
        assert int((await s.rig.client.get(Node, "n0")).metadata.resourceVersion) > written.header.revision
        assert await s.node("n0") == ALIVE


async def test_evictions_are_rate_limited_per_node() -> None:
    async with ship(1, LifecycleConfig(evictions_burst=2, evictions_per_s=2.0)) as s:
        agents = await s.agents(10)
        for i in range(5):
            await s.rig.bound_pod(f"p{i}", f"n{i}")
        for agent in agents[:5]:
            await agent.hang_up()
        left = [5]
        for _ in range(10):
            await s.pass_time(0.5, *agents[5:])
            left.append(len(await s.pods()))
        assert left[-1] == 0
        # The first two evictions happen at once, and then one every half second. At no time do more than three happen
        # together.
        assert max(before - after for before, after in pairwise(left)) <= 3


async def test_a_leader_that_did_not_run_condemns_nobody_for_it() -> None:
    async with ship() as s:
        agents = await s.agents(3)
        s.rig.clock.advance(30.0)
        work = asyncio.ensure_future(s.lifecycles[0].reconcile("nodes"))  # before the controller has read any heartbeat
        await settle()
        await work
        await s.pass_time(2.0, *agents)
        assert s.events.reasons == []


async def test_a_deposed_leaders_verdict_has_no_effect() -> None:
    async with ship() as s:
        dying, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        await dying.hang_up()
        s.lifecycles[0].env.client.grant(api_pb2.Fence(key=LEADER_KEY, mod_revision=999))
        with pytest.raises(FencedError) as caught:
            await s.pass_time(5.0, *living)
        assert caught.value.code is Code.FAILED_PRECONDITION
        assert await s.node("n0") == ALIVE
        assert await s.pods() == {"a"}


async def test_a_cache_that_lags_does_not_cost_the_successor_of_a_pod_its_life() -> None:
    async with ship() as s:
        dying, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        for task in s.tasks:
            task.cancel()  # the caches are frozen, so they know only the first pod
        await settle()
        await s.rig.client.delete(Pod, "a", namespace="default", grace_period_s=0)
        await s.rig.bound_pod("a", "n1")
        await dying.hang_up()
        await s.pass_time(4.0, *living)
        assert await s.pods() == {"a"}


async def test_pods_of_a_deleted_node_go() -> None:
    async with ship() as s:
        leaving, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        before = evicted("node_deleted")
        await leaving.hang_up()
        await s.rig.client.delete(Node, "n0")
        await s.pass_time(11.0, *living)
        assert await s.pods() == set()
        assert evicted("node_deleted") - before == 1
        with pytest.raises(NotFoundError):
            await s.node("n0")


@pytest.mark.parametrize(("deleted", "why"), [(True, "PodGC: node no longer exists"), (False, "PodGC: node died")])
async def test_a_pod_that_is_kept_after_its_node_says_that_it_was_disrupted(deleted: bool, why: str) -> None:
    async with ship() as s:
        leaving, *living = await s.agents(3)
        await s.rig.bound_pod("a", "n0")
        held = await s.rig.client.get(Pod, "a", namespace="default")
        held.metadata.finalizers.append("example.com/look")
        await s.rig.client.update(held)
        await (leaving.hang_up() if deleted else leaving.goodbye(drained=True))
        if deleted:
            await s.rig.client.delete(Node, "n0")
        await s.pass_time(11.0, *living)
        held = await s.rig.client.get(Pod, "a", namespace="default")
        said = [c for c in held.status.conditions if c.type == "DisruptionTarget"]
        assert [(c.status, c.reason, c.message) for c in said] == [("True", "DeletionByPodGC", why)]
