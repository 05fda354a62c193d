"""Preemption: which pods are evicted for a pod of higher priority, and the control loop for it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.controllers.base import Environment
from controlplane.controllers.nodes.nodelifecycle_decide import SUSPECT_TAINT
from controlplane.kube.objects import SUSPECT_CONDITION
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.scheduler.plan import Candidate
from controlplane.scheduler.preemption import DisruptionBudgets, Occupant, Preemption, PreemptionSearch
from controlplane.scheduler.preemptor import Preemptor
from controlplane.scheduler.table import NodeTable, PodFacts
from tests.fakes.api import FakeApi
from tests.fakes.iterations import run_iterations
from tests.fakes.races import before_next_call
from tests.fakes.world import World, world
from tests.unit.controllers.frozen_caches import with_frozen_caches
from tests.unit.controllers.workload_rig import fleet
from tests.unit.scheduler.objects import node, pod, table

# -- the decision ------------------------------------------------------------------------------------------------------


def running(name: str, on: str, cpu: str = "1", priority: int = 0, since: int = 100, **fields: Any) -> Pod:
    made = pod(name, cpu=cpu, node_name=on, priority=priority, **fields)
    made.status.startTime.seconds = since
    return made


def apart(made: Pod, app: str) -> Pod:
    terms = made.spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution
    terms.add(topologyKey="kubernetes.io/hostname").labelSelector.matchLabels["app"] = app
    return made


def budget(app: str, allowed: int) -> PodDisruptionBudget:
    made = PodDisruptionBudget()
    made.metadata.name, made.metadata.namespace = f"of-{app}", "default"
    made.spec.selector.matchLabels["app"] = app
    made.status.disruptionsAllowed = allowed
    return made


def best(nodes: NodeTable, pods: tuple[Pod, ...], new: Pod, *budgets: PodDisruptionBudget) -> Preemption | None:
    """The best of all nodes. The snapshot must be unchanged after each of them."""
    known = DisruptionBudgets()
    for one in budgets:
        known.put(one)
    room = PreemptionSearch(nodes.snapshot(), Candidate.of(new), known, SeededRand(1))
    options = []
    for _ in range(2):
        for name in room.node_names():
            lower = [
                Occupant(p, PodFacts.of(p))
                for p in pods
                if p.spec.nodeName == name and p.spec.priority < new.spec.priority
            ]
            options.append(room.on(name, lower))
    half = len(options) // 2
    assert options[:half] == options[half:]
    return min((one for one in options if one is not None), key=lambda one: one.cost, default=None)


def victims(pods: tuple[Pod, ...], new: Pod, *budgets: PodDisruptionBudget, nodes: int = 2) -> tuple[str, set[str]]:
    made = table(*(node(f"n{i}") for i in range(nodes)), pods=pods)
    found = best(made, pods, new, *budgets)
    return ("", set()) if found is None else (found.node_name, {p.metadata.name for p in found.victims})


URGENT = pod("urgent", cpu="2", priority=10)


@pytest.mark.quick
def test_no_more_pods_go_than_must_and_the_least_important_first() -> None:
    pods = tuple(running(f"p{i}", "n0", priority=i) for i in range(4))
    assert victims(pods, URGENT, nodes=1) == ("n0", {"p0", "p1"})


def test_of_equals_those_go_that_came_last() -> None:
    pods = tuple(running(f"p{i}", "n0", since=100 + i) for i in range(4))
    assert victims(pods, URGENT, nodes=1) == ("n0", {"p2", "p3"})


@pytest.mark.quick
def test_pods_of_the_same_priority_or_a_higher_one_stay() -> None:
    pods = (running("same", "n0", "3", priority=10), running("lower", "n0", "1", priority=9))
    assert victims(pods, URGENT, nodes=1) == ("", set())


@pytest.mark.parametrize(
    ("on_n0", "on_n1"),
    [
        pytest.param([("4", 5, 1)], [("1", 1, 1)] * 4, id="lower priority"),
        pytest.param([("1", 1, 1)] * 4, [("2", 1, 1)] * 2, id="fewer"),
        pytest.param([("4", 1, 1)], [("4", 1, 2)], id="came later"),
    ],
)
def test_the_node_is_taken_where_the_least_is_lost(
    on_n0: list[tuple[str, int, int]], on_n1: list[tuple[str, int, int]]
) -> None:
    for first, second in (("n0", "n1"), ("n1", "n0")):
        pods = tuple(
            running(f"{on}-{i}", on, cpu, priority, since)
            for on, there in ((first, on_n0), (second, on_n1))
            for i, (cpu, priority, since) in enumerate(there)
        )
        assert victims(pods, URGENT)[0] == second


@pytest.mark.quick
def test_a_budget_is_broken_only_if_there_is_no_other_way() -> None:
    web = {"app": "web"}
    pods = (running("web", "n0", "2", labels=web), running("job", "n0", "2", priority=5), running("db", "n1", "4", 9))
    assert victims(pods, URGENT, budget("web", 0)) == ("n0", {"job"})
    assert victims(pods, URGENT, budget("web", 1)) == ("n0", {"web"})
    only = (running("a", "n0", "2", labels=web), running("b", "n0", "2", labels=web, since=200))  # "b" started last
    assert victims(only, URGENT, budget("web", 1), nodes=1) == ("n0", {"b"})
    assert victims(only, URGENT, budget("web", 0), nodes=1) == ("n0", {"b"})


def test_who_keeps_the_pod_off_by_anti_affinity_goes_and_others_stay() -> None:
    pods = (
        running("x", "n0", "100m", labels={"app": "x"}),
        running("y", "n0", "100m"),
        apart(running("z", "n0", "100m"), "urgent"),
    )
    new = apart(pod("urgent", cpu="100m", priority=10, labels={"app": "urgent"}), "x")
    assert victims(pods, new, nodes=1) == ("n0", {"x", "z"})


@pytest.mark.quick
def test_nobody_goes_where_enough_pods_are_going_or_where_it_could_not_run_anyway() -> None:
    going = running("going", "n0", "4")
    going.metadata.deletionTimestamp.seconds = 1
    pods = (going, running("staying", "n1", "4"))
    assert victims(pods, URGENT) == ("n0", set())
    picky = Pod.FromString(URGENT.SerializeToString())
    picky.spec.nodeSelector["disk"] = "ssd"
    assert victims(pods, picky) == ("", set())


# -- the loop ----------------------------------------------------------------------------------------------------------


def bound(w: World) -> dict[str, str]:
    return {p.metadata.name: p.spec.nodeName for p in w.api.all(Pod) if p.spec.nodeName}


def going(w: World) -> set[str]:
    return {p.metadata.name for p in w.api.all(Pod) if p.metadata.HasField("deletionTimestamp")}


def finish(w: World) -> None:
    """Remove the pods that are being evicted, as their nodes do at the end."""
    for name in going(w):
        w.api.remove(Pod, name, "default")


async def fill(w: World, count: int, cpu: str = "2", **fields: Any) -> None:
    for i in range(count):
        w.api.put(pod(f"low-{i}", cpu=cpu, **fields))
    await w.settle()
    assert {f"low-{i}" for i in range(count)} <= set(bound(w))
    w.kubelet_runs = False  # from now on, pods take time to terminate


async def test_a_pod_of_higher_priority_gets_the_place_of_one_that_ends_gracefully() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 2)
        w.api.put(pod("urgent", cpu="2", priority=10))
        await w.settle()
        (name,) = going(w)
        victim, urgent = w.api.peek(Pod, name, "default"), w.api.peek(Pod, "urgent", "default")
        assert victim is not None
        assert urgent is not None
        assert victim.metadata.deletionGracePeriodSeconds == 30
        condition = next(c for c in victim.status.conditions if c.type == "DisruptionTarget")
        assert (condition.status, condition.reason) == ("True", "PreemptionByScheduler")
        assert condition.message == "default-scheduler: preempting to accommodate a higher priority pod"
        assert urgent.status.nominatedNodeName == "node-0"
        said = ("Normal", "Preempted", f"Preempted by pod {urgent.metadata.uid} on node node-0")
        assert said in w.events.said
        finish(w)
        await w.settle()
        assert bound(w)["urgent"] == "node-0"


async def test_nothing_more_is_evicted_while_pods_make_way_and_nobody_else_takes_their_room() -> None:
    async with world([], nodes=2) as w:
        await w.lead()
        await fill(w, 8, "1")
        w.api.put(pod("urgent", cpu="2", priority=10))
        await w.settle()
        first = going(w)
        assert len(first) == 2
        w.api.put(pod("small", cpu="1"))
        w.add_node("tiny", cpu="100m")  # this makes the scheduler retry all pods
        await w.pass_time(400, step_s=20)
        assert going(w) == first
        w.api.remove(Pod, min(first), "default")  # the small pod would fit now, but the room is reserved
        await w.settle()
        assert "small" not in bound(w)
        finish(w)
        await w.settle()
        assert "urgent" in bound(w)
        assert not going(w)


async def test_each_of_several_pods_gets_room_of_its_own() -> None:
    async with world([], nodes=2) as w:
        await w.lead()
        await fill(w, 4)
        for i in range(3):
            w.api.put(pod(f"urgent-{i}", cpu="2", priority=10))
        await w.settle()
        assert len(going(w)) == 3
        finish(w)
        await w.settle()
        assert {"urgent-0", "urgent-1", "urgent-2"} < set(bound(w))
        assert not going(w)


async def test_a_new_leader_waits_for_the_pods_that_the_one_before_evicted() -> None:
    async with world([], nodes=2) as w:
        await w.lead()
        await fill(w, 4)
        w.api.put(pod("urgent", cpu="2", priority=10))
        await w.settle()
        before = going(w)
        async with world([], nodes=0, api=w.api) as other:
            other.kubelet_runs = False
            await other.lead()
            await other.pass_time(400, step_s=20)
            assert going(other) == before
            finish(other)
            await other.settle()
            assert "urgent" in bound(other)


async def test_a_leader_that_lost_its_term_in_the_middle_evicts_in_the_next() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 2)
        w.api.begin_term()  # another replica leads
        w.api.put(pod("urgent", cpu="2", priority=10))
        await w.settle()
        assert not going(w)
        await w.lead()
        await w.settle()
        assert len(going(w)) == 1


@pytest.mark.quick
async def test_static_pods_stay() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        static = pod("static", cpu="3", node_name="node-0")
        static.metadata.annotations["kubernetes.io/config.mirror"] = "1"
        w.api.put(static)
        await fill(w, 1, "1")
        w.api.put(pod("urgent", cpu="2", priority=10))
        w.api.put(pod("small", cpu="1", priority=10))
        await w.settle()
        assert going(w) == {"low-0"}


async def test_who_may_not_preempt_waits_and_is_told_so() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 2)
        patient = pod("patient", cpu="2", priority=10)
        patient.spec.preemptionPolicy = "Never"
        w.api.put(patient)
        await w.settle()
        assert not going(w)
        why = "0/1 nodes are available: 1 Insufficient cpu. preemption: not eligible due to preemptionPolicy=Never."
        assert ("Warning", "FailedScheduling", why) in w.events.said


async def test_on_the_real_api_a_class_gives_the_right_and_a_budget_protects() -> None:
    async with fleet(1) as f:
        for name, value, policy in (("high", 10, None), ("low", 5, None), ("patient", 10, "Never")):
            head = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}}
            await f.cluster.apply({**head, "value": value, "preemptionPolicy": policy})
        await f.cluster.apply(
            {
                "apiVersion": "policy/v1",
                "kind": "PodDisruptionBudget",
                "metadata": {"name": "web", "namespace": "default"},
                "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}},
            }
        )
        await f.client.create(on_host(pod("web", cpu="2", labels={"app": "web"})))
        await f.client.create(on_host(pod("other", cpu="2"), "low"))
        await f.live(1)
        await f.client.create(on_host(pod("patient", cpu="2"), "patient"))
        await f.live(1)
        assert {p.metadata.name for p in (await f.pods()).values() if p.spec.nodeName} == {"web", "other"}
        await f.client.create(on_host(pod("urgent", cpu="2"), "high"))
        await f.live(2)
        assert {p.metadata.name for p in (await f.pods()).values() if p.spec.nodeName} == {"web", "urgent"}


def on_host(made: Pod, class_name: str = "") -> Pod:
    made.metadata.ClearField("uid")
    made.spec.containers[0].image = "host"
    made.spec.containers[0].command.append("true")
    if class_name:
        made.spec.priorityClassName = class_name
        made.spec.ClearField("priority")
    return made


async def test_pods_for_which_nothing_can_be_done_cost_one_search_in_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    searches = []
    on = PreemptionSearch.node_names
    monkeypatch.setattr(PreemptionSearch, "node_names", lambda room: searches.append(1) or on(room))
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 40, "100m")
        for i in range(20):
            w.api.put(pod(f"huge-{i}", cpu="64", priority=10, owner="rs"))
        await w.settle()
        assert len(searches) == 1
        for i in range(40):  # each removal makes the scheduler retry the other pods
            w.api.remove(Pod, f"low-{i}", "default")
            await w.pass_time(0.25)
        assert len(searches) <= 4


@pytest.mark.quick
async def test_other_tasks_run_between_pods_that_need_no_preemption_any_more() -> None:
    """Regression: when a node was added, the leader examined all waiting pods without yielding, and all nodes for each
    of them."""
    waiting = {f"uid-{i}": Candidate.of(pod(f"{i}", cpu="1", priority=10)) for i in range(50)}
    seen: list[str] = []
    in_a_row = [0]
    async with world([], nodes=0) as w:
        preemptor = Preemptor(
            FencedClient(w.api),
            w.caches,
            table(node("n0"), pods=(running("low", "n0"),)),
            pending=waiting.get,
            retry=lambda: seen.append("retry"),
            events=w.events,
            clock=w.clock,
            rand=w.rand,
            name="test",
        )
        term = asyncio.create_task(preemptor.run())
        await asyncio.sleep(0)
        for candidate in waiting.values():
            preemptor.want(candidate)
        for _ in range(3 * len(waiting)):
            before = len(seen)
            await asyncio.sleep(0)
            in_a_row.append(len(seen) - before)
        term.cancel()
    assert len(seen) == len(waiting)
    assert max(in_a_row) == 1


async def test_an_eviction_that_is_refused_is_tried_again_after_a_while() -> None:
    """Regression: where a webhook or policy protects pods, the scheduler retried without a pause, and blocked the
    leader."""
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 2)
        w.api.fail_next("delete", ApiError(Code.PERMISSION_DENIED, "denied by a webhook"), times=3)
        w.api.put(pod("urgent", cpu="2", priority=10))
        await w.pass_time(4)
        assert not going(w)
        await w.pass_time(20)
        assert len(going(w)) == 1


async def test_room_kept_for_a_pod_is_free_at_once_when_the_pod_is_deleted() -> None:
    """Regression: other pods that fit there waited for five minutes, or until any other pod ended."""
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 2)
        w.api.put(pod("urgent", cpu="4", priority=10))
        await w.settle()
        w.api.remove(Pod, "low-0", "default")
        w.api.put(pod("small", cpu="2"))
        await w.settle()
        assert "small" not in bound(w)
        w.api.remove(Pod, "urgent", "default")
        await w.settle()
        assert "small" in bound(w)


async def test_room_is_not_kept_for_a_pod_that_can_no_longer_get_it() -> None:
    """Regression: a more important pod took a part of the room, and no pod was left to evict. The rest of the room
    stayed empty."""
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 1, "4")
        w.api.put(pod("urgent", cpu="4", priority=10))
        await w.settle()
        static = pod("static", cpu="2", node_name="node-0", priority=20)
        w.api.put(static)
        finish(w)
        w.api.put(pod("small", cpu="2"))
        await w.pass_time(10)
        assert bound(w) == {"static": "node-0", "small": "node-0"}


@pytest.mark.parametrize("gone", [True, False], ids=["is gone", "is not ready"])
async def test_a_pod_looks_elsewhere_when_the_node_where_others_make_way_is_lost(gone: bool) -> None:
    """Regression: the pod waited for five minutes, although another node was feasible."""
    async with world([], nodes=2) as w:
        await w.lead()
        await fill(w, 2, "4")
        w.api.put(pod("urgent", cpu="4", priority=10))
        await w.settle()
        (victim,) = going(w)
        lost = bound(w)[victim]
        if gone:
            w.api.remove(Node, lost)
        else:
            w.add_node(lost, ready=False)
        await w.settle()
        assert going(w) == {"low-0", "low-1"}


@pytest.mark.quick
async def test_nobody_goes_for_a_pod_that_fits_a_node_without_contact_for_a_moment() -> None:
    """Regression: when a replica died, the nodes that it had served accepted no pods for a second, and pods were
    evicted because of that."""
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 1, "4")
        free = w.add_node("free")
        suspect(free)
        w.api.put(free)
        w.api.put(pod("urgent", cpu="4", priority=10))
        await w.pass_time(2)
        assert not going(w)
        w.add_node("free")
        await w.settle()
        assert bound(w)["urgent"] == "free"


async def test_a_pod_waits_when_the_node_where_others_make_way_is_without_contact_for_a_moment() -> None:
    async with world([], nodes=2) as w:
        await w.lead()
        await fill(w, 2, "4")
        w.api.put(pod("urgent", cpu="4", priority=10))
        await w.settle()
        first = going(w)
        (home,) = (bound(w)[name] for name in first)
        late = w.add_node(home)
        suspect(late)
        w.api.put(late)
        await w.pass_time(2)
        assert going(w) == first
        late.status.conditions[0].status = "Unknown"  # the node is dead
        w.api.put(late)
        await w.pass_time(10)
        assert len(going(w)) == 2


def suspect(late: Node) -> None:
    late.status.conditions.add(type=SUSPECT_CONDITION, status="True")
    key, effect = SUSPECT_TAINT
    late.spec.taints.add(key=key, effect=effect)


async def test_a_pod_may_be_deleted_at_any_moment_while_a_more_urgent_one_takes_its_room() -> None:
    """Regression: a KeyError ended the leader's scheduler."""
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 1, "4")
        for turns in range(60):
            w.api.put(pod("urgent", cpu="4", priority=10))
            await w.settle()
            w.api.put(pod("most-urgent", cpu="4", priority=20))
            for _ in range(turns):
                await asyncio.sleep(0)
            w.api.remove(Pod, "urgent", "default")
            await w.settle()
            w.api.remove(Pod, "most-urgent", "default")
            await w.settle()


