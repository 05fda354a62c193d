"""The commands that the owner finds in messages."""

from __future__ import annotations

import pytest

from chaos.owner.advice import DISARM, JOIN, LARGER_QUOTA, read_advice


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("the rotation is unfinished: on m1, run `qd --folder /a certs rotate`", [("m1", "certs rotate")]),
        ("Run `qd upgrade` on m3. Then run `qd upgrade`", [("m3", "upgrade"), ("m2", "upgrade")]),
        ("also run: qd member remove m2; qd certs rotate", [("", "member remove m2"), ("", "certs rotate")]),
        ("run: qd store move etcd://198.18.0.9:2379.", [("", "store move etcd://198.18.0.9:2379")]),
        ("run `qd token create --node` on a machine with a replica, and the printed command here", [("m2", JOIN)]),
        (f"run `qd token create` on m1, and `qd {JOIN}` on m4", [("m4", JOIN)]),
        ("Start it (`qd server`). If its disk is lost, run `qd member remove m2` and join again", [("m2", "server")]),
        ("Run `qd local kill r1 --signal CONT`", [("", "local kill r1 --signal CONT")]),
        (
            "remove it first: qd local down --destroy; or run `qd local up`",
            [("", "local up"), ("", "local down --destroy")],
        ),
        ("use a larger --quota-backend-bytes, and then run etcdctl alarm disarm", [("", LARGER_QUOTA), ("", DISARM)]),
        ("run `qd uninstall`; to join again, remove /a", [("m2", JOIN), ("m2", "uninstall"), ("m2", "rm /a")]),
    ],
)
def test_advice_has_its_machine_and_deletions_come_last(message: str, expected: list[tuple[str, str]]) -> None:
    assert [(one.on, one.line) for one in read_advice(message, "m2")] == expected


@pytest.mark.parametrize(
    "message",
    [
        "another `qd server` or `qd join` uses the folder; see `qd status`",
        "this machine has missed `qd certs rotate`",
        "to fix this: qd server --data-dir DIR",
        "use `qd certs revoke`, and see `qd store move --help`",
        "event=newcomer_refused reason='make one with `qd token create --node`'",
        "Only if you want a new and empty cluster: `qd local up --new-cluster`",
        "the pods keep running. To end them, run `qd server --stop-pods` and stop it",
        "to go back: qd snapshot restore /a/before",
        "run `qd chaos heal`, or `systemctl start quarterdeck`",
    ],
)
def test_mentions_incomplete_commands_and_other_programs_are_not_followed(message: str) -> None:
    assert read_advice(message, "m2") == []


@pytest.mark.parametrize(
    ("lost", "expected"), [((), []), (("disk",), ["member remove m2"]), (("majority",), ["recover --data-dir DIR"])]
)
def test_advice_for_a_loss_is_followed_only_after_that_loss(lost: tuple[str, ...], expected: list[str]) -> None:
    message = "If its disk is lost, run `qd member remove m2`. If a majority is lost, run `qd recover --data-dir DIR`"
    assert [one.line for one in read_advice(message, "m2", lost)] == expected
