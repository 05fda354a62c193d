"""Makes a snapshot of volumes that has their files as they were at one moment.

The first pass runs while the pods write. If no file has changed meanwhile, its snapshot is the backup. Otherwise the
pods are paused, and a second pass reads only the changed files. The result is what the disk would have after a crash of
the pods, from which databases recover. A scan before and after the second pass proves that nothing has changed.

A pod with a hook before the backup is not paused: as with Velero, its hook is responsible for consistency.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.restic import Restic, ResticError, ResticSnapshot
from controlplane.kube.backups import size_text
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume, SaveResult, SaveVolumes
from node.backup import files, hooks, pause
from node.layout import Layout, read_json, write_json
from node.runtime.base import ContainerInfo, ContainerRuntimeError, ContainerState, Runtime

__all__ = ["PauseLimitError", "VolumeJobError", "VolumeSaver", "VolumeUsers"]

log = logging.getLogger("quarterdeck.backup")

#: File times may lag behind the clock by this much.
_COARSE_MS: Final = 20
_UNUSED_POLL_S: Final = 0.2
_LOCKED_TRIES: Final = 4
_OUTPUT_MAX: Final = 200


class VolumeJobError(QuarterdeckError):
    """A backup or a restore has failed."""


class PauseLimitError(VolumeJobError):
    """A backup has exceeded, or would exceed, the time for which it may pause a pod."""


@dataclass(frozen=True, slots=True)
class VolumeUsers:
    """Finds the pods and containers that use volumes.

    Attributes:
        uids_of: returns the UIDs of the pods that use a volume.
        pod_of: returns the pod with a UID, if the agent runs it.
    """

    runtime: Runtime
    uids_of: Callable[[str], Collection[str]]
    pod_of: Callable[[str], Pod | None]

    def uids(self, handles: Collection[str]) -> set[str]:
        return {uid for handle in handles for uid in self.uids_of(handle)}

    def running(self, uids: Collection[str]) -> list[ContainerInfo]:
        containers = self.runtime.list_containers()
        return [one for one in containers if one.pod_uid in uids and one.state is ContainerState.RUNNING]

    def containers(self, handles: Collection[str]) -> list[ContainerInfo]:
        return self.running(self.uids(handles))

    def pods(self, uids: Collection[str]) -> list[Pod]:
        """Return those of the pods that have a running container."""
        active = sorted({one.pod_uid for one in self.running(uids)})
        return [pod for pod in map(self.pod_of, active) if pod is not None]


class VolumeSaver:
    """Saves volumes. Only one :meth:`save` may run at a time. The file ``journal`` names the pods that it has paused or
    prepared, for the next agent."""

    def __init__(
        self, layout: Layout, journal: Path, users: VolumeUsers, pauses: pause.PausedContainers, clock: Clock
    ) -> None:
        self._layout = layout
        self._journal = journal
        self._users = users
        self._pauses = pauses
        self._clock = clock

    async def recover(self) -> None:
        """Resume the pods of a backup that a killed agent has left, and run their hooks for the end of a backup."""
        if (uids := (read_json(self._journal) or {}).get("pods")) is None:
            return
        await pause.resume(self._users.running(uids))
        for pod in self._users.pods(uids):
            try:
                await self._run_hook(pod, hooks.post_hook(pod))
            except VolumeJobError as error:
                log.error("event=backup_hook_failed reason=%s", error)
        self._journal.unlink()

    async def save(
        self,
        restic: Restic,
        job: SaveVolumes,
        tell: Callable[[str], None],
        made: Callable[[str], object],
        turn: Callable[[], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> SaveResult:
        """Make the snapshot. ``made`` receives the id of the snapshot of each pass, which is useless if this call
        fails. Raises VolumeJobError, ResticError or OSError."""
        handles, clock = list(job.handles), self._clock
        for path in map(self._layout.persistent_volume, handles):
            if not path.is_dir():
                raise VolumeJobError(f"the directory {path} does not exist")
        while job.unused and self._users.uids(handles):
            tell("waiting until the pods have stopped")
            await clock.sleep(_UNUSED_POLL_S)
        began_ms = clock.wall_ms()
        before = await self._scan(handles)
        first = await self._pass(restic, job, job.parent, "first", tell, _nothing)
        made(first.id)
        pods = self._users.pods(self._users.uids(handles))
        has_hooks = any(hooks.pre_hook(pod) or hooks.post_hook(pod) for pod in pods)
        if not (has_hooks or first.unread or any(one.mapped for one in before)) and before == await self._scan(handles):
            return _result(handles, before, first, SaveResult(time_ms=began_ms, method="unchanged"))
        result = SaveResult(draft=first.id, added_bytes=first.added_bytes)
        at_rest: list[files.VolumeScan] = []
        async with AsyncExitStack() as stack:

            async def come_to_rest() -> None:
                if not at_rest:  # a repeated attempt of the pass finds the pods at rest
                    await stack.enter_async_context(turn())
                    await stack.enter_async_context(self._at_rest(pods, result))
                    result.time_ms = result.time_ms or clock.wall_ms()
                    since_ms = began_ms - _COARSE_MS if result.method == "paused" else 0
                    at_rest.extend(await self._scan(handles, touch_since_ms=since_ms))

            last = await self._pass(restic, job, first.id, "last", tell, come_to_rest)
            made(last.id)
            after = await self._scan(handles, before_touch=True)
        is_checked = result.method == "paused"
        if is_checked and [one.digest for one in at_rest] != [one.digest for one in after]:
            raise VolumeJobError(
                "files changed while the pods were paused: a container started, or another program writes"
            )
        # A pod with hooks goes on, and may delete files. Any other unread file is missing from the snapshot.
        if unread := [why for why in last.unread if is_checked or not _has_vanished(why)]:
            raise VolumeJobError(f"restic could not read all files: {unread[0][:_OUTPUT_MAX]}")
        return _result(handles, after, last, result)

    async def _scan(
        self, handles: Sequence[str], *, touch_since_ms: int = 0, before_touch: bool = False
    ) -> list[files.VolumeScan]:
        mapped = await pause.mapped_inodes(self._users.containers(handles))
        paths = map(self._layout.persistent_volume, handles)
        return [
            await files.scan(path, mapped, touch_since_ms=touch_since_ms, before_touch=before_touch) for path in paths
        ]

    async def _pass(
        self,
        restic: Restic,
        job: SaveVolumes,
        parent: str,
        name: str,
        tell: Callable[[str], None],
        when_ready: Callable[[], Awaitable[None]],
    ) -> ResticSnapshot:
        def progress(done_bytes: int, total_bytes: int) -> None:
            tell(f"{name} pass: {size_text(done_bytes)} of {size_text(total_bytes)}")

        tell(f"{name} pass")
        tags = [f"--tag={tag}" for tag in (*job.tags, f"pass={name}")]
        for _ in range(_LOCKED_TRIES - 1):
            try:
                options = [*tags, *([f"--parent={parent}"] if parent else [])]
                return await restic.backup(self._layout.persistent, job.handles, options, progress, when_ready)
            except ResticError as error:
                if "already locked" in str(error):
                    await restic.run("unlock")  # removes only the locks of processes that have died
                elif parent and parent[:8] in str(error):  # the parent was deleted or is damaged
                    parent = ""
                else:
                    raise
        return await restic.backup(self._layout.persistent, job.handles, tags, progress, when_ready)

    @asynccontextmanager
    async def _at_rest(self, pods: Sequence[Pod], result: SaveResult) -> AsyncIterator[None]:
        """Run the pods' hooks around a block, and pause the pods without hooks. Record the method and the pause."""
        write_json(self._journal, {"pods": [pod.metadata.uid for pod in pods]})
        async with AsyncExitStack() as stack:
            stack.callback(self._journal.unlink)
            unprepared, began_ms = [], self._clock.wall_ms()
            for pod in pods:
                stack.push_async_callback(self._run_hook, pod, hooks.post_hook(pod))  # also if the first hook fails
                if not await self._run_hook(pod, hooks.pre_hook(pod)):
                    unprepared.append(pod)
            if len(unprepared) < len(pods):
                result.method, result.time_ms = "hooks", began_ms
            else:
                result.method = "paused"
            if unprepared:
                await stack.enter_async_context(self._paused(unprepared, result))
            yield

    @asynccontextmanager
    async def _paused(self, pods: Sequence[Pod], result: SaveResult) -> AsyncIterator[None]:
        containers = self._users.running([pod.metadata.uid for pod in pods])
        limit_s, began_s = min(map(hooks.pause_limit_s, pods)), self._clock.monotonic()
        result.time_ms = result.time_ms or self._clock.wall_ms()
        try:
            with self._pauses.marking(containers):
                async with pause.paused(containers, limit_s, self._clock):
                    yield
        except TimeoutError:
            raise PauseLimitError(
                f"the last pass took more than {limit_s:g} s, so the pods were resumed; give them hooks, or a longer "
                f"time in the annotation {hooks.PAUSE_LIMIT}"
            ) from None
        result.pause_ms = round(1000 * (self._clock.monotonic() - began_s))

    async def _run_hook(self, pod: Pod, hook: hooks.BackupHook | None) -> bool:
        """Return whether the hook exists and has succeeded. Raises VolumeJobError if a required hook fails."""
        if hook is None:
            return False
        container = next((one for one in self._users.running([pod.metadata.uid]) if one.name == hook.container), None)
        why = f"the container {hook.container[:63]!r} is not running"
        if container is not None:
            try:
                ended = await self._users.runtime.exec_sync(container.id, hook.argv, hook.timeout_s)
            except ContainerRuntimeError as error:
                why = str(error)[:_OUTPUT_MAX]
            else:
                if ended.exit_code == 0:
                    return True
                why = f"exit code {ended.exit_code}: {ended.output.strip()[-_OUTPUT_MAX:]}"
        if hook.required:
            raise VolumeJobError(f"a backup hook of pod {queue_key(pod)} failed: {why}")
        log.warning("event=backup_hook_failed pod=%s reason=%r", queue_key(pod), why)
        return False


async def _nothing() -> None:
    """The first pass needs no preparation."""


def _has_vanished(message: str) -> bool:
    """Whether restic could not read a file because it was deleted. In JSON, restic 0.14 prints only the number."""
    return "no such file" in message or '"Err":2}' in message


def _result(
    handles: Sequence[str], scans: Sequence[files.VolumeScan], snapshot: ResticSnapshot, result: SaveResult
) -> SaveResult:
    result.added_bytes += snapshot.added_bytes
    result.volumes.extend(
        SavedVolume(snapshot=snapshot.id, handle=handle, size_bytes=one.size_bytes, files=one.files, sparse=one.sparse)
        for handle, one in zip(handles, scans, strict=True)
    )
    return result