def test_a_pod_is_compared_with_the_few_budgets_that_want_one_of_its_labels() -> None:
    """Regression: with 100 budgets in a namespace, each check of a full node blocked the leader for 0.1 s."""
    known = DisruptionBudgets()
    for i in range(100):
        known.put(budget(f"app-{i}", 1))
    every = budget("x", 1)
    every.spec.selector.Clear()
    every.spec.SetInParent()
    every.spec.selector.SetInParent()
    known.put(every)
    group = PodFacts.of(pod("p", labels={"app": "app-7", "tier": "web"})).group
    assert [one.metadata.name for one in known.of(group)] == ["of-x", "of-app-7"]
    known.remove("default", "of-x")
    known.put(budget("app-7", 0))
    assert [one.status.disruptionsAllowed for one in known.of(group)] == [0]
    known.remove("default", "of-app-7")
    assert not list(known.of(group))


async def test_a_more_urgent_pod_takes_the_room_and_the_other_looks_elsewhere() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        await fill(w, 1, "4")
        w.api.put(pod("urgent", cpu="4", priority=10))
        await w.settle()
        w.api.put(pod("most-urgent", cpu="4", priority=20))
        await w.settle()
        finish(w)
        await w.settle()
        assert bound(w) == {"most-urgent": "node-0"}
        w.add_node("node-1")
        await w.settle()
        assert bound(w)["urgent"] == "node-1"


