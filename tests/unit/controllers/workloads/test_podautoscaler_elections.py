"""An autoscaler under frequent elections, in virtual time. Each leader is a new controller with its own clocks, and it
may lose its term just before or after any write."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest import mock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import STEPS_A_PASS
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.controllers.base import Environment
from controlplane.controllers.indexes import add_indexes
from controlplane.controllers.workloads.podautoscaler import HISTORY, SYNC_PERIOD, PodAutoscaler
from controlplane.controllers.workloads.podautoscaler_history import ReplicaChange, ScaleHistory
from controlplane.controllers.workloads.scales import CurrentScale, Scales
from controlplane.kube.errors import FencedError, UnavailableError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.fakes.world import RecordedEvents
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import web
from tests.unit.controllers.workloads.podautoscaler_support import MANIFEST

AUTOSCALERS: Any = info_of(HorizontalPodAutoscaler).as_type
WINDOW_S, POLICY_S = 60, 20
QUEUE = {"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "1"}}
POLICIES = [{"type": "Pods", "value": 3, "periodSeconds": POLICY_S}]
BEHAVIOR = {
    "scaleUp": {"policies": POLICIES},
    "scaleDown": {"policies": POLICIES, "stabilizationWindowSeconds": WINDOW_S},
}


class Elections:
    """A Deployment whose metric asks for ``wanted(time)`` pods. It is also the API client of each leader."""

    def __init__(self, cluster: Cluster) -> None:
        self.client = InProcessClient(cluster.api, clock=cluster.clock, rand=SeededRand(1))
        self.caches = SharedInformers(self.client, clock=cluster.clock, rand=SeededRand(1))
        add_indexes(self.caches)
        self.new_leader(cluster.clock)
        self.rand = random.Random(0)
        self.now_s = 0.0
        self.wanted: Callable[[float], int] = lambda _: 1
        #: The chance that a leader loses its term before a write, and after it.
        self.risk = 0.0
        self.replicas = 0
        self.writes = 0
        #: The time and the value of each reading whose decision was finished, and each change of the replicas.
        self.readings: list[tuple[float, int]] = []
        self.changes: list[tuple[float, int, int]] = []
        self._reading: list[tuple[float, int]] = []

    def new_leader(self, clock: ManualClock) -> PodAutoscaler:
        untyped: Any = self
        env = Environment(untyped, self.caches, RecordedEvents(), clock, SeededRand(1))
        return PodAutoscaler(env, untyped, self.read_extension)

    async def create(self, replicas: int, period: str = "5s", **spec: Any) -> None:
        deployment = web("default")
        self.replicas = deployment.spec.replicas = replicas
        await self.client.create(deployment)
        spec = {**MANIFEST["spec"], "maxReplicas": 40, "metrics": [{"type": "External", "external": QUEUE}], **spec}
        metadata = {**MANIFEST["metadata"], "annotations": {SYNC_PERIOD: period}}
        await self.client.apply({**MANIFEST, "metadata": metadata, "spec": spec})

    async def read_extension(self, _path: str) -> bytes:
        self._reading = [(self.now_s, self.wanted(self.now_s))]
        return json.dumps({"items": [{"value": str(self._reading[0][1])}]}).encode()

    def _risk_term(self) -> None:
        if self.rand.random() < self.risk:
            raise FencedError(Code.ABORTED, "another replica leads")

    async def update_status(self, obj: Any) -> Any:
        self._risk_term()
        stored = await self.client.update_status(obj)
        self.writes += 1
        self._risk_term()
        return stored

    async def patch(self, kind: Any, name: str, patch: Any, **options: Any) -> None:
        self._risk_term()
        await self.client.patch(kind, name, patch, **options)
        self.changes.append((self.now_s, self.replicas, patch["spec"]["replicas"]))
        self.replicas = patch["spec"]["replicas"]
        self._risk_term()

    async def term(self, seconds: float) -> None:
        """Let a new leader work for this time. Its clocks differ from the last leader's by up to a day."""
        clock = ManualClock(self.rand.randrange(86_400), 1_700_000_000_000 + self.rand.randrange(86_400_000))
        leader, end_s = self.new_leader(clock), self.now_s + seconds
        leader.on_lead()
        while self.now_s < end_s:
            for _ in range(30):  # the caches catch up
                await asyncio.sleep(0)
            self._reading = []
            try:
                delay_s = await leader.reconcile("default/web")
            except FencedError:
                return
            assert delay_s is not None
            self.readings += self._reading
            clock.advance(min(delay_s, end_s - self.now_s))
            self.now_s = min(self.now_s + delay_s, end_s)

    async def annotations(self) -> dict[str, str]:
        return dict((await self.client.get(AUTOSCALERS, "web", namespace="default")).metadata.annotations)


@pytest.fixture
async def site() -> AsyncIterator[Elections]:
    made = Elections(await Cluster().start())
    running = asyncio.create_task(made.caches.run())
    yield made
    running.cancel()
    await asyncio.wait([running])


