"""A pytest plugin that fails a test if any process logs a traceback or an internal error while the test runs.

``@pytest.mark.provokes("PATTERN", ...)`` declares the errors that a test causes on purpose. Each regular expression is
searched in the whole record, with its traceback.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest

from chaos.tracebacks import LogReader, summary, unexpected_errors
from tools.harness.logs import collected_logs

_LOGS = pytest.StashKey[LogReader]()
_SHOWN = 3
#: grpcio logs these at random moments if a process runs one event loop after another, as only tests do. They have no
#: frame of our code, and may appear in a later test than the one whose loop has ended.
_GRPCIO_NOISE = (
    r"^\S+ asyncio Exception in callback PollerCompletionQueue\._handle_events",
    r"^\S+ grpc\._cython\.cygrpc Exception not handled .*\nTraceback .*\n.*_schedule_rpc_coro\n.*CancelledError$",
)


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
    if errors := unexpected_errors(item.session.stash[_LOGS].read(), [*provoked, *_GRPCIO_NOISE]):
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
