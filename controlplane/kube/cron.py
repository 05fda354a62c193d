"""The schedules of CronJobs, in the syntax of robfig/cron that Kubernetes uses: five fields, a macro such as
``@daily``, or an interval such as ``@every 1h30m``. A schedule finds its next start and its last one.

A schedule with fields starts at each minute whose local time matches them. Changes of daylight-saving time have the
same effect as in Kubernetes. There are no starts in an hour that is skipped, and starts in an hour that is repeated
happen twice.

The search covers several years of minutes. It moves in steps of a day, a quarter of an hour or a minute.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

from controlplane.base.formats.times import duration_ns

__all__ = ["CronSchedule", "Interval", "Schedule", "ScheduleError", "parse", "zone"]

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
_NUMBER: Final = re.compile(r"\+?0*([0-9]{1,18})")
_ZONE_PREFIX: Final = re.compile(r"(?:CRON_)?TZ=([^ ]*) (.*)", re.DOTALL)
_EVERY: Final = "@every "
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
        if not self.minutes or not self.hours:  # the field has only commas
            return None
        at = datetime.fromtimestamp(at_s, UTC)
        last = at + timedelta(days=_DAYS_MAX if forward else -_DAYS_MAX)
        while (at < last) if forward else (at > last):
            local = at.astimezone(self.zone)
            if not self._has_day(local):
                midnight = local.replace(hour=0, minute=0, fold=0) + timedelta(days=1 if forward else 0)
                edge = midnight.astimezone(UTC)
                at = max(edge, at + timedelta(minutes=1)) if forward else min(edge, at) - timedelta(minutes=1)
            elif local.hour not in self.hours:
                past = local.minute % 15  # some zones change their offset in the middle of an hour
                at += timedelta(minutes=15 - past if forward else -past - 1)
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


@dataclass(frozen=True, slots=True)
class Interval:
    """A schedule that starts every ``period_s`` seconds, counted from ``since_s``."""

    period_s: int
    zone: tzinfo
    since_s: int = 0

    def after(self, time_s: float) -> int:
        """Return the first start after a time, in seconds since 1970."""
        return (self.until(time_s) or self.since_s) + self.period_s

    def until(self, time_s: float) -> int | None:
        """Return the last start at or before a time, or None if there is none."""
        periods = (int(time_s) - self.since_s) // self.period_s
        return self.since_s + periods * self.period_s if periods > 0 else None


Schedule = CronSchedule | Interval


def parse(text: str, time_zone: str = "") -> Schedule:
    """Parse a schedule such as ``*/5 8-17 * * mon-fri``, ``@hourly`` or ``@every 90m``. The default time zone is UTC. A
    prefix such as ``TZ=Europe/Berlin`` takes precedence over ``time_zone``.

    Raises:
        ScheduleError: the schedule or the time zone is invalid.
    """
    if prefixed := _ZONE_PREFIX.fullmatch(text):
        time_zone, text = "" if prefixed[1] == "Local" else prefixed[1], prefixed[2].strip()
    local = zone(time_zone) if time_zone else UTC
    if text.startswith(_EVERY):
        return Interval(max(1, _duration_s(text.removeprefix(_EVERY))), local)
    if text.startswith("@") and text not in _MACROS:
        raise ScheduleError(f"unknown: use one of {', '.join(_MACROS)}, {_EVERY}DURATION, or five fields")
    words = _MACROS.get(text, text).split()
    if len(words) != len(_FIELDS):
        raise ScheduleError(
            f"expected exactly 5 fields, found {len(words)}: minute hour day-of-month month day-of-week"
        )
    found = [_field(word, *field) for word, field in zip(words, _FIELDS, strict=True)]
    (minutes, _), (hours, _), (dates, any_date), (months, _), (weekdays, any_weekday) = found
    return CronSchedule(minutes, hours, dates, months, weekdays, not (any_date or any_weekday), local)


def _duration_s(text: str) -> int:
    """Parse a duration in the format of Go, such as ``1h30m``, to whole seconds."""
    with suppress(ValueError):
        return duration_ns(text) // 10**9
    raise ScheduleError(f"{text!r} is not a duration such as 90s or 1h30m")


def _field(text: str, name: str, low: int, high: int, names: tuple[str, ...]) -> tuple[frozenset[int], bool]:
    """Parse one field. Return its values, and whether it contains a star."""
    found: set[int] = set()
    star = False
    for part in filter(None, dict.fromkeys(text.split(","))):
        span, has_step, step_text = part.partition("/")
        first, has_last, last = span.partition("-")
        step = _number(step_text) if has_step else 1
        if not step:
            raise ScheduleError(f"{name}: the step must be greater than 0")
        if first in ("*", "?"):  # Kubernetes ignores the rest of the range
            start, end = low, high
            star = star or step == 1
        else:
            start = _value(first, name, low, high, names)
            end = _value(last, name, low, high, names) if has_last else high if has_step else start
        if start > end:
            raise ScheduleError(f"{name}: the range {part!r} ends before it begins")
        found.update(range(start, end + 1, step))
    return frozenset(found), star


def _number(text: str) -> int | None:
    match = _NUMBER.fullmatch(text)
    return int(match[1]) if match else None


def _value(text: str, name: str, low: int, high: int, names: tuple[str, ...]) -> int:
    value = names.index(text.lower()) + low if text.lower() in names else _number(text)
    if value is None or not low <= value <= high:
        also = f", or {names[0]} to {names[-1]}" if names else ""
        raise ScheduleError(f"{name}: {text!r} must be {low} to {high}{also}")
    return value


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
    except ValueError, OSError, LookupError, RecursionError:  # no such file, a folder, or a path that is not allowed
        return None
