"""Runs the work on the whole repository: trials, the deletion of expired backups, and the prune that frees their space.

The backup gateway runs trials and prunes, because they read all volumes.

Trials and deletions run beside backups, but not beside each other. restic prunes only while nothing else uses the
repository. So a prune waits for a gap between backups, has a time limit, and is cancelled when a user waits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from controlplane.base.formats.wording import counted
from controlplane.client.backup_objects import write_status
from controlplane.controllers.backups.agents import GATEWAY, AgentJob
from controlplane.controllers.backups.inventory import saved_volume
from controlplane.controllers.backups.pack_watch import LOOK_EVERY_S
from controlplane.controllers.backups.saves import VolumeSaves
from controlplane.controllers.backups.term import BackupTerm, VolumeGroup
from controlplane.kube.backups import BackupRequests, RestoreTrial, VolumeBackup, claim_of, is_trial_due, span_text
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.pb.quarterdeck.v1.backup_pb2 import ForgetBackups, ReadBackups, VolumeJob

__all__ = ["PlaceUpkeep"]

_CLEAN_UP_S_MIN: Final = 30.0
_CLEAN_UP_S_MAX: Final = 600.0
_PRUNE_EVERY_S: Final = 6 * 3_600.0
_PRUNE_AGAIN_S: Final = 600.0
#: The first time limit of a prune. It doubles whenever it was too short.
_PRUNE_LIMIT_S: Final = 300.0
#: A prune that has found no gap for this time is reported.
_PRUNE_LATE_S: Final = 2 * 86_400.0
#: A trial waits this long for the first backups of new volumes.
_FIRST_BACKUPS_S: Final = 60.0
_UNREADABLE_MAX: Final = 100


class PlaceUpkeep:
    """The upkeep of one term. ``trial`` is the last trial."""

    def __init__(self, term: BackupTerm, saves: VolumeSaves, trial: RestoreTrial) -> None:
        self._term = term
        self._saves = saves
        self._trial = trial
        self._trial_request = 0
        self._trial_due_s: float | None = None
        self._tried: list[VolumeBackup] = []
        #: The volumes whose backups the last trial has found damaged. It is repeated when they have newer ones.
        self._damaged = list(trial.unreadable)
        self._without_backup: list[str] = []
        self._job: AgentJob | None = None
        self._is_cleaning_up = False
        self._is_tracing_loss = False
        self._cleaned_s = self._prune_at_s = term.began_s
        self._prune_limit_s = _PRUNE_LIMIT_S
        self._prune_failure = ""

    @property
    def clean_up_every_s(self) -> float:
        return min(_CLEAN_UP_S_MAX, max(_CLEAN_UP_S_MIN, self._term.settings.every_s))

    async def sync(self) -> None:
        """Synchronize the catalog, and delete expired backups if that is due. After a trial has found damage, older
        backups may be the only good ones, so they stay. Raises FencedError."""
        term, now_s = self._term, self._term.env.clock.monotonic()
        is_due = term.settings.enabled and now_s - self._cleaned_s >= self.clean_up_every_s
        self._is_cleaning_up = is_due and self._job is None and not (self._trial.found_damage or self.is_in_doubt)
        try:
            await term.catalog.sync(clean_up=self._is_cleaning_up, spared=self._trial.unreadable)
        finally:
            self._cleaned_s = now_s if self._is_cleaning_up else self._cleaned_s
            self._is_cleaning_up = False

    async def watch_packs(self) -> float:
        """Look for lost packs, and return the seconds until the next look."""
        term = self._term
        if term.settings.enabled and term.catalog.is_own and not term.agents.of_kind("forget"):
            return await term.catalog.packs.look()
        return LOOK_EVERY_S

    @property
    def is_in_doubt(self) -> bool:
        """Whether data was lost, and no trial has found out yet which backups lack it."""
        return self._is_tracing_loss or self._has_new_loss

    @property
    def _has_new_loss(self) -> bool:
        return self._term.agents.found_damage or self._term.catalog.packs.has_noticed

    async def advance(self, requests: BackupRequests, groups: Sequence[VolumeGroup]) -> bool:
        """Start and end jobs. Return whether scheduled backups may start. Raises ApiError."""
        term, clock = self._term, self._term.env.clock
        if (job := self._job) is not None and job.kind == "forget":
            self._follow_prune(job, user_waits=bool(self._saves.requested) or requests.trial != self._trial.request)
        elif job is not None and job.status.done:
            await self._end_trial(job)
        if self._prune_failure:
            term.report.failures["old backups"] = f"their space cannot be freed: {self._prune_failure}"
        if self._job is not None:
            if self._job.kind == "read":
                term.report.progress["trial"] = self._job.status.progress
            return self._job.kind == "read"
        if self._is_cleaning_up:
            return True
        if is_trial_due(term.settings, self._trial, requests, clock.wall_ms()) or self._is_trial_outdated():
            self._start_trial(requests.trial, groups)
            return True
        return not self._start_prune()

    def _end(self, job: AgentJob) -> None:
        self._term.agents.drop(job)
        self._job = None

    # -- trials ------------------------------------------------------------------------------------------------------

    def _is_trial_outdated(self) -> bool:
        """Whether data may have been lost or healed since the last trial."""
        term = self._term
        if self._has_new_loss:
            return True
        if not self._damaged:
            return False
        volumes = term.inventory.volumes()
        newest = [term.catalog.last(volumes[name]) for name in self._damaged if name in volumes]
        return any(newest) and not any(one.damaged for one in newest if one)

    def _backup_to_try(self, volume: PersistentVolume) -> VolumeBackup | None:
        """An older backup must not pass the trial while the newest one is damaged."""
        last = self._term.catalog.last(volume)
        return last if last is not None and last.damaged else self._term.catalog.current(volume)

    def _start_trial(self, request: int, groups: Sequence[VolumeGroup]) -> None:
        term, now_s = self._term, self._term.env.clock.monotonic()
        current = {claim_of(volume): self._backup_to_try(volume) for group in groups for volume in group}
        self._without_backup = [claim for claim, backup in current.items() if backup is None]
        is_new, self._trial_due_s = self._trial_due_s is None, self._trial_due_s or now_s
        is_saving = is_new or self._saves.is_active
        if self._without_backup and is_saving and now_s - self._trial_due_s < _FIRST_BACKUPS_S:
            return
        self._tried, self._trial_request, self._trial_due_s = list(filter(None, current.values())), request, None
        message = VolumeJob(id=term.env.rand.token(8).hex(), read=ReadBackups(volumes=map(saved_volume, self._tried)))
        self._job = job = term.agents.start(GATEWAY, message)
        self._is_tracing_loss = self._has_new_loss
        term.catalog.packs.has_noticed = False
        if not term.catalog.backups:
            job.status.done = True

    async def _end_trial(self, job: AgentJob) -> None:
        term, status, clock = self._term, job.status, self._term.env.clock
        bad = [one for one in self._tried if one.handle in status.unreadable]
        faults = [status.unreadable[one.handle] for one in bad[:3]]
        if self._without_backup:
            faults.append(f"{', '.join(self._without_backup[:5])} has no backup")
        if status.error:
            faults.append(status.error)
        else:
            await term.catalog.mark_tried(one.name for one in self._tried if one not in bad)
            await term.catalog.mark_damaged(status.damaged_snapshots)
        intact = not status.error and len(bad) <= _UNREADABLE_MAX
        unreadable = {one.volume: status.unreadable[one.handle][:200] for one in bad[:_UNREADABLE_MAX]}
        if job.is_given_up:  # the job says nothing about the repository
            intact, unreadable = not self._trial.found_damage, self._trial.unreadable
        result = "; ".join(faults) or (status.progress if self._tried else "there is no volume to restore")
        if damaged := sum(one.damaged for one in term.catalog.backups.values()):
            result += f"; `qd backup list` shows {counted(damaged, 'damaged backup')}"
        self._trial = RestoreTrial(
            clock.wall_ms(), round(1000 * (clock.monotonic() - job.began_s)), not faults, result, self._trial_request,
            skipped=not (faults or self._tried), intact=intact, unreadable=unreadable,
        )  # fmt: skip
        await write_status(term.env.client, "volumes-trial", self._trial)
        self._is_tracing_loss = False
        self._damaged = [one.volume for one in bad if term.catalog.backups.get(one.name, one).damaged]
        term.agents.found_damage = False
        self._end(job)

    # -- prunes ------------------------------------------------------------------------------------------------------

    def _start_prune(self) -> bool:
        """Start a prune if it is due and possible. Return whether scheduled backups must wait for it."""
        term, late_s = self._term, self._term.env.clock.monotonic() - self._prune_at_s
        # An earlier manager or a failed backup may also have left unused data.
        is_due = late_s >= (0 if term.catalog.has_deleted else _PRUNE_EVERY_S) and term.settings.node_key_id
        if not is_due or self._trial.found_damage or self._saves.requested:
            return False
        if not term.agents.jobs:
            term.catalog.packs.forget()
            self._job = term.agents.start(
                GATEWAY, VolumeJob(id=term.env.rand.token(8).hex(), forget=ForgetBackups(prune=True))
            )
            return True
        if late_s >= _PRUNE_LATE_S:
            self._prune_failure = "backups have run without a gap for two days; choose a longer `--every`"
        return all(job.message.save.takes_turns and not self._saves.is_slow(job) for job in term.agents.jobs.values())

    def _follow_prune(self, job: AgentJob, *, user_waits: bool) -> None:
        term, now_s = self._term, self._term.env.clock.monotonic()
        if not job.status.done and now_s - job.began_s >= self._prune_limit_s:
            job.fail(f"restic prune took more than {span_text(round(1000 * self._prune_limit_s))}")
            self._prune_limit_s = min(2 * self._prune_limit_s, _PRUNE_EVERY_S)
        if job.status.done:
            self._prune_failure, term.catalog.has_deleted = job.status.error, bool(job.status.error)
            self._prune_at_s = now_s + (
                max(_PRUNE_AGAIN_S, self._prune_limit_s) if job.status.error else _PRUNE_EVERY_S
            )
        if job.status.done or user_waits or len(term.agents.jobs) > 1:
            term.catalog.packs.forget()
            self._end(job)
