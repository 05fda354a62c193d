"""The state of flow control: each request has a class, each class a flow, and each flow a priority level.

Kubernetes hashes flows into a fixed number of queues. Here each flow has a queue of its own, so two flows never
collide. Flows and levels take turns by virtual time, which advances by the cost of the requests that they have started.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.flow.metrics import SchemaMetrics
from controlplane.api.flow.schemas import LevelLimits
from controlplane.base.limits import MIB
from controlplane.base.timing.rate import TokenBucket

__all__ = ["LIST_COPIES", "Flow", "PriorityLevel", "RequestClass", "Ticket"]

#: The memory of a list is estimated from earlier lists of its class: never less than the first number, and the second
#: until one has been answered.
_LIST_BYTES_MIN, _LIST_BYTES_AT_FIRST = MIB // 2, 8 * MIB
#: The objects of a list and their JSON, which is about twice as long, are both in memory for a while.
LIST_COPIES: Final = 3
#: The longest time for which an unread gRPC answer counts for its flow. Afterwards only the limits of the port apply,
#: so an answer to a frozen client delays the other clients of the flow by at most this time.
_UNSENT_S_MAX: Final = 2.0
#: The processor time of the first step of a class of requests, until it has been measured.
_START_S_AT_FIRST: Final = 0.001
_RETRY_S_MAX: Final = 16


@dataclass(slots=True, eq=False)
class PriorityLevel:
    """A priority level.

    Attributes:
        seats: the seats that its requests have.
        own_seats, seats_max: the seats of ``limits``, scaled to the current capacity.
        flows: its flows by FlowSchema and distinguisher.
        waiting_flows: the flows with waiting requests, as a heap ordered by virtual time.
        virtual_s, flows_virtual_s: its own virtual time, and that of the flow which it has served last.
        dispatched, rejected: the number of requests that it has started, and of those that it has not, by reason.
    """

    name: str
    limits: LevelLimits
    seats: float = 0.0
    own_seats: int = 0
    seats_max: int = 0
    waiting: int = 0
    flows: dict[tuple[str, str], Flow] = field(default_factory=dict)
    waiting_flows: list[tuple[float, int, Flow]] = field(default_factory=list)
    virtual_s: float = 0.0
    flows_virtual_s: float = 0.0
    dispatched: int = 0
    rejected: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True, eq=False)
class Flow:
    """The requests of one FlowSchema and distinguisher.

    Attributes:
        queue, large_writes: the waiting requests in the order of their arrival. Those that have left are removed when
            they are first. Large writes wait apart, so that other requests can pass them while they are slowed down.
        waiting, waiting_bytes: the number of waiting requests, and the size of their bodies.
        executing, bytes: the number of requests that have seats, and the memory of all that have started.
        body_bytes, large_body_bytes: the size of the bodies of all requests that have seats, and of the large ones.
        large_write_rate: limits the rate of large writes. None until they are slowed down for the first time.
        next_large_write_s: the time before which no large write may start.
    """

    level: PriorityLevel
    schema: str
    schema_uid: str
    distinguisher: str
    metrics: SchemaMetrics
    queue: deque[Ticket] = field(default_factory=deque)
    large_writes: deque[Ticket] = field(default_factory=deque)
    waiting: int = 0
    waiting_bytes: int = 0
    executing: int = 0
    seats: float = 0.0
    bytes: int = 0
    body_bytes: int = 0
    large_body_bytes: int = 0
    large_write_rate: TokenBucket | None = None
    next_large_write_s: float = float("-inf")
    virtual_s: float = 0.0
    is_in_heap: bool = False
    _retry_s: int = 1
    _retry_set_s: float = float("-inf")

    @property
    def is_idle(self) -> bool:
        return not (self.is_in_heap or self.executing or self.bytes)

    def first(self, *, skips_large_writes: bool) -> Ticket | None:
        """Return the request that has waited longest."""
        other = self.queue[0] if self.queue else None
        if not self.large_writes or skips_large_writes:
            return other
        large = self.large_writes[0]
        return large if other is None or large.arrived_s <= other.arrived_s else other

    def waiting_tickets(self) -> list[Ticket]:
        """Return the waiting requests in the order of their arrival."""
        tickets = (one for one in (*self.large_writes, *self.queue) if one.turn is not None)
        return sorted(tickets, key=lambda one: one.arrived_s)

    def retry_after_s(self, now_s: float) -> int:
        """Return how long a refused client should wait. The time doubles while the clients come back to a full queue,
        so that refusals cost little however many clients there are."""
        since_s = now_s - self._retry_set_s
        if since_s >= self._retry_s / 2:
            self._retry_s = 1 if since_s > 3 * self._retry_s else min(2 * self._retry_s, _RETRY_S_MAX)
            self._retry_set_s = now_s
        return self._retry_s


@dataclass(slots=True, eq=False)
class RequestClass:
    """The requests of one caller with the same verb and resource. They cost about the same.

    Attributes:
        operation: the verb and the resource, such as ``list pods``.
        seats: the seats of one request.
        answer_bytes: the expected memory of an answer; 0 if answers are small.
        start_s: the measured processor time of a request's first step.
        started, refused: the number of requests since ``report`` last took them.
        needs_seat: whether its requests wait for a free seat. The leader's own writes wait only for their turn.
        precedence: the factor by which its requests get more turns than the shares of their level say.
    """

    flow: Flow
    caller: str
    operation: str
    seats: float
    answer_bytes: int
    start_s: float = _START_S_AT_FIRST
    started: int = 0
    refused: int = 0
    has_answered: bool = False
    needs_seat: bool = True
    precedence: int = 1

    @classmethod
    def of(cls, flow: Flow, caller: str, operation: str, *, seats: float, is_list: bool) -> RequestClass:
        return cls(flow, caller, operation, seats, _LIST_BYTES_AT_FIRST if is_list else 0)

    @property
    def cost_s(self) -> float:
        """The estimated processor time of a request: its first step, half a millisecond for the others, and 3 ms for
        each megabyte of a list's memory."""
        return self.start_s + 0.0005 * self.seats + 3e-9 * max(0, self.answer_bytes - _LIST_BYTES_MIN)