@pytest.mark.parametrize("seed", range(4))
async def test_random_elections_never_shorten_a_window_or_break_a_policy(site: Elections, seed: int) -> None:
    site.rand, site.risk = random.Random(seed), 0.04
    levels = [site.rand.choice((1, 2, 3, 5, 8, 13)) for _ in range(20)]
    site.wanted = lambda now_s: levels[int(now_s / 13)] if now_s < 260 else 1
    await site.create(8, behavior=BEHAVIOR)
    while site.now_s < 260 or site.replicas > 1:
        assert site.now_s < 260 + 2 * (WINDOW_S + 4 * POLICY_S), "elections have prevented scaling down"
        await site.term(site.rand.choice((2, 5, 11, 40)))
        site.now_s += site.rand.random()
    for number, (at_s, before, after) in enumerate(site.changes):
        start = next(was for then_s, was, _ in site.changes[: number + 1] if then_s > at_s - POLICY_S)
        if after > before:
            assert after <= start + 3
        else:
            assert after >= start - 3
            assert after >= max(wanted for then_s, wanted in site.readings if at_s - WINDOW_S < then_s <= at_s)


@pytest.mark.parametrize("term_s", [4, 20])
async def test_terms_shorter_than_the_window_still_let_the_target_shrink(site: Elections, term_s: int) -> None:
    """Regression: each new leader began the five minutes again, so five idle pods stayed for ever."""
    await site.create(5, "15s")
    while site.replicas == 5 and site.now_s < 600:
        await site.term(term_s)
    assert [(300 <= at_s <= 420, after) for at_s, _, after in site.changes] == [(True, 1)]


async def test_an_election_does_not_double_the_target_twice_in_one_period(site: Elections) -> None:
    site.wanted = lambda _: 40
    await site.create(4, "15s")
    for _ in range(4):
        await site.term(3)
    assert site.replicas == 8


@pytest.mark.parametrize(("wanted", "replicas"), [(3, 3), (0, 1), (99, 40)])
async def test_an_idle_autoscaler_has_no_record_and_writes_nothing(site: Elections, wanted: int, replicas: int) -> None:
    site.wanted = lambda _: wanted
    await site.create(replicas + 1, behavior=BEHAVIOR)
    await site.term(100)
    site.writes = 0
    await site.term(100)
    assert (site.replicas, HISTORY in await site.annotations()) == (replicas, False)
    assert site.writes <= 2 * (wanted != replicas)  # a new leader's window shows in the conditions, and ends


async def test_the_window_begins_again_after_a_controller_that_keeps_no_record(site: Elections) -> None:
    await site.create(3, behavior=BEHAVIOR)
    await site.term(WINDOW_S - 5)
    status = {"status": {"lastScaleTime": "2030-01-01T00:00:00Z"}}
    await site.client.patch(AUTOSCALERS, "web", status, namespace="default", subresource="status")
    await site.term(WINDOW_S - 5)
    assert site.replicas == 3


async def test_a_leader_that_cannot_read_the_target_keeps_the_record(site: Elections) -> None:
    """Regression: one failed read of a custom target's scale removed the record, so the window began again."""
    await site.create(3, behavior=BEHAVIOR)
    await site.term(WINDOW_S - 10)
    with mock.patch.object(Scales, "read", side_effect=UnavailableError(Code.UNAVAILABLE, "no leader")):
        await site.term(2)
    await site.term(20)
    assert site.replicas == 1


async def test_other_tasks_run_while_a_new_leader_reads_the_selectors_of_a_namespace(site: Elections) -> None:
    """Regression: with a thousand autoscalers, the first decision blocked all controllers for 0.3 s."""
    await site.create(3)
    for number in range(3 * STEPS_A_PASS):
        await site.client.apply({**MANIFEST, "metadata": {"name": f"other-{number}", "namespace": "default"}})
    reads: list[int] = []  # for each read of a target: how many others have begun in the same iteration of the loop
    recent: list[None] = []

    async def read(*_: object) -> CurrentScale:
        reads.append(len(recent))
        recent.append(None)
        asyncio.get_running_loop().call_soon(recent.clear)
        return CurrentScale(mock.Mock(), ObjectMeta(), 3, "app=web", 3)

    with mock.patch.object(Scales, "read", read):
        await site.term(1)
    assert max(reads) <= STEPS_A_PASS < len(reads)


@pytest.mark.parametrize(
    "record",
    [
        "",
        "[]",
        '{"higher":[[-1,2]]}',
        '{"higher":[[NaN,2]]}',
        '{"changes":[[1e999,2]]}',
        '{"changes":[[1,2.5]]}',
        '{"scaling":[1]}',
        '{"status":"of another autoscaler","latest":1}',
        pytest.param("[" * 100_000, id="nested"),
    ],
)
async def test_a_malformed_record_is_replaced(site: Elections, record: str) -> None:
    await site.create(3, behavior=BEHAVIOR)
    await site.client.patch(AUTOSCALERS, "web", {"metadata": {"annotations": {HISTORY: record}}}, namespace="default")
    await site.term(1)
    assert (site.replicas, json.loads((await site.annotations())[HISTORY])["higher"]) == (3, [[0, 3]])


def test_a_long_history_is_recorded_in_few_entries_that_allow_no_more() -> None:
    history = ScaleHistory()
    for second in range(1000):
        history.recommend(second, 2000 - second)
        history.add_change(ReplicaChange(second, -1), 1800)
    record = history.record(1000, "")
    inherited = ScaleHistory.inherit(record, 0, "")
    assert len(record) < 3000
    assert (inherited.higher[0].replicas, inherited.replicas_before(1000, 0, 1800, sign=-1)) == (2000, 2000)
