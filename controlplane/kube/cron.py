"""Cron schedules with five fields, as Kubernetes interprets them: finds the next start and the last one. All functions
are pure.

A schedule starts at each minute whose local time matches the fields. Changes of daylight-saving time have the same
effect as in Kubernetes. There are no starts in an hour that is skipped, and starts in an hour that is repeated happen
twice.

The search covers several years of minutes. It moves in steps of a day, an hour or a minute.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

__all__ = ["CronSchedule", "ScheduleError", "parse", "zone"]

_MACROS: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
#: The name of each field, its lowest and highest value, and the names of its values.
_FIELDS: Final = (
    ("minute", 0, 59, ()),
    ("hour", 0, 23, ()),
    ("day of month", 1, 31, ()),
    ("month", 1, 12, _MONTHS),
    ("day of week", 0, 6, _DAYS),
)
_PART: Final = re.compile(r"(?a)([*?]|\w{1,3})(?:-(\w{1,3}))?(?:/(\d{1,3}))?")
_TEXT_MAX: Final = 500
#: A date that does not occur within this many days, such as the 30th of February, never occurs.
_DAYS_MAX: Final = 5 * 366


class ScheduleError(ValueError):
    """The text is not a valid schedule, or the time zone does not exist. The message says why."""


@dataclass(frozen=True, slots=True)
class CronSchedule:
    """The start times of a cron job, in a time zone. With ``either``, a day matches if its date or its weekday matches.
    Otherwise both must match."""

    minutes: frozenset[int]
    hours: frozenset[int]
    dates: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    either: bool
    zone: tzinfo

    def after(self, time_s: float) -> int | None:
        """Return the first start after a time, in seconds since 1970, or None if there is none."""
        return self._seek((int(time_s) // 60 + 1) * 60, forward=True)

    def until(self, time_s: float) -> int | None:
        """Return the last start at or before a time, or None if there is none."""
        return self._seek(int(time_s) // 60 * 60, forward=False)

    def _seek(self, at_s: int, *, forward: bool) -> int | None:
        at = datetime.fromtimestamp(at_s, UTC)
        last = at + timedelta(days=_DAYS_MAX if forward else -_DAYS_MAX)
        while (at < last) if forward else (at > last):
            local = at.astimezone(self.zone)
            if not self._has_day(local):
                midnight = local.replace(hour=0, minute=0, fold=0) + timedelta(days=1 if forward else 0)
                edge = midnight.astimezone(UTC)
                at = max(edge, at + timedelta(minutes=1)) if forward else min(edge, at) - timedelta(minutes=1)
            elif local.hour not in self.hours:
                at += timedelta(minutes=60 - local.minute if forward else -local.minute - 1)
            elif local.minute not in self.minutes:
                at += timedelta(minutes=1 if forward else -1)
            else:
                return int(at.timestamp())
        return None

    def _has_day(self, local: datetime) -> bool:
        if local.month not in self.months:
            return False
        by_date, by_weekday = local.day in self.dates, local.isoweekday() % 7 in self.weekdays
        return by_date or by_weekday if self.either else by_date and by_weekday


def parse(text: str, time_zone: str = "") -> CronSchedule:
    """Parse a schedule such as ``*/5 8-17 * * mon-fri`` or ``@hourly``. The default time zone is UTC.

    Raises:
        ScheduleError: the schedule or the time zone is invalid.
    """
    if len(text) > _TEXT_MAX:
        raise ScheduleError(f"the schedule is longer than {_TEXT_MAX} characters")
    if "TZ=" in text:
        raise ScheduleError("cannot use TZ or CRON_TZ in schedule, use timeZone field instead")
    if text.startswith("@") and text not in _MACROS:
        raise ScheduleError(f"unknown: use one of {', '.join(_MACROS)}, or five fields")
    words = _MACROS.get(text, text).split()
    if len(words) != len(_FIELDS):
        raise ScheduleError(
            f"expected exactly 5 fields, found {len(words)}: minute hour day-of-month month day-of-week"
        )
    found = [_field(word, *field) for word, field in zip(words, _FIELDS, strict=True)]
    (minutes, _), (hours, _), (dates, any_date), (months, _), (weekdays, any_weekday) = found
    either = not (any_date or any_weekday)
    return CronSchedule(minutes, hours, dates, months, weekdays, either, zone(time_zone) if time_zone else UTC)


def _field(text: str, name: str, low: int, high: int, names: tuple[str, ...]) -> tuple[frozenset[int], bool]:
    """Parse one field. Return its values, and whether it contains a star."""
    found: set[int] = set()
    star = False
    for part in text.split(","):
        match = _PART.fullmatch(part)
        if match is None:
            raise ScheduleError(f"{name}: {part!r} is not a value, a range (1-5) or a step (*/5)")
        first, last, step = match[1], match[2], int(match[3] or 1)
        if first in ("*", "?"):
            if last:
                raise ScheduleError(f"{name}: {part!r} is not a range")
            start, end = low, high
            star = star or step == 1
        else:
            start = _value(first, name, low, high, names)
            end = _value(last, name, low, high, names) if last else high if match[3] else start
        if start > end or step == 0:
            raise ScheduleError(
                f"{name}: the range {part!r} ends before it begins"
                if step
                else f"{name}: the step must be greater than 0"
            )
        found.update(range(start, end + 1, step))
    return frozenset(found), star


def _value(text: str, name: str, low: int, high: int, names: tuple[str, ...]) -> int:
    if text.lower() in names:
        return names.index(text.lower()) + low
    if not text.isdecimal() or not low <= int(text) <= high:
        also = f", or {names[0]} to {names[-1]}" if names else ""
        raise ScheduleError(f"{name}: {text!r} must be {low} to {high}{also}")
    return int(text)


def zone(name: str) -> tzinfo:
    """Return a time zone by name, such as ``Europe/Berlin``.

    Raises:
        ScheduleError: the time zone does not exist, or this machine has no time zone data.
    """
    found = None if name.lower() in ("", "local") else _zone(name)
    if found is not None:
        return found
    why = "" if _zone("UTC") is not None else ": this machine has no time zone data; install the package tzdata"
    raise ScheduleError(f"unknown time zone {name}{why}")


def _zone(name: str) -> tzinfo | None:
    from zoneinfo import ZoneInfo  # the import takes 20 ms, which would delay the start of a replica

    try:
        return ZoneInfo(name)
    except (ValueError, OSError, LookupError):  # no such file, a folder, or a path outside the data folder
        return None
