"""Availability gaps and counts, with their boundary cases."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.history import Op, Stalled
from chaos.judge.availability import Timeline, Window, longest_gap, per_second, served
from chaos.judge.stalls import spoiled_by_stall
from tests.unit.chaos.stories import SECOND, Story

WINDOW = Window(10 * SECOND, 20 * SECOND)


def test_the_longest_gap_lies_between_two_moments() -> None:
    assert longest_gap([11 * SECOND, 12 * SECOND, 17 * SECOND, 19 * SECOND], WINDOW).seconds == 5.0


def test_a_gap_reaches_to_the_edges_of_the_window() -> None:
    assert longest_gap([14 * SECOND], WINDOW).seconds == 6.0
    assert longest_gap([16 * SECOND], WINDOW).seconds == 6.0


def test_nothing_at_all_is_a_gap_of_the_whole_window() -> None:
    assert longest_gap([], WINDOW).seconds == 10.0
    assert longest_gap([5 * SECOND, 25 * SECOND], WINDOW).seconds == 10.0


@given(st.lists(st.integers(0, 30 * SECOND)))
def test_one_more_moment_never_makes_the_gap_longer(moments: list[int]) -> None:
    for n in range(len(moments)):
        assert longest_gap(moments[: n + 1], WINDOW).seconds <= longest_gap(moments[:n], WINDOW).seconds


def test_a_gap_knows_for_how_much_of_it_the_load_itself_stood_still() -> None:
    acked = [
        Op(n, "w1", "put", "e", f"k{n}", at, at, "ok", "v", revision=n)
        for n, at in enumerate((11 * SECOND, 14 * SECOND, 19 * SECOND), start=1)
    ]
    stalls = [
        Stalled(12 * SECOND, 13 * SECOND),  # in a gap, but not in the longest gap
        Stalled(13 * SECOND, 15 * SECOND),  # half of this stall is in the longest gap
        Stalled(16 * SECOND, 17 * SECOND),
    ]
    found = served(acked, WINDOW, stalls)
    assert (found.longest_write_gap_s, found.write_gap_stalled_s) == (5.0, 2.0)
    assert (found.longest_read_gap_s, found.read_gap_stalled_s) == (10.0, 4.0)
    assert served(acked, WINDOW).write_gap_stalled_s == 0.0


def test_an_operation_counts_where_it_was_outstanding() -> None:
    slow = Op(1, "w1", "put", "e", "k", 19 * SECOND, 22 * SECOND, "info", "v")
    assert served([slow], WINDOW).operations_unknown == 1
    assert served([slow], Window(20 * SECOND, 21 * SECOND)).operations_unknown == 1
    assert served([slow], Window(23 * SECOND, 24 * SECOND)).operations_unknown == 0


@pytest.mark.quick
def test_an_acknowledgement_counts_when_it_comes() -> None:
    slow = Op(1, "w1", "put", "e", "k", 19 * SECOND, 22 * SECOND, "ok", "v", revision=5)
    assert served([slow], WINDOW).writes_acknowledged == 0
    assert served([slow], Window(21 * SECOND, 23 * SECOND)).writes_acknowledged == 1


def test_requests_and_attempts_are_counted_apart() -> None:
    made = Story()
    for attempts_failed in (0, 1, 2, 0):
        made.http(attempts_failed=attempts_failed)
    made.put(outcome="fail", applied=False)
    found = served(made.ops, Window(0, made.now_ns))
    assert (found.http_requests, found.http_attempts_failed, found.http_requests_failed) == (4, 3, 1)
    assert (found.operations_failed, found.operations_unknown) == (1, 0)


def test_each_second_says_what_ended_in_it() -> None:
    made = Story()
    begin = made.now_ns
    for _ in range(50):
        made.put()
    made.put(outcome="fail", applied=False)
    made.now_ns = begin + 2 * SECOND
    made.http(attempts_failed=2)
    made.http()
    first, second, third = per_second(made.ops, Window(begin, made.now_ns))
    assert (first.writes_acknowledged, first.operations_not_ok, first.availability) == (50, 1, 50 / 51)
    assert (second.writes_acknowledged, second.availability) == (0, None)
    assert (third.requests_ok, third.requests_failed, third.availability) == (1, 1, 0.5)
    (both, last) = per_second(made.ops, Window(begin, made.now_ns), step_s=2)
    assert (both.at_s, last.at_s, both.writes_acknowledged) == (0, 2, 50)


def test_a_second_in_which_everybody_waits_is_one_in_which_nobody_is_served() -> None:
    """Regression: in a total outage the availability chart stayed at 100 %, because pods answered and writes only
    waited."""
    waiting = Op(1, "w1", "put", "e", "k", 10 * SECOND + 1, 14 * SECOND, "ok", "v", revision=5)
    answered = [
        Op(2 + n, "s1", "http", "e", "k", (10 + n) * SECOND + 2, (10 + n) * SECOND + 3, "ok", "v") for n in range(4)
    ]
    seconds = per_second([waiting, *answered], Window(10 * SECOND, 14 * SECOND))
    assert [second.availability for second in seconds] == [1, 0, 0, 0, 1]
    # The request began before the window and ended after it.
    assert [second.availability for second in per_second([waiting], Window(12 * SECOND, 13 * SECOND))] == [0, 0]


def test_a_write_on_a_lease_that_has_run_out_is_no_failure_of_the_service() -> None:
    error = "NOT_FOUND: etcdserver: requested lease not found"
    at = 12 * SECOND
    ops = [Op(n, "l1", "put", "e", "k", at, at + 1, o, "v", error=error) for n, o in ((1, "fail"), (2, "info"))]  # type: ignore[arg-type]
    assert served(ops, WINDOW).operations_failed == served(ops, WINDOW).operations_unknown == 0


_SPANS = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=40)


@given(_SPANS, st.integers(0, 30), st.integers(0, 30))
def test_a_timeline_finds_what_looking_at_every_operation_finds(
    spans: list[tuple[int, int]], begin: int, length: int
) -> None:
    # More operations than fit into one block.
    ops = [
        Op(n, "w1", "put", "e1", f"k{n}", at * SECOND, (at + took) * SECOND, "ok", "v", revision=n)
        for n, (at, took) in enumerate(spans * 40)
    ]
    window = Window(begin * SECOND, (begin + length) * SECOND)
    found = Timeline(ops).touching(window)
    assert sorted(op.id for op in found) == [op.id for op in ops if window.touches(op)]
    assert [op.call_ns for op in found] == sorted(op.call_ns for op in found)


@given(_SPANS)
def test_an_operation_waits_in_every_second_between_its_call_and_its_answer(spans: list[tuple[int, int]]) -> None:
    ops = [
        Op(n, "w1", "put", "e1", f"k{n}", at * SECOND, (at + took) * SECOND, "ok", "v", revision=n)
        for n, (at, took) in enumerate(spans)
    ]
    for second in per_second(ops, WINDOW):
        at = 10 + second.at_s
        assert second.operations_waiting == sum(begin < at < begin + took for begin, took in spans)


@pytest.mark.quick
def test_a_request_that_timed_out_is_not_an_answer() -> None:
    ops = [Op(1, "p", kind, "e", "k", 11 * SECOND, 15 * SECOND, "info") for kind in ("put", "http")]
    found = served(ops, WINDOW)
    assert (found.writes_acknowledged, found.longest_write_gap_s, found.http_requests_failed) == (0, 10, 1)


@pytest.mark.quick
@pytest.mark.parametrize(("took_s", "stalled_s", "is_excused"), [(1, 0.5, True), (0.1, 0.1, False), (9, 0.5, False)])
def test_only_a_long_stall_excuses_a_failed_request(took_s: float, stalled_s: float, is_excused: bool) -> None:
    op = Op(1, "p", "put", "e", "k", 0, int(took_s * SECOND), "info")
    assert spoiled_by_stall(op, [Stalled(0, int(stalled_s * SECOND))]) == is_excused
