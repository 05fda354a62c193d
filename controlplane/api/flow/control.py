"""Start, queue and refuse the requests of a replica, so that no client can delay consensus or other clients for long.

A request starts at once if nobody of its priority level waits and there is room. Otherwise it waits in the queue of its
flow, outside the event loop's own queue, where it can be ordered. There is room if three limits hold:

- **Time.** The first steps of new requests take at most :data:`_STARTS_S` of one iteration of the loop, or
  :data:`_BUSY_STARTS_S_MAX` on a busy loop. Raft's messages, timers and heartbeats do not pass here, so they wait for
  one short iteration at most.
- **Seats.** The number of executing requests follows the lag of the loop (``capacity``). Each priority level can
  always take its share of them, and borrows those that others leave free. Administrators can always take all.
- **Memory.** Bodies and lists have a limit in bytes, for each flow and for the replica.

A flow with few executing requests may exceed the seats of its level a little, so that a quiet client does not wait for
the end of a noisy client's long request.

Work that is under way goes before new work. The heartbeats and statuses of nodes get most of the turns, so new pods and
lists slow down until the nodes have caught up. Otherwise controllers would keep adding pods that never become ready.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections import deque
from collections.abc import Callable, Iterator
from itertools import count
from typing import Final

from controlplane.api.flow import metrics
from controlplane.api.flow.capacity import LAG_S_MAX, Capacity
from controlplane.api.flow.queues import Flow, PriorityLevel, RequestClass, Ticket
from controlplane.api.flow.schemas import SEATS_MAX, Configuration, distinguisher
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.event_loop.gaps import Gap
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.base.security.identity import NODES
from controlplane.base.timing.rate import TokenBucket
from controlplane.kube.errors import ApiError
from controlplane.kube.users import Attributes, UserInfo

__all__ = ["WAIT_S_MAX", "FlowControl", "OverloadedError"]

#: The longest wait in a queue. A request with a deadline waits for a quarter of it at most, as in Kubernetes.
WAIT_S_MAX: Final = 15.0
#: The time, and the number of requests, that may start in one iteration of the loop. One request always may.
_STARTS_S: Final = 0.001
_STARTS_MAX: Final = 128
#: A backlog's turn gets this share of the time that other work has taken since its previous turn, up to the maximum.
#: Otherwise a busy loop would start its writes one by one, and each write would need its own round of Raft.
_BUSY_SHARE: Final = 1 / 2
_BUSY_STARTS_S_MAX: Final = LAG_S_MAX / 2
#: If at most this many flows of a level have a backlog, the request of an idle flow does not wait for their gap.
_FEW_FLOWS: Final = 8
#: A flow with fewer seats than the first number is quiet. Quiet flows may exceed the limit of their level by the
#: second.
_QUIET_SEATS, _SPARE_SEATS = 4, 32
#: A body takes this many times its size in memory until its write is answered.
_BODY_COPIES: Final = 8
#: The memory of the started requests of one flow, and of all flows. Smaller requests than the last need no room.
_FLOW_BYTES_MAX: Final = 48 * MIB
_BYTES_MAX: Final = 192 * MIB
_SMALL_BYTES: Final = 128 * 1024
#: A write with a body of this size or more is large.
_LARGE_BODY_BYTES: Final = _SMALL_BYTES // _BODY_COPIES
#: While a flow's started requests have this much in bodies, its large writes wait. Otherwise all other writes would
#: wait behind them in Raft's log.
_FLOW_BODY_BYTES_MAX: Final = MIB // 2
#: While the loop lags, Raft's log moves slowly. A large write then waits if its flow's running ones have this size.
_LAGGING_BODY_BYTES_MAX: Final = 64 * 1024
#: The rate and the burst of a flow's large writes while the store's history grows too fast.
_SLOWED_BYTES_PER_S, _SLOWED_BURST_BYTES = 3 * MIB // 4, 4 * MIB
#: For a quiet flow's request up to this size, no other flow counts with more than its limit. Otherwise one large list,
#: which a client reads slowly, would stop the lists and watches of all clients.
_MODEST_BYTES: Final = 8 * MIB
#: The bodies of the waiting requests of one flow, and of all flows.
_FLOW_WAITING_BYTES_MAX: Final = 32 * MIB
_WAITING_BYTES_MAX: Final = 96 * MIB
#: How many flows of a level are examined for one that has room.
_EXAMINED_MAX: Final = 32
#: While requests wait for room, the capacity is adjusted this often, even if no request ends.
_RECHECK_S: Final = 0.025
_CLASSES_MAX: Final = 16_384
#: The leader's own writes use this as their namespace, to get a flow of their own. No real namespace has this name.
_LEADERS_FLOW: Final = "(leader)"
_LISTS: Final = ("list", "watch", "deletecollection")
#: With the default levels, the reports of nodes get four turns for each turn of the managers and administrators.
_REPORT_PRECEDENCE: Final = 32


class OverloadedError(ApiError):
    """Flow control has refused a request, which therefore had no effect."""


def _queue_of(ticket: Ticket) -> deque[Ticket]:
    flow = ticket.request_class.flow
    return flow.large_writes if ticket.body_bytes >= _LARGE_BODY_BYTES else flow.queue


def _is_report_of_node(user: UserInfo, request: Attributes) -> bool:
    """Whether a node renews its Lease, or writes its own status or that of a pod."""
    is_report = request.subresource == "status" or request.resource == "leases"
    return is_report and request.verb in ("update", "patch") and NODES in user.groups


class FlowControl:
    """The one place at which the requests of a replica wait. ``clock`` must follow real time. Large writes are slowed
    down while ``history_grows_too_fast`` returns True."""

    def __init__(self, clock: Clock, rand: Rand, history_grows_too_fast: Callable[[], bool] = lambda: False) -> None:
        self._history_grows_too_fast = history_grows_too_fast
        self._now_s = clock.monotonic
        self._rand = rand
        self.capacity = Capacity()
        self.levels: dict[str, PriorityLevel] = {}
        #: The seats and the memory of all started requests.
        self._seats, self._bytes = 0.0, 0
        #: The part of that memory by which flows exceed their limit.
        self._excess_bytes = 0
        self._waiting_bytes = 0
        self._waiting_levels: dict[PriorityLevel, None] = {}
        self._virtual_s = 0.0
        self._order = count()
        self._classes: dict[tuple[object, ...], RequestClass] = {}
        #: When the next turn was scheduled, and how many requests have started since. None: there is no next turn.
        self._turn_s: float | None = None
        self._starts = 0
        self._gap = Gap()
        #: The estimated end of the first steps of the last turn. Infinite if that turn has left no backlog.
        self._slice_end_s = math.inf
        self._recheck: asyncio.TimerHandle | None = None
        self._is_short_of_seats = False
        #: The request whose first step is being measured, and when that step began.
        self._measured: tuple[RequestClass, float] | None = None
        self.configure(Configuration())

    def configure(self, configuration: Configuration) -> None:
        """Use other FlowSchemas and priority levels for new requests. Waiting requests stay in their queues."""
        self._configuration = configuration
        before, self.levels = self.levels, {}
        for name, limits in configuration.levels.items():
            level = self.levels[name] = before.get(name) or PriorityLevel(name, limits)
            level.limits = limits
            metrics.NOMINAL.labels(name).set(0 if limits.is_exempt else limits.nominal_seats)
        self._forget_classes()
        self._scale_levels()

    def classify(
        self, user: UserInfo, request: Attributes, *, seats: float = 1.0, is_list: bool = False, variant: object = None
    ) -> RequestClass:
        """Return the class of a request. ``variant`` tells requests of one verb and resource apart whose answers differ
        much in size, such as lists with and without a selector."""
        key = user.name, user.groups, request[:5], request.url, variant
        found = self._classes.get(key)
        if found is None:
            if len(self._classes) >= _CLASSES_MAX:
                self._forget_classes()
            operation = f"{request.verb} {request.url or request.path}"[:128]
            is_list = is_list or (request.verb in _LISTS and not request.url)
            flow = self._flow(user, request, operation)
            found = self._classes[key] = RequestClass.of(flow, user.name, operation, seats=seats, is_list=is_list)
            if _is_report_of_node(user, request):
                found.precedence = _REPORT_PRECEDENCE
        return found

    def classes(self) -> Iterator[RequestClass]:
        """The classes of recent requests."""
        return iter(self._classes.values())

    def start_now(self, request_class: RequestClass, body_bytes: int = 0) -> Ticket | None:
        """Start a request if it need not wait. Otherwise return None: call :meth:`wait` then."""
        now_s, turn_s = self._now_s(), self._turn_s
        if turn_s is not None and (now_s - turn_s > _STARTS_S or self._starts >= _STARTS_MAX):
            return None
        if body_bytes >= _LARGE_BODY_BYTES and self._holds_large_writes(request_class.flow, now_s):
            return None
        ticket = Ticket(request_class, body_bytes, now_s, self._release)
        if request_class.flow.level.waiting or not self._has_room(ticket):
            return None
        if turn_s is None:
            self._schedule_turn(now_s)
        self._starts += 1
        self._start(ticket, now_s)
        return ticket

    async def enter(self, request_class: RequestClass, body_bytes: int = 0, timeout_s: float | None = None) -> Ticket:
        """Start a request, at once or after a wait. ``timeout_s`` is the time until the client gives up.

        Raises:
            OverloadedError: the queue is full, or the request has waited too long.
        """
        return self.start_now(request_class, body_bytes) or await self.wait(request_class, body_bytes, timeout_s)

    async def pace(self, request_class: RequestClass) -> None:
        """Wait for a turn to start work of the control plane itself. Such work is never refused, and keeps no seat."""
        (self.start_now(request_class) or await self._queued(request_class, 0, None)).close()

    async def pace_leader(self, user: UserInfo, verb: str) -> None:
        """Wait for a turn to start a write of the leader's own controllers. They have a flow of their own, so they do
        not wait behind the manager. They need no seat, because they must be able to repair a level without seats."""
        request_class = self.classify(user, Attributes(verb, resource="objects", namespace=_LEADERS_FLOW))
        request_class.needs_seat = False
        await self.pace(request_class)

    async def wait(self, request_class: RequestClass, body_bytes: int, timeout_s: float | None) -> Ticket:
        """Queue a request that :meth:`start_now` did not start. Raises as :meth:`enter`."""
        if reason := self._why_full(request_class, body_bytes):
            raise self._refusal(request_class, reason, 0.0)
        wait_s = WAIT_S_MAX if timeout_s is None else min(WAIT_S_MAX, timeout_s / 4)
        return await self._queued(request_class, body_bytes, wait_s)

    # -- classes and levels -------------------------------------------------------------------------------------------

    def _flow(self, user: UserInfo, request: Attributes, operation: str) -> Flow:
        schema = self._configuration.schema_for(user, request)
        name, level = schema.metadata.name, self.levels[schema.spec.priorityLevelConfiguration.name]
        # Administrators share a few certificates. So each of their operations is a flow, and a flood of lists does not
        # delay the deletion of the program that sends them.
        own = f"{user.name} {operation}" if level.limits.is_exempt else distinguisher(schema, user, request)
        flow = level.flows.get((name, own))
        if flow is None:
            flow = level.flows[name, own] = Flow(level, name, "", own, metrics.SchemaMetrics(name, level.name))
        flow.schema_uid = schema.metadata.uid
        return flow

    def _forget_classes(self) -> None:
        self._classes = {}
        for level in self.levels.values():
            level.flows = {key: flow for key, flow in level.flows.items() if not flow.is_idle}

    def _scale_levels(self) -> None:
        share = self.capacity.seats / SEATS_MAX
        metrics.SEATS.set(round(self.capacity.seats))
        for level in (*self.levels.values(), *self._waiting_levels):
            limits = level.limits
            level.own_seats = math.ceil(limits.nominal_seats * share)
            level.seats_max = min(limits.seats_max, math.ceil(self.capacity.seats))
            metrics.LIMIT.labels(level.name).set(level.seats_max)

    # -- room ---------------------------------------------------------------------------------------------------------

    def _has_room(self, ticket: Ticket) -> bool:
        request_class = ticket.request_class
        flow = request_class.flow
        if request_class.needs_seat and not self._has_seat(flow):
            self._is_short_of_seats = True
            return False
        size = _BODY_COPIES * ticket.body_bytes + request_class.answer_bytes
        if size < _SMALL_BYTES:
            return True
        if flow.body_bytes >= _FLOW_BODY_BYTES_MAX and ticket.body_bytes:
            return False
        if not flow.bytes:  # a request may be larger than the limits, and a quiet flow must not wait for noisy ones
            held = self._bytes - (self._excess_bytes if size <= _MODEST_BYTES else 0)
            return held < (2 * _BYTES_MAX if flow.level.limits.is_exempt else _BYTES_MAX)
        return flow.bytes + size <= _FLOW_BYTES_MAX and self._bytes + size <= _BYTES_MAX // 2

    def _holds_large_writes(self, flow: Flow, now_s: float) -> bool:
        """Whether the large writes of a flow must wait. Its other requests pass them meanwhile."""
        if self.capacity.is_lagging and flow.large_body_bytes >= _LAGGING_BODY_BYTES_MAX:
            return True
        return now_s < flow.next_large_write_s

    def _has_seat(self, flow: Flow) -> bool:
        level = flow.level
        if level.seats < level.own_seats or (level.seats < level.seats_max and self._seats < self.capacity.seats):
            return True
        return flow.seats < _QUIET_SEATS and level.seats < min(level.seats_max + _SPARE_SEATS, level.limits.seats_max)

    def _start(self, ticket: Ticket, now_s: float) -> None:
        request_class = ticket.request_class
        flow, seats = request_class.flow, request_class.seats
        level, series = flow.level, flow.metrics
        ticket.seats, ticket.bytes = seats, _BODY_COPIES * ticket.body_bytes + request_class.answer_bytes
        request_class.started += 1
        flow.executing += 1
        flow.body_bytes += ticket.body_bytes
        if ticket.body_bytes >= _LARGE_BODY_BYTES:
            flow.large_body_bytes += ticket.body_bytes
            if self._history_grows_too_fast():
                flow.large_write_rate = flow.large_write_rate or TokenBucket(_SLOWED_BURST_BYTES, _SLOWED_BYTES_PER_S)
                flow.next_large_write_s = now_s + flow.large_write_rate.spend(ticket.body_bytes, now_s)
        flow.seats += seats
        self._count_bytes(flow, ticket.bytes)
        level.seats += seats
        level.dispatched += 1
        self._seats += seats
        series.dispatched.inc()
        series.executing.inc()
        series.seats.inc(math.ceil(seats))
        series.waited.observe(now_s - ticket.arrived_s)

    def _count_bytes(self, flow: Flow, change: int) -> None:
        before = flow.bytes
        flow.bytes += change
        self._bytes += change
        if before > _FLOW_BYTES_MAX or flow.bytes > _FLOW_BYTES_MAX:
            self._excess_bytes += max(flow.bytes, _FLOW_BYTES_MAX) - max(before, _FLOW_BYTES_MAX)

    def _release(self, ticket: Ticket, seats: float, size_bytes: int) -> None:
        flow = ticket.request_class.flow
        ticket.bytes -= size_bytes
        self._count_bytes(flow, -size_bytes)
        if seats:
            ticket.seats = 0.0
            flow.executing -= 1
            flow.body_bytes -= ticket.body_bytes
            if ticket.body_bytes >= _LARGE_BODY_BYTES:
                flow.large_body_bytes -= ticket.body_bytes
            flow.seats -= seats
            flow.level.seats -= seats
            flow.metrics.executing.dec()
            flow.metrics.seats.dec(math.ceil(seats))
            self._seats -= seats
        if self._waiting_levels and self._turn_s is None:
            self._schedule_turn(self._now_s())

    # -- queues -------------------------------------------------------------------------------------------------------

    def _why_full(self, request_class: RequestClass, body_bytes: int) -> str:
        """Return the reason to refuse a request in place of queuing it, or an empty string."""
        flow = request_class.flow
        level, limits = flow.level, flow.level.limits
        is_large = body_bytes >= _LARGE_BODY_BYTES
        # Slowed writes wait long, so they must leave room for other requests.
        if is_large and len(flow.large_writes) > limits.flow_waiting_max // 2 and self._history_grows_too_fast():
            return "queue-full"
        if not limits.flow_waiting_max:  # such a level waits only for its turn, never for a seat
            return (
                "" if self._has_seat(flow) and level.seats + level.waiting < limits.seats_max else "concurrency-limit"
            )
        if not limits.seats_max:
            return "concurrency-limit"
        # The first request of a flow may exceed the limits that all flows share, so that noisy flows cannot lock it
        # out.
        room = 1 if flow.waiting else 2
        is_full = (
            flow.waiting >= limits.flow_waiting_max
            or level.waiting >= room * limits.waiting_max
            or (flow.waiting and flow.waiting_bytes + body_bytes > _FLOW_WAITING_BYTES_MAX)
            or (is_large and self._waiting_bytes > room * _WAITING_BYTES_MAX)
        )
        return "queue-full" if is_full else ""

    async def _queued(self, request_class: RequestClass, body_bytes: int, wait_s: float | None) -> Ticket:
        loop, now_s = asyncio.get_running_loop(), self._now_s()
        ticket = Ticket(request_class, body_bytes, now_s, self._release)
        turn = ticket.turn = loop.create_future()
        self._enqueue(ticket)
        if self._turn_s is None:
            self._schedule_turn(now_s)
        timer = None if wait_s is None else loop.call_later(wait_s, self._expire, ticket)
        try:
            await turn
        except asyncio.CancelledError:  # the client has given up
            if ticket.turn is not None:
                self._dequeue(ticket)
                self._count_rejected(request_class, "cancelled", self._now_s() - now_s)
            ticket.close()
            raise
        finally:
            if timer is not None:
                timer.cancel()
        self._measure(request_class)
        return ticket

    def _enqueue(self, ticket: Ticket) -> None:
        flow = ticket.request_class.flow
        level = flow.level
        if flow.is_idle and len(level.waiting_flows) <= _FEW_FLOWS:
            self._gap.end()
        _queue_of(ticket).append(ticket)
        self._count_waiting(ticket, 1)
        # Idle time earns no credit: a flow or level that begins to wait is next, but only once.
        if not flow.is_in_heap:
            flow.is_in_heap, flow.virtual_s = True, max(flow.virtual_s, level.flows_virtual_s)
            heapq.heappush(level.waiting_flows, (flow.virtual_s, next(self._order), flow))
        if level not in self._waiting_levels:
            self._waiting_levels[level] = None
            level.virtual_s = max(level.virtual_s, self._virtual_s)

    def _dequeue(self, ticket: Ticket) -> None:
        ticket.turn = None
        self._count_waiting(ticket, -1)
        queue = _queue_of(ticket)
        while queue and queue[0].turn is None:
            queue.popleft()

    def _count_waiting(self, ticket: Ticket, sign: int) -> None:
        flow = ticket.request_class.flow
        flow.waiting += sign
        flow.level.waiting += sign
        flow.metrics.waiting.inc(sign)
        flow.waiting_bytes += sign * ticket.body_bytes
        self._waiting_bytes += sign * ticket.body_bytes

    def _expire(self, ticket: Ticket) -> None:
        turn = ticket.turn
        if turn is not None and not turn.done():
            self._dequeue(ticket)
            turn.set_exception(self._refusal(ticket.request_class, "time-out", self._now_s() - ticket.arrived_s))

    def _refusal(self, request_class: RequestClass, reason: str, waited_s: float) -> OverloadedError:
        flow = request_class.flow
        self._count_rejected(request_class, reason, waited_s)
        request_class.refused += 1
        # A client that has waited in the queue need not wait much longer outside.
        retry_s = 1 if waited_s >= 1 else flow.retry_after_s(self._now_s())
        text = (
            f"too many requests: FlowSchema {flow.schema} of priority level {flow.level.name} has no room for "
            f"{request_class.operation} ({reason}); try again later"
        )
        retry_s = self._rand.randint(retry_s, 2 * retry_s)  # so that the refused clients do not come back together
        return OverloadedError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests", retry_after_s=retry_s)

    def _count_rejected(self, request_class: RequestClass, reason: str, waited_s: float) -> None:
        request_class.flow.level.rejected[reason] += 1
        request_class.flow.metrics.rejected(reason, waited_s)

    # -- turns --------------------------------------------------------------------------------------------------------

    def _schedule_turn(self, now_s: float) -> None:
        self._turn_s, self._starts = now_s, 0
        asyncio.get_running_loop().call_soon(self._turn, now_s)

    def _turn(self, scheduled_s: float) -> None:
        """Run once in each iteration of the loop in which requests start or end: adjust the capacity, and wake the next
        requests. They run in the next iteration, one after the other."""
        self._measure(None)
        now_s, self._turn_s = self._now_s(), None
        if self.capacity.observe(now_s, now_s - scheduled_s, in_use=self._seats, is_short=self._is_short_of_seats):
            self._scale_levels()
        metrics.BYTES.set(self._bytes)
        self._is_short_of_seats = False
        if self._waiting_levels and self._gap.lasts(now_s):
            self._schedule_turn(now_s)
            return
        slice_s = min(max(_STARTS_S, _BUSY_SHARE * (now_s - self._slice_end_s)), _BUSY_STARTS_S_MAX)
        self._slice_end_s = math.inf
        woken, planned_s = 0, 0.0
        while planned_s < slice_s and woken < _STARTS_MAX and (ticket := self._next(now_s)) is not None:
            turn = ticket.turn
            assert turn is not None
            self._dequeue(ticket)
            self._start(ticket, now_s)
            if not turn.done():  # otherwise its task was cancelled, and will close the ticket
                turn.set_result(None)
            woken += 1
            planned_s += ticket.request_class.start_s
        if woken:
            if any(level.waiting for level in self._waiting_levels):
                self._gap.begin(now_s)
                self._slice_end_s = now_s + planned_s
            self._schedule_turn(now_s)
        elif self._waiting_levels and self._recheck is None:
            self._recheck = asyncio.get_running_loop().call_later(_RECHECK_S, self._check_again)

    def _check_again(self) -> None:
        self._recheck = None
        if self._turn_s is None:
            self._schedule_turn(self._now_s())

    def _measure(self, starting: RequestClass | None) -> None:
        """Record that a woken request begins its first step. That of the request before it has just ended."""
        now_s = self._now_s()
        if self._measured is not None:
            ended, began_s = self._measured
            ended.start_s += (now_s - began_s - ended.start_s) / 4
        self._measured = None if starting is None else (starting, now_s)

    def _next(self, now_s: float) -> Ticket | None:
        """Choose the next request that has room, and advance the virtual times by its cost."""
        for level in sorted(self._waiting_levels, key=lambda one: one.virtual_s):
            ticket = self._next_of(level, now_s)
            if not level.waiting_flows:
                del self._waiting_levels[level]
            if ticket is not None:
                self._virtual_s = max(self._virtual_s, level.virtual_s)
                weight = max(1, level.limits.shares) * ticket.request_class.precedence
                level.virtual_s = self._virtual_s + ticket.request_class.cost_s / weight
                return ticket
        return None

    def _next_of(self, level: PriorityLevel, now_s: float) -> Ticket | None:
        heap, found = level.waiting_flows, None
        passed: list[Flow] = []
        examined = 0
        while heap and found is None and examined < _EXAMINED_MAX:
            flow = heapq.heappop(heap)[2]
            if not flow.waiting:
                flow.is_in_heap = False
                continue
            passed.append(flow)
            first = flow.first(skips_large_writes=self._holds_large_writes(flow, now_s))
            if first is None:  # it has only large writes that must wait
                continue
            examined += 1
            if self._has_room(first):
                found = first
                level.flows_virtual_s = max(level.flows_virtual_s, flow.virtual_s)
                flow.virtual_s = level.flows_virtual_s + found.request_class.cost_s
        for flow in passed:
            heapq.heappush(heap, (flow.virtual_s, next(self._order), flow))
        return found
