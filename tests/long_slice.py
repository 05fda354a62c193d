"""A pytest plugin that runs a few long tests, which a commit chooses among those with a recorded duration.

A test starts only if four times its duration is left of ``--slice-seconds``. So a test that still runs at the end of
that time hangs: it is interrupted as by Ctrl-C, and fails. A slice without a test fails, too.

The interruption can hit a program while it starts or removes a cluster, whose replicas have their own sessions and no
parent. So the slice finally ends every process that has inherited its mark in the environment.
"""

from __future__ import annotations

import hashlib
import math
import os
import signal
import threading
import time
import uuid
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.conftest import find_program
from tests.durations import Record, file_of, read

#: The time in which the programs of an interrupted test can clean up, before the test itself is interrupted.
_GRACE_S = 30
_MARK = "TEST_SLICE_ID"
#: A test may take this many times its recorded duration.
_SLACK = 4
#: These programs fill caches, so a test's recorded duration says nothing about a fresh clone.
_DOWNLOADERS = {"apt-get", "debootstrap", "go", "micromamba", "npm"}


def rank(commit: str, name: str) -> bytes:
    """Return a sort key that shuffles names differently for each commit."""
    return hashlib.sha256(f"{commit} {name}".encode()).digest()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slice", metavar="COMMIT", help="run the tests that this commit chooses")
    parser.addoption("--slice-seconds", type=float, default=300, help="fail the test that runs after this time")
    parser.addoption("--slice-reserve", type=float, default=60, help="start no test with fewer seconds left")


def pytest_configure(config: pytest.Config) -> None:
    if commit := config.getoption("--slice"):
        config.pluginmanager.register(_Slice(commit, config))


def _expected_s(item: pytest.Function, record: Record) -> float:
    """Return how long a test takes when it runs alone, or infinity if that is unknown or the test cannot run here."""
    programs = {need.args[0] for need in item.iter_markers("needs")}
    fixtures = (one for stack in item._fixtureinfo.name2fixturedefs.values() for one in stack)
    scopes = {one.scope for one in fixtures if not one.func.__module__.startswith(("_pytest.", "pytest_", "xdist."))}
    is_known = item.nodeid in record and not programs & _DOWNLOADERS and not scopes & {"package", "session"}
    if not is_known or not all(map(find_program, programs)):
        return math.inf
    # The set-up of a shared fixture is part of the duration of whichever test came first.
    of_file = (one.seconds for name, one in record.items() if name.startswith(f"{file_of(item.nodeid)}::"))
    return record[item.nodeid].seconds + (max(of_file) if scopes - {"function"} else 0)


class _Slice:
    def __init__(self, commit: str, config: pytest.Config) -> None:
        self._commit, self._seconds = commit, config.getoption("--slice-seconds")
        self._reserve_s = config.getoption("--slice-reserve")
        self._record = read(config.rootpath)
        self._files = {config.rootpath / file_of(name) for name in self._record if name != file_of(name)}
        self._unrecorded_files: set[Path] = set()
        self._has_tests = False
        self._is_over = threading.Event()
        self._has_ended = threading.Event()
        self._tears_down = False
        self._mark = os.environ[_MARK] = uuid.uuid4().hex

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if not collection_path.match("test_*.py") or collection_path in self._files:
            return None
        if "mark.long" in collection_path.read_text():
            self._unrecorded_files.add(collection_path)
        return True

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # the order of other plugins must not be the last one
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
        yield
        # The tests of a file stay together, because they may share a cluster.
        items.sort(key=lambda item: (rank(self._commit, file_of(item.nodeid)), rank(self._commit, item.nodeid)))
        chosen, left_s = [], self._seconds
        for item in items:
            if (allowed_s := self._allowed_s(item)) <= left_s:
                chosen.append(item)
                left_s -= allowed_s
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:], self._has_tests = chosen, bool(chosen)

    def _allowed_s(self, item: pytest.Item) -> float:
        return max(_SLACK * _expected_s(item, self._record), self._reserve_s)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or session.config.option.collectonly:
            return None
        timer = threading.Thread(target=self._end_in_time, args=[session], daemon=True)
        end_s = time.monotonic() + self._seconds
        timer.start()
        try:
            for item, next_item in zip(session.items, [*session.items[1:], None], strict=False):
                self._tears_down = False
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
                if next_item and time.monotonic() + self._allowed_s(next_item) > end_s:
                    break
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
        if self._is_over.is_set() and report.when != "teardown":
            recorded_s = self._record[item.nodeid].seconds
            cause = f"E   the test hangs: it was interrupted after more than {_SLACK} times its usual {recorded_s:g} s"
            report.outcome, report.longrepr = "failed", f"{cause}\n\n{report.longreprtext}"
        return report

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
        if not self._has_tests:
            terminalreporter.write_line(f"E   no long test fits into {self._seconds:g} s, so the slice has no verdict")
        if count := len(self._unrecorded_files):
            advice = "run `make test-long durations`"
            terminalreporter.write_line(f"REMARK: {count} files of long tests have no recorded duration; {advice}")
