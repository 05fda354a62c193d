"""The format of log lines, and the loggers whose messages appear."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import warnings
from contextlib import closing

import pytest
import uvloop

from controlplane.base.processes.process import LEVELS, setup_logging


def test_a_line_has_time_in_utc_level_part_and_message(capsys: pytest.CaptureFixture[str]) -> None:
    setup_logging()
    record = logging.LogRecord("quarterdeck.raft", logging.WARNING, "f.py", 1, "event=%s", ("lost",), None)
    record.created, record.msecs = 1_700_000_000.25, 250.0
    logging.getLogger("quarterdeck.raft").handle(record)
    assert capsys.readouterr() == ("", "2023-11-14T22:13:20.250Z W quarterdeck.raft event=lost\n")


def test_an_exception_follows_its_line(capsys: pytest.CaptureFixture[str]) -> None:
    setup_logging()
    try:
        raise ValueError("broken")
    except ValueError as error:
        logging.getLogger("quarterdeck.app").error("event=failed", exc_info=error)
    lines = capsys.readouterr().err.splitlines()
    assert lines[0].endswith(" E quarterdeck.app event=failed")
    assert lines[-1] == "ValueError: broken"


def test_text_of_others_does_not_begin_a_line_that_looks_like_ours(capsys: pytest.CaptureFixture[str]) -> None:
    """Regression: an agent whose version contained a newline could write lines into the log of a replica."""
    setup_logging()
    forged = "v1\n2023-11-14T22:13:20.250Z E quarterdeck.raft lost everything\x1b[2J"
    logging.getLogger("quarterdeck.api").info("hello version=%s", forged)
    try:
        raise ValueError(forged)
    except ValueError as error:
        logging.getLogger("quarterdeck.api").error("event=failed", exc_info=error)
    text = capsys.readouterr().err
    assert "\x1b" not in text
    assert [line.split(" ", 3)[3] for line in text.splitlines() if re.match(r"\d{4}-", line)] == [
        r"hello version=v1\n2023-11-14T22:13:20.250Z E quarterdeck.raft lost everything\x1b[2J",
        "event=failed",
    ]


@pytest.mark.parametrize("level", LEVELS)
def test_the_level_is_of_our_own_loggers(level: str, capsys: pytest.CaptureFixture[str]) -> None:
    setup_logging(level)
    for name in LEVELS:
        logging.getLogger("quarterdeck.x").log(getattr(logging, name.upper()), "ours=%s", name)
        logging.getLogger("library").log(getattr(logging, name.upper()), "theirs=%s", name)
    text = capsys.readouterr().err
    assert re.findall(r"ours=(\w+)", text) == list(LEVELS[LEVELS.index(level) :])
    assert re.findall(r"theirs=(\w+)", text) == ["warning", "error"]


def test_a_second_set_up_does_not_double_the_lines(capsys: pytest.CaptureFixture[str]) -> None:
    setup_logging()
    setup_logging()
    logging.getLogger("quarterdeck.x").info("once")
    assert capsys.readouterr().err.count("once") == 1


def test_warnings_of_libraries_are_logged(capsys: pytest.CaptureFixture[str]) -> None:
    setup_logging()
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        # logging.captureWarnings has replaced warnings.showwarning, and catch_warnings does not undo that within the
        # block.
        warnings.warn("old habit", DeprecationWarning, stacklevel=1)
    assert "W py.warnings" in capsys.readouterr().err


async def _error_of_a_write_to_a_closed_connection() -> RuntimeError:
    with socket.create_server(("127.0.0.1", 0)) as server:
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *server.getsockname())
    transport.abort()
    await asyncio.sleep(0)
    with pytest.raises(RuntimeError) as caught:
        transport.write(b"late")
    return caught.value


def _log_of_a_tls_failure(error: Exception, capsys: pytest.CaptureFixture[str]) -> str:
    """Report an error as uvloop's TLS layer does. Its race with a reset is too rare to be provoked."""
    setup_logging()
    with closing(uvloop.new_event_loop()) as loop:
        loop.call_exception_handler({"message": "Fatal error on SSL protocol", "exception": error})
    return capsys.readouterr().err


def test_a_late_write_of_the_tls_layer_logs_no_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    """Regression: a replica logged one when a partition ended, which failed the experiment."""
    assert _log_of_a_tls_failure(uvloop.run(_error_of_a_write_to_a_closed_connection()), capsys) == ""


def test_another_error_on_a_tls_connection_is_logged(capsys: pytest.CaptureFixture[str]) -> None:
    assert "RuntimeError: a defect" in _log_of_a_tls_failure(RuntimeError("a defect"), capsys)
