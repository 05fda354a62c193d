"""The scheduler's loop: binding, refused bindings, events and leadership terms. ``test_plan`` covers the choice of
nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest
from prometheus_client import REGISTRY

from controlplane.base.errors import Code
from controlplane.client.events import EventRecorder
from controlplane.client.interface import UnavailableError
from controlplane.kube.objects import ObjT
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.fakes.api import FakeApi
from tests.fakes.world import World, world
from tests.unit.scheduler.objects import pod


class Rejecting(FakeApi):
    """An API that refuses every binding for the given reason, and counts the refusals."""

    def __init__(self) -> None:
        super().__init__()
        self.reason = ""
        self.refused = 0

    async def bind(
        self, bindings: Sequence[api_pb2.Binding], *, fence: api_pb2.Fence | None = None
    ) -> Sequence[api_pb2.BindResult]:
        if not self.reason:
            return await super().bind(bindings, fence=fence)
        self.refused += len(bindings)
        return [api_pb2.BindResult(reason=self.reason) for _ in bindings]


def submit(w: World, *pods: Pod) -> None:
    for p in pods:
        w.api.put(p)


def bound(w: World) -> dict[str, str]:
    return {p.metadata.name: p.spec.nodeName for p in w.api.all(Pod) if p.spec.nodeName}


async def test_pods_are_bound_and_it_is_said() -> None:
    async with world([], nodes=2) as w:
        await w.lead()
        submit(w, pod("a"), pod("b"))
        await w.settle()
        assert set(bound(w)) == {"a", "b"}
        assert ("Normal", "Scheduled", f"Successfully assigned default/a to {bound(w)['a']}") in w.events.said


async def test_pods_that_came_before_the_term_are_bound_when_it_begins() -> None:
    async with world([], nodes=2) as w:
        submit(w, pod("a"))
        await w.settle()
        assert bound(w) == {}
        await w.lead()
        assert set(bound(w)) == {"a"}


async def test_gated_pods_and_those_of_other_schedulers_are_left_alone() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        gated, foreign = pod("gated"), pod("foreign")
        gated.spec.schedulingGates.add(name="wait")
        foreign.spec.schedulerName = "mine"
        submit(w, gated, foreign)
        await w.settle()
        assert bound(w) == {}
        del gated.spec.schedulingGates[:]
        submit(w, gated)
        await w.settle()
        assert set(bound(w)) == {"gated"}


async def test_a_deleted_pod_no_longer_counts_as_gated() -> None:
    async with world([], nodes=1) as w:
        gated = pod("gated")
        gated.spec.schedulingGates.add(name="wait")
        submit(w, gated)
        await w.settle()
        assert REGISTRY.get_sample_value("scheduler_pending_pods", {"queue": "gated"}) == 1
        await w.api.delete(Pod, "gated", namespace="default")
        await w.settle()
        assert REGISTRY.get_sample_value("scheduler_pending_pods", {"queue": "gated"}) == 0


async def test_a_pod_that_fits_nowhere_is_explained_and_bound_when_a_node_comes() -> None:
    async with world([], nodes=3) as w:
        await w.lead()
        submit(w, pod("huge", cpu="64"))
        await w.settle()
        message = "0/3 nodes are available: 3 Insufficient cpu."
        assert ("Warning", "FailedScheduling", message) in w.events.said
        stored = w.api.peek(Pod, "huge", "default")
        assert stored is not None
        condition = next(c for c in stored.status.conditions if c.type == "PodScheduled")
        assert (condition.status, condition.reason, condition.message) == ("False", "Unschedulable", message)
        assert condition.observedGeneration == stored.metadata.generation == 1
        w.add_node("giant", cpu="128")
        await w.settle()
        assert bound(w) == {"huge": "giant"}


async def test_pods_that_fit_nowhere_cost_next_to_no_writes_while_nothing_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression: 4,800 pods that fit nowhere wrote 9,600 new Events a minute, without end."""
    pods, minutes = 200, 60
    async with world([], nodes=3) as w:
        w.kubelet_runs = False
        recorder = EventRecorder(w.api, "quarterdeck", host="r1", clock=w.clock, rand=w.rand)
        monkeypatch.setattr(w.events, "event", recorder.event)
        w.running.append(asyncio.create_task(recorder.run()))
        await w.lead()
        submit(w, *(pod(f"huge-{i}", cpu="64") for i in range(pods)))
        await w.pass_time(10, step_s=1)
        assert len(w.api.all(Event)) == pods
        written = len(w.api.writes)
        await w.pass_time(minutes * 60, step_s=20)
        assert len(w.api.all(Event)) == pods
        assert len(w.api.writes) - written <= 2 * pods  # the scheduler only renews each Event before it expires
        w.add_node("giant", cpu="10000")
        await w.pass_time(2, step_s=1)
        assert len(bound(w)) == 110  # the maximum number of pods on the node


