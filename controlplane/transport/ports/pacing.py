"""Give the connections of a port a few milliseconds of each iteration of the event loop, in turns.

An event loop serves every socket that is ready before it runs the next timer. With thousands of clients, Raft and
heartbeats would wait for seconds. So the sockets of clients are in an epoll instance of their own, and the loop watches
only that instance. Data that has no turn yet stays in the kernel, where TCP slows its sender down. Without
epoll, the loop watches the sockets itself, but only notes their events; the work is still done in turns.

Each :class:`Lane` has its own time budget, so no lane can starve another. The callers of a lane take turns, and so do
the connections of a caller. A caller with one connection therefore waits for one turn of a caller with thousands.

The shares of one iteration add up to 17 ms: 10 ms for the lanes of a port, 1 ms for starting requests
(``api.flow.control``), and 6 ms for background work (``cooperative``). On a busy loop, the lanes and long work get more
so that they do not starve, and the sum is at most 65 ms. The last turn of each share may exceed it.
While administrators open many connections, handshakes get 20 ms instead of 2 to 8 ms.
"""

from __future__ import annotations

import asyncio
import contextvars
import select
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final, Protocol

from controlplane.base.clock import SystemClock
from controlplane.base.event_loop.gaps import Gap

__all__ = ["BROKEN", "ENDED", "READABLE", "SOCKET_CLOCK", "WRITABLE", "Lane", "Paced", "PortCaller", "TurnScheduler"]

#: Sockets follow real time, also in a cluster whose clock a test controls.
SOCKET_CLOCK: Final = SystemClock()


class Lane(IntEnum):
    """The classes of connections, in the order in which they are served."""

    #: Connections with the certificate of a node or a member.
    CLUSTER = 0
    ADMINISTRATORS = 1
    CLIENTS = 2
    #: Connections that have not finished their handshake.
    HANDSHAKES = 3


#: The time of each lane in one iteration, in seconds. A lane always gets one turn.
_BUDGETS_S: Final = (0.004, 0.003, 0.001, 0.002)
_FAVOURED_HANDSHAKES_S: Final = 0.02
#: If the rest of an iteration takes longer than the first number, the budgets grow in proportion, at most by the
#: second. Otherwise a busy process would hardly read any more, and a fail-over would take longer.
_USUAL_ITERATION_S, _STRETCH_MAX = 0.01, 4.0
#: The events of a socket, with the numbers of epoll. Other systems lack the names, and report only the first two.
READABLE: Final = 0x001  # EPOLLIN
WRITABLE: Final = 0x004  # EPOLLOUT
BROKEN: Final = 0x008 | 0x010  # EPOLLERR, EPOLLHUP
ENDED: Final = 0x2000 | BROKEN  # EPOLLRDHUP
_EDGE_TRIGGERED: Final = 0x8000_0000  # EPOLLET
_EVENTS: Final = READABLE | WRITABLE | ENDED | _EDGE_TRIGGERED
_EVENTS_AT_ONCE: Final = 1_024


class Paced(Protocol):
    """A socket as the scheduler uses it."""

    def on_events(self, events: int) -> None:
        """Note events, and ask for a turn if there is work. An event is not repeated while its condition lasts."""
        ...

    def take_turn(self) -> float:
        """Do a bounded amount of work. Return the estimated seconds of the tasks that this work has started."""
        ...


class PortCaller:
    """The connections that take turns as one, and that count together against the limits of a port.

    Attributes:
        is_known: whether a certificate or a token proves the name. Otherwise the name only describes an origin.
        is_held: whether its connections get no turns for now.
    """

    __slots__ = ("alternates", "asked_s", "is_held", "is_known", "lane", "name", "takes_newest", "waiting")

    def __init__(self, name: str, lane: Lane, *, is_known: bool) -> None:
        self.name = name
        self.lane = lane
        self.is_known = is_known
        self.waiting: deque[Paced] = deque()
        self.alternates = lane is Lane.HANDSHAKES
        self.takes_newest = self.is_held = False
        #: When a caller of the cluster's lane began to wait for its next turn.
        self.asked_s = 0.0


