"""Restarts a replica inside its process as long as only disk errors make it stop.

If the disk reports an error (full, read-only, I/O error), the whole replica is closed, so that it neither acknowledges
writes nor takes part in elections. The health port reports the reason. The replica is opened again from the data on the
disk, until that succeeds. The other replicas continue in the meantime, and no operator has to restart anything.

Only a ``StorageError`` leads to a restart. Damaged state, a wrong setting or a defect would cause the same failure
again, so these end the process.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Protocol

from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.timing.backoff import Backoff
from controlplane.raft.metrics import DISK_FAILED, DISK_FAILURES

_log = logging.getLogger("quarterdeck.supervision")

#: Pause between two attempts to open the replica. It is doubled after each attempt.
_RETRY_MIN_S = 1.0
_RETRY_MAX_S = 10.0
#: After running for this long, the replica did not fail at its start. So the next pause is the shortest again.
_STEADY_S = 60.0
#: Number of free bytes that a replica needs after the disk was full. Opening writes the last log segment again, and
#: afterwards there must be room for new writes. Otherwise the replica would open and close again whenever a few bytes
#: become free.
ROOM_BYTES = 48 << 20
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})


class Supervised(Protocol):
    """One replica from opening to closing."""

    @property
    def has_data(self) -> bool:
        """Whether the data directory was seen to contain a member's data. If it is empty after that, a disk is
        missing.
        """
        ...

    async def start(self) -> None: ...

    async def wait(self, stop: asyncio.Event) -> None:
        """Return when ``stop`` is set. Raises the error that made the replica stop by itself."""
        ...

    async def stop(self) -> None:
        """Close everything, even after an incomplete start."""
        ...


#: Context manager that is active while the replica is closed. Its argument returns the current reason.
Outage = Callable[[Callable[[], str]], AbstractAsyncContextManager[None]]


async def supervise(
    make: Callable[[bool], Supervised],
    stop: asyncio.Event,
    *,
    outage: Outage,
    free_bytes: Callable[[], int],
    clock: Clock,
) -> None:
    """Run one replica after another until ``stop`` is set, or until one ends for another reason than the disk.

    Args:
        make: creates a replica. The argument says whether the directory must contain data, because it did before.
        outage: the context manager that is active while the replica is closed.
        free_bytes: returns the free space on the replica's disk. Called only after the disk was full.

    Raises:
        QuarterdeckError: the reason why the last replica ended.
    """
    backoff = Backoff(base_s=_RETRY_MIN_S, cap_s=_RETRY_MAX_S)
    had_data = False
    while True:
        replica = make(had_data)
        began = clock.monotonic()
        try:
            try:
                await replica.start()
                DISK_FAILED.set(0)
                await replica.wait(stop)
                return
            finally:
                had_data = had_data or replica.has_data
                with keep_cancellation():
                    await replica.stop()
        except StorageError as error:
            if stop.is_set():
                return
            failure = error
        del replica
        if clock.monotonic() - began >= _STEADY_S:
            backoff.reset()
        wait_s = backoff.next_s()
        DISK_FAILED.set(1)
        DISK_FAILURES.inc()
        _log.critical("replica closed because of a disk error, retrying in %gs error=%r", wait_s, str(failure))
        gc.collect()  # the closed replica contains reference cycles
        if await _wait_for_disk(failure, wait_s, stop, outage, free_bytes, clock):
            return
        _log.warning("restarting the replica after a disk error")


async def _wait_for_disk(
    failure: StorageError,
    wait_s: float,
    stop: asyncio.Event,
    outage: Outage,
    free_bytes: Callable[[], int],
    clock: Clock,
) -> bool:
    """Wait for the given time and, if the disk was full, until there is room. Return True if the process must stop."""
    reason = f"closed because of a disk error: {failure}"

    async with outage(lambda: reason):
        if await wait_event(stop, clock, wait_s):
            return True
        while failure.errno in _FULL and (free := _room(free_bytes)) < ROOM_BYTES:
            reason = (
                f"closed because the disk is full: {free} bytes are free, and {ROOM_BYTES} are needed to continue "
                f"({failure})"
            )
            if await wait_event(stop, clock, _RETRY_MIN_S):
                return True
    return False


def _room(free_bytes: Callable[[], int]) -> int:
    try:
        return free_bytes()
    except OSError as error:
        _log.warning("cannot read the free disk space error=%r", str(error))
        return 0


def health_port(listen: str, tls: Callable[[], ssl.SSLContext] | None = None) -> Outage:
    """Return an :data:`Outage` that serves the health port while the replica is closed. The port reports that the
    process is alive but not ready, with the reason. Metrics are served as usual.

    Args:
        tls: creates a context for clients that use TLS. Called for each outage, so that it uses the newest files.
    """

    @asynccontextmanager
    async def serve(reason: Callable[[], str]) -> AsyncIterator[None]:
        from controlplane.transport.ports.http import (
            ObservabilityServer,  # imported late, because few processes need it
        )

        server = ObservabilityServer(listen, ready={"disk": reason}, tls=tls() if tls is not None else None)
        try:
            await server.start()
        except ConfigError as error:
            _log.error("cannot serve the health port during the disk error error=%r", str(error))
        try:
            yield
        finally:
            with keep_cancellation():
                await server.stop()

    return serve
