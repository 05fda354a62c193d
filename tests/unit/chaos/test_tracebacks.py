"""Tracebacks and internal errors are found in logs, once each."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.tracebacks import LogWatch, summary, unexpected_errors

INFO = "2026-01-01T00:00:00.000Z INFO event=started\n"
CANCELLED_HANDLER = "Exception in callback StreamReaderProtocol.connection_made.<locals>.callback(<Task cancell...>)"


def crash(error: str) -> str:
    return f'Traceback (most recent call last):\n  File "x.py", line 1, in f\n{error}\n'


def record(error: str) -> str:
    return f"2026-01-01T00:00:01.000Z ERROR event=failed\n{crash(error)}"


@pytest.mark.parametrize(
    ("log", "found"),
    [
        (INFO, []),
        (INFO + record("KeyError: 1") + INFO, ["2026-01-01T00:00:01.000Z ERROR event=failed … KeyError: 1"]),
        (record("CancelledError").replace("event=failed", CANCELLED_HANDLER), []),
        ("Fatal Python error: Segmentation fault\n", ["Fatal Python error: Segmentation fault"]),
        ("reason=Internal Error from Core\n", ["reason=Internal Error from Core"]),
        ("reason=Internal error occurred: failed calling webhook\n", []),
    ],
)
def test_only_records_of_bugs_are_errors(log: str, found: list[str]) -> None:
    assert [summary(error) for error in unexpected_errors(log)] == found


def test_a_declared_error_does_not_hide_the_crash_that_follows_it() -> None:
    assert unexpected_errors(record("OSError: full") + crash("KeyError: 1"), ["OSError"]) == [crash("KeyError: 1")[:-1]]


def test_a_declared_cause_covers_its_chain() -> None:
    chain = f"{record('OSError: full')}\nDuring handling of the above exception, another:\n\n{crash('KeyError: 1')}"
    assert unexpected_errors(chain, ["OSError"]) == []


def test_a_watch_reports_new_errors_once_also_in_new_and_truncated_logs(tmp_path: Path) -> None:
    def errors() -> list[tuple[str, str]]:
        return [(path.name, error.splitlines()[-1]) for path, error in watch.errors()]

    (tmp_path / "r1").write_text(record("Old: 0") + INFO)
    watch = LogWatch(tmp_path.iterdir)
    assert errors() == []
    with (tmp_path / "r1").open("a") as log:
        log.write(record("Added: 1"))
    (tmp_path / "r2").write_text(record("New: 2"))
    assert errors() == [("r1", "Added: 1"), ("r2", "New: 2")]
    assert errors() == []
    (tmp_path / "r1").write_text(record("Rotated: 3") + 20 * INFO)
    (tmp_path / "r2").unlink()
    assert errors() == [("r1", "Rotated: 3")]
