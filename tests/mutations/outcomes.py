"""A pytest plugin that writes the outcome of each test to a file, and tells real failures from broken test runs."""

from __future__ import annotations

import json
import os
from collections.abc import Generator
from pathlib import Path

import pytest

#: The environment variable with the path of the file. Each line is a JSON list: test ID, outcome, and message.
VARIABLE = "QD_MUTATION_OUTCOMES"
PASSED, FAILED, INVALID = "passed", "failed", "invalid"


def judge(error: BaseException, phase: str) -> str:
    """Return FAILED if a test has noticed wrong behaviour, and INVALID if it could not run or did not end."""
    is_timeout = isinstance(error, pytest.fail.Exception) and "pytest-timeout" in str(error)
    return INVALID if phase != "call" or is_timeout or _is_mistake(error) else FAILED


def _is_mistake(error: BaseException | None) -> bool:
    """Whether the error or its cause shows a mistake in the mutation's text."""
    if error is None:
        return False
    return isinstance(error, ImportError | NameError | SyntaxError) or _is_mistake(error.__cause__)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and call.excinfo is not None:
        _write(item.nodeid, judge(call.excinfo.value, call.when), call.excinfo.exconly())
    elif report.passed and call.when == "call":
        _write(item.nodeid, PASSED, "")
    return report


def _write(*line: str) -> None:
    with Path(os.environ[VARIABLE]).open("a") as file:
        file.write(json.dumps(line) + "\n")
