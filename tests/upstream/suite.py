"""Runs the suite with Ginkgo, shows its progress, and reads its results."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

from tests.upstream.machines import NODES
from tools.bench.go_programs import KUBERNETES

__all__ = ["JUNIT", "LOG", "SuiteProgress", "SuiteResult", "read_junit", "run_suite"]

LOG: Final = "e2e.log"
JUNIT: Final = "junit_01.xml"
_TEST: Final = "[It] "
_BETWEEN_TESTS: Final = b"\n" + b"-" * 30 + b"\n"
_END: Final = re.compile(r"^• (?:\[([A-Z]+)\] )?\[(\d+)\.\d+ seconds\]", re.MULTILINE)
#: The line of a test's name ends with a list of its labels.
_NAME: Final = re.compile(r"^(\[sig-.*?)(?: \[sig-[^]]*\])?$", re.MULTILINE)
#: After an interruption, Ginkgo has this time to end its tests and to write its report.
_STOP_S: Final = 60.0


@dataclass(slots=True)
class SuiteResult:
    """The tests that have run. ``failed`` and ``skipped`` map their names to the suite's messages."""

    passed: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)


def read_junit(path: Path) -> SuiteResult:
    """Read the suite's report. A failed set-up of the suite counts as a failed test."""
    result = SuiteResult()
    for case in ET.parse(path).iter("testcase"):
        name, status = case.get("name", ""), case.get("status")
        if (skipped := case.find("skipped")) is not None:
            if reason := skipped.get("message", "").partition(" - ")[2]:  # otherwise the test was not selected
                result.skipped[name.removeprefix(_TEST)] = reason
        elif status != "passed":
            result.failed[name.removeprefix(_TEST)] = case.findtext("failure") or case.findtext("error") or str(status)
        elif name.startswith(_TEST):
            result.passed.append(name.removeprefix(_TEST))
    return result


async def run_suite(options: Sequence[str], kubeconfig: Path, reports: Path, say: Callable[[str], None]) -> int:
    """Run Ginkgo with these options, write :data:`LOG` and :data:`JUNIT` into ``reports``, and return the number of
    selected tests."""
    command = [
        KUBERNETES / "ginkgo", "-v", "--no-color", "--silence-skips", "--timeout=4h", *options,
        KUBERNETES / "e2e.test", "--", "--provider=skeleton", f"--kubeconfig={kubeconfig}", f"--report-dir={reports}",
        "--disable-log-dump", f"--num-nodes={len(NODES)}",
    ]  # fmt: skip
    # kubectl keeps caches and settings in the home folder.
    environment = {"PATH": os.environ["PATH"], "HOME": str(kubeconfig.parent)}
    progress = SuiteProgress(say)
    with (reports / LOG).open("wb") as log, (reports / LOG).open("rb") as written:
        process = await asyncio.create_subprocess_exec(
            *command, env=environment, stdout=log, stderr=log, process_group=0
        )
        try:
            while process.returncode is None:
                await asyncio.sleep(1)
                progress.feed(written.read())
        finally:
            if process.returncode is None:
                say("stopping the tests; another Ctrl-C ends them without a report")
                os.killpg(process.pid, signal.SIGINT)
                with suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), _STOP_S)
    return progress.selected


class SuiteProgress:
    """Reads Ginkgo's output, and prints a line for each test that has ended."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.selected = 0
        self._ended = 0
        self._rest = b""
        self._say = say

    def feed(self, output: bytes) -> None:
        *blocks, self._rest = (self._rest + output).split(_BETWEEN_TESTS)
        for block in (one.decode(errors="replace") for one in blocks):
            if total := re.search(r"^Will run (\d+) of", block, re.MULTILINE):
                self.selected = int(total[1])
            if (end := _END.search(block)) and (name := _NAME.search(block)):
                self._ended += 1
                outcome, test = end[1] or "passed", name[1].replace(_TEST, "")
                self._say(f"{self._ended:4}/{self.selected} {outcome} {end[2]:>4} s  {test}")
