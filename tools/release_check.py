"""Runs the blocking set (``make release-check``) or the rotation (``make rotation``), and shows the recorded results
(``make results``). ``release_steps.py`` defines the steps.

A step that fails does not stop the later ones. Its failure blocks a release, whichever set the step belongs to. A
missed speed goal blocks nothing.
"""

from __future__ import annotations

import argparse
import hashlib
import math
import os
import re
import secrets
import shlex
import signal
import subprocess
import sys
import time
import traceback
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final
from unittest.mock import patch

import psutil

from controlplane.base.errors import ConfigError
from controlplane.local.procfs import catches
from controlplane.qd.cli_common.tables import table
from tools.release_record import RECORD, Attempt, Outcome, ReleaseRecord
from tools.release_steps import (
    ROOT,
    STEPS,
    CheckSet,
    ReleaseStep,
    StepError,
    add_programs_of_ci,
    install_long_programs,
)

#: Every process of a step inherits this variable, with a value that only this attempt has.
_MARK: Final = "TEST_STEP_ID"
_GRACE_S: Final = 15
_DETAIL_CHARS_MAX: Final = 400
_INTERRUPTED: Final = 130


class _TimeIsOver(KeyboardInterrupt):
    """Ends a step as Ctrl-C does."""


@dataclass(frozen=True, slots=True)
class Checks:
    """Runs steps, and records their results.

    Attributes:
        seed: the seed of all steps. By default, a step repeats the seed of its open failure, or draws a fresh one.
        excuse: why the open failures of the steps were no fault of the code.
    """

    steps: Mapping[str, ReleaseStep]
    record: ReleaseRecord
    seed: int | None = None
    excuse: str = ""

    def attempt(self, name: str, limit_s: float = math.inf) -> Outcome:
        """Run a step, but interrupt it after ``limit_s``."""
        step, seed, began_s = self.steps[name], self._seed_of(name), time.monotonic()
        repeat = "" if seed is None else f"; repeat with: make release-check STEPS={name} SEED={seed}"
        print(f"\n== {name}{repeat}", flush=True)
        outcome, detail = Outcome.INTERRUPTED, ""
        try:
            with _ending_leftovers(), _time_limit(limit_s):
                step.run(*[seed] * step.is_seeded)
            outcome = Outcome.PASSED
        except (Exception, KeyboardInterrupt) as error:
            outcome, detail = _result_of(error)
            if any(type(one) is KeyboardInterrupt for one in _chain(error)):
                raise KeyboardInterrupt from error
        finally:
            seconds, detail = round(time.monotonic() - began_s), detail[:_DETAIL_CHARS_MAX]
            excuse = self.excuse if outcome.is_safe and self.record.open_failure(name) else ""
            self.record.add(Attempt(name, outcome, seconds, detail=detail, seed=seed, excuse=excuse))
            print(f"== {name}: {outcome} after {seconds} s{f': {detail}' if detail else ''}", flush=True)
        return outcome

    def _seed_of(self, name: str) -> int | None:
        if not self.steps[name].is_seeded:
            return None
        failure = self.record.open_failure(name)
        known = (seed for seed in (self.seed, failure.seed if failure else None) if seed is not None)
        return next(known, 10**6 + secrets.randbelow(10**9))

    def run(self, names: Sequence[str]) -> bool:
        """Run these steps, even if they have passed. Return whether all of them are safe."""
        with self._summary(names):
            outcomes = [self.attempt(name) for name in names]
        return all(outcome.is_safe for outcome in outcomes) and not any(map(self.record.open_failure, names))

    def check_release(self) -> bool:
        """Run CI and then the blocking set, except for the steps that have passed with this source. Return whether
        nothing blocks a release."""
        ci, blocking = self.named([CheckSet.CI]), self.named([CheckSet.BLOCKING])
        with self._summary([*ci, *blocking]):
            for names in (ci, blocking):
                outcomes = [self.attempt(name) for name in names if not self.record.has_passed(name)]
                if not all(outcome.is_safe for outcome in outcomes):
                    break
        print(*self.verdict(), sep="\n")
        return not any(self._obstacles())

    def rotate(self, names: Sequence[str], limit_s: float, order: str) -> bool:
        """Run steps for ``limit_s``, the oldest result first. Return whether one has passed, and none has failed.

        A step is left out if it would not end in time, so it stays first for a longer run. A step without a recorded
        duration is always drawn. ``order`` shuffles the steps whose results are equally old.
        """

        def rank(name: str) -> tuple[int, bytes]:
            last = self.record.last(name)
            return last.ended_s if last else 0, hashlib.sha256(f"{order} {name}".encode()).digest()

        end_s, drawn, outcomes = time.monotonic() + limit_s, list[str](), list[Outcome]()
        with self._summary(drawn):
            for name in sorted(names, key=rank):
                if (left_s := end_s - time.monotonic()) <= 0:
                    break
                if (expected_s := self.record.expected_s(name)) > limit_s:
                    print(f"\n== {name} is left out, because it needs {math.ceil(expected_s / 60)} minutes", flush=True)
                elif expected_s <= left_s:
                    drawn.append(name)
                    outcomes.append(self.attempt(name, left_s))
        if not any(outcome.is_safe or outcome is Outcome.FAILED for outcome in outcomes):
            print(f"no step has reached a verdict within {limit_s:g} s")
            return False
        return Outcome.FAILED not in outcomes and not any(map(self.record.open_failure, drawn))

    def named(self, words: Iterable[str]) -> list[str]:
        """Return the steps that the words name. A word is a step, a set, or the part of names before their slash."""
        found = (
            name
            for word in words
            for name, step in self.steps.items()
            if word in (name, name.partition("/")[0], step.check_set)
        )
        return list(dict.fromkeys(found))

    def results(self, names: Iterable[str]) -> str:
        """Return a table with the last result of each step."""
        rows = []
        for name in names:
            row = [name, str(self.steps[name].check_set), "never run", "-", "-", "-", ""]
            if last := self.record.last(name):
                age = _age(time.time() - last.ended_s)
                row[2:] = str(last.outcome), last.commit or "uncommitted", age, f"{last.seconds} s", last.detail
            if (failure := self.record.open_failure(name)) and failure is not last:
                row[-1] = f"its failure on {failure.commit} is still open"
            rows.append(row)
        return table(["STEP", "SET", "RESULT", "COMMIT", "AGE", "TIME", "DETAIL"], rows, gap=2)

    def verdict(self) -> Iterator[str]:
        """Yield a line for each set, and then what blocks a release."""
        for check_set in CheckSet:
            lasts = [self.record.last(name) for name in self.named([check_set])]
            counts = Counter(str(last.outcome) if last else "never run" for last in lasts)
            minutes = sum(last.seconds for last in lasts if last) / 60
            yield f"{check_set}: {', '.join(f'{n} {word}' for word, n in counts.items())}; {minutes:.1f} minutes"
        yield from list(self._obstacles()) or [f"nothing blocks a release of {self.record.commit}"]

    def _obstacles(self) -> Iterator[str]:
        for failure in filter(None, map(self.record.open_failure, self.record.steps)):
            advice = f"Commit a fix, and run `make release-check STEPS={failure.step}`."
            advice += ' If the machine was at fault, add EXCUSE="the cause" instead of a fix.'
            if failure.step not in self.steps:
                advice = f"That step is gone: give its lines in {RECORD} the name of the step that has its tests."
            yield f"blocked: {failure.step} has failed on {failure.commit}. {advice}"
        needed = self.named([CheckSet.CI, CheckSet.BLOCKING])
        if missing := [name for name in needed if not self.record.has_passed(name)]:
            yield f"blocked: {len(missing)} of {len(needed)} steps must still pass with this source, first {missing[0]}"

    @contextmanager
    def _summary(self, names: Sequence[str]) -> Iterator[None]:
        """Print the results of these steps at the end, also after Ctrl-C."""
        began_s = time.monotonic()
        try:
            yield
        finally:
            print(f"\n== results after {time.monotonic() - began_s:.0f} s\n{self.results(names)}", flush=True)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, and the earlier ones during whose handling it was raised."""
    while error is not None:
        yield error
        error = error.__context__


def _result_of(error: BaseException) -> tuple[Outcome, str]:
    """Return the outcome of a step that has raised. Neither an interruption nor a clean-up hides a failure."""
    for one in _chain(error):
        if isinstance(one, StepError) and one.outcome is Outcome.FAILED:
            return one.outcome, str(one)
    if any(isinstance(one, KeyboardInterrupt) for one in _chain(error)):
        return Outcome.INTERRUPTED, ""
    if isinstance(error, StepError):
        return error.outcome, str(error)
    if isinstance(error, subprocess.CalledProcessError):
        return Outcome.FAILED, f"{shlex.join(error.cmd)} exited with {error.returncode}"
    if isinstance(error, OSError | ConfigError):
        return Outcome.NO_VERDICT, str(error)
    traceback.print_exception(error)
    return Outcome.FAILED, repr(error)


def _age(seconds: float) -> str:
    minutes = max(0, int(seconds) // 60)
    if minutes < 120:
        return f"{minutes} min"
    return f"{minutes // 60} h" if minutes < 48 * 60 else f"{minutes // (24 * 60)} d"


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    def end(*_: object) -> None:
        raise _TimeIsOver

    if math.isinf(seconds):
        yield
        return
    before = signal.signal(signal.SIGALRM, end)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@contextmanager
def _ending_leftovers() -> Iterator[None]:
    """Finally end the processes that were started within the block, and only these. Restore the environment.

    An interruption can hit a program while it starts or removes a cluster. The replicas then stay, because they have
    their own sessions and no parent.
    """
    mark = uuid.uuid4().hex
    try:
        with patch.dict(os.environ, {_MARK: mark}):
            yield
    finally:
        for number in (signal.SIGTERM, signal.SIGKILL):
            left = []
            for process in psutil.process_iter():
                with suppress(psutil.Error):  # the process has ended, or belongs to another user
                    if process.environ().get(_MARK) == mark:
                        # After SIGPWR, agents end their pods, which have no mark.
                        is_agent = number == signal.SIGTERM and catches(process.pid, signal.SIGPWR)
                        process.send_signal(signal.SIGPWR if is_agent else number)
                        left.append(process)
            psutil.wait_procs(left, _GRACE_S)


def _seconds(text: str) -> float:
    if not (found := re.fullmatch(r"(\d{1,6}(?:\.\d+)?)(m?)", text)) or not float(found[1]):
        raise argparse.ArgumentTypeError(f"{text.removesuffix('m')!r} is not a positive number below a million")
    return float(found[1]) * (60 if found[2] else 1)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=f"Run CI and the blocking set, and record the results in {RECORD}.")
    add, mode = parser.add_argument, parser.add_mutually_exclusive_group().add_argument
    add("steps", nargs="*", metavar="STEP", help="only these steps or sets, even if they have passed")
    mode("--rotate", type=_seconds, metavar="TIME", help="run the rotation for this time, such as 300 (seconds) or 60m")
    mode("--results", action="store_true", help="only show the last result of each step")
    add("--order", metavar="TEXT", help="shuffles the steps whose results are equally old (default: the commit)")
    add("--seed", type=int, default=os.environ.get("SEED") or None, help="the seed of the steps (default: fresh ones)")
    add("--excuse", default="", metavar="TEXT", help="why the failures of the named steps were no fault of the code")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = (parser := _parser()).parse_args(arguments)
    checks = Checks(STEPS, ReleaseRecord(ROOT), options.seed, options.excuse)
    if unknown := [word for word in options.steps if not checks.named([word])]:
        groups = ", ".join(dict.fromkeys(name.partition("/")[0] for name in STEPS))
        parser.error(f"there is no step {unknown[0]!r}; the steps are {groups}. `make results` lists their parts")
    names = checks.named(options.steps)
    if options.results:
        print(checks.results(names or checks.named(CheckSet)), "", *checks.verdict(), sep="\n")
        return 0
    if options.excuse and not names:
        parser.error("an excuse needs the names of its steps")
    if os.geteuid() != 0 and not (names and all(name.startswith("install-") for name in names)):
        parser.error("only the installations work without root; the other steps would skip most of their tests")
    if not checks.record.is_committed():
        print("warning: the source has uncommitted changes, so the results count for no commit", file=sys.stderr)
    for number in (signal.SIGINT, signal.SIGTERM):  # a background job would inherit that Ctrl-C is ignored
        signal.signal(number, signal.default_int_handler)
    add_programs_of_ci()
    try:
        if options.rotate is None:
            return int(not (checks.run(names) if names else checks.check_release()))
        with patch.dict(os.environ):  # only the steps that ask for these programs get them on PATH
            install_long_programs()  # this does not count towards the time
        order = options.order or checks.record.commit
        return int(not checks.rotate(names or checks.named([CheckSet.ROTATION]), options.rotate, order))
    except ConfigError as error:
        parser.error(str(error))
    except KeyboardInterrupt:
        return _INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
