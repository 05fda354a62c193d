"""The message about an operator that has failed shows its error, and names the whole log."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from controlplane.testing.operators.output import explain_output

FLAGS = "".join(f"  -flag{n} string\n    \tone of 'info', 'error' or 'panic'\n" for n in range(30))
STACK = "main.main\n\t/src/errors/main.go:12\n" * 20
CHATTER = "12:00 INFO retrying on error\n" * 20


@pytest.mark.parametrize(
    ("before", "error", "after"),
    [
        ("", "flag provided but not defined: -x", f"Usage of ./manager:\n{FLAGS}"),
        (CHATTER, "Error: open tls.crt: no such file", f"Usage:\n  operator manager [flags]\n\nFlags:\n{FLAGS}"),
        (CHATTER, "12:01\tERROR\tsetup\tunable to start manager", STACK + CHATTER),
        ("Traceback (most recent call last):\n" + '  File "a.py", line 1\n    raise error\n' * 9, "KeyError: 'A'", ""),
        ("", "no licence", f"Usage of ./manager:\n{FLAGS}"),
    ],
    ids=["flag", "cobra", "zap", "python", "no keyword"],
)
def test_the_error_is_shown_without_usage_and_stack(tmp_path, monkeypatch, before: str, error: str, after: str) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    log = f"{before}{error}\n{after}"
    _, _, *shown, kept = explain_output(log).split("\n")
    assert shown == [error]
    assert Path(kept.removeprefix("The whole output is in ")).read_text() == log


def test_a_short_output_is_shown_whole_and_needs_no_file() -> None:
    assert explain_output("one\ntwo\n") == "\nThe operator's output is:\none\ntwo"
    assert explain_output("") == ""
