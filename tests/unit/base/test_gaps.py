"""The gap between two slices of a backlog."""

from __future__ import annotations

from controlplane.base.gaps import GAP_ITERATIONS, Gap


def test_a_backlog_gets_one_of_several_quick_iterations() -> None:
    gap = Gap(0.01)
    assert not gap.lasts(0.0)
    gap.begin(0.0)
    assert [gap.lasts(0.001) for _ in range(GAP_ITERATIONS)] == [True] * (GAP_ITERATIONS - 1) + [False]


def test_a_backlog_gets_every_slow_iteration() -> None:
    gap = Gap(0.01)
    gap.begin(0.0)
    assert not gap.lasts(0.02)
