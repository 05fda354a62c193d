"""Damage that appears late is blamed on the trial that caused it."""

from __future__ import annotations

from itertools import product

import pytest

from chaos.app.suspects import Attribution, attribute_damage
from chaos.causes import AppTrial, TrialCause
from chaos.judge.findings import Verdict

LOST = TrialCause("container-data", "a/deployment/db", "", "")


def kill(name: str, damage: str = "") -> AppTrial:
    causes = {"": (), "data": (LOST,), "requests": (TrialCause("unknown", "", "", ""),)}
    verdict = Verdict.FAIL if damage else Verdict.PASS
    return AppTrial("kill", name, verdict, 0, 1, 0, 1, causes[damage], failed_check=damage == "data")


async def outcome(first: list[AppTrial], alone: dict[str, str | None]) -> tuple[list[AppTrial], list[str], list[str]]:
    """Return the trials that count, the subjects that were repeated, and the notes. None: no repetition is possible."""
    trials, found = list(first), Attribution()

    async def repeat(index: int, until: int) -> tuple[int, AppTrial] | None:
        if (damage := alone.get(trials[index].subject, "")) is None:
            return None
        found.set_aside.append(len(trials))
        trials.append(kill(trials[index].subject, damage))
        return len(trials) - 1, trials[-1]

    await attribute_damage(first, repeat, found)
    counted = [one for index, one in enumerate(trials) if index not in found.set_aside]
    return counted, [one.subject for one in trials[len(first) :]], found.notes


@pytest.mark.parametrize("damage", ["data", "requests"])
async def test_the_earlier_trial_fails_in_place_of_the_one_in_which_its_damage_appeared(damage: str) -> None:
    counted, repeated, (note,) = await outcome([kill("main"), kill("web"), kill("copy", damage)], {"main": damage})
    assert counted == [kill("web"), kill("copy"), kill("main", damage)]
    assert repeated == ["copy", "web", "main"]
    assert "but kill:main did" in note


async def test_a_trial_that_fails_alone_too_keeps_its_verdict_and_its_cause_is_not_doubted_again() -> None:
    first = [kill("web"), kill("db", "data"), kill("api"), kill("db2", "data")]
    assert await outcome(first, {"db": "data"}) == (first, ["db"], [])


async def test_failed_requests_in_the_earlier_trial_do_not_hide_its_late_loss_of_data() -> None:
    counted, _, _ = await outcome([kill("main", "requests"), kill("copy", "data")], {"main": "data"})
    assert counted == [kill("copy"), kill("main", "data")]


async def test_a_first_trial_is_not_repeated() -> None:
    first = [kill("db", "data"), kill("web")]
    assert await outcome(first, {}) == (first, [], [])


@pytest.mark.parametrize(("alone", "said"), [({}, "It may be rare"), ({"db": None}, "run --only kill:web --settle")])
async def test_damage_that_no_repetition_explains_still_fails_its_trial(
    alone: dict[str, str | None], said: str
) -> None:
    first = [kill("web"), kill("db", "data")]
    counted, _, (note,) = await outcome(first, alone)
    assert counted == first
    assert said in note


async def test_each_trial_counts_once_and_is_cleared_only_by_a_harmless_repetition() -> None:
    kinds = ("", "data", "requests")
    for damages, alone in product(product(kinds, repeat=4), product((*kinds, None), repeat=4)):
        first = [kill(name, damage) for name, damage in zip("abcd", damages, strict=True)]
        counted, _, _ = await outcome(first, dict(zip("abcd", alone, strict=True)))
        assert sorted(one.subject for one in counted) == list("abcd")
        assert any(one.verdict is Verdict.FAIL for one in counted) == any(damages)
        assert any(one.failed_check for one in counted) or "data" not in damages
        cleared = [one.subject for one in first if one.causes and kill(one.subject) in counted]
        assert all(alone["abcd".index(name)] == "" for name in cleared)
