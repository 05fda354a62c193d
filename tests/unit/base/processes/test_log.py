"""The format of log lines, and the loggers whose messages appear."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import ssl
import struct
import warnings
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
import uvloop

from controlplane.base.processes.process import LEVELS, setup_logging
from controlplane.base.security.identity import member
from controlplane.local.pki import Pki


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


async def _answer_a_peer_that_has_reset(folder: Path, answer: Callable[[asyncio.Transport], None]) -> None:
    loop = asyncio.get_running_loop()
    files = Pki.create(folder).ensure(member("r1"), ["localhost"])
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(files.cert, files.key)
    lost = loop.create_future()

    class Server(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, data):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()  # sends a reset
            answer(self.transport)

        def connection_lost(self, exc):
            lost.set_result(None)

    async with await loop.create_server(Server, "127.0.0.1", 0, ssl=context) as server:
        plain = socket.create_connection(server.sockets[0].getsockname())
        wrap = ssl.create_default_context(cafile=files.ca).wrap_socket
        client = await asyncio.to_thread(wrap, plain, server_hostname="localhost")
        client.sendall(b"question")
        await lost


def test_a_write_to_a_connection_that_was_just_reset_logs_no_traceback(tmp_path, capsys) -> None:
    """Regression: a replica logged one when a partition ended, which failed the experiment."""
    setup_logging()
    uvloop.run(_answer_a_peer_that_has_reset(tmp_path, lambda link: [link.write(b"x" * 100_000) for _ in range(3)]))
    assert capsys.readouterr().err == ""


def test_another_error_on_a_tls_connection_is_logged(tmp_path, capsys) -> None:
    setup_logging()
    uvloop.run(_answer_a_peer_that_has_reset(tmp_path, Mock(side_effect=RuntimeError("a defect"))))
    assert "RuntimeError: a defect" in capsys.readouterr().err
