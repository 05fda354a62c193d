"""Runs the suite with Ginkgo, shows its progress, and reads its results."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

from aiohttp import web

from tools.bench.go_programs import KUBERNETES

__all__ = ["JUNIT", "LOG", "SuiteResult", "read_junit", "run_suite"]

LOG: Final = "e2e.log"
JUNIT: Final = "junit_01.xml"
_TEST: Final = "[It] "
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
    progress = _Progress(say)
    async with progress.listening() as url:
        command = [
            KUBERNETES / "ginkgo", "-v", "--no-color", "--silence-skips", "--timeout=12h", *options,
            KUBERNETES / "e2e.test", "--", "--provider=skeleton", f"--kubeconfig={kubeconfig}",
            f"--report-dir={reports}", f"--progress-report-url={url}", "--disable-log-dump",
        ]  # fmt: skip
        # kubectl keeps caches and settings in the home folder.
        environment = {"PATH": os.environ["PATH"], "HOME": str(kubeconfig.parent), "GOGC": "300"}
        with (reports / LOG).open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *command, env=environment, stdout=log, stderr=log, process_group=0
            )
        try:
            await process.wait()
        finally:
            if process.returncode is None:
                say("stopping the tests; another Ctrl-C ends them without a report")
                os.killpg(process.pid, signal.SIGINT)
                with suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), _STOP_S)
    return progress.selected


class _Progress:
    """Prints the message that each process of the suite sends after a test."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.selected = 0
        self._ended = 0
        self._say = say

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        runner = web.ServerRunner(web.Server(self._receive))
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}/"
        finally:
            await runner.cleanup()

    async def _receive(self, request: web.BaseRequest) -> web.Response:
        update = await request.json()
        self.selected = max(self.selected, update["total"])
        if update["msg"].startswith(("PASSED", "FAILED")):
            self._ended += 1
            self._say(f"{self._ended:4}/{self.selected} {update['msg']}")
        return web.Response()
