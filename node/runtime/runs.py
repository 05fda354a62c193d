"""The state that the default runtime keeps in memory for each run of a container."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any

from controlplane.base.host import kernel
from node.runtime import procs
from node.runtime.base import ContainerConfig
from node.runtime.execute import ProcessCommand
from node.runtime.mounts import ImageRoot, Privileges
from node.runtime.record import ContainerRecord

__all__ = ["ContainerRun"]


class ContainerRun:
    """One run of a container: its record, and while the run lasts, the pidfd that reports its end."""

    def __init__(
        self,
        record: ContainerRecord,
        config: ContainerConfig | None = None,
        root: ImageRoot | None = None,
        privileges: Privileges | None = None,
    ) -> None:
        self.record = record
        #: The root directory from the image; None: the run uses the host's files, or was loaded from disk.
        self.root = root
        self.privileges = privileges or Privileges()
        #: None if the run was loaded from disk, because such a run is not started any more.
        self.config = config
        #: Whether this agent has started the run. Then the helpers for its input and output are children of this agent.
        self.ours = False
        self.starting: asyncio.Task[None] | None = None
        self.ended = asyncio.Event()
        self.pidfd = -1
        #: The arguments COPY and BYTES of ``terminal_helper``; empty: the log gets no copy for collectors.
        self.log_copy: tuple[str, ...] = ()
        self.out_of_memory = False
        #: Running commands of clients in this container.
        self.commands: list[ProcessCommand] = []
        if record.finished_at_ms:
            self.ended.set()

    def update(self, **fields: Any) -> None:
        """Change fields of the record, but do not save it."""
        self.record = dataclasses.replace(self.record, **fields)

    def send_signal(self, signum: int, *, first_only: bool = False) -> bool:
        """Send a signal to the process group of this run, or only to its first process. Return False if that has ended.

        No other group can have the same number until the leader is reaped, which the signal 0 checks.
        """
        if self.ended.is_set() or self.pidfd < 0 or not self.record.pgid:
            return False
        try:
            kernel.pidfd_send_signal(self.pidfd, 0)
            # With a terminal, the group is created shortly after the start.
            if first_only or not procs.kill_group(self.record.pgid, signum):
                kernel.pidfd_send_signal(self.pidfd, signum)
        except ProcessLookupError:
            return False
        return True
