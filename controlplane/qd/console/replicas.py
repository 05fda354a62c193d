"""Ask each replica for its status, to show the leader, the term, and the replicas that are behind."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.client import OperatorClient
from controlplane.client.operator_client import disk_problem, likely_leader_of
from controlplane.diagnosis.data_at_risk import DataAtRisk
from controlplane.diagnosis.replicas import ReplicaAnswer, busiest_callers
from controlplane.diagnosis.timeline import SHOWN_S, duration_of, key_of, read_copies
from controlplane.diagnosis.workload import natural
from controlplane.pb.quarterdeck.v1.operator_pb2 import MemberStatus, StatusResponse
from controlplane.qd.console.history import ConsoleHistory
from controlplane.transport.channel import Credentials

__all__ = ["Explain", "ReplicaMonitor", "replicas_view"]

_PERIOD_S: Final = 0.5
#: Time limit for the answer of a replica. A frozen replica delays the display of the others by this time.
_ASK_TIMEOUT_MS: Final = 1_000
#: If the answers took longer than this, this process was suspended, and they say nothing about the replicas.
_LOOK_S_MAX: Final = 3.0
_CALLERS_MAX: Final = 5
_TIMELINE_S: Final = 5.0
_TIMELINE_ROWS_MAX: Final = 100
_REFUSED: Final = (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)

#: Finds out why no replica answers. Returns ``certificate`` or ``unreachable``, and a message that says how to solve
#: the problem.
Explain = Callable[[], Awaitable[tuple[str, str]]]


class ReplicaMonitor:
    """Ask the replicas for their status while :meth:`run` runs.

    Args:
        explain: called when no replica answers. If it is None, the last error of a replica is shown.

    Attributes:
        view: the result of :func:`replicas_view`, and ``trouble``, which says why no replica answers: ``kind`` is
            ``refused``, ``certificate`` or ``unreachable``, and ``says`` is the message. It is None if a replica
            answers.
        latest: the latest answers, for the diagnosis. Empty if no replica answers, because the cause may be this
            console's.
        timeline: the newest entries of the timeline, or the ``error`` that prevents reading it.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        credentials: Credentials | None,
        history: ConsoleHistory,
        clock: Clock,
        explain: Explain | None = None,
    ) -> None:
        self._credentials = credentials
        self._history = history
        self._clock = clock
        self._explain = explain
        self._endpoints = list(endpoints)
        self._clients: dict[str, OperatorClient] = {}
        self._members: Sequence[MemberStatus] = ()
        self._external = False
        #: The highest index that any replica had applied at the last check, and at the one before.
        self._newest = 0
        self._newest_before = 0
        #: The last answers by endpoint, and why there was none at all.
        self._answers: dict[str, ReplicaAnswer] = {}
        self._obstacle: dict[str, str] | None = None
        self._halted: Collection[str] = ()
        #: The last known leader, and its term.
        self._led: tuple[str, int] | None = None
        #: Endpoint → time of the last answer, in milliseconds of the wall clock, rounded to whole seconds.
        self._heard_ms: dict[str, int] = {}
        self.view: dict[str, Any] = {}
        self.latest: Sequence[ReplicaAnswer] = ()
        self.timeline: dict[str, Any] = {}

    async def run(self) -> None:
        """Ask until cancelled."""
        # Forget the leader, because the time of an election between two runs is unknown.
        self._led = None
        self._heard_ms.clear()
        try:
            while True:
                await self._look()
                await self._clock.sleep(_PERIOD_S)
        finally:
            for client in self._clients.values():
                await client.close()
            self._clients.clear()

    def exclude(self, halted: Collection[str]) -> None:
        """Ignore the answers of these processes, which are known to be stopped or frozen now."""
        if halted != self._halted:
            self._halted = halted
            if self._answers:
                self._summarize()

    async def follow_timeline(self) -> None:
        """Read the timeline until cancelled. A refused request is not repeated, because replicas log each one."""
        while True:
            endpoints = self._known_endpoints()
            timeline, errors = await read_copies(endpoints, self._credentials)
            entries = timeline.since(self._clock.wall_ms() - 1000 * SHOWN_S)
            rows = [
                {"id": key_of(one).decode(), "at_ms": one.time_ms, "text": one.text, "lasted": duration_of(one)}
                for one in reversed(entries[-_TIMELINE_ROWS_MAX:])
            ]
            if refusal := next((error for error in errors.values() if error.code in _REFUSED), None):
                self.timeline = {"error": refusal.message}
                await asyncio.Event().wait()
            elif errors.keys() == set(endpoints):
                self.timeline = {**self.timeline, "error": "no replica sends it"}
            else:
                self.timeline = {"rows": rows, "all": len(entries), "at_ms": self._clock.wall_ms()}
            await self._clock.sleep(_TIMELINE_S)

    def _known_endpoints(self) -> list[str]:
        return [member.client_endpoint for member in self._members if member.client_endpoint] or self._endpoints

    async def _look(self) -> None:
        began_s = self._clock.monotonic()
        endpoints = self._known_endpoints()
        timed = await asyncio.gather(*(self._ask_with_clock(endpoint) for endpoint in endpoints))
        heard = [answer for answer, _ in timed]
        if self._clock.monotonic() - began_s > _LOOK_S_MAX:
            return
        answers = [answer for answer in heard if isinstance(answer, StatusResponse)]
        if answers:
            newest = max(answers, key=lambda answer: (answer.term, answer.applied_index))
            # If etcd is the store, the list contains only the running replicas. So keep the replicas that were known
            # before.
            self._external = bool(newest.store_members)
            known = {member.name: member for member in self._members} if self._external else {}
            self._members = [*(known | {member.name: member for member in newest.members}).values()]
            self._history.reached(self._clock.monotonic(), newest.revision)
        now_ms = self._clock.wall_ms() // 1000 * 1000
        for endpoint, answer in zip(endpoints, heard, strict=True):
            if isinstance(answer, StatusResponse):
                self._heard_ms[endpoint] = now_ms
        facts = await asyncio.gather(*(self._facts(at, *one) for at, one in zip(endpoints, timed, strict=True)))
        errors = [answer for answer in heard if isinstance(answer, StatusError)]
        self._obstacle = None if answers else await self._trouble(errors)
        self._answers = dict(zip(endpoints, facts, strict=True))
        self._newest_before = self._newest
        self._newest = max((answer.applied_index for answer in answers), default=self._newest)
        self._summarize()
        if self.view["leader"] is not None:
            led = (self.view["leader"], self.view["term"])
            if self._led not in (None, led):
                self._history.mark(self._clock.monotonic(), f"{self.view['leader']} leads")
            self._led = led

    def _summarize(self) -> None:
        """Set ``view`` and ``latest`` together, so that they agree."""
        answers = {
            endpoint: replace(one, status=None) if one.name in self._halted else one
            for endpoint, one in self._answers.items()
        }
        statuses = {endpoint: one.status for endpoint, one in answers.items()}
        view = replicas_view(statuses, self._members, newest_before=self._newest_before, external=self._external)
        # Followers name their leader for a moment after it has stopped.
        leader = None if view["leader"] in self._halted else view["leader"]
        self.view = {**view, "leader": leader, "trouble": self._obstacle}
        self.latest = [*answers.values()] if any(one is not None for one in statuses.values()) else ()

    async def _facts(self, endpoint: str, answer: StatusResponse | StatusError, clock_s: float) -> ReplicaAnswer:
        if isinstance(answer, StatusResponse):
            return ReplicaAnswer(answer.name, answer, clock_s)
        member = next((one for one in self._members if one.client_endpoint == endpoint), MemberStatus())
        # A replica that is closed because of its disk refuses connections. After a timeout, asking again would take as
        # long.
        closed = "" if answer.code is Code.DEADLINE_EXCEEDED else await disk_problem(member.metrics_endpoint)
        return ReplicaAnswer(member.name or endpoint, None, 0.0, answer.message, closed, self._heard_ms.get(endpoint))

    async def _ask_with_clock(self, endpoint: str) -> tuple[StatusResponse | StatusError, float]:
        """Return a replica's answer, and how far its clock is ahead in seconds."""
        asked_ms = self._clock.wall_ms()
        answer = await self._ask(endpoint)
        middle_ms = (asked_ms + self._clock.wall_ms()) / 2
        return answer, (answer.wall_ms - middle_ms) / 1000 if isinstance(answer, StatusResponse) else 0.0

    async def _trouble(self, errors: Sequence[StatusError]) -> dict[str, str]:
        refusal = next((error for error in errors if error.code in _REFUSED), None)
        if refusal is not None:
            return {"kind": "refused", "says": refusal.message}
        if self._explain is None:
            return {"kind": "unreachable", "says": errors[0].message if errors else ""}
        kind, says = await self._explain()
        return {"kind": kind, "says": says or errors[0].message}

    async def _ask(self, endpoint: str) -> StatusResponse | StatusError:
        client = self._clients.get(endpoint)
        if client is None:
            client = OperatorClient(endpoint, timeout_ms=_ASK_TIMEOUT_MS, credentials=self._credentials)
            self._clients[endpoint] = client
        try:
            return await client.status()
        except StatusError as error:
            return error


