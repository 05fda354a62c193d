"""Run the conformance tests on a new local cluster, and update results.tsv.

The environment variable PATIENCE multiplies all time limits. KUBECTL names another kubectl.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shlex
import shutil
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Final

import pytest

from chaos.tracebacks import unexpected_errors
from controlplane.qd.local_cluster.containerd import missing
from tests.conformance.cluster import running_cluster
from tests.conformance.results import FAILED, NOT_RUN, PASSED, RUNTIMES, read_results, record_results
from tests.e2e.support import REPOSITORY
from tools.harness.logs import collected_logs

SLICE_SIZE: Final = 32


class Recorder:
    """A pytest plugin that prints the result of each behaviour, and writes the details of failures to a file."""

    def __init__(self, total: int, failures: Path) -> None:
        self.outcomes: dict[str, str] = {}
        self._total = total
        self._failures = failures

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        name = dict(report.user_properties).get("behaviour")
        if name is None or not (report.failed or (report.passed and report.when == "call")):
            return
        self.outcomes[name] = FAILED if report.failed else PASSED
        say(f"{len(self.outcomes):3}/{self._total} {self.outcomes[name]} {report.duration:4.0f} s  {name}")
        if report.failed:
            say(f"  replay: .venv/bin/python -m tests.conformance {shlex.quote(name)}")
            with self._failures.open("a") as file:
                file.write(f"=== {name}\n{report.longreprtext}\n\n")

    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str]:
        """Keep pytest from printing a letter for each test."""
        return report.outcome if report.when == "call" or report.failed else "", "", ""


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def matches(name: str, texts: Sequence[str]) -> bool:
    return any(text.lower() in name.lower() for text in texts)


def slice_of(names: Sequence[str], commit: str) -> list[str]:
    """Return the behaviours that a commit chooses."""
    return sorted(names, key=lambda name: hashlib.sha256(f"{commit} {name}".encode()).digest())[:SLICE_SIZE]


def run_behaviours(names: Sequence[str], jobs: int, recorder: Recorder, reports: Path) -> None:
    selection = reports / "selected.txt"
    selection.write_text("\n".join(names))
    os.environ["CONFORMANCE_BEHAVIOURS"] = str(selection)
    options = ["-qq", "--tb=short", "--no-summary", f"--numprocesses={min(jobs, len(names))}", "--maxschedchunk=1"]
    pytest.main([str(Path(__file__).parent), *options], plugins=[recorder])


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.conformance", description=__doc__)
    add = parser.add_argument
    add("texts", nargs="*", metavar="TEXT", help="run only the behaviours whose name contains one of these texts")
    add("--runtime", choices=RUNTIMES, default="cri", help="cri runs containers and needs root (default: cri)")
    add("--failed", action="store_true", help="run only the behaviours that have not passed with this runtime")
    add("--slice", metavar="COMMIT", help=f"run only the {SLICE_SIZE} behaviours that it chooses, and record nothing")
    add("--jobs", type=int, default=8, help="number of tests that run at a time (default: 8)")
    add("--replicas", type=int, default=1, help="number of replicas (default: 1)")
    add("--port-base", type=int, default=19_600, help="first port of the cluster (default: 19600)")
    add("--kubeconfig", type=Path, help="use this cluster, which must have the test images, and record nothing")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    runtime = arguments.runtime
    names = [
        name
        for name, results in read_results().items()
        if matches(name, arguments.texts or [""]) and not (arguments.failed and results[runtime] == PASSED)
    ]
    if arguments.slice:
        names = slice_of(names, arguments.slice)
    if not names:
        sys.exit("No behaviour is selected. tests/conformance/results.tsv lists their names and results.")
    reports = REPOSITORY / "reports" / "conformance" / runtime
    cluster: AbstractContextManager[Path]
    if arguments.kubeconfig:
        cluster = nullcontext(arguments.kubeconfig.resolve())
    elif runtime == "cri" and (why := missing()) is not None:
        sys.exit(f"Cannot run containers: {why}. Try --runtime process.")
    else:
        say("Building the test images and starting the cluster.")
        cluster = running_cluster(runtime, arguments.replicas, arguments.port_base, reports / "logs")
    if reports.exists():
        shutil.rmtree(reports)
    reports.mkdir(parents=True)
    recorder = Recorder(len(names), reports / "failures.txt")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    errors = []
    try:
        with collected_logs() as logs:
            with cluster as kubeconfig:
                os.environ["CONFORMANCE_KUBECONFIG"] = str(kubeconfig)
                run_behaviours(names, arguments.jobs, recorder, reports)
            errors = unexpected_errors(logs.read())
    except KeyboardInterrupt:
        say("Interrupted.")
    finally:
        if not (arguments.kubeconfig or arguments.slice):
            record_results(runtime, recorder.outcomes)
    counts = Counter(recorder.outcomes.get(name, NOT_RUN) for name in names)
    say(", ".join(f"{counts[outcome]} {outcome}" for outcome in (PASSED, FAILED, NOT_RUN)) + f". Details: {reports}")
    for error in errors:
        say(f"unexpected error in a log:\n{error}")
    return 0 if counts[PASSED] == len(names) and not errors else 1


if __name__ == "__main__":
    sys.exit(main())