async def test_a_new_term_reserves_the_node_that_the_last_manager_has_nominated() -> None:
    """Regression: a standby kept the first nomination that it had seen."""
    async with world([], nodes=2) as w:
        for node_name in ("node-0", "node-1"):
            urgent = w.api.peek(Pod, "urgent", "default") or pod("urgent", cpu="4", priority=10)
            urgent.status.nominatedNodeName = node_name
            w.api.put(urgent)
            await w.settle()
        await w.lead()
        await w.settle()
        assert bound(w) == {"urgent": "node-1"}


@pytest.mark.quick
def test_a_node_where_no_budget_is_broken_is_preferred() -> None:
    pods = (running("web", "n0", "4", labels={"app": "web"}), running("db", "n1", "4", priority=9))
    assert victims(pods, URGENT, budget("web", 0)) == ("n1", {"db"})


@pytest.mark.quick
async def test_preemption_never_evicts_a_pod_of_the_same_priority() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        w.api.put(pod("equal", cpu="1", node_name="node-0", priority=10, labels={"app": "equal"}))
        await fill(w, 1, "1")
        w.api.put(apart(pod("urgent", cpu="1", priority=10), "equal"))
        await w.settle()
        assert not going(w)


class Contest:
    """The pod ``urgent`` waits for the node n0, which the pod ``low`` fills."""

    def __init__(self, *, is_bound: bool = True) -> None:
        self.api = FakeApi()
        low = self.api.put(running("low", "n0" if is_bound else "", "4"))
        low.spec.nodeName = "n0"
        self.table = table(node("n0"), pods=(low,))
        self.urgent = Candidate.of(self.api.put(pod("urgent", cpu="4", priority=10)))
        self.waiting = {self.urgent.facts.uid: self.urgent}

    def preemptor(self, env: Environment) -> Preemptor:
        return Preemptor(
            env.client, env.caches, self.table, pending=self.waiting.get, retry=lambda: None, events=env.events,
            clock=env.clock, rand=env.rand, name="test",
        )  # fmt: skip

    async def preempt(self) -> Preemptor:
        preemptor = await with_frozen_caches(self.api, self.preemptor)
        term = asyncio.create_task(preemptor.run())
        await asyncio.sleep(0)
        preemptor.want(self.urgent)
        await run_iterations(100)
        assert term.cancel()
        await asyncio.wait([term])
        return preemptor

    async def stop_waiting(self) -> None:
        self.waiting.clear()

    def has_evicted(self) -> bool:
        return ("delete", "Pod", "default/low") in self.api.writes


