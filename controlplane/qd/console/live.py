"""The content of the page. It is kept up to date only while a page is visible.

Objects are read by list and watch, through the same client that all programs use, which switches to another replica
when one fails. All requests use the credentials of the user who started the console.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from controlplane.api.columns import node_status
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import StatusError
from controlplane.base.rand import Rand
from controlplane.client import ApiClient
from controlplane.diagnosis import backups
from controlplane.diagnosis.cloud import read_cloud_findings
from controlplane.diagnosis.cluster import LocalFacts
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.ingresses import read_ingress_findings
from controlplane.diagnosis.workload import CrashOnsets
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.console.applications import unknown
from controlplane.qd.console.forecast import ForecastMonitor
from controlplane.qd.console.history import WINDOW_S, ConsoleHistory
from controlplane.qd.console.objects import ReadableObjects
from controlplane.qd.console.pod import PodClient, pod_view
from controlplane.qd.console.problems import WorkloadProblems, problems_view
from controlplane.qd.console.replicas import ReplicaMonitor
from controlplane.qd.console.workload import EVERYTHING, KINDS, JudgedObjects, Selection, workload_view
from controlplane.qd.console.writer import PERIOD_S, SteadyWriter

__all__ = ["LiveSections"]

#: Continue for this long after the last page is gone, so that a reloaded page finds current data.
_LINGER_S: Final = 5.0
_STEP_S: Final = 0.5
#: The view of the objects may use at most one part in this many of the time.
_SHARE: Final = 20
_LOOK_S: Final = 0.25
_BACKUPS_S: Final = 5.0
_CLOUD_S: Final = 5.0
#: The interval at which all Ingresses are read and examined.
_INGRESSES_S: Final = 30.0
#: After this time without a sign that the cluster has a majority, the cached objects may be outdated. An election takes
#: less time.
_CURRENT_S: Final = 2.0
#: Interval after which a view is computed again even without a change, because a pod can become a problem just by
#: waiting.
_JUDGE_AGAIN_S: Final = 5.0
#: Maximum number of cached views. Each page can have its own selection.
_VIEWS_MAX: Final = 16
_NAMESPACES_MAX: Final = 500
_BECAME: Final = {"stopped": "stopped", "frozen": "froze", "runs": "runs again"}


@dataclass(slots=True)
class _View:
    """The view of the objects for one selection."""

    sections: dict[str, Any]
    problems: WorkloadProblems
    changes: int
    not_before_s: float
    not_after_s: float
    is_loading: bool


class LiveSections:
    """The sections of the page, by name, as JSON values.

    Args:
        machine: returns the state of the local cluster, with the keys of ``machine.state_of``. None if the cluster is
            not local.
        forecasts: whether to compute the sections ``forecast`` and ``timeline``, which only the web page shows.

    Attributes:
        lookers: the number of visible pages.
    """

    def __init__(
        self,
        client: ApiClient,
        replicas: ReplicaMonitor,
        history: ConsoleHistory,
        *,
        machine: Callable[[], dict[str, Any]] | None,
        namespace: str,
        clock: Clock,
        rand: Rand,
        forecasts: bool = False,
    ) -> None:
        self._client = client
        self._clock = clock
        #: The facts about backups, by heading. None until the first read, and empty if it has failed.
        self._backups: dict[str, str] | None = None
        self._ingress_findings: list[ClusterFinding] = []
        self._cloud_findings: list[ClusterFinding] = []
        self._history = history
        self._machine = machine
        self._replicas = replicas
        self._forecast = ForecastMonitor(client, lambda: replicas.latest, self._nodes, clock) if forecasts else None
        self._writer = SteadyWriter(client, history, clock, namespace=namespace)
        self._objects = ReadableObjects(client, KINDS, self._changed, namespace=namespace, clock=clock, rand=rand)
        #: Number of changes of objects so far.
        self._changes = 0
        self._views: dict[Selection, _View] = {}
        self._onsets = CrashOnsets()
        #: The last time when the cluster had a majority and the cached objects were current.
        self._current_at_s: float | None = None
        self._processes: dict[str, Any] | None = None
        self._curves: tuple[int, dict[str, Any]] = (-1, {})
        self.lookers = 0
        self._wanted = asyncio.Event()

    def _changed(self) -> None:
        self._changes += 1

    def _nodes(self) -> dict[str, str]:
        return {node.metadata.name: node_status(node) for node in self._objects.list(Node)}

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Keep the sections up to date inside this block, because a page is visible."""
        self.lookers += 1
        self._wanted.set()
        try:
            yield
        finally:
            self.lookers -= 1

    async def run(self) -> None:
        """Update the sections until cancelled."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            if not self.lookers:
                continue  # the page that caused this event is gone already
            await run_until_first(
                self._objects.run(),
                self._replicas.run(),
                self._writer.run(),
                self._look_at_machine(),
                self._look_at_backups(),
                self._look_at_ingresses(),
                self._look_at_cloud(),
                self._until_nobody_looks(),
                *([self._forecast.run(), self._replicas.follow_timeline()] if self._forecast else []),
            )

    async def _look_at_machine(self) -> None:
        # If a process changed while no page was visible or this process was suspended, the time of the change is
        # unknown. So such a change gets no mark.
        before: dict[str, str] = {}
        while True:
            now_s = self._clock.monotonic()
            if not self._history.look(now_s, self._clock.wall_ms() / 1000):
                before = {}
            if self._machine is not None:
                self._processes = self._machine()
                for name, state in self._processes["processes"].items():
                    if before.get(name, state) != state:
                        self._history.mark(now_s, f"{name} {_BECAME[state]}")
                before = self._processes["processes"]
                self._replicas.exclude({name for name, state in before.items() if state != "runs"})
            if self._history.serves(now_s) or self._writer.refused:
                self._current_at_s = self._objects.confirmed_s
            await self._clock.sleep(_LOOK_S)

    async def _look_at_backups(self) -> None:
        while True:
            found = await backups.read_backups(self._client, self._clock.wall_ms())
            self._backups = {} if found is None else found or {"off": backups.NONE}
            await self._clock.sleep(_BACKUPS_S)

    async def _look_at_ingresses(self) -> None:
        while True:
            with suppress(StatusError):  # the last findings stay, and other findings say why the API does not answer
                self._ingress_findings = await read_ingress_findings(self._client)
            await self._clock.sleep(_INGRESSES_S)

    async def _look_at_cloud(self) -> None:
        while True:
            with suppress(StatusError):  # as for Ingresses
                self._cloud_findings = await read_cloud_findings(self._client)
            await self._clock.sleep(_CLOUD_S)

    async def _until_nobody_looks(self) -> None:
        left_s = _LINGER_S
        while left_s > 0:
            await self._clock.sleep(_STEP_S)
            left_s = _LINGER_S if self.lookers else left_s - _STEP_S

    def sections(self, selection: Selection = EVERYTHING) -> dict[str, Any]:
        """All current sections, with the selected objects."""
        self._objects.name(selection.namespace)
        workload, machine = self._workload(selection), self._processes
        local = None if machine is None else LocalFacts(machine["processes"], machine["broken"], machine["lost"])
        answers, leader = self._replicas.latest, self._replicas.view.get("leader")
        findings = [*workload.problems.findings, *self._ingress_findings, *self._cloud_findings]
        problems = replace(workload.problems, findings=findings)
        access, serving = self._access(), self._serving()
        doubt = self._doubt(access, serving)
        serves = bool(serving["serves"])
        # Until the replicas have been asked, a stopped replica would look like any other process.
        known = local if self._replicas.view else None
        is_current = access["as_of_ms"] is None
        return {
            **workload.sections,
            **({"applications": unknown(doubt)} if doubt else {}),
            "problems": problems_view(answers, leader, problems, known, serves=serves, is_current=is_current),
            "access": access,
            "serving": serving,
            "replicas": self._replicas.view,
            **({"backups": self._backups} if self._backups is not None else {}),
            **({"forecast": self._forecast.view(serves=serves)} if self._forecast else {}),
            **({"timeline": self._replicas.timeline} if self._forecast else {}),
            "curves": self._curves_now(),
            "machine": self._processes,
        }

    async def pod(self, client: PodClient, key: str) -> dict[str, Any] | None:
        """The details of the pod NAMESPACE/NAME, or None if it is unknown."""
        return await pod_view(client, self._objects, key, self._clock.wall_ms(), self._access()["as_of_ms"])

    def _doubt(self, access: Mapping[str, Any], serving: Mapping[str, Any]) -> str:
        """The reason why the cached objects do not show whether applications serve now. Empty if they do."""
        trouble, never_current = self._replicas.view.get("trouble"), self._current_at_s is None
        if trouble and trouble["kind"] == "refused" and not serving["serves"]:
            return "The cluster denies access."
        is_silent = serving["serves"] is False or (self._replicas.view and not self._replicas.view["leader"])
        if access["as_of_ms"] is not None or (never_current and is_silent):
            if serving["serves"]:
                return "The cluster accepts writes, but this page cannot confirm that its objects are current."
            return "The cluster does not answer. Pods may still serve, but this page cannot tell."
        if self._are_controllers_down():
            return "The controllers do not run, so a failed node or pod may still count as ready."
        if len(access["refused"]) > len(KINDS):  # all kinds, and namespaces
            return "You may not read any objects."
        return "The objects are not read yet." if access["loading"] or never_current else ""

    def _are_controllers_down(self) -> bool:
        """Writes need no controllers. If etcd is the store, they need no elected replica either."""
        view, answers = self._replicas.view, self._replicas.latest
        if view.get("external") and answers and not view["leader"]:
            return True
        return any(one.name == view.get("leader") and one.status and one.status.manager == "down" for one in answers)

    def _workload(self, selection: Selection) -> _View:
        began_s = self._clock.monotonic()
        view = self._views.get(selection)
        if (
            view is None
            or (view.is_loading and not self._objects.loading())
            or (began_s >= view.not_before_s and (view.changes != self._changes or began_s >= view.not_after_s))
        ):
            changes, now_ms, is_loading = self._changes, self._clock.wall_ms(), self._objects.loading()
            judged = JudgedObjects.of(self._objects, now_ms, self._objects.refused, self._objects.covers)
            found = workload_view(self._objects, selection, judged)
            onsets = self._onsets.update(self._objects.list(Pod), now_ms)
            # A Service seems to be down while its endpoints are not read yet.
            problems = WorkloadProblems.find(self._objects, selection, now_ms, onsets, None if is_loading else judged)
            ended_s = self._clock.monotonic()
            # Limit how often the view is computed, because thousands of pods would otherwise delay the regular write.
            not_before_s = ended_s + _SHARE * (ended_s - began_s)
            view = _View(found, problems, changes, not_before_s, ended_s + _JUDGE_AGAIN_S, is_loading)
            self._views.pop(selection, None)
            while len(self._views) >= _VIEWS_MAX:
                del self._views[next(iter(self._views))]
            self._views[selection] = view
        return view

    def _access(self) -> dict[str, Any]:
        """The state of the cached objects. ``loading`` is True until the first lists have arrived. ``as_of_ms`` is the
        time up to which the objects are known to be current, or None if they are current now. ``refused`` has the
        reasons why the user may not read certain kinds. ``namespaces`` has all namespaces or, if ``limited`` is True,
        only those that the user may read."""
        now_s, at_s = self._clock.monotonic(), self._current_at_s
        is_old = at_s is not None and now_s - at_s >= _CURRENT_S
        return {
            "loading": self._objects.loading(),
            "as_of_ms": self._wall_ms(at_s) if at_s is not None and is_old else None,
            "refused": dict(self._objects.refused),
            "limited": self._objects.limited(),
            "namespaces": self._objects.namespaces()[:_NAMESPACES_MAX],
        }

    def _serving(self) -> dict[str, Any]:
        now_s = self._clock.monotonic()
        waiting_s = self._history.waiting_s(now_s, is_down=self._lacks_running_replicas())
        longest_s, ended_s = self._history.longest(now_s) or (None, None)
        return {
            "serves": self._history.serves(now_s) if waiting_s is None else False,
            "reads": self._current_at_s is not None and now_s - self._current_at_s < _CURRENT_S,
            "waiting_s": None if waiting_s is None else round(waiting_s, 1),
            "longest_s": None if longest_s is None else round(longest_s, 2),
            "longest_at_ms": None if ended_s is None else self._wall_ms(ended_s),
            "refused": self._writer.refused,
            "period_s": PERIOD_S,
        }

    def _lacks_running_replicas(self) -> bool:
        """Whether the processes of a local cluster show that it cannot answer the next write."""
        view = self._replicas.view
        if self._processes is None or not view:
            return False
        states = [self._processes["processes"].get(row["name"], "runs") for row in view["rows"]]
        return bool(states.count("runs") < view["needed"])

    def _wall_ms(self, at_s: float) -> int:
        """The wall clock at that time. It has whole seconds, because sections are compared to find changes."""
        return int(self._clock.wall_ms() / 1000 - self._clock.monotonic() + at_s) * 1000

    def _curves_now(self) -> dict[str, Any]:
        """The curves. They are computed once a second."""
        now_s = self._clock.monotonic()
        if self._curves[0] != int(now_s):
            marks = [
                {"second": int(at_s) - int(now_s) + WINDOW_S, "at_ms": self._wall_ms(at_s), "what": what}
                for at_s, what in self._history.marks(now_s)
            ]
            self._curves = (int(now_s), {"marks": marks, **self._history.curves(now_s)})
        return self._curves[1]
