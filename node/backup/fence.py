"""Pauses pods whose volumes may have moved to another node.

A claim can ask that its volume moves when its node has failed. The control plane cannot tell a failed node from one
that is cut off. So an agent without a session pauses the pods of such claims before the control plane acts. When the
session is back, the agent kills the pods that were replaced, as always, and resumes the others.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.kube.backups import FENCE_S
from node.backup import pause
from node.layout import read_json, write_json
from node.runtime.base import ContainerInfo

__all__ = ["VolumeFence"]

log = logging.getLogger("quarterdeck.backup")

_LOOK_S: Final = 1.0
#: A new session must last this many looks before pods are resumed. By then its assignments have been applied.
_LOOKS_WITH_SESSION: Final = 3
#: A longer time without a session is an outage, and not only an election.
_OUTAGE_S: Final = 10.0


class VolumeFence:
    """The fence of one node. Its state is in a file, because the pods outlive the agent.

    Args:
        containers_of: returns the running containers that use some volumes.
        silent_s: returns the time without a session; 0 while there is one.
    """

    def __init__(
        self,
        path: Path,
        containers_of: Callable[[Collection[str]], Sequence[ContainerInfo]],
        silent_s: Callable[[], float],
        pauses: pause.PausedContainers,
        clock: Clock,
    ) -> None:
        self._path = path
        self._containers_of = containers_of
        self._silent_s = silent_s
        self._pauses = pauses
        self._clock = clock
        stored = read_json(path) or {}
        self._handles: list[str] = stored.get("handles", [])
        #: The volumes whose pods are paused.
        self._closed: list[str] = stored.get("closed", [])
        self._looks = 0
        self._marks = ExitStack()
        self._connected_since_s: float | None = None

    @property
    def connected_s(self) -> float:
        """The time since the start of the agent's first session, or since the end of the last outage."""
        return 0.0 if self._connected_since_s is None else self._clock.monotonic() - self._connected_since_s

    def watch(self, handles: Collection[str]) -> None:
        """Set the volumes that can move. Raises OSError."""
        if sorted(handles) != self._handles:
            self._save(sorted(handles), self._closed)

    def _save(self, handles: list[str], closed: list[str]) -> None:
        write_json(self._path, {"handles": handles, "closed": closed}, durable=True)
        self._handles, self._closed = handles, closed

    async def run(self) -> None:
        """Pause and resume pods until cancelled."""
        while True:
            try:
                await self.look()
            except OSError as error:
                log.error("event=fence_failed reason=%s", error)
            await self._clock.sleep(_LOOK_S)

    async def close(self) -> None:
        """Pause the pods now, because the agent ends, and the cluster may not know that it was stopped on purpose. The
        next agent resumes them. Raises OSError."""
        if self._handles and not self._closed:
            log.warning("event=pods_fenced volumes=%s", ",".join(self._handles))
            await pause.stop(self._containers_of(self._handles), self._clock)
            self._save(self._handles, self._handles)

    async def look(self) -> None:
        """Pause or resume the pods, as necessary. Raises OSError."""
        silent_s = self._silent_s()
        self._looks = 0 if silent_s else self._looks + 1
        if silent_s >= _OUTAGE_S:
            self._connected_since_s = None
        elif not silent_s and self._connected_since_s is None:
            self._connected_since_s = self._clock.monotonic()
        closes = silent_s >= FENCE_S and bool(self._handles) and not self._closed
        if closes:
            log.warning("event=pods_fenced volumes=%s silent_s=%.0f", ",".join(self._handles), silent_s)
            self._closed = self._handles
        if not self._closed:
            return
        containers = self._containers_of(self._closed)
        self._marks.close()
        if self._looks >= _LOOKS_WITH_SESSION:
            await pause.resume(containers)
            log.info("event=pods_unfenced containers=%d", len(containers))
            self._save(self._handles, [])
            return
        self._marks.enter_context(self._pauses.marking(containers))
        await pause.stop(containers, self._clock)
        if closes:  # after the pause, which must also happen if the disk is full
            self._save(self._handles, self._closed)
