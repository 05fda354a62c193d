"""Runs the stages of CI. ``.ci/run`` installs the machine's programs, and then calls this module.

A step that fails does not stop the later ones. The report at the end lists all failures, each with the command that
repeats it. The output of each step is also in ``reports/ci``.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).resolve().parent.parent
#: The default stages should end within this time on two cores, including the set-up of a new machine.
_GOAL_S: Final = 25 * 60
_CLEAN_UP_S: Final = 120
#: Gives a shell and its session the lowest priority, because a kernel with autogroups shares time among sessions first.
#: Plain users may change only one session in 0.1 s.
_BECOME_IDLE: Final = """chrt --idle --pid 0 $$
for _ in 1 2 3; do [ ! -e /proc/$$/autogroup ] || echo 19 >/proc/$$/autogroup && break; sleep 0.2; done"""
_FAILED_TEST: Final = re.compile(r"^(?:FAILED|ERROR) (tests/\S+?\.py(?:::\w+)*)", re.MULTILINE)
#: The lines in which pytest gives the cause of a failure. Hosts often keep only the end of a long output.
_CAUSE: Final = re.compile(r"^(?:E  |unexpected error in a log|tests/\S+\.py:\d+: \w).*", re.MULTILINE)
_CAUSES_MAX: Final = 20
_FAILED_SEED: Final = re.compile(r"^ *replay: (.+)$", re.MULTILINE)
#: A test prints a line with this prefix if the report should mention something although the test passes.
_REMARK: Final = re.compile(r"REMARK: (.+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class CiStep:
    """A shell command, in which ``{commit}`` is replaced. Unless it runs ``beside_builds``, it first waits for all
    builds.

    A step that ``fills_idle_time`` has no time limits. It runs at the lowest priority beside the next steps with
    ``leaves_idle_time``, or else at the end of the run.
    """

    name: str
    command: str
    beside_builds: bool = False
    fills_idle_time: bool = False
    leaves_idle_time: bool = False


@dataclass(frozen=True, slots=True)
class Stage:
    """``builds`` are the make targets that the steps need. They start with the run, and use idle time."""

    steps: Sequence[CiStep]
    builds: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class StepResult:
    name: str
    command: str
    exit_code: int
    took_s: float
    output: str


DEFAULT_STAGES: Final = ("unit", "clusters")
STAGES: Final[Mapping[str, Stage]] = {
    "unit": Stage(
        [
            CiStep("check", "make --keep-going check", fills_idle_time=True),
            CiStep("test", "make test", beside_builds=True, leaves_idle_time=True),
            CiStep("test-unit", "make test-unit", beside_builds=True, leaves_idle_time=True),
            CiStep("test-sim", "make test-sim", fills_idle_time=True),
        ]
    ),
    "clusters": Stage(
        [
            CiStep("test-promises", "make test-promises"),
            CiStep("test-clusters", "make test-clusters", leaves_idle_time=True),
            CiStep("durations", ".venv/bin/python -m tests.durations --check"),
        ],
        builds=["kube-apiserver"],
    ),
    "slice": Stage(
        [
            CiStep("conformance-slice", "make conformance SLICE={commit}"),
            CiStep("test-slice", "make test-slice SLICE={commit}"),
        ]
    ),
    "long": Stage(
        [CiStep("test-long", "make release-check STEPS='upgrade old-place test-native test-go test-long'")],
        ["grpc-examples", "go-operator"],
    ),
    "conformance": Stage([CiStep("conformance", "make release-check STEPS='conformance api-diff controller-diff'")]),
    "e2e": Stage([CiStep("e2e", "make release-check STEPS='e2e e2e-containerd e2e-other e2e-kills e2e-restarts'")]),
    "limits": Stage(
        [
            CiStep("exact-promises", "make test-promises SLACK=1"),
            CiStep("chaos", "make chaos; failed=$?; make down; exit $failed"),
            CiStep("dr-drill", "make dr-drill"),
        ]
    ),
    "pythons": Stage([CiStep("pythons", "make pythons"), CiStep("lowest", "make lowest")]),
    "newest": Stage(
        [
            CiStep("upgrade", ".venv/bin/python -m pip install --upgrade --upgrade-strategy eager --editable ."),
            CiStep("test-newest", "make test"),
            CiStep("test-unit-newest", "make --keep-going test-unit test-sim"),
        ]
    ),
}


class Run:
    """One run of some stages in the folder ``root``. ``elapsed_s`` returns the time since the run began."""

    def __init__(self, root: Path, commit: str, elapsed_s: Callable[[], float]) -> None:
        self._root, self._commit, self._elapsed_s = root, commit, elapsed_s
        self._logs = root / "reports" / "ci"
        self.results: list[StepResult] = []

    def play(self, stages: Sequence[Stage]) -> None:
        """Run all steps, and add their results."""
        self._logs.mkdir(parents=True, exist_ok=True)
        targets = dict.fromkeys(target for stage in stages for target in stage.builds)
        command = f"make --keep-going {' '.join(targets)}"
        with ExitStack() as running:

            def start(name: str, command: str) -> Callable[[], None]:
                return running.enter_context(self._in_background(name, command))

            # The command is repeated, because a download may fail once.
            builds = [start("builds", f"{command} || {command}")] if targets else []
            postponed: list[CiStep] = []
            fillers: list[Callable[[], None]] = []
            for step in (step for stage in stages for step in stage.steps):
                if step.fills_idle_time:
                    postponed.append(step)
                    continue
                while builds and not step.beside_builds:
                    builds.pop()()
                while fillers and not step.leaves_idle_time:
                    fillers.pop()()
                if step.leaves_idle_time:
                    fillers += [start(one.name, one.command) for one in postponed]
                    postponed.clear()
                self._run(step)
            for wait in (*builds, *fillers):
                wait()
            for step in postponed:
                self._run(step)

    def _run(self, step: CiStep) -> None:
        began_s = self._elapsed_s()
        command = step.command.format(commit=self._commit)
        print(f"\n== {command}", flush=True)
        log = self._logs / f"{step.name}.log"
        shell = ("bash", "-o", "pipefail", "-c", f'({command}) 2>&1 | tee -i "$0"', str(log))
        log.touch()
        process = subprocess.Popen(shell, cwd=self._root, stdin=subprocess.DEVNULL, process_group=0)
        try:
            process.wait()
        finally:
            interrupt(process)
            self._add(step.name, command, process.returncode, began_s, log)

    @contextmanager
    def _in_background(self, name: str, command: str) -> Iterator[Callable[[], None]]:
        """Run a command in idle time, and yield a function that waits for its end. Only that wait counts as its
        duration. The command does not outlive the block."""
        log = self._logs / f"{name}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                ("bash", "-c", f"{_BECOME_IDLE}; {command}"),  # noqa: S607
                cwd=self._root, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip

        def wait() -> None:
            began_s = self._elapsed_s()
            print(f"\n== waiting for {command}", flush=True)
            self._add(name, command, process.wait(), began_s, log)
            print(self.results[-1].output, flush=True)

        try:
            yield wait
        finally:
            interrupt(process)

    def _add(self, name: str, command: str, exit_code: int, began_s: float, log: Path) -> None:
        output = log.read_text(errors="replace")
        self.results.append(StepResult(name, command, exit_code, self._elapsed_s() - began_s, output))


def interrupt(process: subprocess.Popen[bytes]) -> None:
    """Send Ctrl-C to the group of a process that still runs, and wait until it has cleaned up. Kill it if it hangs."""
    for number, limit_s in ((signal.SIGINT, _CLEAN_UP_S), (signal.SIGKILL, None)):
        if process.poll() is None:
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, number)
                process.wait(limit_s)
    process.wait()


def report(results: Sequence[StepResult]) -> Iterator[str]:
    """Yield a line for each step. Below a failed step are the commands that repeat it and each of its failures."""
    for result in results:
        yield f"{result.name:<18} {'FAILED' if result.exit_code else 'passed'} {result.took_s:5.0f} s"
        yield from (f"    {remark}" for remark in _REMARK.findall(result.output))
        if result.exit_code:
            tests = [f".venv/bin/python -m pytest {test}" for test in _FAILED_TEST.findall(result.output)]
            yield f"    repeat the step: CI=true PYTHONHASHSEED=0 {result.command}"
            for command in dict.fromkeys([*tests, *_FAILED_SEED.findall(result.output)]):
                yield f"    repeat a failure: {command}"
            yield from (f"    {line[:300]}" for line in _CAUSE.findall(result.output)[:_CAUSES_MAX])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog=".ci/run", description="Run the stages of CI, and report all failures.")
    parser.add_argument(
        "stages", nargs="*", metavar="STAGE", help=f"of: {', '.join(STAGES)} (default: {' '.join(DEFAULT_STAGES)})"
    )
    parser.add_argument("--elapsed", type=float, default=0.0, metavar="SECONDS", help="the time that the set-up took")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.stages if name not in STAGES]:
        parser.error(f"there is no stage {unknown[0]!r}; the stages are {', '.join(STAGES)}")
    began_s = time.monotonic() - options.elapsed
    run = Run(_ROOT, _commit(), lambda: time.monotonic() - began_s)
    for number in (signal.SIGINT, signal.SIGTERM):  # a background job would inherit that Ctrl-C is ignored
        signal.signal(number, signal.default_int_handler)
    try:
        run.play([STAGES[name] for name in options.stages or DEFAULT_STAGES])
    except KeyboardInterrupt:
        return 130
    finally:
        print(f"\n== results after {time.monotonic() - began_s:.0f} s", *report(run.results), sep="\n")
    if not options.stages and time.monotonic() - began_s > _GOAL_S:
        print(f"CI should end within {_GOAL_S // 60} minutes; tests/durations.txt shows which files to make quicker")
    return int(any(result.exit_code for result in run.results))


def _commit() -> str:
    """Return the commit that is checked out. A source archive has none, and always gets the same slice."""
    found = subprocess.run(("git", "rev-parse", "HEAD"), cwd=_ROOT, capture_output=True, text=True, check=False)  # noqa: S607
    return found.stdout[:8] if found.returncode == 0 else "0"


if __name__ == "__main__":
    sys.exit(main())
