"""EventRecorder: repeated events increase a counter, and errors never affect the caller."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client import metrics
from controlplane.client.events import ComponentEvents, EventRecorder
from controlplane.client.interface import UnavailableError
from controlplane.pb.k8s.core_v1_pb2 import Event, Node
from tests.fakes.api import FakeApi
from tests.unit.client.fakes import pod
from tests.waiting import settle


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def api(clock: ManualClock) -> FakeApi:
    return FakeApi(clock)


@pytest.fixture
def recorder(api: FakeApi, clock: ManualClock) -> EventRecorder:
    return EventRecorder(api, "scheduler", host="r1", clock=clock, rand=SeededRand(1))


async def test_an_event_names_its_object_reason_message_and_source(api: FakeApi, recorder: EventRecorder) -> None:
    recorder.event(pod("web", 5, uid="u1"), "Warning", "FailedScheduling", "no node fits")
    await recorder.flush()
    [event] = api.all(Event)
    assert event.metadata.namespace == "default"
    assert event.metadata.name.startswith("web.")
    involved = event.involvedObject
    assert (involved.kind, involved.apiVersion, involved.namespace, involved.name, involved.uid) == (
        "Pod",
        "v1",
        "default",
        "web",
        "u1",
    )
    assert (event.type, event.reason, event.message) == ("Warning", "FailedScheduling", "no node fits")
    assert (event.source.component, event.source.host, event.count) == ("scheduler", "r1", 1)
    assert event.firstTimestamp.seconds == 1_700_000_000


async def test_a_repeated_event_increases_the_count_of_one_object(
    api: FakeApi, clock: ManualClock, recorder: EventRecorder
) -> None:
    for _ in range(3):
        recorder.event(pod("web", 5), "Normal", "Pulled", "again")
    await recorder.flush()
    clock.advance(60)
    recorder.event(pod("web", 6), "Normal", "Pulled", "again")
    recorder.event(pod("web", 6), "Normal", "Pulled", "something else")
    await recorder.flush()
    first, second = sorted(api.all(Event), key=lambda e: -e.count)
    assert (first.count, second.count) == (4, 1)
    assert first.lastTimestamp.seconds - first.firstTimestamp.seconds == 60


async def minutes(clock: ManualClock, count: int) -> None:
    for _ in range(count):
        clock.advance(60)
        await settle(20)


async def test_an_event_that_repeats_for_hours_is_written_less_and_less_often(
    api: FakeApi, clock: ManualClock, recorder: EventRecorder
) -> None:
    """Regression: a probe that failed every ten seconds caused a write every ten seconds."""
    task = asyncio.create_task(recorder.run())
    for _ in range(360):
        recorder.event(pod("web", 5), "Warning", "Unhealthy", "probe failed")
        clock.advance(10)
        await settle(20)
    await minutes(clock, 30)
    assert [e.count for e in api.all(Event)] == [360]  # the last events are written too
    assert len(api.writes) < 15
    task.cancel()


async def test_an_unschedulable_pod_has_one_event_with_the_newest_reason(
    api: FakeApi, clock: ManualClock, recorder: EventRecorder
) -> None:
    task = asyncio.create_task(recorder.run())
    for nodes in range(1, 6):
        recorder.event(pod("web", 5), "Warning", "FailedScheduling", f"0/{nodes} nodes are available")
        await minutes(clock, 1)
    assert [(e.count, e.message) for e in api.all(Event)] == [(5, "0/5 nodes are available")]
    task.cancel()


async def test_many_events_that_differ_only_in_their_message_are_aggregated(
    api: FakeApi, recorder: EventRecorder
) -> None:
    """Regression: scaling a ReplicaSet to a thousand pods wrote a thousand Events."""
    for i in range(100):
        recorder.event(pod("web", 5), "Normal", "SuccessfulCreate", f"Created pod: web-{i}")
        await recorder.flush()
    events = sorted(api.all(Event), key=lambda e: e.count)
    assert [e.count for e in events] == [1] * 10 + [90]
    assert events[-1].message == "(combined from similar events): Created pod: web-99"


async def test_a_new_leader_continues_the_event_of_its_predecessor(api: FakeApi, clock: ManualClock) -> None:
    """Regression: each new leader wrote another Event for every pod that fits nowhere."""

    async def say(host: str, message: str) -> None:
        speaker = EventRecorder(api, "quarterdeck", host=host, clock=clock, rand=SeededRand(1))
        task = asyncio.create_task(speaker.run())
        await settle(20)
        speaker.event(pod("web", 5), "Warning", "FailedScheduling", message)
        await minutes(clock, 2)
        task.cancel()

    await say("r1", "0/2 nodes")
    await say("r2", "0/2 nodes")
    # the second event adds nothing new, so it is not written yet
    assert [(e.count, e.message) for e in api.all(Event)] == [(1, "0/2 nodes")]
    await say("r3", "0/3 nodes")
    assert [(e.count, e.message) for e in api.all(Event)] == [(2, "0/3 nodes")]


async def test_a_restarted_agent_writes_a_repeated_event_at_once(api: FakeApi, clock: ManualClock) -> None:
    for _ in range(2):
        agent = EventRecorder(api, "kubelet", host="n1", clock=clock, rand=SeededRand(1))
        task = asyncio.create_task(agent.run())
        await settle(20)
        agent.event(pod("web", 5), "Normal", "Started", "Started container web")
        for _ in range(3):
            clock.advance(0.2)
            await settle(20)
        task.cancel()
    events = api.all(Event)
    assert [e.count for e in events] == [1, 1]
    # As in client-go, the name ends with the time in nanoseconds. kube-burner measures latencies with it.
    assert [int(e.metadata.name.rpartition(".")[2], 16) // 10**9 for e in events] == [
        e.firstTimestamp.seconds for e in events
    ]


async def test_a_deleted_event_is_created_again_when_it_recurs(api: FakeApi, recorder: EventRecorder) -> None:
    recorder.event(pod("web", 5), "Normal", "Pulled", "again")
    await recorder.flush()
    [event] = api.all(Event)
    api.remove(Event, event.metadata.name, "default")
    recorder.event(pod("web", 5), "Normal", "Pulled", "again")
    await recorder.flush()
    assert [e.count for e in api.all(Event)] == [1]


async def test_events_of_cluster_scoped_objects_live_in_the_default_namespace(
    api: FakeApi, recorder: EventRecorder
) -> None:
    node = Node()
    node.metadata.name = "n1"
    recorder.event(node, "Normal", "NodeReady", "ready")
    await recorder.flush()
    [event] = api.all(Event)
    assert (event.metadata.namespace, event.involvedObject.namespace) == ("default", "")


async def test_a_name_of_full_length_leaves_room_for_the_suffix(api: FakeApi, recorder: EventRecorder) -> None:
    recorder.event(pod("x" * 253, 1), "Normal", "Pulled", "m" * 5_000)
    await recorder.flush()
    [event] = api.all(Event)
    assert len(event.metadata.name) == 253
    assert len(event.message) == 1_024


async def test_the_queue_is_bounded_and_dropped_events_are_counted(
    api: FakeApi, recorder: EventRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.client.events.EVENTS_WAITING_MAX", 100)
    dropped = metrics.EVENTS_DROPPED._value.get()
    for i in range(105):
        recorder.event(pod(f"p{i}", 1), "Normal", "Pulled", "m")
    await recorder.flush()
    assert len(api.all(Event)) == 100
    assert metrics.EVENTS_DROPPED._value.get() - dropped == 5


async def test_an_event_that_the_api_refuses_is_dropped_without_other_effects(
    api: FakeApi, recorder: EventRecorder
) -> None:
    api.fail_next("create", UnavailableError(Code.UNAVAILABLE, "no leader"))
    recorder.event(pod("a", 1), "Normal", "Pulled", "m")
    await recorder.flush()
    recorder.event(pod("b", 1), "Normal", "Pulled", "m")
    await recorder.flush()
    assert [e.involvedObject.name for e in api.all(Event)] == ["b"]


async def test_the_recorder_batches_events_for_a_moment_before_writing(
    api: FakeApi, clock: ManualClock, recorder: EventRecorder
) -> None:
    task = asyncio.create_task(recorder.run())
    await settle(20)
    recorder.event(pod("a", 1), "Normal", "Pulled", "m")
    await settle(20)
    assert api.all(Event) == []
    recorder.event(pod("a", 1), "Normal", "Pulled", "m")
    clock.advance(0.2)
    await settle(20)
    assert [e.count for e in api.all(Event)] == [2]
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_component_that_shares_a_recorder_is_the_source(api: FakeApi, recorder: EventRecorder) -> None:
    ComponentEvents(recorder, "other").event(pod("web", 5, uid="u1"), "Normal", "Scheduled", "assigned")
    await recorder.flush()
    assert [(one.source.component, one.reportingComponent) for one in api.all(Event)] == [("other", "other")]
