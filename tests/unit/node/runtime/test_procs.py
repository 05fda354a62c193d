"""Processes are recognized by their environment, also while they start another program."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator

import pytest

from node.runtime import procs

#: A shell that replaces itself with another such shell, again and again.
_RESTLESS = 'exec /bin/sh -c "$0" "$0"'
_MARK = f"restless-{os.getpid()}"


@pytest.fixture
def restless(monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    monkeypatch.setattr(procs, "_EXEC_CHECKS_MAX", 60_000)  # the machine may be busy
    with subprocess.Popen(["/bin/sh", "-c", _RESTLESS, _RESTLESS], env={procs.COMMAND_MARKER: _MARK}) as process:
        yield process
        process.kill()


def test_the_environment_of_a_process_is_known_while_it_starts_a_program(restless: subprocess.Popen[bytes]) -> None:
    for _ in range(50):
        time.sleep(0.0005)  # lets the process continue to another moment
        assert procs.environment_of(restless.pid).get(procs.COMMAND_MARKER) == _MARK


def test_a_marked_process_is_found_while_it_starts_a_program(
    restless: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a daemon could outlive the command that had just started it."""
    monkeypatch.setattr(procs.kernel, "pidfd_send_signal", lambda *_: None)  # keeps the process for the next search
    for _ in range(20):
        time.sleep(0.0005)
        assert procs.kill_marked(frozenset((_MARK,)), procs.COMMAND_MARKER, waits=False) == 1


def test_an_environment_may_be_empty() -> None:
    with subprocess.Popen(["/bin/cat"], env={}, stdin=subprocess.PIPE) as process:
        assert procs.environment_of(process.pid) == {}


def test_the_name_of_a_process_need_not_be_utf_8() -> None:
    """Regression: the kernel can cut a name within a character, and the next agent then failed to start."""
    script = r"printf '\303' >/proc/$$/comm; echo; read line"
    with subprocess.Popen(["/bin/sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert procs.identity_of(process.pid).pid == process.pid
