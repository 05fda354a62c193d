"""The timeline's limits, its copies, and what a replica records."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from controlplane.api.request import CONTROL_PLANE
from controlplane.api.server import ApiServer
from controlplane.base.clock import ManualClock
from controlplane.base.rand import SystemRand
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.diagnosis.timeline import FILE, KIND_ENTRIES_MAX, SUBJECT_ENTRIES_MAX, ClusterTimeline, load_copy
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2 import TimelineEntry
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.replica.timeline.copies import TimelineCopies
from controlplane.replica.timeline.recorder import TimelineRecorder
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft


def empty_store():
    store = Store()
    return LocalKV(FakeRaft(store), store)


def entry(time_ms, kind="maintenance", **fields):
    return TimelineEntry(time_ms=time_ms, kind=kind, **fields)


async def exchange(copies):
    await copies.pull()
    while await copies.push():
        await copies.pull()


def test_flapping_services_displace_neither_maintenance_nor_a_quiet_service():
    timeline = ClusterTimeline([entry(1), entry(2, "service", about="quiet")])
    timeline.merge(entry(n, "service", about="noisy") for n in range(10, 700))
    assert [one.time_ms for one in timeline.since(0)] == [1, 2, *range(700 - SUBJECT_ENTRIES_MAX, 700)]
    timeline.merge(entry(n, "service", about=str(n), text="€" * 999) for n in range(1000, 1700))
    assert [one.time_ms for one in timeline.since(0)] == [1, *range(1700 - KIND_ENTRIES_MAX, 1700)]
    assert timeline.since(0)[-1].text == "€" * 133


def test_since_includes_outages_that_began_earlier():
    timeline = ClusterTimeline([entry(1), entry(2, end_ms=0), entry(3, end_ms=9), entry(4, end_ms=11), entry(10)])
    assert [one.time_ms for one in timeline.since(10)] == [2, 4, 10]


@pytest.mark.parametrize("seed", range(2))
async def test_full_copies_become_equal_and_then_write_nothing(seed):
    chance, kv = random.Random(seed), empty_store()
    made = [entry(n, "service", about=str(n % 9 % 7), end_ms=end) for n in range(700) for end in (0, 999)]
    timelines = [ClusterTimeline(chance.sample(made, 700)) for _ in range(2)]
    expected = ClusterTimeline(one for timeline in timelines for one in timeline.since(0))
    copies = [TimelineCopies(one, kv, None) for one in timelines]
    for one in copies:
        await exchange(one)
    revision = kv.revision
    for one in copies:
        await exchange(one)
    assert kv.revision == revision
    assert timelines[0].entries == timelines[1].entries == expected.entries
    assert (await kv.range(RangeRequest(key=b"/", range_end=b"0"))).count == KIND_ENTRIES_MAX + 1


async def test_the_file_refills_a_restored_store_and_the_store_refills_a_damaged_file(tmp_path):
    await TimelineCopies(ClusterTimeline([entry(1)]), empty_store(), tmp_path).save()
    restored = empty_store()
    await restored.put(PutRequest(key=b"/quarterdeck/timeline/x", value=b"\xff"))
    await exchange(TimelineCopies(ClusterTimeline(load_copy(tmp_path / FILE).entries), restored, None))
    (tmp_path / FILE).write_bytes(b"\xff")
    timeline = ClusterTimeline(load_copy(tmp_path / FILE).entries)
    await exchange(TimelineCopies(timeline, restored, None))
    assert timeline.since(0) == [entry(1)]


class Rig:
    """Recorders on one store and one API, in virtual time."""

    def __init__(self):
        self.clock, self.kv, self.status = ManualClock(), empty_store(), StatusResponse(leader="r1")
        self.api = ApiServer(self.kv, clock=self.clock, rand=SystemRand())
        self.client = InProcessClient(self.api, clock=self.clock, rand=SystemRand())
        self.tasks, self.leader = [], None

    async def elect(self, name):
        if self.leader:
            self.leader.on_leadership(1, False)
        caches = SharedInformers(self.client, clock=self.clock, rand=SystemRand())
        backend = SimpleNamespace(kv=self.kv, status=lambda: self.status, election_reason=str, lost_replicas=dict)
        self.leader = TimelineRecorder(name, None, backend, caches, self.clock)
        self.leader.on_leadership(1, True)
        self.tasks += map(asyncio.create_task, (caches.run(), self.leader.run()))
        await self.wait(2)

    async def wait(self, seconds):
        for _ in range(2 * seconds):
            for _ in range(30):
                await asyncio.sleep(0)
            self.clock.advance(0.5)

    async def entries(self, kind):
        return [one for one in (await self.leader.Read(None, None)).entries if one.kind == kind]

    async def set_pod(self, ready, then_s):
        endpoint = {"addresses": ["10.0.0.1"], "conditions": {"ready": ready, "serving": ready}}
        await self.client.patch(EndpointSlice, "web", {"endpoints": [endpoint]}, namespace="default")
        await self.wait(then_s)

    async def set_node(self, status, changed_ms):
        node = await self.client.get(Node, "m2")
        del node.status.conditions[:]
        node.status.conditions.add(type="Ready", status=status, lastTransitionTime={"seconds": changed_ms // 1000})
        await self.client.update_status(node)
        await self.wait(3)


@pytest.fixture
async def rig():
    made = Rig()
    await made.api.bootstrap(defaults=False)
    await made.elect("r1")
    yield made
    for task in made.tasks:
        assert task.cancel()
    await asyncio.wait(made.tasks)


async def test_a_new_leader_ends_the_outage_of_a_service_and_ignores_a_service_that_is_starting(rig):
    meta = {"name": "web", "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}}
    await rig.client.create(Service(metadata=meta, spec={"selector": {"a": "b"}, "ports": [{"port": 80}]}))
    await rig.client.create(EndpointSlice(metadata=meta, addressType="IPv4"))
    await rig.set_pod(False, 2)
    await rig.set_pod(True, 2)
    await rig.set_pod(False, 8)
    await rig.elect("r2")
    await rig.set_pod(True, 2)
    (outage,) = await rig.entries("service")
    assert outage.text == "Service default/web had no ready pod"
    assert outage.end_ms - outage.time_ms == pytest.approx(10_000, abs=500)
    revision = rig.kv.revision
    await rig.wait(12)
    assert rig.kv.revision == revision


async def test_a_restored_node_object_is_not_a_returned_node(rig):
    await rig.client.create(Node(metadata={"name": "m2"}))
    await rig.set_node("True", backup_ms := rig.clock.wall_ms())
    await rig.set_node("Unknown", rig.clock.wall_ms())
    await rig.set_node("True", backup_ms)
    await rig.set_node("Unknown", rig.clock.wall_ms())
    await rig.set_node("True", rig.clock.wall_ms())
    texts = [one.text for one in await rig.entries("machine")]
    assert texts == ["node m2 was lost: it is not ready", "node m2 returned"]


async def test_a_time_without_a_leader_is_readable_at_once_and_stored_later(rig):
    rig.status.leader, revision = "", rig.kv.revision
    await rig.wait(11)
    assert [(one.text, one.end_ms) for one in await rig.entries("problem")] == [("r1 knew no leader", 0)]
    assert rig.kv.revision == revision
    rig.status.leader = "r2"
    await rig.elect("r2")
    await rig.wait(6)
    assert [one.end_ms > 0 for one in await rig.entries("problem")] == [True]


async def test_events_keep_their_order_and_neither_agents_nor_tenants_forge_entries(rig):
    for revision, host in [(3, ""), (1, ""), (2, ""), (1, ""), (4, "m4")]:
        meta = {"resourceVersion": str(revision)}
        event = Event(metadata=meta, reason="Maintenance", message=str(revision), source={"host": host})
        rig.leader.on_system_event(None, event)
    assert [one.text for one in await rig.entries("maintenance")] == ["1", "2", "3"]
    for caller, name in [(CONTROL_PLANE, "db"), (CONTROL_PLANE._replace(limited=True), "forged")]:
        event = Event(reason="VolumeFailover", message="moves", involvedObject={"namespace": "shop", "name": name})
        rig.leader.on_event_created(SimpleNamespace(caller=caller), event)
    assert [one.text for one in await rig.entries("failover")] == ["volume shop/db: moves"]
