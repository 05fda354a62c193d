"""A schedule is refused with ScheduleError, or quickly finds starts that match its fields. The search forwards and the
search backwards agree, so neither skips a start.

An input is a schedule, and four bytes for the seconds since the year 2020.
"""

from __future__ import annotations

from datetime import UTC, datetime

from controlplane.kube.cron import CronSchedule, ScheduleError, parse
from tests.fuzz.support import CUT, STEPS_S, text_and_rest
from tests.unit.api.support import within

#: Until 2011, some zones turned their clocks back to the previous day. The search forwards skips that hour.
_FIRST_S = int(datetime(2020, 1, 1, tzinfo=UTC).timestamp())
#: Most of these times are shortly before a change of the zone's offset.
_EXAMPLES = {
    "*/15 8-17/3 ? jan-MAR,12 mon-fri": "2026-01-01",
    "0 0 29 2 *": "2097-01-01",
    "@weekly": "2026-01-01",
    "@every 1h30m0.5s": "2026-01-01",
    "TZ=America/New_York 30 2 * * *": "2026-03-08",
    "CRON_TZ=America/Havana +5,59 0,23 1 * 0": "2026-11-01",
    "TZ=America/Santiago 30 0,23 * * 6": "2026-04-05",
    "TZ=America/Nuuk 30 0,23 * * 6": "2026-03-29",
    "TZ=Australia/Lord_Howe 15,45 1,2 * * *": "2026-10-03",
    "TZ=Pacific/Chatham 50 3 * * *": "2026-09-26",
}
SEEDS = [
    text.encode() + CUT + (int(datetime.fromisoformat(f"{day}T00:00Z").timestamp()) - _FIRST_S).to_bytes(4)
    for text, day in _EXAMPLES.items()
]
WORDS = ("TZ=", "Local", "Antarctica/Troll", "Africa/Casablanca", "Asia/Tehran", "@every ", "@daily", "*/", "sun", "ms")


def _matches(schedule: CronSchedule, time_s: int) -> bool:
    local = datetime.fromtimestamp(time_s, schedule.zone)
    days = (local.day in schedule.dates, int(local.strftime("%w")) in schedule.weekdays)
    is_day = local.month in schedule.months and (any(days) if schedule.either else all(days))
    return is_day and local.hour in schedule.hours and local.minute in schedule.minutes and local.second == 0


def check(data: bytes) -> None:
    text, rest = text_and_rest(data)
    now_s = _FIRST_S + int.from_bytes(rest[:4])
    try:
        schedule = parse(text)
    except ScheduleError:
        return
    with within(STEPS_S):
        last_s = schedule.until(now_s)
        next_s = schedule.after(now_s)
    # None means that the search has reached its limit of years.
    if last_s is not None:
        assert last_s <= now_s
        assert schedule.after(last_s - 1) == last_s
        assert schedule.after(last_s) in (next_s, None)
    if next_s is not None:
        assert next_s > now_s
        assert schedule.until(next_s) == next_s
        assert schedule.until(next_s - 1) in (last_s, None)
    if isinstance(schedule, CronSchedule):
        assert all(_matches(schedule, start_s) for start_s in (last_s, next_s) if start_s is not None)
