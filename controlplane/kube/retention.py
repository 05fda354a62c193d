"""The rules ``hourly`` and ``daily``, for the backups of volumes and for the snapshots of the store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["kept_by_period"]

_HOUR_MS: Final = 3_600_000
_DAY_MS: Final = 24 * _HOUR_MS


def kept_by_period(times_ms: Sequence[int], hourly: int, daily: int, now_ms: int) -> set[int]:
    """Return the positions of the backups to keep: the last backup of each of the last hours and days with a backup.

    Invariant: a backup with a wrong time displaces no other backup. A period after ``now_ms`` does not count, and a
    backup whose time is too early does not stand for the earlier backups of that period.

    Args:
        times_ms: the times of the backups, the newest backup first. With a wrong clock, they do not descend.
    """
    return _last_of_each(times_ms, hourly, _HOUR_MS, now_ms) | _last_of_each(times_ms, daily, _DAY_MS, now_ms)


def _last_of_each(times_ms: Sequence[int], count: int, span_ms: int, now_ms: int) -> set[int]:
    if not count:
        return set()
    periods = [time_ms // span_ms for time_ms in times_ms]
    lasts = [at for at, period in enumerate(periods) if at == 0 or period != periods[at - 1]]
    counted = sorted({period for period in periods if period <= now_ms // span_ms})[-count:]
    if len(counted) < count:
        return set(lasts)
    oldest = max(at for at in lasts if periods[at] in counted)
    return {at for at in lasts if at <= oldest}
