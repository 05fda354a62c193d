"""The faults. Each of them is something that Kubernetes can do to an operator, and only the operator is hit.

In particular, a watch never reorders events, and only a list with ``resourceVersion=0`` is stale.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, Final

from aiohttp import web

from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.records import OperatorCall
from controlplane.testing.operators.relay import RelayedRequest, failure
from controlplane.testing.operators.rig import OperatorRig

__all__ = ["HINDRANCE_S", "FaultInjection", "injection_for"]

#: A hindered operator is left alone until it has been quiet for the first time, and at most for the second.
HINDRANCE_S: Final = (2.5, 8.0)

_Answer = web.StreamResponse | None


class FaultInjection:
    """A fault at a point. Call :meth:`begin` before the step, and :meth:`finish` when the operator is quiet.

    Args:
        is_target: whether a request is one that the point names.

    Attributes:
        hinders: the operator cannot reach the right state before :meth:`finish`.
        has_struck: the fault has happened.
    """

    hinders: ClassVar[bool] = False

    def __init__(self, rig: OperatorRig, point: FaultPoint, is_target: Callable[[OperatorCall], bool]) -> None:
        self._rig = rig
        self.point = point
        self._is_target = is_target
        self._passed = 0
        self._is_taken = False
        self.has_struck = False

    def begin(self) -> None:
        self._rig.relay.intercept = self._intercept

    async def finish(self) -> bool:
        """End the fault. Return whether that has disturbed the operator again."""
        self._rig.relay.intercept = lambda request: request.send()
        return await self._end()

    async def _intercept(self, request: RelayedRequest) -> _Answer:
        if self._is_taken or request.call.is_noise or not self._is_target(request.call):
            return await request.send()
        if self._passed + 1 < self.point.nth:
            answer = await request.send()
            self._passed += request.call.changed or not request.call.is_write
            return answer
        return await self._hit(request)

    async def _hit(self, request: RelayedRequest) -> _Answer:
        """Handle the request that the point names."""
        return await request.send()

    async def _end(self) -> bool:
        return False

    def _strike(self, text: str) -> None:
        self._is_taken = self.has_struck = True
        self._rig.mark("fault", text)


class _Crash(FaultInjection):
    async def _hit(self, request: RelayedRequest) -> _Answer:
        answer = await request.send()
        if not request.call.changed or self._is_taken:
            return answer
        self._rig.restart()
        self._strike("the operator is killed before it gets the answer")
        return None


class _LostAnswer(FaultInjection):
    async def _hit(self, request: RelayedRequest) -> _Answer:
        answer = await request.send()
        if not request.call.changed or self._is_taken or answer.prepared:
            return answer
        self._strike("the write is stored, but the operator gets a timeout")
        return failure(504, "Timeout: request did not complete within the allotted timeout")


class _Refusal(FaultInjection):
    async def _hit(self, request: RelayedRequest) -> _Answer:
        code = int(self.point.option or 500)
        self._strike(f"the request is refused with status {code}")
        texts = {409: "the object has been modified; please apply your changes to the latest version and try again"}
        return failure(code, texts.get(code, "the server could not handle the request, please try again later"))


class _HeldWatch(FaultInjection):
    """Withholds the events of one kind, from the beginning of the step or from a write on."""

    hinders = True

    def begin(self) -> None:
        super().begin()
        if not self.point.verb:
            self._hold()

    async def _hit(self, request: RelayedRequest) -> _Answer:
        self._hold()
        return await request.send()

    def _hold(self) -> None:
        self._rig.relay.hold(self.point.kind)
        self._strike(f"events of {self.point.kind} are withheld from now on")

    async def _end(self) -> bool:
        if not self.has_struck:
            return False
        kind, relay = self.point.kind, self._rig.relay
        self._rig.expect_watches_again()
        if self.point.fault == OperatorFault.MISSED_STATE:
            self._strike(f"the watch of {kind} ends with status 410, without these events")
            relay.end_watches("expired", kind)
        elif self.point.fault == OperatorFault.SILENT_WATCH:
            self._strike(f"the watch of {kind} is closed without these events")
            relay.end_watches("closed", kind)
        else:
            self._strike(f"the events of {kind} are delivered")
        relay.release()
        return True


class _StaleList(FaultInjection):
    """Restarts the operator against an API server whose cache of one kind is behind, and catches up later."""

    async def _end(self) -> bool:
        rig, kind = self._rig, self.point.kind
        if (revision := self._revision()) is None:
            return False

        async def stale(request: RelayedRequest) -> _Answer:
            if "sendInitialEvents" in request.query:  # clients then fall back to a list
                return failure(422, "sendInitialEvents is forbidden for watch unless the WatchList feature is enabled")
            if request.call.kind == kind and request.call.may_be_stale:
                request.query.popall("limit", None)  # a cache ignores it
                request.query.update(resourceVersion=str(revision), resourceVersionMatch="Exact")
                self._strike(f"the list of {kind} shows an old state")
            return await request.send()

        rig.mark("fault", "the operator is killed")
        rig.restart()
        rig.relay.intercept = stale
        rig.relay.hold(kind)
        await rig.wait_started()
        await rig.pause(*HINDRANCE_S)
        rig.relay.intercept = lambda request: request.send()
        rig.mark("fault", f"the watch of {kind} catches up")
        rig.relay.release()
        return True

    def _revision(self) -> int | None:
        moment, _, number = self.point.option.rpartition("-")
        recorder, step = self._rig.recorder, int(number)
        changes = [change for change in recorder.changes if change.kind == self.point.kind]
        if moment == "end-of":
            return max((one.revision for one in changes if one.step <= step), default=recorder.first_revision)
        fitting = (one for one in changes if one.step == step and (moment == "start-of" or one.what == "terminating"))
        return next((one.revision for one in fitting), None)


class _TwoLeaders(FaultInjection):
    """The leader loses its lock while a write is on its way. A second copy takes over, and then the write arrives."""

    _late: RelayedRequest | None = None

    async def _hit(self, request: RelayedRequest) -> _Answer:
        self._late, self._may_arrive, self._has_arrived = request, asyncio.Event(), asyncio.Event()
        self._strike(f"`{request.call.target().replace('/', ' ', 1)}` is delayed, and its sender loses its lock")
        self._rig.restart()
        await self._may_arrive.wait()
        try:
            request.call = request.call._replace(at_s=self._rig.now_s(), step=self._rig.relay.step)
            return await request.send()
        finally:
            self._has_arrived.set()

    async def _end(self) -> bool:
        if self._late is None:
            return False
        self._strike("the write of the first leader arrives")
        self._may_arrive.set()
        await self._has_arrived.wait()
        return True


class _DeadLeader(FaultInjection):
    """Kills the Raft leader, which the operator is connected to, during a write. The write's outcome is unknown."""

    async def _hit(self, request: RelayedRequest) -> _Answer:
        rig = self._rig
        self._strike("the Raft leader is killed, and the operator's connections break")
        rig.expect_watches_again()
        sending = asyncio.ensure_future(request.send())
        await asyncio.wait({sending}, timeout=0.005)
        await rig.site.replicas.kill_leader()
        rig.relay.end_watches("broken")
        await sending
        return None


