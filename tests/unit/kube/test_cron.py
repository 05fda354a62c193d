"""Start times of cron schedules, as defined by Kubernetes' documentation and its cron library."""

from __future__ import annotations

import zoneinfo
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.kube.cron import ScheduleError, parse


def at(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def shown(time_s: int | None) -> str:
    return "never" if time_s is None else datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%d %H:%M")


@pytest.mark.parametrize(
    ("schedule", "first"),
    [
        ("* * * * *", "2026-01-01 00:01"),
        ("*/15 * * * *", "2026-01-01 00:15"),
        ("5/20 * * * *", "2026-01-01 00:05"),
        ("0 8-17/3 * * mon-FRI", "2026-01-01 08:00"),
        ("0 0 13 * 5", "2026-01-02 00:00"),  # both the 13th and Fridays match
        ("0 0 13 * *", "2026-01-13 00:00"),
        ("0 0 ? feb 0", "2026-02-01 00:00"),
        ("0 0 29 2 *", "2028-02-29 00:00"),
        ("0 0 30 2 *", "never"),
        (",1,,+02 * * * *", "2026-01-01 00:01"),
        ("*-x/20 * * * *", "2026-01-01 00:20"),
        (", * * * *", "never"),
        ("CRON_TZ=Asia/Tokyo 0 10 * * *", "2026-01-01 01:00"),
        ("@hourly", "2026-01-01 01:00"),
        ("@weekly", "2026-01-04 00:00"),
        ("@yearly", "2027-01-01 00:00"),
    ],
)
def test_the_next_start(schedule: str, first: str) -> None:
    assert shown(parse(schedule).after(at("2026-01-01T00:00:00+00:00"))) == first


@pytest.mark.parametrize(
    ("schedule", "said"),
    [
        ("", "expected exactly 5 fields, found 0"),
        ("* * * * * *", "found 6"),
        ("60 * * * *", "minute: '60' must be 0 to 59"),
        ("* * * * 7", "day of week: '7' must be 0 to 6, or sun to sat"),
        ("*/0 * * * *", "the step must be greater than 0"),
        ("5-1 * * * *", "ends before it begins"),
        ("1-2-3 * * * *", "'2-3' must be 0 to 59"),
        ("@reboot", "unknown: use one of @yearly"),
        ("@every 5", "'5' is not a duration"),
        ("@every 1d", "'1d' is not a duration"),
        ("@every ", "'' is not a duration"),
        ("@every 3000000h", "is not a duration"),
        ("TZ=Nowhere * * * * *", "unknown time zone Nowhere"),
        ("٣ * * * *", "must be 0 to 59"),
    ],
)
def test_what_is_no_schedule_is_told_why(schedule: str, said: str) -> None:
    with pytest.raises(ScheduleError) as refused:
        parse(schedule)
    assert said in str(refused.value)


@pytest.mark.parametrize(
    ("text", "period_s"), [("1h30m", 5400), ("1.5m", 90), (".5h", 1800), ("2500ms", 2), ("0", 1), ("-5m", 1)]
)
def test_an_interval_is_a_duration_of_go_in_whole_seconds(text: str, period_s: int) -> None:
    assert parse(f"@every {text}").after(0) == period_s


def starts(schedule: str, zone: str, begin: str, hours: int) -> list[str]:
    plan, now = parse(schedule, zone), at(begin)
    found: list[str] = []
    end = now + hours * 3600
    while (following := plan.after(now)) is not None and following < end:
        now = following
        found.append(shown(following)[-5:])
    return found


def test_an_hour_that_is_left_out_has_no_starts() -> None:
    assert starts("30 2 * * *", "America/New_York", "2026-03-08T00:00:00-05:00", 30) == ["06:30"]  # on the next day
    assert starts("30 2 * * *", "America/New_York", "2026-03-08T00:00:00-05:00", 24) == []


def test_an_hour_that_comes_twice_has_its_starts_twice() -> None:
    assert starts("0 1 * * *", "America/New_York", "2026-11-01T00:00:00-04:00", 12) == ["05:00", "06:00"]


def test_the_rest_of_an_hour_that_is_partly_left_out_has_its_starts() -> None:
    """On these islands, the clocks go from 2:45 to 3:45."""
    assert starts("50 3 * * *", "Pacific/Chatham", "2026-09-27T00:00:00+12:45", 12) == ["14:05"]


@pytest.mark.parametrize(
    "name", ["Nowhere", "../../etc/passwd", "Local", "Europe", "\0", pytest.param("a/" * 900 + "b", id="deep")]
)
def test_an_unknown_time_zone_is_refused(name: str) -> None:
    with pytest.raises(ScheduleError, match="unknown time zone"):
        parse("* * * * *", name)


def test_a_machine_without_time_zones_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(name: str) -> zoneinfo.ZoneInfo:
        raise zoneinfo.ZoneInfoNotFoundError(name)

    monkeypatch.setattr(zoneinfo, "ZoneInfo", missing)
    with pytest.raises(ScheduleError, match="install the package tzdata"):
        parse("* * * * *", "Europe/Berlin")


@settings(max_examples=60)
@given(
    st.sampled_from(["*/7 * * * *", "30 1-3 * * *", "0 0 * * *", "15 0 1,15 * 3"]),
    st.sampled_from(["America/New_York", "Australia/Lord_Howe", "America/Havana", "Asia/Kathmandu"]),
    st.integers(min_value=int(at("2026-01-01T00:00:00+00:00")), max_value=int(at("2027-01-01T00:00:00+00:00"))),
)
def test_both_directions_find_what_looking_at_every_minute_finds(schedule: str, zone: str, now_s: int) -> None:
    plan = parse(schedule, zone)
    named = []
    for minute in range(now_s // 60 - 2880, now_s // 60 + 2881):
        local = datetime.fromtimestamp(minute * 60, UTC).astimezone(plan.zone)
        if plan._has_day(local) and local.hour in plan.hours and local.minute in plan.minutes:
            named.append(minute * 60)
    later, earlier = [m for m in named if m > now_s], [m for m in named if m <= now_s]
    if later:
        assert plan.after(now_s) == later[0]
    if earlier:
        assert plan.until(now_s) == earlier[-1]


def test_a_schedule_that_never_starts_had_no_start_either() -> None:
    assert parse("0 0 31 2 *").until(at("2026-01-01T00:00:00+00:00")) is None
