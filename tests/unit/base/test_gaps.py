"""The gap between two slices of a backlog."""

from __future__ import annotations

from controlplane.base.event_loop.cooperative import LONG_S_MAX, SHORT_US
from controlplane.base.event_loop.gaps import GAP_ITERATIONS, Gap


def test_a_backlog_gets_one_of_several_quick_iterations() -> None:
    gap = Gap(0.01)
    assert not gap.lasts(0.0)
    gap.begin(0.0)
    assert [gap.lasts(0.001) for _ in range(GAP_ITERATIONS)] == [True] * (GAP_ITERATIONS - 1) + [False]


def test_a_backlog_gets_every_slow_iteration() -> None:
    gap = Gap(0.01)
    gap.begin(0.0)
    assert not gap.lasts(0.02)


def test_the_slice_of_another_backlog_does_not_end_a_gap() -> None:
    """Regression: on a busy machine every backlog ran in every iteration, and a write waited for twenty slices."""
    gap = Gap()
    gap.begin(0.0)
    assert gap.lasts(LONG_S_MAX + SHORT_US / 1e6)
