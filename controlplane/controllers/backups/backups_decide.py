"""Decide which volumes are saved together, and which backups have expired. All functions are pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Final

from controlplane.kube.backups import BackupPlan, VolumeBackup

__all__ = ["expired", "groups"]

_HOUR_MS: Final = 3_600_000
_DAY_MS: Final = 24 * _HOUR_MS
#: The backups of a volume that was deleted are kept this long after its last backup.
_DELETED_KEPT_MS: Final = 30 * _DAY_MS


def groups(pods_of: Mapping[str, Collection[Hashable]]) -> list[list[str]]:
    """Group the volumes that share a pod, such as the tables and the log of a database. They need one snapshot.

    Args:
        pods_of: the pods of each volume.
    """
    found: list[tuple[set[str], set[Hashable]]] = []
    for volume, own_pods in pods_of.items():
        volumes, pods = {volume}, set(own_pods)
        for other in [group for group in found if not group[1].isdisjoint(pods)] if pods else ():
            found.remove(other)
            volumes |= other[0]
            pods |= other[1]
        found.append((volumes, pods))
    return [sorted(volumes) for volumes, _ in found]


def expired(
    backups: Iterable[VolumeBackup], plan: BackupPlan, existing: Collection[str], needed: Collection[str], now_ms: int
) -> list[VolumeBackup]:
    """Return the backups to delete. Each volume counts for itself. So if a claim was created again, the backups of the
    new, empty volume do not displace those of the old one.

    Args:
        existing: the names of the volumes that exist.
        needed: the names of backups that must stay.
    """
    by_volume = defaultdict(list)
    for backup in sorted(backups, key=lambda one: -one.time_ms):
        by_volume[backup.volume].append(backup)
    found = []
    for volume, newest_first in by_volume.items():
        kept = set(needed)
        if volume in existing or now_ms - newest_first[0].time_ms < _DELETED_KEPT_MS:
            kept |= {one.name for one in newest_first[: max(1, plan.keep_last)]}
            kept |= _newest_of_each(newest_first, plan.keep_hourly, _HOUR_MS)
            kept |= _newest_of_each(newest_first, plan.keep_daily, _DAY_MS)
        found += [one for one in newest_first if one.name not in kept]
    return found


def _newest_of_each(newest_first: Sequence[VolumeBackup], count: int, span_ms: int) -> set[str]:
    newest: dict[int, str] = {}
    for backup in newest_first:
        newest.setdefault(backup.time_ms // span_ms, backup.name)
    return set(list(newest.values())[:count])