class _Restore(FaultInjection):
    """Takes a snapshot before a write, and restores it under the running operator when the step is done."""

    _snapshot: Path | None = None

    async def _hit(self, request: RelayedRequest) -> _Answer:
        self._is_taken = True
        await self._rig.user.idle.wait()  # no operator could bring back a lost part of the user's step
        self._snapshot = await self._rig.site.snapshot()
        self._rig.mark("note", "a snapshot is taken")
        return await request.send()

    async def _end(self) -> bool:
        if self._snapshot is None:
            return False
        self._rig.expect_watches_again()
        self._strike("the snapshot is restored")
        await self._rig.restore(self._snapshot)
        return True


_INJECTIONS: Final[dict[str, type[FaultInjection]]] = {
    OperatorFault.CRASH: _Crash,
    OperatorFault.LOST_ANSWER: _LostAnswer,
    OperatorFault.REFUSED: _Refusal,
    OperatorFault.LAGGING_WATCH: _HeldWatch,
    OperatorFault.SILENT_WATCH: _HeldWatch,
    OperatorFault.MISSED_STATE: _HeldWatch,
    OperatorFault.STALE_LIST: _StaleList,
    OperatorFault.TWO_LEADERS: _TwoLeaders,
    OperatorFault.DEAD_LEADER: _DeadLeader,
    OperatorFault.RESTORE: _Restore,
}


def injection_for(rig: OperatorRig, point: FaultPoint, is_target: Callable[[OperatorCall], bool]) -> FaultInjection:
    return _INJECTIONS[point.fault](rig, point, is_target)
