"""A benchmark run of an hour keeps its finished measurements when a later case fails."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from chaos.flood.h2client import CallFailedError
from tools.bench import __main__ as bench
from tools.bench.budget import GOAL_NAMES, expected


class Quiet:
    """A benchmark context with only the methods that running the cases needs."""

    running = None

    async def begin(self, name: str) -> float:
        return 0 if name == "hangs" else 600


async def test_a_case_that_fails_costs_no_other_case_and_all_is_saved_after_each(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    measured: list[str] = []
    failures: dict[str, str] = {}
    saved: list[tuple[list[str], dict[str, str]]] = []

    async def works(_: object) -> None:
        measured.append("reads")

    async def fails(_: object) -> None:
        raise CallFailedError("reset 3")

    monkeypatch.setattr(bench, "CASES", {"sizes": fails, "reads": works})
    context: Any = cast(Any, Quiet())
    await bench._run(["sizes", "reads"], context, failures, lambda: saved.append((list(measured), dict(failures))))
    failed = {"sizes": "CallFailedError: reset 3"}
    assert saved == [([], failed), (["reads"], failed)]


async def test_a_case_ends_at_its_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    failures: dict[str, str] = {}
    monkeypatch.setattr(bench, "CASES", {"hangs": lambda _: asyncio.Event().wait()})
    await bench._run(["hangs"], cast(Any, Quiet()), failures, lambda: None)
    assert failures == {"hangs": "its time limit of 0 s was over"}


def test_the_goals_fit_into_their_time() -> None:
    assert sum(sum(expected(name, bench._GOALS)) for name in GOAL_NAMES) < 60 * bench._GOALS_MINUTES