@pytest.mark.quick
@pytest.mark.parametrize("is_bound", [False, True])
async def test_preemption_evicts_a_pod_only_after_its_binding(is_bound: bool) -> None:
    contest = Contest(is_bound=is_bound)
    await contest.preempt()
    assert contest.has_evicted() == is_bound


@pytest.mark.quick
async def test_no_pod_is_evicted_before_the_nomination_is_stored() -> None:
    contest = Contest()
    contest.api.fail_next("update_status", UnavailableError(Code.UNAVAILABLE, "no leader"))
    await contest.preempt()
    assert not contest.has_evicted()


@pytest.mark.quick
async def test_no_pod_is_evicted_for_a_pod_that_stops_waiting_during_its_nomination(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    contest = Contest()
    before_next_call(monkeypatch, FakeApi, "update_status", contest.stop_waiting)
    await contest.preempt()
    assert not contest.has_evicted()


@pytest.mark.quick
async def test_no_room_is_made_or_kept_for_a_pod_that_stops_waiting_during_the_search(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    contest = Contest()

    class InterruptedSearch(CooperativeLoop):
        give = contest.stop_waiting

    monkeypatch.setattr("controlplane.scheduler.preemptor.CooperativeLoop", InterruptedSearch)
    preemptor = await contest.preempt()
    assert (contest.has_evicted(), preemptor.keeps_room_on("n0")) == (False, False)
