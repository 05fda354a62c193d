"""Starts the backups of volumes, and grants the turns in which they pause their pods.

A slow job gives up its slot, so a volume that is slow or hangs delays other volumes for at most :data:`_SLOW_S`.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.base.timing.witnessed_time import WitnessedTime, known_ms
from controlplane.client.restic.command import INSTALL_HINT
from controlplane.controllers.backups.agents import AgentJob
from controlplane.controllers.backups.backups_decide import workloads_of
from controlplane.controllers.backups.term import BackupTerm, VolumeGroup
from controlplane.kube.backups import (
    DIRECTORY_MISSING,
    GROUP,
    JsonRecord,
    claim_of,
    handle_of,
    moment_text,
    node_of,
    order_of,
)
from controlplane.kube.volume_groups import home_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["VolumeSaves"]

#: An annotation of a PersistentVolume, with a :class:`_LongPause`.
_LONG_PAUSE: Final = f"{GROUP}/long-pause"
#: The number of slots in the cluster. Each node uses one at a time.
_SLOTS: Final = 6
#: A job is slow after this time, or after the interval of the backups if that is shorter.
_SLOW_S: Final = 60.0
#: The limit for one node, with its slow jobs.
_JOBS_OF_NODE_MAX: Final = 4
_RETRY_S: Final = 120.0
_GROUP_WAIT_S: Final = 5.0
#: After a pause that was too long, the next one waits for this time, which doubles with each further failure.
_PAUSE_AGAIN_S: Final = 3_600
_PAUSE_AGAIN_S_MAX: Final = 86_400
#: The pods of a ready node that does not answer count as paused for this time.
_UNANSWERED_S: Final = 120.0


@dataclass(frozen=True, slots=True)
class _LongPause(JsonRecord):
    """A backup that has exceeded its pause limit. It is stored, so that a new manager does not pause the pods again.

    Attributes:
        settings: a digest of the directories and of the pods' annotations for backups. A change ends the wait.
    """

    error: str = ""
    wait_s: int = 0
    until_ms: int = 0
    settings: str = ""

    def is_over(self, time: WitnessedTime) -> bool:
        began_ms = known_ms(self.until_ms - 1000 * self.wait_s, time.now_ms)
        return not began_ms or time.age_ms(began_ms) >= 1000 * self.wait_s


@dataclass(frozen=True, slots=True)
class _Save:
    """A running backup, its volumes as they were at its start, and the last request before its start."""

    job: AgentJob
    volumes: VolumeGroup
    request: int


class VolumeSaves:
    """The scheduled and requested backups of one term.

    Attributes:
        request: the request of ``qd backup now`` that is being carried out, or was last.
        answered: the last request that is done.
        requested: the volumes that the request still waits for.
        is_active: whether backups ran, or were about to start, at the end of the last round.
        seen: the handle of each volume when its agent was last asked for its directories.
    """

    def __init__(self, term: BackupTerm, request: int) -> None:
        self._term = term
        self._running: list[_Save] = []
        #: By volume: why its last backup has failed, and when it is repeated.
        self._failed: dict[str, tuple[str, float]] = {}
        self._waits_until_s: dict[str, float] = {}
        self._slow_s = min(_SLOW_S, term.settings.every_s)
        #: The request is answered when the place has this many changes of the catalog.
        self._awaited_changes = 0
        self.request = self.answered = request
        self.requested: set[str] = set()
        self.is_active = False
        self.seen: dict[str, str] = {}

    def protected(self, groups: Sequence[VolumeGroup]) -> list[VolumeGroup]:
        """The volumes that get backups now, in their groups."""
        free = (group for group in groups if not any(map(order_of, group)))
        return list(
            filter(None, ([one for one in group if not self._term.inventory.has_opted_out(one)] for group in free))
        )

    def forget_deleted_volumes(self) -> None:
        volumes = self._term.inventory.volumes()
        self.seen = {name: handle for name, handle in self.seen.items() if name in volumes}
        self._failed = {name: failure for name, failure in self._failed.items() if name in volumes}

    def is_slow(self, job: AgentJob) -> bool:
        return self._term.env.clock.monotonic() - job.began_s >= self._slow_s

    def obstacles(self, group: VolumeGroup) -> dict[str, str]:
        """Why the volumes of a group cannot be backed up now, by claim. Empty if they can."""
        term, node = self._term, node_of(group[0])
        if not term.settings.node_key_id:
            return dict.fromkeys(map(claim_of, group), f"{INSTALL_HINT}; then run `qd backup enable` again")
        if not node:
            return dict.fromkeys(map(claim_of, group), "its restore was interrupted; repeat `qd backup restore`")
        if not term.inventory.is_ready(node):
            why = f"its node {node} is not ready; if it is lost for good, run `qd backup move {node}`"
            return dict.fromkeys(map(claim_of, group), why)
        handles = term.agents.handles.get(node)
        return {
            claim_of(one): f"{DIRECTORY_MISSING} on {node}; to restore it, run `qd backup move {node}`"
            for one in group
            if handles is not None and self.seen.get(one.metadata.name) == handle_of(one) not in handles
        }

    # -- starting ----------------------------------------------------------------------------------------------------

    def follow_request(self, request: int, groups: Sequence[VolumeGroup]) -> None:
        catalog = self._term.catalog
        if request != self.request or self.requested:
            possible = {one.metadata.name for group in groups if not self.obstacles(group) for one in group}
            self.request, self.requested = request, possible if request != self.request else self.requested & possible
        if self.requested or self.answered == self.request:
            self._awaited_changes = 0
        elif not self._awaited_changes:
            catalog.changed()  # even without a new backup, so that the answer has the present state of the place
            self._awaited_changes = catalog.changes
        elif catalog.synced >= self._awaited_changes:
            self.answered, self._awaited_changes = self.request, 0

    def start(self, groups: Sequence[VolumeGroup], *, scheduled: bool) -> None:
        """Start the requested backups, and with ``scheduled`` also those that are due. The oldest goes first."""
        term, now_s = self._term, self._term.env.clock.monotonic()
        busy = {one.metadata.name for save in self._running for one in save.volumes}
        due = []
        for group in self._complete_groups(groups, now_s):
            names, saved_ms = [one.metadata.name for one in group], self._saved_ms(group)
            is_requested = not self.requested.isdisjoint(names)
            if busy.isdisjoint(names) and (is_requested or (scheduled and self._is_due(group, saved_ms))):
                due.append(((not is_requested, names[0] in self._failed, saved_ms), group))
        for _, group in sorted(due, key=lambda pair: pair[0]):
            if self._has_slot(node := node_of(group[0])) and not self.obstacles(group):
                message = term.catalog.save_job(term.env.rand.token(8).hex(), group, list(map(handle_of, group)))
                message.save.takes_turns = True
                self._running.append(_Save(term.agents.start(node, message), group, self.request))
        is_waiting = any(until_s > now_s for until_s in self._waits_until_s.values())
        self.is_active = bool(self._running) or is_waiting

    def _complete_groups(self, groups: Sequence[VolumeGroup], now_s: float) -> list[VolumeGroup]:
        """Briefly leave out the groups that may lack a volume."""
        names = (group[0].metadata.name for group in groups if self._may_lack_a_volume(group))
        self._waits_until_s = {name: self._waits_until_s.get(name, now_s + _GROUP_WAIT_S) for name in names}
        return [group for group in groups if now_s >= self._waits_until_s.get(group[0].metadata.name, now_s)]

    def _may_lack_a_volume(self, group: VolumeGroup) -> bool:
        """The caches can show a pod before its last volume. And while a pod is being replaced, only a backup tells
        which volumes belong together."""
        inventory = self._term.inventory
        if pods := inventory.pods(*group):
            return not all(map(inventory.has_all_volumes, pods))
        return self._term.catalog.current(group[0]) is None

    def _saved_ms(self, group: VolumeGroup) -> int:
        """The recovery point of the last snapshot with the directories of all these volumes, or 0."""
        backups = [
            one for volume in group if (one := self._term.catalog.last(volume)) and one.handle == handle_of(volume)
        ]
        is_whole = len(backups) == len(group) and len({one.snapshot for one in backups}) == 1
        return backups[0].point_ms(self._term.env.clock.wall_ms()) if is_whole else 0

    def _is_due(self, group: VolumeGroup, saved_ms: int) -> bool:
        term = self._term
        clock = term.env.clock
        wait_s: float = term.settings.every_s
        if any(one.damaged for one in filter(None, map(term.catalog.last, group))):
            wait_s = min(wait_s, _RETRY_S)  # as after a failure
        return (
            clock.wall_ms() - saved_ms >= 1000 * wait_s
            and clock.monotonic() >= self._failed.get(group[0].metadata.name, ("", 0.0))[1]
            and self._long_pause(group).is_over(term.catalog.watch.read())
        )

    def _has_slot(self, node: str) -> bool:
        jobs = [save.job for save in self._running]
        slots = [job.node for job in jobs if not self.is_slow(job)]
        return len(slots) < _SLOTS and node not in slots and sum(job.node == node for job in jobs) < _JOBS_OF_NODE_MAX

    # -- pauses ------------------------------------------------------------------------------------------------------

    def grant_turns(self) -> None:
        """Let waiting jobs pause their pods, unless another pod of the same workload may be paused."""
        if not (waiting := [one for one in self._running if one.job.status.turn not in (0, one.job.turn)]):
            return
        paused = [one for one in self._term.inventory.volumes().values() if self._may_be_paused(one)]
        taken = self._workloads(
            [*paused, *(one for save in self._running if save.job.has_turn for one in save.volumes)]
        )
        for save in waiting:
            if taken.keys().isdisjoint(workloads := self._workloads(save.volumes)):
                save.job.turn = save.job.status.turn
                taken += workloads

    def _may_be_paused(self, volume: PersistentVolume) -> bool:
        """A node that has not answered in this term may be in a turn that an earlier manager has granted."""
        term, (node, handle) = self._term, home_of(volume)
        unanswered_s = term.env.clock.monotonic() - term.agents.answered_s.get(node, term.began_s)
        if not term.inventory.is_ready(node) or unanswered_s >= _UNANSWERED_S:
            return False
        return node not in term.agents.paused or handle in term.agents.paused[node]

    def _workloads(self, volumes: VolumeGroup) -> Counter[str]:
        pods = (pod for pod in self._term.inventory.pods(*volumes) if pod.spec.nodeName)
        return Counter(name for pod in pods for name in workloads_of(pod))

    def _pause_settings(self, group: VolumeGroup) -> str:
        pods = self._term.inventory.pods(*group)
        marks = {pair for pod in pods for pair in pod.metadata.annotations.items() if "backup." in pair[0]}
        return hashlib.sha256(repr((list(map(handle_of, group)), sorted(marks))).encode()).hexdigest()[:16]

    def _long_pause(self, group: VolumeGroup) -> _LongPause:
        stored = _LongPause.decode(group[0].metadata.annotations.get(_LONG_PAUSE, ""))
        return stored if stored is not None and stored.settings == self._pause_settings(group) else _LongPause()

    # -- results -----------------------------------------------------------------------------------------------------

    async def collect(self) -> None:
        """Record the jobs that have ended, and cancel those of volumes that have got an order. Raises FencedError."""
        term = self._term
        term.catalog.abandoned |= term.agents.abandoned
        term.agents.abandoned.clear()
        for save in list(self._running):
            volumes = term.inventory.volumes()
            live = [volumes.get(one.metadata.name, one) for one in save.volumes]
            if not (save.job.status.done or any(map(order_of, live))):
                continue
            with term.isolating(live, "its backup cannot be recorded"):
                await self._record(save, live)
                self._running.remove(save)
                term.agents.drop(save.job)

    async def _record(self, save: _Save, live: VolumeGroup) -> None:
        term, status, clock = self._term, save.job.status, self._term.env.clock
        if status.done and not status.error:
            await term.catalog.record(save.volumes, save.job.node, status.saved)
        else:
            term.catalog.abandoned.update(one.snapshot for one in status.saved.volumes)
        if not status.done:
            return
        why = f"the backup on {save.job.node} failed: {status.error}"
        if live[0].metadata.name in term.inventory.volumes():
            await self._store_pause(live, why if status.over_pause_limit else "")
        for volume in live:
            self._failed.pop(volume.metadata.name, None)
            if status.error:
                self._failed[volume.metadata.name] = why, clock.monotonic() + min(_RETRY_S, term.settings.every_s)
                term.inventory.event(volume, "Warning", "BackupFailed", status.error)
            if save.request == self.request:  # an earlier job may lack the latest writes
                self.requested.discard(volume.metadata.name)

    async def _store_pause(self, group: VolumeGroup, error: str) -> None:
        term = self._term
        if error:
            wait_s = min(_PAUSE_AGAIN_S_MAX, max(_PAUSE_AGAIN_S, 2 * self._long_pause(group).wait_s))
            pause = _LongPause(error, wait_s, term.env.clock.wall_ms() + 1000 * wait_s, self._pause_settings(group))
            await term.inventory.patch(group[0], {_LONG_PAUSE: pause.encode()})
        elif _LONG_PAUSE in group[0].metadata.annotations:
            await term.inventory.patch(group[0], {_LONG_PAUSE: None})

    def report(self, groups: Sequence[VolumeGroup]) -> None:
        report = self._term.report
        for save in self._running:
            waits = save.job.status.turn and not save.job.has_turn
            text = "waiting while another pod of its workload is paused" if waits else save.job.status.progress
            report.progress.update(dict.fromkeys(map(claim_of, save.volumes), text))
        for group in groups:
            why = self._failed.get(group[0].metadata.name, ("", 0.0))[0]
            if (pause := self._long_pause(group)).error:
                why = f"{pause.error}. To spare its pods, the next attempt waits until {moment_text(pause.until_ms)}"
            if why:
                report.failures.update(dict.fromkeys(map(claim_of, group), why))
            report.failures.update(self.obstacles(group))
            if len(self._term.inventory.pods(*group)) > 1 and max(self._workloads(group).values(), default=0) > 1:
                report.notes[claim_of(group[0])] = (
                    "has several pods of one workload, which a backup must pause together"
                )
