"""Makes a snapshot of volumes that has their files as they were at one moment.

1. restic reads the volumes while the pods run. If no file has changed meanwhile, this *draft* is the backup. The step
   is skipped if most of the new data is in busy files, which would be uploaded twice.
2. The files that restic still lacks are copied on the node; see ``copying``.
3. The pre hooks run. If files still change, the pods are paused while the copy catches up. The post hooks run.
4. restic reads the copy.

The result is what the disk would have after a crash of the pods, from which databases recover. A hook never replaces
the proof that no file has changed, because a lock that it takes may end with it.
"""

from __future__ import annotations

import asyncio
import errno
import shutil
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.client.restic.command import Restic, ResticSnapshot
from controlplane.kube.backups import size_text
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import SaveResult, SaveVolumes
from node.backup import hooks, pause, symlinks
from node.backup.copying import VolumeCopy, VolumeSurvey, volume_copy
from node.backup.quiescing import PauseLimitError, PodQuiescer, VolumeJobError, VolumeUsers
from node.layout import Layout

__all__ = ["PauseLimitError", "VolumeJobError", "VolumeSaver", "VolumeUsers"]

_UNUSED_POLL_S: Final = 0.2
_OUTPUT_MAX: Final = 200
#: The copy catches up until a round takes more than this share of the time of the round before.
_CONVERGED: Final = 0.8
_ROUNDS_MAX: Final = 8

_Turn = Callable[[], AbstractAsyncContextManager[object]]


class VolumeSaver:
    """Saves volumes. Several calls of :meth:`save` may run at once. For ``journal``, see ``PodQuiescer``."""

    def __init__(
        self, layout: Layout, journal: Path, users: VolumeUsers, pauses: pause.PausedContainers, clock: Clock
    ) -> None:
        self._layout = layout
        self._users = users
        self._pauses = pauses
        self._clock = clock
        self._quiescer = PodQuiescer(layout, journal, users, clock)

    async def recover(self) -> None:
        """Resume the pods of the backups that a killed agent has left, and run their post hooks."""
        await self._quiescer.recover()

    async def save(
        self,
        restic: Restic,
        job: SaveVolumes,
        tell: Callable[[str], None],
        made: Callable[[str], object],
        turn: _Turn = nullcontext,
    ) -> SaveResult:
        """Make the snapshot. Raises VolumeJobError, ResticError or OSError.

        Args:
            made: receives the id of each new snapshot, which must not be used if this call fails.
            turn: encloses the hooks and the pause, if there are any. Entering it may take long.
        """
        for path in map(self._layout.persistent_volume, job.handles):
            if path.is_symlink() or not path.is_dir():
                raise VolumeJobError(f"the directory {path} does not exist, or is a symbolic link")
        while job.unused and self._users.uids(job.handles):
            tell("waiting until the pods have stopped")
            await self._clock.sleep(_UNUSED_POLL_S)
        volumes = self._layout.persistent
        async with volume_copy(volumes, job.handles, tell) as copy:
            return await _Backup(
                volumes, self._users, self._pauses, self._quiescer, self._clock, restic, job, copy, tell, made, turn
            ).run()


