"""A pytest plugin that fails a test if any process logs a traceback or an internal error while the test runs.

``@pytest.mark.provokes("PATTERN", ...)`` declares the errors that a test causes on purpose. Each regular expression is
searched in the whole record, with its traceback.
"""

from __future__ import annotations

import re
from collections.abc import Generator
from pathlib import Path

import pytest

import controlplane
from chaos.tracebacks import LogReader, summary, unexpected_errors
from tools.harness.logs import collected_logs

_LOGS = pytest.StashKey[LogReader]()
_SHOWN = 3
_SOURCES = re.escape(str(Path(controlplane.__file__).parents[1])) + "/(controlplane|node|chaos|quarterdeck)/"
#: A library's record in the test's own process, without any frame of the product. Fake servers cause these when a
#: client leaves, and grpcio does when one event loop follows another. They come at random, even in a later test.
_OF_THE_TESTS_OWN_CODE = rf"(?s)\A\S+ (asyncio|aiohttp\.server|grpc\.\S+) (?!.*{_SOURCES})"


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    with collected_logs() as session.stash[_LOGS]:
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "setup" and report.passed:  # the test still runs, and its report has the errors of its fixtures
        return report
    provoked = [pattern for marker in item.iter_markers("provokes") for pattern in marker.args]
    if errors := unexpected_errors(item.session.stash[_LOGS].read(), [*provoked, _OF_THE_TESTS_OWN_CODE]):
        text = "\n\n".join([
            f"unexpected error in a log ({len(errors)} in all): {summary(errors[0])}",
            *errors[:_SHOWN],
            "Fix the cause. If the test causes this on purpose, declare it with @pytest.mark.provokes(PATTERN).",
        ])  # fmt: skip
        if report.failed:
            report.sections.append(("errors in logs", text))
        else:
            report.outcome, report.longrepr = "failed", text
    return report
