"""Keeps pods from using up the machine's disk space, inodes and memory. ``node.rules.reserves`` names the culprit.

Reading the available amount is cheap, and happens more often the closer it is to the reserve. Measuring the pods is
expensive, and happens only after the available amount has changed.

A pod can fill a disk faster than any agent notices. So the agent holds some blocks and inodes, its *ballast*, and frees
them for its own files when the disk is full and no culprit runs any more. Replicas have their own reserve.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, until_tick_s
from controlplane.base.files.preallocation import preallocate
from controlplane.base.limits import MIB
from node.kubelet.consumption import Consumption, has_ended, shared_volumes
from node.kubelet.pod_worker import PodWorker
from node.kubelet.pods import NodePods
from node.layout import Layout
from node.rules.pressure import MetThreshold, Observation, Threshold
from node.rules.reserves import ReserveRule, UsageHistory, why_blamed

__all__ = ["ReserveGuard"]

log = logging.getLogger("quarterdeck.eviction")

#: The shortest and the longest pause between two readings of the available amount.
_LOOK_S_MIN, _LOOK_S_MAX = 0.1, 1.0
#: Measurements that are not urgent take at most this fraction of the time.
_MEASURE_SHARE: Final = 20
#: Below the reserve, the pods are measured at the first interval even if the available amount does not change, and at
#: the second if nearly nothing is available. A pod may have taken at once what another program has freed.
_REPEAT_S, _REPEAT_EXHAUSTED_S = 10.0, 1.0
#: The ballast by signal: its number of files, and the bytes of each.
_BALLAST: Final = {"nodefs.available": (1, 4 * MIB), "nodefs.inodesFree": (64, 0)}


class ReserveGuard:
    """Guards the reserve of one resource.

    Args:
        note: receives the thresholds that are met, for the node's conditions.
        relieve: ends a pod with this message, and frees what it has taken.
    """

    def __init__(
        self,
        rule: ReserveRule,
        pods: NodePods,
        layout: Layout,
        consumption: Consumption,
        clock: Clock,
        *,
        note: Callable[[list[MetThreshold]], None],
        relieve: Callable[[PodWorker, str], Awaitable[None]],
    ) -> None:
        self._rule = rule
        self._pods = pods
        self._layout = layout
        self._consumption = consumption
        self._clock = clock
        self._note = note
        self._relieve = relieve
        self._history = UsageHistory(rule)
        self._ballast = _Ballast(layout.reserve / rule.signal, *_BALLAST.get(rule.signal, (0, 0)))
        #: The available amount before the last measurement. None: the next measurement is urgent.
        self._measured_at: int | None = None
        self._measured_s = self._rest_until_s = 0.0
        #: The running pods with shared volumes at the last measurement. A new one is measured soon after its start,
        #: before it changes the files that it has inherited.
        self._sharing: set[str] = set()
        #: The pods that were blamed, and whether each had ended afterwards. A pod that ends late is blamed once more.
        self._relieved: dict[str, bool] = {}
        #: The node is under pressure until this amount is available.
        self._recovered = 0

    async def run(self) -> None:
        """Watch the resource until this call is cancelled."""
        try:
            while True:
                seen = await self._consumption.available(self._rule.signal)
                await self._clock.sleep(_LOOK_S_MAX if seen is None else await self._check(seen))
        finally:
            self._ballast.release()

    async def _check(self, seen: Observation) -> float:
        """Act on a reading. Return the pause until the next one."""
        reserve = self._rule.reserve(seen.capacity)
        if seen.available >= self._recovered:
            self._recovered = 0
        self._note([self._met(seen.available, reserve)] if self._recovered else [])
        if self._is_due(seen.available, reserve) and await self._measure_and_relieve(seen, reserve):
            return _LOOK_S_MIN
        if self._ballast.is_held and seen.available < self._rule.noise // 4:
            await asyncio.to_thread(self._ballast.release)
        elif self._ballast.is_wanted and seen.available > 4 * self._rule.noise:
            await asyncio.to_thread(self._ballast.hold)
        pause_s = (seen.available - reserve) / self._rule.per_s if self._pods.workers else _LOOK_S_MAX / 2
        return min(max(pause_s, _LOOK_S_MIN), until_tick_s(self._clock, _LOOK_S_MAX))

    def _is_due(self, available: int, reserve: int) -> bool:
        before, now_s = self._measured_at, self._clock.monotonic()
        if before is None:
            return True
        has_moved, is_short = self._history.has_moved(before, available), available < reserve
        if is_short and (before >= reserve or (has_moved and available < before * 3 // 4)):
            return True
        if now_s < self._rest_until_s:
            return False
        repeat_s = _REPEAT_EXHAUSTED_S if available < self._rule.noise else _REPEAT_S
        is_stale = is_short and now_s >= self._measured_s + repeat_s
        return has_moved or is_stale or self._find_sharing() != self._sharing

    def _find_sharing(self) -> set[str]:
        workers = self._pods.workers.values() if self._rule.name == "disk" else ()
        return {one.uid for one in workers if any(shared_volumes(self._layout, one.pod)) and one.running}

    async def _measure_and_relieve(self, seen: Observation, reserve: int) -> bool:
        """Measure the pods, and end the culprit. Return whether there was one."""
        began_s, self._sharing = self._clock.monotonic(), self._find_sharing()
        used = await self._consumption.used(self._rule.signal, list(self._pods.workers.values()))
        # The sample gets the later reading, so that it never has plenty of room together with the culprit's growth.
        available = (await self._consumption.available(self._rule.signal) or seen).available
        self._history.add(available, used)
        self._measured_at, self._measured_s = seen.available, self._clock.monotonic()
        self._rest_until_s = began_s + (self._measured_s - began_s) * _MEASURE_SHARE
        workers = self._pods.workers
        self._relieved = {uid: ended for uid, ended in self._relieved.items() if uid in workers}
        suspects = (one.pod for one in workers.values() if self._relieved.get(one.uid) != has_ended(one))
        blame = self._history.blame(suspects, reserve)
        if blame is None:
            return False
        meta = blame.pod.metadata
        log.warning(
            "event=reserve_reached signal=%s available=%d reserve=%d pod=%s/%s growth=%d",
            self._rule.signal, available, reserve, meta.namespace, meta.name, blame.growth,
        )  # fmt: skip
        self._recovered, self._measured_at = max(self._recovered, blame.recovered), None
        self._note([self._met(available, reserve)])  # first, so that the pod's successor does not start here
        await self._relieve(worker := workers[meta.uid], why_blamed(self._rule, blame, available, reserve))
        self._relieved[meta.uid] = has_ended(worker)
        return True

    def _met(self, available: int, reserve: int) -> MetThreshold:
        return MetThreshold(Threshold(self._rule.signal, str(reserve), quantity=reserve), available, reserve)


class _Ballast:
    """Files in a directory of their own, which only hold inodes and blocks. The methods block."""

    def __init__(self, directory: Path, files: int, bytes_each: int) -> None:
        self._directory = directory
        self._files = files
        self._bytes_each = bytes_each
        self.is_held = files > 0 and directory.exists()
        self.is_wanted = files > 0

    def hold(self) -> None:
        self.is_held, self.is_wanted = True, False
        try:
            self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            for number in range(self._files):
                (path := self._directory / str(number)).touch()
                if self._bytes_each:
                    preallocate(path, self._bytes_each)
        except OSError as error:
            log.warning("event=no_disk_reserve path=%s why=%s", self._directory, error.strerror)

    def release(self) -> None:
        if self.is_held:
            shutil.rmtree(self._directory, ignore_errors=True)  # the next agent uses files that remain
            self.is_held, self.is_wanted = False, True