class Ticket:
    """One request, from its arrival to its end. Whoever starts it must call :meth:`close`."""

    __slots__ = ("_release", "arrived_s", "body_bytes", "bytes", "request_class", "seats", "turn")

    def __init__(
        self,
        request_class: RequestClass,
        body_bytes: int,
        arrived_s: float,
        release: Callable[[Ticket, float, int], None],
    ) -> None:
        self.request_class = request_class
        self.body_bytes = body_bytes
        self.arrived_s = arrived_s
        #: What the request holds once it has started.
        self.seats, self.bytes = 0.0, 0
        #: Resolves when the request may start. None unless it waits.
        self.turn: asyncio.Future[None] | None = None
        self._release = release

    def answers_with(self, size_bytes: int, copies: int = LIST_COPIES) -> None:
        """Record that the answer to a list has objects of this stored size, and hold its memory until :meth:`close`."""
        known, memory = self.request_class, copies * size_bytes
        if known.answer_bytes:
            earlier = known.answer_bytes * 3 // 4 if known.has_answered else 0
            known.answer_bytes, known.has_answered = max(_LIST_BYTES_MIN, memory, earlier), True
        self._release(self, 0.0, self.bytes - memory)

    def free_seats(self) -> None:
        """Give up the seats, because the request only waits for its client or another server from now on."""
        self._release(self, self.seats, 0)

    def close_when_sent(self, context: object) -> None:
        """End the gRPC call of a list. Its memory counts until the server has sent the answer, or else a flow could
        queue an answer on each of its connections."""
        when_sent = getattr(context, "when_sent", None)
        if when_sent is None:
            self.close()
        else:
            self.free_seats()
            when_sent(self.close, _UNSENT_S_MAX)

    def close(self) -> None:
        """Give up the seats and the memory. Safe to call twice."""
        self._release(self, self.seats, self.bytes)
