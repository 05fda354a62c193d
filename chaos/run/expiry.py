"""The program that undoes the faults of a runner that has ended. ``watchdog`` starts it."""

from __future__ import annotations

import argparse
import asyncio
import math
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.driver import ClusterDriver
from chaos.cluster.local import LocalDriver
from chaos.cluster.machine_cluster import remove_machines
from chaos.cluster.remote import RemoteCluster
from chaos.cluster.undo import Entry, UndoList, only_one
from chaos.run.trial import undo_entry
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.transport.tls import Reloader, TlsFiles

__all__ = ["expire"]

_POLL_S: Final = 0.5
#: Some faults can only be undone after others. Waiting for the lock is no attempt.
_ATTEMPTS: Final = 10
#: The lock is free for this time between two attempts, so that `qd chaos heal` can take over.
_RETRY_MS: Final = 3000


async def expire(
    folder: Path, by: str, undo: Callable[[Entry], Awaitable[None]], clock: Clock, *, grace_s: float = 0.0
) -> bool:
    """Undo the faults of the run ``by`` after ``grace_s``, and each fault with a duration when that is over at the
    latest. Faults that are added later belong to another runner. Return False if a fault could not be undone."""
    ours = [entry for entry in UndoList(folder).entries if entry.by == by or entry.until_ms is not None]
    end_ms = clock.wall_ms() + 1000 * grace_s
    due_ms = {one.id: min(end_ms if one.by == by else math.inf, one.until_ms or math.inf) for one in ours}
    failures: Counter[int] = Counter()
    while left := [entry for entry in UndoList(folder).entries if entry in ours and failures[entry.id] < _ATTEMPTS]:
        due = [entry for entry in left if due_ms[entry.id] <= clock.wall_ms()]
        for entry in due:
            has_lock = False
            try:
                with only_one(folder):
                    has_lock = True
                    if entry in UndoList(folder).entries:
                        await undo(entry)
                        _say(f"undone: {entry.injection.says}")
            except QuarterdeckError as error:
                failures[entry.id] += has_lock
                due_ms[entry.id] = clock.wall_ms() + _RETRY_MS
                if has_lock and failures[entry.id] in (1, _ATTEMPTS):
                    _say(f"not yet undone: {entry.injection.says}: {error}. See: qd chaos heal")
        if not due:
            await clock.sleep(_POLL_S)
    return _ATTEMPTS not in failures.values()


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")


def _refuse_stopped(driver: ClusterDriver) -> None:
    """Raise ConfigError if the owner has stopped the cluster, because undoing a fault may start a process."""
    victims = {name for entry in UndoList(driver.root / "chaos").entries for name in entry.injection.victims}
    if not driver.running() and not victims.issuperset(driver.names):
        raise ConfigError("the cluster is stopped")


async def _undo(given: argparse.Namespace, entry: Entry) -> None:
    with ExitStack() as stack:
        if given.machines:  # they are temporary, and only their runner can operate them
            stack.enter_context(only_one(given.root))
            remove_machines(given.root)
            return
        driver: ClusterDriver
        if given.agents:
            driver = stack.enter_context(
                closing(RemoteCluster(given.root, given.agents, Reloader(TlsFiles(*given.tls))))
            )
        else:
            driver = LocalDriver(LocalCluster.open(given.root))
            _refuse_stopped(driver)
        async with TestCluster.open(driver, say=_say, broken=True) as cluster:
            await undo_entry(cluster, entry)


def _main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path)
    parser.add_argument("--by", default="")
    parser.add_argument("--grace", type=float, default=0.0)
    parser.add_argument("--machines", action="store_true")
    parser.add_argument("--agents", nargs="+")
    parser.add_argument("--tls", nargs=3, type=Path)
    given = parser.parse_args()
    work = expire(given.root / "chaos", given.by, partial(_undo, given), SystemClock(), grace_s=given.grace)
    return 0 if asyncio.run(work) else 1


if __name__ == "__main__":
    sys.exit(_main())
