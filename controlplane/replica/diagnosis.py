"""Runs the diagnosis inside a replica: for the replica's status, and for the metrics that the alert rules use."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final

from prometheus_client import CollectorRegistry, Metric

from controlplane.api.flow.report import CallerLoads
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.client.shared import SharedInformers
from controlplane.diagnosis import published, readings, workload
from controlplane.diagnosis.finding import ClusterFinding, encodable
from controlplane.diagnosis.ingresses import of_ingresses
from controlplane.diagnosis.replicas import of_one_replica
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES
from controlplane.pb.etcd.rpc_pb2 import RangeResponse
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.operator_pb2 import DataAtRisk, StatusResponse
from controlplane.replica.backend import CHANNEL, Backend, EmbeddedBackend
from controlplane.replica.diagnosis_metrics import ProblemCounts, backup_metrics, problem_metrics

__all__ = ["ReplicaDiagnosis"]

log = logging.getLogger("quarterdeck.diagnosis")

_CALLERS_MAX: Final = 10
_NAME_CHARS_MAX: Final = 200
_TIMEOUT_MS: Final = 1_000
#: A link is judged by this many round trips.
_ROUND_TRIPS: Final = 4
#: Number of objects that are examined without a pause.
_OBJECTS_AT_ONCE: Final = 10
#: After examining this many objects, the leader leaves out one period. So a larger cluster costs it no more time.
_OBJECTS_PER_PERIOD: Final = 2_500
#: On a busy event loop, it leaves out one period for every ``_BUSY_S`` that the examination has taken. The limit keeps
#: a single result from lasting as long as the alert waits.
_BUSY_S, _BUSY_PERIODS_MAX = 0.25, 6


class ReplicaDiagnosis:
    """The problems that one replica sees while :meth:`run` runs. This is a metrics collector.

    Args:
        clock: the machine's clock.
        api_clock: the clock of the times in objects.

    Attributes:
        sources: return further findings for the replica's status. They must not block.
        risk_of_backups: returns the data at risk if backups are enabled. They survive more than the archive does.
    """

    def __init__(
        self,
        backend: Backend,
        informers: SharedInformers,
        callers: CallerLoads,
        registry: CollectorRegistry,
        *,
        heartbeat_s: float,
        clock: Clock,
        api_clock: Clock,
    ) -> None:
        self._backend = backend
        self._nodes, self._pods = informers.of(Node), informers.of(Pod)
        self._ingresses, self._ingress_classes = informers.of(INGRESSES), informers.of(INGRESS_CLASSES)
        self._callers = callers
        self._registry = registry
        self._heartbeat_s = heartbeat_s
        self._clock, self._api_clock = clock, api_clock
        self._readings: deque[readings.Reading] = deque(maxlen=readings.READINGS_KEPT)
        self._round_trips_s: dict[str, deque[float]] = {}
        self._published = RangeResponse()
        self._workload = ProblemCounts()
        self._periods_to_rest = 0
        self.sources: list[Callable[[], Iterable[ClusterFinding]]] = []
        self.risk_of_backups: Callable[[], DataAtRisk | None] = lambda: None

    async def run(self) -> None:
        """Update the facts until cancelled."""
        while True:
            await asyncio.gather(*map(_guarded, (self._take_reading, self._read_published)))
            await self._clock.sleep(readings.PERIOD_S)
            await asyncio.gather(*map(_guarded, (self._time_links, self._examine_workload)))

    def add_to(self, status: StatusResponse) -> None:
        """Add the data at risk, the findings and the busiest callers to the replica's status."""
        if (risk := self.risk_of_backups()) is not None:
            status.data_at_risk.CopyFrom(risk)
        if status.leader == status.name and math.isfinite(status.data_at_risk.objects_seconds):
            status.archive_lag_seconds = status.data_at_risk.objects_seconds
        status.wall_ms = now_ms = self._clock.wall_ms()
        found = [*readings.of_readings(status.name, self._readings, now_ms / 1000)]
        for peer, times_s in self._round_trips_s.items():
            if len(times_s) == _ROUND_TRIPS:
                found += readings.of_link(status.name, peer, times_s, self._heartbeat_s)
        found += published.published_in(self._published, now_ms)
        found += [finding for source in self.sources for finding in source()]
        status.findings.extend(finding.to_message() for finding in found)
        for one in self._callers.noisiest(_CALLERS_MAX):
            status.callers.add(
                caller=encodable(one.caller[:_NAME_CHARS_MAX]), operation=encodable(one.operation[:_NAME_CHARS_MAX]),
                flow_schema=one.flow_schema, started=one.started, refused=one.refused, load=one.load,
            )  # fmt: skip

    def describe(self) -> Iterator[Metric]:
        """Yield the metrics without values. Called by the registry."""
        yield from problem_metrics()
        yield from backup_metrics(StatusResponse())

    def collect(self) -> Iterator[Metric]:
        """Yield the problems and the data at risk. Called by the registry at each scrape."""
        status = self._backend.status()
        counts = ProblemCounts()
        counts.add(of_one_replica(status))
        yield from problem_metrics(counts, self._workload)
        yield from backup_metrics(status)

    async def _take_reading(self) -> None:
        self._readings.append(readings.reading_of(self._registry.restricted_registry(readings.METRICS).collect()))

    async def _read_published(self) -> None:
        try:
            self._published = await self._backend.kv.range(published.READ_ALL, timeout_ms=_TIMEOUT_MS)
        except StatusError:
            return  # the last answer stays, and other findings say why the store does not answer

    async def _time_links(self) -> None:
        if not isinstance(self._backend, EmbeddedBackend):
            return
        raft = self._backend.raft
        status = raft.status()
        peers = [m.name for m in status.members if m.name and m.id != status.member_id and m.id not in raft.unreached]
        before, kept = self._round_trips_s, {}
        for peer in peers:
            began_s = self._clock.monotonic()
            try:
                await raft.call(peer, CHANNEL, b"", timeout_ms=_TIMEOUT_MS)
            except StatusError as error:
                if error.code is not Code.DEADLINE_EXCEEDED and self._clock.monotonic() - began_s < _TIMEOUT_MS / 2000:
                    continue  # the link has just closed, or the peer's release lacks the channel
            kept[peer] = before.get(peer, deque(maxlen=_ROUND_TRIPS))
            kept[peer].append(self._clock.monotonic() - began_s)
        self._round_trips_s = kept

    async def _examine_workload(self) -> None:
        """Count the problems of nodes, pods and Ingresses. Only the leader does so, because its caches are current."""
        if self._backend.group.status().role != "leader":
            self._workload = ProblemCounts()
            self._periods_to_rest = 0
            return
        if self._periods_to_rest:
            self._periods_to_rest -= 1
            return
        counts = ProblemCounts()
        nodes, pods, now_ms = self._nodes.list(), self._pods.list(), self._api_clock.wall_ms()
        ingresses, classes = self._ingresses.list(), self._ingress_classes.list()
        self._periods_to_rest = (len(nodes) + len(pods) + len(ingresses)) // _OBJECTS_PER_PERIOD
        turns, began_s = CooperativeLoop(self._clock), self._clock.monotonic()
        for start in range(0, max(len(nodes), len(pods), len(ingresses)), _OBJECTS_AT_ONCE):
            part = slice(start, start + _OBJECTS_AT_ONCE)
            counts.add(workload.of_nodes(nodes[part]))
            counts.add(workload.of_pods(pods[part], now_ms))
            if ingresses[part]:
                counts.add(of_ingresses(ingresses[part], classes))
            await turns.give()
        self._workload = counts
        busy_periods = min(_BUSY_PERIODS_MAX, int((self._clock.monotonic() - began_s) / _BUSY_S))
        self._periods_to_rest = max(self._periods_to_rest, busy_periods)


async def _guarded(step: Callable[[], Awaitable[None]]) -> None:
    try:
        await step()
    except Exception:  # catches defects too: an object that the rules cannot judge would stop one leader after another
        log.exception("event=diagnosis_failed")
