"""The moment at which a bystander counts as recovered."""

from __future__ import annotations

import pytest

from chaos.workload.bystanders import QuickStreak


@pytest.mark.parametrize(
    ("durations_s", "after_s", "began_s"),
    [
        ([0.1] * 5, 0, 0),
        ([0.1] * 5, 1, None),
        ([0.1, 0.1, 0.6, *[0.1] * 5], 0, 3),
        ([0.1, 0.1, None, *[0.1] * 4], 0, None),
    ],
)
def test_recovery_begins_with_five_quick_answers_in_a_row(durations_s, after_s, began_s):
    """One request starts each second. A request without a duration has failed, or is outstanding."""
    streak = QuickStreak(0.5)
    for at_s, duration_s in enumerate(durations_s):
        succeeded = streak.begin(at_s)
        if duration_s is not None:
            succeeded(at_s + duration_s)
    assert streak.began_s(after_s) == began_s
