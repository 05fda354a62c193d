"""The time limits of an agent's session follow the speed of the replicas."""

from __future__ import annotations

from node.link.patience import FACTOR_MAX, Patience


def test_quick_answers_and_one_silent_replica_keep_the_limits_short() -> None:
    patience = Patience()
    patience.answered(0.3, 1.0)
    for now_s in (2.0, 3.0, 4.0):
        patience.timed_out("r1", 3, now_s)
    assert patience.factor == 1


def test_a_slow_answer_extends_the_limits_until_answers_are_quick_again() -> None:
    patience = Patience()
    patience.answered(0.9, 100.0)
    patience.answered(0.01, 101.0)
    assert patience.factor > 2
    patience.answered(0.01, 120.0)
    assert patience.factor == 1


def test_the_limits_double_each_time_most_replicas_have_timed_out() -> None:
    patience, factors = Patience(), []
    for number in range(6):
        patience.timed_out(f"r{number % 3}", 3, float(number))
        factors.append(patience.factor)
    assert factors == [1, 2, 2, FACTOR_MAX, FACTOR_MAX, FACTOR_MAX]
