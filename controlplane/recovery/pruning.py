"""Removes the backups that have expired by the rules in ``config``. All functions are pure except :func:`prune`.

The newest intact snapshot is always kept. A segment of the log is removed when the oldest kept snapshot includes all of
its entries. So every revision since that snapshot can still be restored.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Final

from controlplane.kube.retention import kept_by_period
from controlplane.recovery.config import KeepRules
from controlplane.recovery.names import SegmentName, SnapshotName
from controlplane.recovery.repository import Repository

log = logging.getLogger("quarterdeck.backup")

#: A snapshot without a manifest was left by a writer that was killed, if it is older than this.
_UNPUBLISHED_MS: Final = 3_600_000


@dataclass(frozen=True, slots=True)
class Removal:
    """The backups to remove, and the snapshots to keep."""

    snapshots: tuple[SnapshotName, ...]
    segments: tuple[SegmentName, ...]
    unpublished: tuple[SnapshotName, ...]
    kept: tuple[SnapshotName, ...]


def decide(
    snapshots: Iterable[SnapshotName],
    segments: Iterable[SegmentName],
    unpublished: Iterable[SnapshotName],
    keep: KeepRules,
    now_ms: int,
) -> Removal:
    """Apply the rules. Return what to remove and what to keep."""
    keep.validate()
    newest_first = sorted(snapshots, reverse=True)
    kept = set(newest_first[: max(1, keep.last)])
    times_ms = [name.created_at_ms for name in newest_first]
    kept |= {newest_first[at] for at in kept_by_period(times_ms, keep.hourly, keep.daily, now_ms)}
    kept |= {name for name in newest_first if name.created_at_ms < keep.spared_ms}
    if keep.older_than_s is not None:
        kept |= {name for name in newest_first if now_ms - name.created_at_ms <= 1000 * keep.older_than_s}
    oldest = min((name.index for name in kept), default=0)
    return Removal(
        snapshots=tuple(name for name in reversed(newest_first) if name not in kept),
        segments=tuple(name for name in sorted(segments) if name.last <= oldest),
        unpublished=tuple(name for name in unpublished if now_ms - name.created_at_ms > _UNPUBLISHED_MS),
        kept=tuple(name for name in newest_first if name in kept),
    )


def prune(
    repository: Repository,
    keep: KeepRules,
    now_ms: int,
    *,
    dry_run: bool = False,
    say: Callable[[str], None] = lambda _: None,
) -> Removal:
    """Decide what to remove, and remove it. If this is interrupted, some expired backups remain, and no other backup is
    lost.

    Raises:
        StorageError: the store reported an error.
    """
    snapshots, segments, unpublished = repository.snapshots(), repository.segments(), repository.unpublished()
    removal = decide(snapshots, segments, unpublished, keep, now_ms)
    if removal.snapshots or removal.segments:
        damaged = list(takewhile(lambda name: not repository.is_intact(name), snapshots))
        for name in damaged:
            log.warning("event=backup_damaged file=%s", repository.locate(name))
        # These snapshots stay, but the rules do not count them. They expire when a newer snapshot is intact.
        removal = decide(snapshots[len(damaged) :], segments, unpublished, keep, now_ms)
        removal = replace(removal, kept=(*damaged, *removal.kept))
    if dry_run:
        return removal
    # Remove snapshots first, the oldest first, and segments last. So the remaining backups never have a gap.
    for snapshot in (*removal.unpublished, *removal.snapshots):
        repository.remove_snapshot(snapshot)
        say(f"removed {repository.locate(snapshot)}")
    repository.remove_segments(removal.segments)
    if removal.segments:
        say(f"removed {len(removal.segments)} segments of the log")
    return removal
