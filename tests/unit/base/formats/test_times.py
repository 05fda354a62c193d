"""Durations and times are read as Kubernetes reads them. The expected values are the results of Go's own functions."""

from __future__ import annotations

import pytest

from controlplane.base.formats.times import duration_ns, parse_time, schema_duration_ns
from controlplane.kube.encoding.formats import has_format

S = 10**9
#: The text, and the results of ``time.ParseDuration`` and ``strfmt.ParseDuration``. None is an error.
DURATIONS = (
    ("0", 0, 0),
    ("+1h30m", 5_400 * S, 5_400 * S),
    ("-1.5s", -1_500_000_000, -1_500_000_000),
    (".5µs", 500, 500),
    ("-9223372036854775808ns", -(2**63), -(2**63)),
    ("9223372036854775808ns", None, None),
    ("5 millis", None, 5_000_000),
    ("3 Micros", None, 3_000),
    ("1d12h", None, 129_600 * S),
    ("2 weeks and 1 hr", None, 1_213_200 * S),
    ("1.5d", None, 432_000 * S),
    ("-1d", None, 86_400 * S),
    ("1 month", None, None),
    ("5", None, None),
    (".s", None, None),
    ("", None, None),
)
#: The text, the seconds and nanoseconds of ``time.Parse``, and whether it has the format ``date-time``.
TIMES = (
    ("1970-01-01T00:00:01.1234567891Z", (1, 123_456_789), True),
    ("1970-01-01T01:00:00,5+01:00", (0, 500_000_000), True),
    ("1970-01-01T1:00:00Z", (3_600, 0), False),
    ("1970-01-02T00:00:00+24:00", (0, 0), True),
    ("0000-02-29T00:00:00Z", (-62_162_121_600, 0), True),
    ("1970-01-01t00:00:00z", None, True),
    ("1970-01-01T00:00:00+25:00", None, True),
    ("1970-01-01T00:00:00", None, False),
    ("1970-01-01T23:59:60Z", None, False),
    ("1970-02-29T00:00:00Z", None, False),
    ("19700101T000000Z", None, False),
)


def result(parse, text):
    try:
        return parse(text)
    except ValueError:
        return None


@pytest.mark.parametrize(("text", "in_go", "in_schema"), DURATIONS)
def test_a_duration_has_the_value_that_kubernetes_reads(text: str, in_go: int | None, in_schema: int | None) -> None:
    assert result(duration_ns, text) == in_go
    assert result(schema_duration_ns, text) == in_schema
    assert has_format(text, "duration") == (in_schema is not None)


@pytest.mark.parametrize(("text", "in_go", "is_valid"), TIMES)
def test_a_time_has_the_value_that_kubernetes_reads(text: str, in_go: tuple[int, int] | None, is_valid: bool) -> None:
    time = result(parse_time, text)
    assert (time and time[:2]) == in_go
    assert has_format(text, "date-time") == is_valid
