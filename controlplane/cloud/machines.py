"""Ask the provider for machines, and follow each one until its Node is ready.

Invariant: no machine is bought twice while the cloud's list lags. Each purchase is stored before its call, and counts
as a machine of the group until the provider lists it, or until the provider's ``listed_within_s`` has passed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.timing.backoff import doubled
from controlplane.cloud import node_marks, templates
from controlplane.cloud.provider import CALL_S, NodeGroup, NodeGroups
from controlplane.cloud.scale_up import GroupState
from controlplane.cloud.status import CloudStatus, GroupRecord
from controlplane.controllers.cluster_time import Age, ClusterTime
from controlplane.kube.objects import node_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["NewMachines", "call_provider", "describe_failure", "run_calls"]

log = logging.getLogger("quarterdeck.cloud")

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

    def __init__(
        self, provider: NodeGroups, status: CloudStatus, clock: Clock, time: ClusterTime, listed_within_s: float
    ) -> None:
        self._provider, self._status, self._clock = provider, status, clock
        self._time = time
        self._listed_within_s = listed_within_s
        self._failures = Counter[str]()
        self._paused_until_s: dict[str, float] = {}
        #: The machines that this leader has seen with a Node.
        self._registered: dict[str, set[str]] = {}
        #: The machines that have no Node after their time, and when each may be removed.
        self._lost: dict[str, dict[str, float]] = {}

    def completed(self, group: NodeGroup, nodes: Mapping[str, Node]) -> NodeGroup:
        """Return a group with the new machines that an earlier list has shown, but this list lacks. The servers of a
        cloud may answer differently for some time."""
        record = self._status.groups.get(group.name, GroupRecord())
        missing = sorted(set(record.new) - set(group.nodes))
        kept = [name for name in missing if self._is_new(group, record, name, nodes.get(name))]
        return replace(group, nodes=(*group.nodes, *kept))

    def _is_new(self, group: NodeGroup, record: GroupRecord, name: str, node: Node | None) -> bool:
        if node is not None:
            is_young = self._time.age_s(node.metadata.creationTimestamp.seconds) < self._listed_within_s
            return is_young and node_marks.removal_requested_at_s(node) is None
        if name not in record.requested or name not in record.absent or _is_lost(group, record, name, self._time.age_s):
            return False
        return self._time.age_s(record.absent[name]) < self._listed_within_s

    def observe(self, group: NodeGroup, nodes: Mapping[str, Node], now_s: float) -> GroupState:
        """Update the record of a group, and return its state."""
        record = self._status.groups.setdefault(group.name, GroupRecord())
        there = [nodes[name] for name in group.nodes if name in nodes]
        starting = {node.metadata.name for node in there if templates.is_starting(node, group, self._time.age_s)}
        if samples := [node for node in there if node_is_ready(node) and node.metadata.name not in starting]:
            record.learn(templates.learned_template(samples))
        if any(name in nodes for name in record.requested):
            del self._failures[group.name]
        # The target has counted the machines that have left the group since.
        record.target -= len(self._registered.get(group.name, set()).union(record.absent).difference(group.nodes))
        self._note_absent(group, record, nodes, now_s)
        self._report_lost(group, record)
        record.new = [name for name in group.nodes if self._is_new(group, record, name, nodes.get(name))]
        coming = [
            position
            for position, name in enumerate(group.nodes)
            if name in starting or (name in record.absent and name not in self._lost[group.name])
        ]
        if len(group.nodes) >= record.target or self._time.age_s(record.asked_at_s) > self._listed_within_s:
            record.target = 0
        coming += range(len(group.nodes), min(record.target, group.size_max))
        times_s = (record.asked_at_s, *(node.metadata.creationTimestamp.seconds for node in there))
        added_at_s = now_s - min(map(self._time.age_s, times_s))
        is_paused = self._clock.monotonic() < self._paused_until_s.get(group.name, 0.0)
        return GroupState(group, record.learned, coming, added_at_s, is_paused)

    def _note_absent(self, group: NodeGroup, record: GroupRecord, nodes: Mapping[str, Node], now_s: float) -> None:
        absent = [name for name in group.nodes if name not in nodes]
        known = self._registered.get(group.name, set()) | record.absent.keys()
        is_expected = self._time.age_s(record.asked_at_s) < self._listed_within_s + 2 * CALL_S
        record.requested = [name for name in absent if name in record.requested or (is_expected and name not in known)]
        record.absent = {name: record.absent.get(name, now_s) for name in absent}
        self._registered[group.name] = set(group.nodes) - set(absent)

    def _report_lost(self, group: NodeGroup, record: GroupRecord) -> None:
        before = self._lost.get(group.name, {})
        lost = {
            name: before.get(name, 0.0) for name in record.absent if _is_lost(group, record, name, self._time.age_s)
        }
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
        group = state.group
        log.info("event=group_grows group=%s machines=%d", group.name, count)
        added = 0
        failures: list[Exception] = []
        while added < count and not failures:
            calls = min(max(1, group.calls_at_once), count - added)
            failures = await self._buy(group, state.size + added, calls)
            added += calls - len(failures)
        if added:
            sizes = f"{state.size + added} instead of {state.size} (max: {group.size_max})"
            self._status.event("Normal", "ScaledUpGroup", f"Scale-up: group {group.name} size set to {sizes}")
        if failures:
            why = describe_failure(failures[0])
            log.warning("event=groups_failed reason=%s", why)
            self._status.event("Warning", "FailedToScaleUpGroup", f"Scale-up failed for group {group.name}: {why}")
            self._back_off(group)
        return added

    async def _buy(self, group: NodeGroup, size: int, calls: int) -> list[Exception]:
        """Record the intention, and then make concurrent calls. Return their failures. Raises ApiError."""
        record = self._status.groups[group.name]
        before = record.asked_at_s, record.target
        record.asked_at_s = self._time.now_s()
        record.target = size + calls
        try:
            await self._status.save()  # this also proves that no other replica leads
        except BaseException:
            record.asked_at_s, record.target = before
            raise
        failures: list[Exception] = []

        async def buy_one() -> None:
            try:
                async with asyncio.timeout(CALL_S):
                    await self._provider.grow(group.name)
            except Exception as error:  # noqa: BLE001 - a provider is foreign code
                failures.append(error)

        await run_calls(group, [buy_one] * calls)
        record.target -= sum(map(_is_refusal, failures))
        record.asked_at_s = self._time.now_s()
        return failures

    def _back_off(self, group: NodeGroup) -> None:
        pause_s = doubled(_BACKOFF_S, self._failures[group.name], _BACKOFF_S_MAX)
        self._failures[group.name] += 1
        self._paused_until_s[group.name] = self._clock.monotonic() + pause_s


def _is_refusal(error: Exception) -> bool:
    """Whether a failed call has bought no machine. A call that got no answer may have bought one."""
    errors = error, error.__cause__ or error.__context__
    return not any(isinstance(one, TimeoutError | ConnectionError) for one in errors)


def _is_lost(group: NodeGroup, record: GroupRecord, name: str, age_s: Age) -> bool:
    limit_s = group.max_node_provision_time_s
    return age_s(record.absent[name]) > (limit_s if name in record.requested else min(limit_s, _UNREQUESTED_S))
