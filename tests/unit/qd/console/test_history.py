"""The console's curves for writes, revisions and pauses."""

from __future__ import annotations

from controlplane.qd.console.history import WINDOW_S, ConsoleHistory


def writing(*times: float) -> ConsoleHistory:
    """A history with acknowledged writes at these times. Each took 10 ms."""
    history = ConsoleHistory()
    history.begin(times[0] - 0.5)
    for at_s in times:
        history.acknowledged(at_s, 0.01)
    return history


def test_the_longest_pause_is_between_two_writes_not_before_the_first() -> None:
    assert writing(1000.0).longest(1000.1) is None
    assert writing(1000.0, 1000.1, 1000.6, 1000.7).longest(1000.8) == (0.5, 1000.6)


def test_a_pause_that_is_not_over_counts_as_soon_as_nothing_is_served() -> None:
    history = writing(1000.0, 1000.25)
    assert (history.serves(1000.5), history.waiting_s(1000.5), history.longest(1000.5)) == (True, None, (0.25, 1000.25))
    assert (history.serves(1002.25), history.waiting_s(1002.25), history.longest(1002.25)) == (
        False,
        2.0,
        (2.0, None),
    )


def test_a_cluster_that_never_answers_does_not_serve_and_before_the_first_answer_nothing_is_said() -> None:
    history = ConsoleHistory()
    assert history.serves(1000.0) is None
    history.begin(1000.0)
    assert history.serves(1000.5) is None
    assert history.serves(1001.0) is False


def test_the_time_in_which_nobody_looked_is_no_pause() -> None:
    history = writing(1000.0, 1000.1)
    history.end()
    assert history.serves(1050.0) is None
    history.begin(1050.0)
    history.acknowledged(1050.1, 0.01)
    history.acknowledged(1050.2, 0.01)
    longest = history.longest(1050.3)
    assert longest is not None
    assert longest[0] < 0.2
    assert history.curves(1051.0)["pause_s"][-10:-2] == [None] * 8


def test_a_pause_of_the_console_itself_is_no_pause_of_the_cluster() -> None:
    """Such a pause happens when a laptop is closed, which stops its monotonic clock, or when the process is stopped."""
    for stopped_s, slept_s in ((60.0, 60.0), (0.1, 60.0)):
        history = writing(1000.0, 1000.1, 1000.2)
        assert history.look(1000.2, 5000.0)
        now_s = 1000.2 + stopped_s
        assert not history.look(now_s, 5000.0 + slept_s)
        history.acknowledged(now_s, stopped_s)
        assert history.serves(now_s)
        longest = history.longest(now_s)
        assert longest is not None
        assert longest[0] < 0.2
        assert [what for _, what in history.marks(now_s)] == ["this console was suspended for 60 s"]


def test_a_pause_grows_over_the_seconds_it_lasts() -> None:
    history = writing(1000.0, 1000.5)
    assert history.curves(1003.0)["pause_s"][-3:] == [0.5, 1.5, 2.5]
    history.acknowledged(1003.25, 2.7)
    curves = history.curves(1004.0)
    assert curves["pause_s"][-4:] == [0.5, 1.5, 2.5, 2.75]
    assert curves["slowest_ms"][-4:] == [10.0, None, None, 2700.0]


def test_writes_of_everybody_are_counted_by_revisions_over_the_time_between_looks() -> None:
    history = ConsoleHistory()
    for at_s, revision in ((1000.2, 100), (1000.7, 105), (1001.2, 110), (1001.9, 129), (1002.9, 20)):
        history.reached(at_s, revision)
    rates = history.curves(1003.0)["writes"]
    assert rates[-3:] == [None, 20.0, None]  # the last value follows a restore that has lowered the revision
    history.reached(1003.9, 1_000_000_020)
    assert history.curves(1004.0)["writes"][-1] is None


def test_what_is_older_than_the_window_is_forgotten() -> None:
    history = writing(*(1000.0 + n / 2 for n in range(8 * WINDOW_S)))
    history.mark(1000.0, "r1 died")
    history.mark(1000.0 + 4 * WINDOW_S, "r2 leads")
    assert len(history._writes) <= 2 * (WINDOW_S + 1) + 1
    curves = history.curves(1000.0 + 4 * WINDOW_S)
    assert {name: len(values) for name, values in curves.items()} == dict.fromkeys(curves, WINDOW_S)
    assert history.marks(1000.0 + 4 * WINDOW_S) == [(1000.0 + 4 * WINDOW_S, "r2 leads")]
