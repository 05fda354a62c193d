"""Runs the hooks of pods around a backup. Whatever happens, the pods are resumed and their post hooks
run: after an error or a cancellation at once, and after a kill when the next agent starts."""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import QuarterdeckError
from controlplane.base.event_loop.cancellation import despite_cancellation, keep_cancellation, shielded
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.backup import hooks, pause
from node.backup.processes import helper_process
from node.layout import Layout, read_json, write_json
from node.runtime.base import ContainerInfo, ContainerRuntimeError, ContainerState, Runtime

__all__ = ["PauseLimitError", "PodQuiescer", "VolumeJobError", "VolumeUsers"]

log = logging.getLogger("quarterdeck.backup")

_OUTPUT_MAX: Final = 200
#: A runtime gets this much time to end a hook after its timeout.
_GRACE_S: Final = 10
#: The process that undoes freezes gets this much time to start, and to end.
_THAW_S: Final = 30.0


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


class PodQuiescer:
    """Prepares pods for backups. The file ``journal`` names the prepared pods, for the next agent."""

    def __init__(self, layout: Layout, journal: Path, users: VolumeUsers, clock: Clock) -> None:
        self._layout = layout
        self._journal = journal
        self._users = users
        self._clock = clock
        self._prepared: set[str] = set()
        self._locks: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()
        #: Counts for all backups together, because the helper of one may undo the freeze of another.
        self._thaws = 0

    async def recover(self) -> None:
        """Resume the pods of the backups that a killed agent has left, and run their post hooks."""
        if (uids := (read_json(self._journal) or {}).get("pods")) is None:
            return
        await pause.resume(self._users.running(uids))
        pods = self._users.pods(uids)
        async with self._thawing(pods, ()):
            await asyncio.gather(*(self._run_hook(pod, hooks.post_hook(pod), lambda _: None) for pod in pods))
        self._journal.unlink()

    @asynccontextmanager
    async def prepared(
        self, pods: Sequence[Pod], handles: Sequence[str], tell: Callable[[str], None]
    ) -> AsyncIterator[bool]:
        """Run the pods' hooks around a block, which may pause the pods. Yield whether a pre hook has succeeded.
        Backups that share a pod take turns. Raises VolumeJobError or OSError."""
        uids, thaws = {pod.metadata.uid for pod in pods}, self._thaws
        failures: list[str] = []

        async def finish(pod: Pod) -> None:
            hook = hooks.post_hook(pod)
            if hook and (failure := await self._run_hook(pod, hook, tell)) and hook.required:
                failures.append(failure)

        with keep_cancellation():
            async with AsyncExitStack() as stack:
                for uid in sorted(uids):
                    await stack.enter_async_context(self._locks.setdefault(uid, asyncio.Lock()))
                stack.callback(lambda: self._record(self._prepared - uids))
                self._record(self._prepared | uids)
                await stack.enter_async_context(self._thawing(pods, handles))
                has_succeeded = False
                for pod in pods:
                    stack.push_async_callback(despite_cancellation, finish(pod))  # also if the pre hook fails
                    if hook := hooks.pre_hook(pod):
                        if (failure := await self._run_hook(pod, hook, tell)) and hook.required:
                            raise VolumeJobError(failure)
                        has_succeeded = has_succeeded or not failure
                yield has_succeeded
        if failures and thaws == self._thaws:  # `fsfreeze --unfreeze` fails after a thaw
            raise VolumeJobError(failures[0])

    def _record(self, uids: set[str]) -> None:
        self._prepared = uids
        if uids:
            write_json(self._journal, {"pods": sorted(uids)})
        else:
            self._journal.unlink(missing_ok=True)

    @asynccontextmanager
    async def _thawing(self, pods: Sequence[Pod], handles: Sequence[str]) -> AsyncIterator[None]:
        """If the pods have hooks, undo every freeze of the node's file systems during a block."""
        timeouts_s = [hook.timeout_s for pod in pods for hook in (hooks.pre_hook(pod), hooks.post_hook(pod)) if hook]
        if not timeouts_s:
            yield
            return
        volumes = [path for path in map(self._layout.persistent_volume, handles) if path.is_mount()]
        arguments = (max(timeouts_s) + _GRACE_S, self._layout.root, self._layout.persistent, *volumes)
        async with helper_process("thaw_helper.py", *arguments) as (reports, requests):
            ready = b""
            with suppress(TimeoutError):
                ready = await asyncio.wait_for(reports.readline(), _THAW_S)
            if not ready:
                raise OSError("no hook was run, because the process that undoes freezes failed; see the agent's log")
            counting = asyncio.create_task(self._count_thaws(reports))
            try:
                yield
            finally:
                requests.write(b"\n")
                with keep_cancellation():
                    await despite_cancellation(run_until_first(shielded(counting), self._clock.sleep(_THAW_S)))
                counting.cancel()

    async def _count_thaws(self, reports: asyncio.StreamReader) -> None:
        async for _ in reports:
            self._thaws += 1
            log.warning("event=file_system_thawed advice=%r", "remove the backup hook that runs fsfreeze")

    async def _run_hook(self, pod: Pod, hook: hooks.BackupHook | None, tell: Callable[[str], None]) -> str:
        """Run a hook, if there is one. Log and return the reason if it fails."""
        if hook is None:
            return ""
        try:
            await run_until_first(self._execute(pod, hook), self._expire(pod, hook, tell))
        except (VolumeJobError, ContainerRuntimeError, OSError) as error:
            log.warning("event=backup_hook_failed pod=%s reason=%r", queue_key(pod), str(error))
            return f"a backup hook of pod {queue_key(pod)} failed: {str(error)[: 2 * _OUTPUT_MAX]}"
        return ""

    async def _execute(self, pod: Pod, hook: hooks.BackupHook) -> None:
        container = next((one for one in self._users.running([pod.metadata.uid]) if one.name == hook.container), None)
        if container is None:
            raise VolumeJobError(f"the container {hook.container[:63]!r} is not running")
        ended = await self._users.runtime.exec_sync(container.id, hook.argv, hook.timeout_s)
        if ended.exit_code != 0:
            freezes = any("fsfreeze" in word for word in hook.argv)
            advice = "; backups are consistent without fsfreeze, so remove these hooks" * freezes
            raise VolumeJobError(f"exit code {ended.exit_code}: {ended.output.strip()[-_OUTPUT_MAX:]}{advice}")

    async def _expire(self, pod: Pod, hook: hooks.BackupHook, tell: Callable[[str], None]) -> None:
        """Raise if the runtime misses the hook's timeout. Until then, the time counts as progress."""
        for seconds in range(round(hook.timeout_s) + _GRACE_S):
            tell(f"running a hook of pod {queue_key(pod)}: {seconds} s of at most {hook.timeout_s:g} s")
            await self._clock.sleep(1)
        raise VolumeJobError(f"it did not end within {hook.timeout_s:g} s, and may still be running")
