"""`make transcripts` runs every etcdctl command, and its output contains nothing that is specific to one machine."""

from __future__ import annotations

import re

from tests.clients.transcripts import PLAIN, SECTIONS, Names
from tests.integration.etcdctl_support import COVERED


def test_ports_and_ids_are_shown_by_name_and_a_word_keeps_its_name() -> None:
    names = Names(24_000)
    names.call("1ca9e4de05ea418f", "ID-r1")
    assert names.real("etcdctl --endpoints=https://127.0.0.1:7410") == "etcdctl --endpoints=https://127.0.0.1:24010"
    assert names.shown("1ca9e4de05ea418f at 127.0.0.1:24012") == "ID-r1 at 127.0.0.1:7412"
    lease = "lease 694d9f0a1b2c3d4e granted"
    assert names.shown(lease) == names.shown(lease) == "lease ID-2 granted"
    assert names.shown("lease 694d9f0a1b2c3d4f granted") == "lease ID-3 granted"


def test_the_columns_of_a_table_stay_where_they_are() -> None:
    names = Names(24_000)
    names.call("1ca9e4de05ea418f", "ID-r1")
    row = "| https://127.0.0.1:24010 | 1ca9e4de05ea418f |  3.5.17 |"
    assert names.shown(row) == "| https://127.0.0.1:7410  | ID-r1            |  3.5.17 |"


def test_times_logs_and_progress_under_way_are_left_out() -> None:
    names = Names(7_400)
    assert names.shown("is healthy: took = 4.906713ms") == "is healthy: took = …"
    assert names.shown('{"level":"warn","ts":1}\nError: no\n') == "Error: no"
    bar = " 0 / 60    0.00%\n 59 / 60   98.33% 00m01s\n 60 / 60  100.00% 1m0s\nPASS\n"
    assert names.shown(bar) == " 60 / 60  100.00% 1m0s\nPASS"


def test_every_command_of_etcdctl_is_run() -> None:
    steps = [step if isinstance(step, str) else step[0] for section in (*SECTIONS, PLAIN) for step in section.steps]
    run = re.sub(r" (-\S+|\$\w+)", "", " ".join(steps))
    missing = [command for command in COVERED if command.partition(" ")[0] != "completion" and command not in run]
    assert missing == []
    assert "etcdctl completion" in run
