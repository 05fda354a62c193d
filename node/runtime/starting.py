"""Starts containers in namespaces. This is the agent's side of the conversation with ``helper.main``."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from typing import Final

from controlplane.base.timing.backoff import doubled
from node.layout import Layout
from node.runtime import host_files, procs
from node.runtime.base import ContainerConfig
from node.runtime.helper import spec
from node.runtime.helper_link import HelperLink
from node.runtime.keeper_link import KeeperLink
from node.runtime.mounts import MountNamespaces, ProcessStart
from node.runtime.pod_namespaces import PodNamespaces, SharedNamespaces
from node.runtime.runs import ContainerRun
from node.runtime.stdio import container_streams, hold_terminal

__all__ = ["HelperStarts"]

#: A start fails if its helper is silent for this time. The limit then doubles, because a helper without overlays
#: copies the whole image.
_START_S: Final = 240.0
_START_S_MAX: Final = 3_600.0


class HelperStarts:
    """Starts the containers of a node through the helper, and holds the namespaces of their pods.

    Args:
        record_start: limits, watches and records the first process of a run, before the process goes on.
        save: writes the record of a run.
        reap: the keeper. If this process is to be the parent instead: a function that reaps an exited helper.
    """

    def __init__(
        self,
        layout: Layout,
        record_start: Callable[[ContainerRun, ContainerConfig, int], None],
        save: Callable[[ContainerRun], None],
        reap: KeeperLink | Callable[[int], None],
    ) -> None:
        self._layout = layout
        self._record_start = record_start
        self._save = save
        self._reap = reap.reap if isinstance(reap, KeeperLink) else reap
        self._parent = reap.spawn if isinstance(reap, KeeperLink) else None
        self._pods: dict[str, PodNamespaces] = {}
        self._timeouts = 0
        #: The reason why containers get no PID namespaces; empty: they do.
        self._why_no_pids: asyncio.Future[str] | None = None

    async def remove(self, uid: str) -> None:
        """Release the namespaces of a pod."""
        if uid in self._pods:
            await asyncio.to_thread(self._pods.pop(uid).release)  # the kernel takes milliseconds to free mounts

    def close(self) -> None:
        """Release the namespaces of all pods. Running containers keep theirs."""
        for pod in self._pods.values():
            pod.release()

    async def start(
        self, run: ContainerRun, config: ContainerConfig, given: int, network: str, others: Iterable[ContainerRun]
    ) -> str:
        """Start a container. Return the reason why its program does not run; empty: it runs.

        Args:
            given: see ``stdio.standard_streams``.
            network: the file of the pod's network namespace; empty: the host's network.
            others: a live view of all runs of the node.

        Raises:
            OSError: the limit of processes or descriptors is reached.
            CreateError: see ``PodNamespaces.choose`` and ``record_start``.
        """
        uid = run.record.pod_uid
        own_pids = run.root is not None and not await self.why_no_pids(run.record.namespaces)
        pod = self._pods.setdefault(uid, PodNamespaces())
        async with pod.lock:
            running = [one.record for one in others if one.record.pod_uid == uid and one.pidfd >= 0]
            with pod.choose(config, run.record.namespaces, running, own_pids=own_pids) as shared:
                helper, descriptor = self._spawn_helper(run, config, given, network, shared)
            link = HelperLink(descriptor)
            try:
                async for word, text, descriptors in link.messages(doubled(_START_S, self._timeouts, _START_S_MAX)):
                    if word == spec.STARTED:
                        if int(text) != helper:
                            self._reap(helper)
                        self._record_start(run, config, int(text))
                        link.permit()
                    elif word == spec.TERMINAL:
                        self._take_terminal(run, config, descriptors[0])
                    elif shared.of_pod:
                        pod.hold(word, descriptors)
                    else:
                        os.close(descriptors[0])
            finally:
                link.close()
            if link.has_timed_out:
                self._timeouts += 1
            if not run.record.pid:  # the helper has failed early
                self._record_start(run, config, helper)
            return link.error

    async def why_no_pids(self, kind: str) -> str:
        """Return why containers cannot have their own PID namespaces; empty: they can. Raises OSError."""
        if self._why_no_pids is None:
            namespaces = MountNamespaces("mount" if kind == "mount" else "user")
            self._why_no_pids = asyncio.ensure_future(asyncio.to_thread(namespaces.check_pids))
        try:
            return await self._why_no_pids
        except OSError:  # the check could not run, so the next container repeats it
            self._why_no_pids = None
            raise

    def _take_terminal(self, run: ContainerRun, config: ContainerConfig, terminal: int) -> None:
        try:
            run.update(helper_pid=hold_terminal(run, config, terminal))
        finally:
            os.close(terminal)
        self._save(run)

    def _spawn_helper(
        self, run: ContainerRun, config: ContainerConfig, given: int, network: str, shared: SharedNamespaces
    ) -> tuple[int, int]:
        """Start the helper that becomes a container. See ``MountNamespaces.spawn`` for the result."""
        record = run.record
        marks = {procs.MARKER: record.id}
        start = ProcessStart(
            argv=config.argv,
            env={**config.env, **marks},
            cwd=record.cwd,
            root=self._layout.new_root(record.pod_uid),
            mounts=config.mounts if run.root else host_files.mounts_of(self._layout, record.pod_uid, config),
            run_as=config.run_as,
            open_files_max=config.open_files_max,
            hostname=config.hostname,
            image=run.root,
            network=network,
            shared=shared,
            own_terminal=config.tty and run.root is not None,
            privileges=run.privileges,
        )
        shares_memory = shared.choices.get(spec.SHARED_MEMORY, "") not in ("", "host")
        is_covered = any(one.path in ("/dev", "/dev/shm") for one in config.mounts)  # noqa: S108 - of containers
        run.update(pod_users=shared.pod_users, shares_memory=shares_memory and not is_covered)
        spawn, parent = MountNamespaces(record.namespaces).spawn, self._parent
        with container_streams(run, config, given) as (stdin, stdout, stderr):
            terminal = config.tty and run.root is None
            return spawn(
                start, marks=marks, stdin=stdin, stdout=stdout, stderr=stderr, terminal=terminal, parent=parent
            )
