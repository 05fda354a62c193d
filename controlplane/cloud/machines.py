"""Ask the provider for machines, and follow each one until its Node is ready."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Final

from controlplane.base.backoff import doubled
from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.cloud import templates
from controlplane.cloud.provider import CALL_S, NodeGroup, NodeGroups
from controlplane.cloud.scale_up import GroupState
from controlplane.cloud.status import CloudStatus, GroupRecord
from controlplane.kube.objects import node_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["NewMachines", "call_provider", "describe_failure", "run_calls"]

log = logging.getLogger("quarterdeck.cloud")

#: For this time, a requested machine counts as coming although the provider does not list it. The call of an earlier
#: leader may be in flight.
_UNLISTED_S: Final = 10.0
#: A machine without a Node that no leader has requested counts as coming for at most this time.
_UNREQUESTED_S: Final = 120.0
#: The first and the longest pause after a failed attempt to grow. It doubles with each failure.
_BACKOFF_S, _BACKOFF_S_MAX = 15.0, 300.0


def describe_failure(error: Exception) -> str:
    """Describe any exception of a provider for its user. An unexpected one is also logged with its traceback."""
    if isinstance(error, QuarterdeckError | TimeoutError):
        return str(error) or "the cloud provider does not respond"
    log.error("event=provider_raised", exc_info=error)
    return f"the cloud provider raised {type(error).__name__}: {error}"


async def call_provider(call: Callable[[], Awaitable[object]]) -> str:
    """Make a call with its time limit. Returns why it has failed, or an empty string."""
    try:
        async with asyncio.timeout(CALL_S):
            await call()
    except Exception as error:  # noqa: BLE001 - a provider is foreign code
        return describe_failure(error)
    return ""


async def run_calls(group: NodeGroup, calls: Iterable[Callable[[], Awaitable[None]]]) -> None:
    """Run the calls, as many at once as the group allows. The first exception is raised after all have ended."""
    slots = asyncio.Semaphore(max(1, group.calls_at_once))

    async def run(call: Callable[[], Awaitable[None]]) -> None:
        async with slots:
            await call()

    for outcome in await asyncio.gather(*map(run, calls), return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


class NewMachines:
    """The machines that the groups have requested. The records are in ``status``, so the next leader knows them."""

    def __init__(self, provider: NodeGroups, status: CloudStatus, clock: Clock) -> None:
        self._provider, self._status, self._clock = provider, status, clock
        self._failures = Counter[str]()
        self._paused_until_s: dict[str, float] = {}
        #: The machines that this leader has seen with a Node.
        self._registered: dict[str, set[str]] = {}
        #: The machines that have no Node after their time, and when each may be removed.
        self._lost: dict[str, dict[str, float]] = {}

    def observe(self, group: NodeGroup, nodes: Mapping[str, Node], now_s: float) -> GroupState:
        """Update the record of a group, and return its state."""
        record = self._status.groups.setdefault(group.name, GroupRecord())
        there = [nodes[name] for name in group.nodes if name in nodes]
        starting = {node.metadata.name for node in there if templates.is_starting(node, group, now_s)}
        if samples := [node for node in there if node_is_ready(node) and node.metadata.name not in starting]:
            record.learn(templates.learned_template(samples))
        if any(name in nodes for name in record.requested):
            del self._failures[group.name]
        self._note_absent(group, record, nodes, now_s)
        self._report_lost(group, record, now_s)
        coming = [
            position
            for position, name in enumerate(group.nodes)
            if name in starting or (name in record.absent and name not in self._lost[group.name])
        ]
        if len(group.nodes) >= record.target or abs(now_s - record.asked_at_s) > _UNLISTED_S:
            record.target = 0
        coming += range(len(group.nodes), min(record.target, group.size_max))
        times_s = (record.asked_at_s, *(node.metadata.creationTimestamp.seconds for node in there))
        added_at_s = max((time_s for time_s in times_s if time_s <= now_s + CALL_S), default=0.0)
        is_paused = self._clock.monotonic() < self._paused_until_s.get(group.name, 0.0)
        return GroupState(group, record.learned, coming, added_at_s, is_paused)

    def _note_absent(self, group: NodeGroup, record: GroupRecord, nodes: Mapping[str, Node], now_s: float) -> None:
        absent = [name for name in group.nodes if name not in nodes]
        known = self._registered.get(group.name, set()) | record.absent.keys()
        is_expected = abs(now_s - record.asked_at_s) < 2 * CALL_S
        record.requested = [name for name in absent if name in record.requested or (is_expected and name not in known)]
        record.absent = {name: min(now_s, record.absent.get(name, now_s)) for name in absent}
        self._registered[group.name] = set(group.nodes) - set(absent)

    def _report_lost(self, group: NodeGroup, record: GroupRecord, now_s: float) -> None:
        before = self._lost.get(group.name, {})
        lost = {name: before.get(name, 0.0) for name in record.absent if _is_lost(group, record, name, now_s)}
        self._lost[group.name], new = lost, sorted(lost.keys() - before.keys())
        for name in new:
            what = f"machine {name} of group {group.name} has not registered a Node in time"
            self._status.event("Warning", "ScaleUpTimedOut", f"{what}; look at the log of its agent")
        if any(name in record.requested for name in new):
            self._back_off(group)

    def take_overdue(self, group: NodeGroup) -> list[str]:
        """The requested machines that have not registered in time. Each is returned again only after a pause."""
        lost, now_s = self._lost[group.name], self._clock.monotonic()
        due = [name for name in self._status.groups[group.name].requested if name in lost and lost[name] <= now_s]
        lost.update(dict.fromkeys(due, now_s + _BACKOFF_S_MAX))
        return due

    async def grow(self, state: GroupState, count: int) -> int:
        """Ask for machines, and return how many the provider has accepted. Raises ApiError."""
        group, record = state.group, self._status.groups[state.group.name]
        before = record.asked_at_s, record.target
        record.asked_at_s, record.target = self._clock.wall_ms() / 1000, state.size + count
        try:
            await self._status.save()  # this also proves that no other replica leads
        except BaseException:
            record.asked_at_s, record.target = before
            raise
        log.info("event=group_grows group=%s machines=%d", group.name, count)
        outcomes: list[str] = []

        async def grow_one() -> None:
            if not any(outcomes):
                outcomes.append(await call_provider(partial(self._provider.grow, group.name)))

        await run_calls(group, [grow_one] * count)
        added = outcomes.count("")
        record.asked_at_s, record.target = self._clock.wall_ms() / 1000, state.size + added
        if added:
            sizes = f"{state.size + added} instead of {state.size} (max: {group.size_max})"
            self._status.event("Normal", "ScaledUpGroup", f"Scale-up: group {group.name} size set to {sizes}")
        if why := next(filter(None, outcomes), ""):
            log.warning("event=groups_failed reason=%s", why)
            self._status.event("Warning", "FailedToScaleUpGroup", f"Scale-up failed for group {group.name}: {why}")
            self._back_off(group)
        return added

    def _back_off(self, group: NodeGroup) -> None:
        pause_s = doubled(_BACKOFF_S, self._failures[group.name], _BACKOFF_S_MAX)
        self._failures[group.name] += 1
        self._paused_until_s[group.name] = self._clock.monotonic() + pause_s


def _is_lost(group: NodeGroup, record: GroupRecord, name: str, now_s: float) -> bool:
    limit_s = group.max_node_provision_time_s
    return now_s - record.absent[name] > (limit_s if name in record.requested else min(limit_s, _UNREQUESTED_S))
