"""The histories that seeds draw."""

from __future__ import annotations

from itertools import pairwise, product

from chaos.experiment.generated import DrawnStep
from chaos.owner.steps import MISHAPS, SET_UP, draw_history

HISTORIES = [draw_history(seed) for seed in range(1500)]
OPERATIONS = ("upgrade", "certs rotate", "store move", "snapshot restore", "member remove", "delete node")


def verb(step: DrawnStep) -> str:
    return " ".join(step.action.split()[:2])


def test_a_seed_always_draws_the_same_history() -> None:
    assert draw_history(7) == HISTORIES[7] != HISTORIES[8]


def test_every_command_gets_every_slip() -> None:
    drawn = {(verb(step), step.arguments.get("slip")) for steps in HISTORIES for step in steps}
    commands = (*OPERATIONS, SET_UP, "join ADDRESS", "uninstall", "certs revoke", "token revoke", "snapshot save")
    assert drawn >= set(product(commands, (None, "repeat", "kill", "overlap")))


def test_every_operation_follows_every_operation_and_every_mishap() -> None:
    pairs = [pair for steps in HISTORIES for pair in pairwise(steps)]
    drawn = {(first.action if first.action in MISHAPS else verb(first), verb(second)) for first, second in pairs}
    assert drawn >= set(product((*OPERATIONS, *MISHAPS), OPERATIONS))


def test_a_history_harms_only_one_machine_and_types_nothing_on_it_while_it_is_off() -> None:
    for steps in HISTORIES:
        (victim,), is_off = {step.arguments["victim"] for step in steps}, False
        for step in steps:
            is_off |= step.action == "off"
            is_on_victim = step.arguments.get("on") == victim
            assert not (is_off and is_on_victim)
            assert is_on_victim or not step.action.startswith("uninstall")