async def test_pods_that_fit_nowhere_are_explained_together() -> None:
    """Regression: the pods' conditions were written one by one. For thousands of pods this took minutes, and each write
    woke the pod's owner."""

    class Slow(FakeApi):
        async def update_status(self, obj: ObjT, *, fence: api_pb2.Fence | None = None) -> ObjT:
            await self.clock.sleep(0.1)
            return await super().update_status(obj, fence=fence)

    async with world([], nodes=1, api=Slow()) as w:
        await w.lead()
        submit(w, *(pod(f"huge-{i}", cpu="64") for i in range(100)))
        await w.pass_time(0.5, step_s=0.1)
        assert all(p.status.conditions for p in w.api.all(Pod))


async def test_a_pod_that_goes_makes_room() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        submit(w, pod("first", cpu="3"))
        await w.settle()
        submit(w, pod("second", cpu="3"))
        await w.settle()
        assert set(bound(w)) == {"first"}
        w.api.remove(Pod, "first", "default")
        await w.settle()
        assert set(bound(w)) == {"second"}


async def test_a_pod_that_is_deleted_while_its_batch_waits_takes_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the scheduler counted the deleted pod on its node for good."""
    async with world([], nodes=1) as w:
        answered = asyncio.Event()
        monkeypatch.setattr(w.scheduler._moving, "refresh", answered.wait)
        await w.lead()
        submit(w, pod("first", cpu="3"))
        await w.settle()
        w.api.remove(Pod, "first", "default")
        await w.settle()
        answered.set()
        submit(w, pod("second", cpu="3"))
        await w.settle()
        assert set(bound(w)) == {"second"}


async def test_pods_that_are_going_do_not_count_for_the_spread_of_those_that_come() -> None:
    """Regression: of replicas that were spread over three nodes, two were deleted with a grace period of twelve
    seconds. The new distribution was 2/0/1."""
    async with world([], nodes=2) as w:
        await w.lead()
        web = {"app": "web"}
        submit(w, *(pod(f"p{i}", labels=web, node_name=f"node-{i % 2}") for i in range(3)))
        await w.settle()
        w.kubelet_runs = False  # pods take time to terminate
        for name in ("p0", "p2"):
            await w.api.delete(Pod, name, namespace="default", grace_period_s=12)
        new = pod("new", labels=web)
        constraint = new.spec.topologySpreadConstraints.add(
            maxSkew=1, topologyKey="kubernetes.io/hostname", whenUnsatisfiable="DoNotSchedule"
        )
        constraint.labelSelector.matchLabels["app"] = "web"
        submit(w, new)
        await w.settle()
        assert bound(w)["new"] == "node-0"


async def test_a_pod_that_wants_to_be_near_another_goes_when_that_one_is_placed() -> None:
    """Regression: such a pod waited for the next retry of all pods, which took up to half a minute."""
    async with world([], nodes=2) as w:
        await w.lead()
        near = pod("near")
        term = near.spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution.add()
        term.topologyKey = "kubernetes.io/hostname"
        term.labelSelector.matchLabels["app"] = "db"
        submit(w, near)
        await w.settle()
        assert bound(w) == {}
        submit(w, pod("db", labels={"app": "db"}))
        await w.pass_time(1)
        assert bound(w)["near"] == bound(w)["db"]


async def test_a_host_port_is_given_once_a_node_and_who_waits_for_it_says_so() -> None:
    async with world([], nodes=2) as w:
        await w.lead()
        for i in range(3):
            dns = pod(f"dns-{i}")
            dns.spec.containers[0].ports.add(containerPort=53, hostPort=5353, protocol="UDP")
            submit(w, dns)
            await w.settle()
        over_tcp = pod("over-tcp")
        over_tcp.spec.containers[0].ports.add(containerPort=53, hostPort=5353)
        submit(w, over_tcp)
        await w.settle()
        assert set(bound(w)) == {"dns-0", "dns-1", "over-tcp"}
        assert bound(w)["dns-0"] != bound(w)["dns-1"]
        why = "0/2 nodes are available: 2 node(s) didn't have free ports for the requested pod ports."
        assert ("Warning", "FailedScheduling", why) in w.events.said
        w.api.remove(Pod, "dns-0", "default")
        await w.settle()
        assert "dns-2" in bound(w)


async def test_a_cordoned_or_silent_node_gets_nothing_until_it_is_back() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        stored = w.api.peek(Node, "node-0")
        assert stored is not None
        stored.spec.unschedulable = True
        w.api.put(stored)
        await w.settle()
        submit(w, pod("p"))
        await w.settle()
        assert bound(w) == {}
        stored.spec.unschedulable = False
        w.api.put(stored)
        await w.settle()
        assert set(bound(w)) == {"p"}


@pytest.mark.parametrize("reason", ["Conflict", "AlreadyBound", "Deleted", "NotFound"])
async def test_a_store_that_refuses_everything_is_asked_ever_more_slowly_and_nothing_leaks(reason: str) -> None:
    api = Rejecting()
    async with world([], nodes=0, api=api) as w:
        w.add_node("node-0", cpu="1")
        api.reason = reason
        await w.lead()
        submit(w, *(pod(f"p{i}", cpu="100m") for i in range(10)))
        await w.settle()
        assert bound(w) == {}
        await w.pass_time(40, step_s=1)
        assert 10 < api.refused < 10 * 20
        api.reason = ""
        await w.pass_time(12, step_s=1)
        assert len(bound(w)) == 10  # the node is exactly full, so the refused attempts reserve no room


async def test_room_kept_for_a_pod_that_was_deleted_meanwhile_goes_to_the_next_at_once() -> None:
    """Regression: the next pod waited five minutes for the room."""

    class Late(FakeApi):
        async def bind(
            self, bindings: Sequence[api_pb2.Binding], *, fence: api_pb2.Fence | None = None
        ) -> Sequence[api_pb2.BindResult]:
            if self.peek(Pod, "a", "default") is not None:
                self.remove(Pod, "a", "default")
            return await super().bind(bindings, fence=fence)

    async with world([], nodes=1, api=Late()) as w:
        await w.lead()
        submit(w, pod("a", cpu="3", priority=1), pod("b", cpu="3"))
        await w.settle()
        await w.pass_time(1)
        assert set(bound(w)) == {"b"}


async def test_an_outcome_nobody_learned_binds_once_and_never_overcommits() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        w.api.fail_next("bind", UnavailableError(Code.UNAVAILABLE, "no quorum", unknown_outcome=True))
        submit(w, pod("a", cpu="3"), pod("b", cpu="3"))
        await w.settle()
        await w.pass_time(40, step_s=1)
        assert len(bound(w)) == 1


async def test_a_deposed_leader_binds_nothing_and_a_new_term_goes_on() -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        w.api.begin_term()
        submit(w, pod("a"))
        await w.settle()
        assert bound(w) == {}
        assert not w.scheduler.leading
        await w.lead()
        assert set(bound(w)) == {"a"}


async def test_many_pods_fill_the_nodes_exactly() -> None:
    async with world([], nodes=5) as w:
        await w.lead()
        submit(w, *(pod(f"p{i:03}", cpu="100m", owner="rs") for i in range(230)))
        await w.settle()
        per_node = {n: list(bound(w).values()).count(n) for n in sorted(set(bound(w).values()))}
        assert per_node == {f"node-{i}": 40 for i in range(5)}


@pytest.mark.parametrize("infeasible", [False, True])
async def test_a_resized_pod_counts_with_its_larger_size_until_its_node_has_answered(infeasible: bool) -> None:
    async with world([], nodes=1) as w:
        await w.lead()
        (node,) = w.api.all(Node)
        desired, actual = ("100", "1") if infeasible else ("1", "4")
        resized = pod("resized", cpu=desired, node_name=node.metadata.name)
        resized.metadata.generation = 2
        reported = resized.status.containerStatuses.add(name=resized.spec.containers[0].name).resources.requests["cpu"]
        reported.string = actual
        submit(w, resized, pod("waiting", cpu="2"))
        await w.settle()
        assert "waiting" not in bound(w)
        reported.string = "1"
        if infeasible:
            resized.status.conditions.add(type="PodResizePending", reason="Infeasible", observedGeneration=2)
        submit(w, resized)
        await w.pass_time(2)
        assert "waiting" in bound(w)