@dataclass(slots=True)
class _Backup:
    """One call of :meth:`VolumeSaver.save`. ``snapshot`` is the newest snapshot so far, and the parent of the next."""

    volumes: Path
    users: VolumeUsers
    pauses: pause.PausedContainers
    quiescer: PodQuiescer
    clock: Clock
    restic: Restic
    job: SaveVolumes
    copy: VolumeCopy
    tell: Callable[[str], None]
    made: Callable[[str], object]
    turn: _Turn
    snapshot: str = ""
    result: SaveResult = field(default_factory=lambda: SaveResult(method="unchanged"))

    async def run(self) -> SaveResult:
        self.snapshot = self.job.parent
        is_parent_a_copy = await self.copy.load_index(self.snapshot)
        self.result.time_ms = self.clock.wall_ms()
        survey = await self.copy.survey(await self._mapped())
        if is_used := bool(self._pods()):
            await self.copy.settle()

        def can_copy(size_bytes: int) -> bool:
            return not size_bytes or (is_used and (survey.clones or self.copy.has_room(size_bytes)))

        is_busy = 2 * survey.busy_bytes > survey.unsaved_bytes
        # No pod is paused before restic has reached the repository, either here or for the draft.
        if is_busy and can_copy(survey.unsaved_bytes) and await self.restic.can_extend(self.snapshot):
            await self._save_copy(survey)
        else:
            ignores_inodes = is_parent_a_copy and can_copy(survey.disguised_bytes)
            confined = await symlinks.confined(self.restic, [self.volumes / handle for handle in self.job.handles])
            draft = await self._upload(confined, self.volumes, "first", ignores_inodes=ignores_inodes)
            await self.copy.adopt_draft(ignored_inodes=ignores_inodes)
            survey = await self.copy.survey(await self._mapped())
            if not survey.has_changed:
                _check_complete(draft)
            if survey.has_changed or survey.unsaved_bytes or survey.has_odd_names or _have_hooks(self._pods()):
                self.result.draft = draft.id
                await self._save_copy(survey)
        self.result.volumes.extend(await self.copy.describe(self.snapshot))
        await self.copy.store_index(self.snapshot)
        return self.result

    def _pods(self) -> list[Pod]:
        return self.users.pods(self.users.uids(self.job.handles))

    async def _mapped(self) -> set[int]:
        return await pause.mapped_inodes(self.users.containers(self.job.handles))

    async def _upload(self, restic: Restic, directory: Path, name: str, *, ignores_inodes: bool) -> ResticSnapshot:
        self.tell(f"{name} pass")
        options = [f"--tag={tag}" for tag in (*self.job.tags, f"pass={name}")] + ["--ignore-inode"] * ignores_inodes
        snapshot = await restic.backup(
            directory,
            self.job.handles,
            self.snapshot,
            options,
            lambda text: self.tell(f"{name} pass: {text}"),
            self.made,
        )
        self.snapshot = snapshot.id
        self.result.added_bytes += snapshot.added_bytes
        return snapshot

    async def _save_copy(self, survey: VolumeSurvey) -> None:
        free_bytes = shutil.disk_usage(self.volumes).free
        no_room = VolumeJobError(
            f"{self.volumes} has no room for a temporary copy of {size_text(survey.unsaved_bytes)} of changing files: "
            f"{size_text(free_bytes)} were free, and {size_text(self.copy.reserve_bytes)} and 5 % of the inodes must "
            "stay free; make room, or stop the pod for a backup"
        )
        if not (survey.clones or self.copy.has_room(survey.unsaved_bytes)):
            raise no_room
        try:
            await run_until_first(self._copy_and_upload(survey), self.copy.watch_room(self.clock))
        except OSError as error:
            if error.errno == errno.ENOSPC:
                raise no_room from error
            raise

    async def _copy_and_upload(self, survey: VolumeSurvey) -> None:
        try:
            await self._capture()
        except PauseLimitError as error:
            faster = "" if survey.clones else f", or put {self.volumes} on XFS or Btrfs, which can clone files"
            raise PauseLimitError(
                f"{error}; raise the pod's annotation {hooks.PAUSE_LIMIT} to less than the time after which the "
                f"application fails over{faster}"
            ) from None
        placeholders = await self.copy.build()
        last = await self._upload(self.restic, self.copy.tree, "last", ignores_inodes=True)
        _check_complete(last)
        if last.skipped_files != placeholders:
            self.copy.drop_index()
            raise VolumeJobError(
                f"restic took {last.skipped_files} instead of {placeholders} unchanged files from the previous "
                "snapshot, which is incomplete or was deleted; the next backup reads the files again"
            )

    async def _capture(self) -> None:
        """Make the copy equal to the volumes at one moment."""
        round_s = await self._converge()
        if not _have_hooks(self._pods()):
            if round_s is None:
                return
            _check_estimate(round_s, self._pods())
        self.tell("waiting for the turn to pause")
        asked_s = self.clock.monotonic()
        async with self.turn():
            if self.clock.monotonic() - asked_s > (round_s or 0):
                round_s = await self._converge()
            pods = self._pods()
            async with self.quiescer.prepared(pods, self.job.handles, self.tell) as has_run_hooks:
                if any(map(hooks.pre_hook, pods)):
                    round_s = await self._converge_after_hooks(pods)
                if round_s is not None:
                    _check_estimate(round_s, pods)
                    await self._catch_up_paused(pods)
                if has_run_hooks:
                    self.result.method = "hooks"

    async def _converge(self) -> float | None:
        """Let the copy catch up while the pods run. Return the time of the fastest round that has followed another, as
        an estimate of the pause. Return None if the copy is exact already."""
        times_s: list[float] = []
        while len(times_s) < 2 or (len(times_s) < _ROUNDS_MAX and times_s[-1] < _CONVERGED * times_s[-2]):
            began_s, self.result.time_ms = self.clock.monotonic(), self.clock.wall_ms()
            if await self.copy.catch_up(await self._mapped()):
                return None
            times_s.append(self.clock.monotonic() - began_s)
        return min(times_s[1:])

    async def _converge_after_hooks(self, pods: Sequence[Pod]) -> float | None:
        """Copy what the hooks have written. They may hold locks meanwhile, so the pause limit applies."""
        try:
            async with asyncio.timeout(_limit_s(pods)):
                return await self._converge()
        except TimeoutError:
            raise PauseLimitError(
                f"copying the changes after the pre hook took more than {_limit_s(pods):g} s"
            ) from None

    async def _catch_up_paused(self, pods: Sequence[Pod]) -> None:
        containers = self.users.running([pod.metadata.uid for pod in pods])
        began_s, self.result.time_ms = self.clock.monotonic(), self.clock.wall_ms()
        try:
            with self.pauses.marking(containers):
                async with pause.paused(containers, _limit_s(pods), self.clock):
                    is_exact = await self.copy.catch_up(await self._mapped(), paused=True)
        except TimeoutError:
            raise PauseLimitError(f"the pause took more than {_limit_s(pods):g} s, so the pods were resumed") from None
        if not is_exact:
            raise VolumeJobError(
                "files changed while the pods were paused: a container started, or another program writes"
            )
        if containers:
            self.result.method, self.result.pause_ms = "paused", round(1000 * (self.clock.monotonic() - began_s))


def _have_hooks(pods: Sequence[Pod]) -> bool:
    return any(hooks.pre_hook(pod) or hooks.post_hook(pod) for pod in pods)


def _limit_s(pods: Sequence[Pod]) -> float:
    return min(map(hooks.pause_limit_s, pods or [Pod()]))


def _check_estimate(pause_s: float, pods: Sequence[Pod]) -> None:
    if pause_s > _limit_s(pods):
        raise PauseLimitError(
            f"the pause would take about {pause_s:.3g} s, which is more than {_limit_s(pods):g} s, so no pod was paused"
        )


def _check_complete(snapshot: ResticSnapshot) -> None:
    if snapshot.unread:
        raise VolumeJobError(f"restic could not read all files: {snapshot.unread[0][:_OUTPUT_MAX]}")