class TurnScheduler:
    """Schedules the turns of sockets. ``after_turns`` is called with the time after each iteration's turns.

    Attributes:
        needs_rearming: whether the system lacks epoll. Then a socket must call :meth:`rearm` whenever it has nothing
            left to read, or no room left to write.
        favours_handshakes_until_s: until this time, handshakes get most of each iteration.
    """

    def __init__(
        self, after_turns: Callable[[float], None], now_s: Callable[[], float] = SOCKET_CLOCK.monotonic
    ) -> None:
        self._after_turns = after_turns
        self._now_s = now_s
        self._loop = asyncio.get_running_loop()
        # A request that asks for a turn must not pass its context variables on to the requests of other connections.
        self._context = contextvars.copy_context()
        self.needs_rearming = not hasattr(select, "epoll")
        self.favours_handshakes_until_s = float("-inf")
        self._epoll: Any = None
        self._sockets: dict[int, Paced] = {}
        self._lanes: tuple[deque[PortCaller], ...] = tuple(deque() for _ in Lane)
        self._gaps = [Gap() for _ in Lane]
        #: Whether turns are running, or are scheduled for the next iteration.
        self._is_due = False
        self._is_closed = False
        if not self.needs_rearming:
            self._epoll = vars(select)["epoll"]()  # by name, so that this module can be compiled on other systems too
            self._loop.add_reader(self._epoll.fileno(), self._on_readable)

    def add(self, descriptor: int, paced: Paced) -> None:
        """Report the events of a socket from now on."""
        if self.needs_rearming:
            self.rearm(descriptor, READABLE)
        else:
            self._epoll.register(descriptor, _EVENTS)
        self._sockets[descriptor] = paced

    def rearm(self, descriptor: int, event: int) -> None:
        """Report once that a socket is ``READABLE``, or that it is ``WRITABLE``."""
        if event == READABLE:
            self._loop.add_reader(descriptor, self._report_once, descriptor, event)
        else:
            self._loop.add_writer(descriptor, self._report_once, descriptor, event)

    def _report_once(self, descriptor: int, event: int) -> None:
        # The loop would repeat the event in each iteration while the socket is paused or waits for its turn.
        if event == READABLE:
            self._loop.remove_reader(descriptor)
        else:
            self._loop.remove_writer(descriptor)
        self._sockets[descriptor].on_events(event)

    def remove(self, descriptor: int) -> None:
        """Forget a socket. Call this before the socket is closed."""
        del self._sockets[descriptor]
        if self.needs_rearming:
            self._loop.remove_reader(descriptor)
            self._loop.remove_writer(descriptor)
        else:
            self._epoll.unregister(descriptor)

    def close(self) -> None:
        """Release the epoll instance, after all sockets were removed."""
        self._is_closed = True
        if not self.needs_rearming:
            self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()

    def ask(self, caller: PortCaller, paced: Paced) -> None:
        """Queue a socket for one turn."""
        caller.waiting.append(paced)
        if len(caller.waiting) == 1 and not caller.is_held:
            self._queue(caller)

    def hold(self, caller: PortCaller) -> None:
        """Give a caller no turns until :meth:`release`."""
        if caller.waiting and not caller.is_held:
            self._lanes[caller.lane].remove(caller)
        caller.is_held = True

    def release(self, caller: PortCaller) -> None:
        """Give a caller its turns again."""
        if caller.waiting and caller.is_held:
            self._queue(caller)
        caller.is_held = False

    def _queue(self, caller: PortCaller) -> None:
        self._lanes[caller.lane].append(caller)
        if caller.lane is Lane.CLUSTER:
            caller.asked_s = self._now_s()
        if not self._is_due:
            self._schedule(self._now_s())

    def cluster_wait_s(self) -> float:
        """Return how long the next agent or member has waited for its turn."""
        lane = self._lanes[Lane.CLUSTER]
        return max(0.0, self._now_s() - lane[0].asked_s) if lane else 0.0

    def _schedule(self, now_s: float) -> None:
        self._is_due = True
        self._loop.call_soon(self._on_scheduled, now_s, context=self._context)

    def _on_readable(self) -> None:
        if not self._is_due:
            self._run(1.0)

    def _on_scheduled(self, scheduled_s: float) -> None:
        if not self._is_closed:
            self._run(min(_STRETCH_MAX, max(1.0, (self._now_s() - scheduled_s) / _USUAL_ITERATION_S)))

    def _run(self, stretch: float) -> None:
        self._is_due = True
        try:
            if not self.needs_rearming:
                sockets = self._sockets
                for descriptor, events in self._epoll.poll(0, min(len(sockets) + 1, _EVENTS_AT_ONCE)):
                    if (paced := sockets.get(descriptor)) is not None:
                        paced.on_events(events)
            for number, lane in enumerate(self._lanes):
                if lane and not self._gaps[number].lasts(self._now_s()):
                    is_favoured = number == Lane.HANDSHAKES and self._now_s() < self.favours_handshakes_until_s
                    self._serve(lane, _FAVOURED_HANDSHAKES_S if is_favoured else _BUDGETS_S[number] * stretch)
                    if lane and number != Lane.CLUSTER:
                        self._gaps[number].begin(self._now_s())
        finally:
            self._is_due = False
            now_s = self._now_s()
            if any(self._lanes):
                self._schedule(now_s)
        self._after_turns(now_s)

    def _serve(self, lane: deque[PortCaller], budget_s: float) -> None:
        now_s = self._now_s
        end_s = now_s() + budget_s
        while True:
            caller = lane.popleft()
            if caller.alternates:
                # Every other turn goes to the newest connection. So a client that arrives after a storm from its own
                # address does not wait for all of it, and some handshakes end before their clients give up.
                caller.takes_newest = not caller.takes_newest
            paced = caller.waiting.pop() if caller.takes_newest else caller.waiting.popleft()
            if caller.waiting:
                lane.append(caller)
                caller.asked_s = end_s
            end_s -= paced.take_turn()
            if not lane or now_s() >= end_s:
                return
