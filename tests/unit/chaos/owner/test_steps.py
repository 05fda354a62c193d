"""The histories that seeds draw."""

from __future__ import annotations

from itertools import pairwise, product

from chaos.experiment.generated import DrawnStep
from chaos.owner.steps import MISHAPS, RESTORES, SET_UP, Breakage, draw_breakages, draw_history, draw_restores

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


def test_some_histories_end_with_settings_and_restores() -> None:
    assert {steps[-1].action == RESTORES for steps in HISTORIES} == {True, False}
    assert not any(step.action == RESTORES for steps in HISTORIES for step in steps[:-1])


def test_every_restore_follows_every_change_and_every_restore() -> None:
    histories = [draw_restores(seed, with_recoveries=True) for seed in range(2000)]
    drawn = {(verb(first), verb(second)) for steps in histories for first, second in pairwise(steps)}
    restores = ("snapshot restore", "backup restore", "server --restore")
    changes = ("backup enable", "backup disable", "address api", "certs rotate", "token revoke", "rebalance --auto")
    assert drawn >= {*product((*changes, *restores), restores), ("snapshot restore", "UNDO")}


def test_a_cluster_of_several_machines_gets_no_recovery() -> None:
    lines = {step.action for seed in range(200) for step in draw_restores(seed, with_recoveries=False)}
    assert not any(line.startswith("server") for line in lines)


def test_breakages_destroy_the_data_of_one_two_and_all_replicas_but_never_all_archives() -> None:
    for is_local in (True, False):
        steps = [step for seed in range(200) for step in draw_breakages(seed, is_local=is_local)]
        drawn = {(step.action, step.arguments["of"].count(",") + 1) for step in steps}
        assert drawn >= set(product((Breakage.ERASE, Breakage.DAMAGE, Breakage.KILL, Breakage.STOP), (1, 2, 3)))
        assert (Breakage.REINSTALL, 3) not in drawn
        assert is_local or drawn >= {(Breakage.REINSTALL, 1), (Breakage.REINSTALL, 2), (Breakage.FILL, 3)}
