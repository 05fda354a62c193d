"""A pytest plugin that runs as many long tests as fit into a time, in an order that a commit chooses.

``--slice COMMIT`` leaves out the tests that need a program which this machine lacks. When ``--slice-seconds`` have
passed, the running test is interrupted as by Ctrl-C. It then has no verdict, and the summary says so.

The interruption can hit a program while it starts or removes a cluster, whose replicas have their own sessions and no
parent. So the slice finally ends every process that has inherited its mark in the environment.
"""

from __future__ import annotations

import hashlib
import os
import signal
import threading
import uuid
from collections.abc import Generator
from contextlib import suppress

import psutil
import pytest

from tests.conftest import find_program

#: The time in which the programs of an interrupted test can clean up, before the test itself is interrupted.
_GRACE_S = 30
_MARK = "TEST_SLICE_ID"


def rank(commit: str, name: str) -> bytes:
    """Return a sort key that shuffles names differently for each commit."""
    return hashlib.sha256(f"{commit} {name}".encode()).digest()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slice", metavar="COMMIT", help="run the tests in the order that this commit chooses")
    parser.addoption("--slice-seconds", type=float, default=300, help="end the slice after this time")


def pytest_configure(config: pytest.Config) -> None:
    if commit := config.getoption("--slice"):
        config.pluginmanager.register(_Slice(commit, config.getoption("--slice-seconds")))


class _Slice:
    def __init__(self, commit: str, seconds: float) -> None:
        self._commit, self._seconds = commit, seconds
        self._is_over = threading.Event()
        self._has_ended = threading.Event()
        self._tears_down = False
        self._interrupted = ""
        self._mark = os.environ[_MARK] = uuid.uuid4().hex

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # the order of other plugins must not be the last one
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
        yield
        lacking = [item for item in items if not all(find_program(need.args[0]) for need in item.iter_markers("needs"))]
        config.hook.pytest_deselected(items=lacking)
        # The tests of a file stay together, because they may share a cluster.
        items[:] = sorted(
            (item for item in items if item not in lacking),
            key=lambda item: (rank(self._commit, item.nodeid.partition("::")[0]), rank(self._commit, item.nodeid)),
        )

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or session.config.option.collectonly:
            return None
        timer = threading.Thread(target=self._end_in_time, args=[session], daemon=True)
        timer.start()
        try:
            for item, next_item in zip(session.items, [*session.items[1:], None], strict=False):
                self._tears_down = False
                if self._is_over.is_set():
                    break
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
        finally:
            self._has_ended.set()
            timer.join()
        return True

    def _end_in_time(self, session: pytest.Session) -> None:
        if self._has_ended.wait(self._seconds):
            return
        session.shouldstop = "the slice's time is over"  # the running test then tears down all fixtures
        self._is_over.set()
        if self._tears_down:
            return
        for child in psutil.Process().children():
            with suppress(psutil.NoSuchProcess):
                child.send_signal(signal.SIGINT)
        if not (self._has_ended.wait(_GRACE_S) or self._tears_down) and callable(signal.getsignal(signal.SIGALRM)):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)  # pytest-timeout ends the test

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self) -> None:
        self._tears_down = True  # a cleanup is never interrupted

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # it sees the verdict of all other plugins
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        was_interrupted = self._interrupted if report.when == "teardown" else self._is_over.is_set()
        if report.failed and was_interrupted:
            self._interrupted = item.nodeid
            report.outcome, report.longrepr = "interrupted", None
        return report

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        return ("", "i", "INTERRUPTED") if report.outcome == "interrupted" else None

    @pytest.hookimpl(trylast=True)  # after the last fixtures
    def pytest_sessionfinish(self) -> None:
        if not self._is_over.is_set():
            return
        for signum in (signal.SIGTERM, signal.SIGKILL):  # after SIGTERM, agents end their pods, which have no mark
            left = []
            for process in psutil.process_iter():
                with suppress(psutil.Error):
                    if process.pid != os.getpid() and process.environ().get(_MARK) == self._mark:
                        process.send_signal(signum)
                        left.append(process)
            psutil.wait_procs(left, _GRACE_S / 2)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._interrupted:
            terminalreporter.write_line(f"REMARK: the slice's time ended in {self._interrupted}, which has no verdict")
