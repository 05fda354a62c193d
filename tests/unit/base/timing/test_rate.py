"""A token bucket: its burst size and its rate over time."""

from __future__ import annotations

import pytest

from controlplane.base.timing.rate import TokenBucket


def test_a_burst_is_let_through_and_then_so_many_a_second() -> None:
    bucket = TokenBucket(3, 2.0)
    assert [bucket.take(100.0) for _ in range(4)] == [True, True, True, False]
    assert [bucket.take(100.5), bucket.take(100.5)] == [True, False]


def test_a_long_rest_saves_up_no_more_than_a_burst() -> None:
    bucket = TokenBucket(2, 10.0)
    bucket.take(0.0)
    assert [bucket.take(1_000.0) for _ in range(3)] == [True, True, False]


def test_who_spends_more_than_there_is_waits_for_it_and_so_does_the_next() -> None:
    bucket = TokenBucket(50, 1_000)
    assert bucket.spend(50, 7.0) == 0.0
    assert bucket.spend(100, 7.0) == pytest.approx(0.1)
    assert bucket.spend(100, 7.05) == pytest.approx(0.15)