def replicas_view(
    answers: Mapping[str, StatusResponse | None],
    members: Sequence[MemberStatus],
    *,
    newest_before: int,
    external: bool = False,
) -> dict[str, Any]:
    """Summarize the state of the replicas, with a row for each of them.

    Args:
        answers: client endpoint → status, or None if the replica did not answer.
        members: all replicas. Empty if no replica has reported them yet.
        newest_before: the highest index that any replica had applied at the previous check. Only replicas below this
            index are behind, because later entries may still be in flight.
        external: whether an etcd cluster is the store.

    Returns:
        ``voters`` is the number of voting replicas, and ``answering`` is the number of those that answer. Writes need
        ``needed`` of them.
        ``spare`` is the number of further members that may fail before writes stop. It is negative if there is no
        majority. ``callers`` are the busiest callers, with their requests per second. ``data_at_risk`` and the last
        ``failover`` are the figures of the metrics, or None if they are unknown.
    """
    heard = [answer for answer in answers.values() if answer is not None]
    names = {member.client_endpoint: member.name for member in members}
    learners = {member.name for member in members if member.learner}
    # If etcd is the store, a single replica can serve, and the majority of the etcd members matters.
    voters = len(heard) if external else sum(not member.learner for member in members) or len(answers)
    leader, term = likely_leader_of(heard, voters)
    rows: list[dict[str, Any]] = []
    for endpoint, answer in answers.items():
        row: dict[str, Any] = {"endpoint": endpoint, "name": names.get(endpoint, endpoint)}
        if answer is None:
            rows.append({**row, "role": "", "term": None, "behind": None})
        else:
            behind = max(0, newest_before - answer.applied_index)
            rows.append({**row, "name": answer.name, "role": answer.role, "term": answer.term, "behind": behind})
    rows.sort(key=lambda row: natural(row["name"]))
    needed = 1 if external else voters // 2 + 1
    answering = sum(answer.name not in learners for answer in heard)
    spare = answering - needed
    store = max((answer.store_members for answer in heard), key=len, default=())
    if external and store:
        spare = min(spare, sum(member.reachable for member in store) - (len(store) // 2 + 1))
    risk = DataAtRisk.of(heard, leader)
    failover = next((one.last_failover for one in heard if one.name == leader and one.HasField("last_failover")), None)
    return {
        "leader": leader,
        "term": term,
        "needed": needed,
        "answering": answering,
        "voters": len(answers) if external else voters,
        "spare": spare,
        "external": external,
        "data_at_risk": None if risk is None else str(risk),
        "failover": None if failover is None else {"pause_s": failover.pause_seconds, "ended_ms": failover.ended_ms},
        "rows": rows,
        "callers": [
            {
                "caller": one.caller,
                "operation": one.operation,
                "started": round(one.started, 1),
                "refused": round(one.refused, 1),
                "percent": round(100 * one.load),
            }
            for one in busiest_callers(heard)[:_CALLERS_MAX]
        ],
    }
