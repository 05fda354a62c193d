"""Shows the preliminary verdict of a run to another process. It reads the history that the run writes, in small
portions, so that it delays neither process.

The preliminary verdict reports acknowledged writes that a read did not find, pauses, failures and deviations. Only
``chaos.judge`` decides whether the run passed: it reads back all data and checks many more rules.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, BinaryIO, Final

from chaos.history import KEYED, WRITES
from chaos.judge.availability import LEASE_GONE
from chaos.judge.budgets import TrialBudgets
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError

__all__ = ["PreliminaryResult", "RunProgress"]

#: Bytes that are read at a time. A run writes about a tenth of this between two reads.
_BYTES_MAX: Final = 256 * 1024
#: A run writes many times per second. If a run has written nothing for longer than this, it was killed, or it takes
#: long to judge.
_SILENT_S: Final = 30.0
#: How long a verdict is shown after the run has ended.
_SHOWN_S: Final = 600.0
_TEXT_CHARS_MAX: Final = 300
_BROKEN_MAX: Final = 8
#: Number of earlier runs whose verdicts are shown.
_EARLIER_MAX: Final = 5


class PreliminaryResult:
    """The preliminary result of a history, from the records read so far. It does no I/O."""

    def __init__(self) -> None:
        #: Acknowledged writes by key with their revisions, and those of them that a later read did not find.
        self._acked: dict[str, int] = {}
        self._lost: dict[str, int] = {}
        self._looked = 0
        #: Failed checks of earlier trials.
        self._broken: list[dict[str, str]] = []
        self._trial = _Trial("", TrialBudgets())

    def take(self, record: Mapping[str, Any]) -> None:
        """Process the next record."""
        if record["t"] == "mark":
            self._mark(record)
        elif record["t"] == "listing" and record["reason"] in ("relist", "final"):
            there = {row[0] for row in record["rows"]}
            wanted = {key: at for key, at in self._acked.items() if at <= record["revision"]}
            self._looked = max(self._looked, len(wanted))
            self._lost |= {key: at for key, at in wanted.items() if key not in there}
        elif record["t"] == "op":
            self._trial.count(record)
            if record["outcome"] == "ok" and record.get("part", "kv") == "kv":
                self._look_up(record["kind"], record["key"], record.get("value"), record.get("revision", 0))

    def _look_up(self, kind: str, key: str, value: str | None, revision: int) -> None:
        if kind == "put":
            self._acked[key] = revision
        elif kind == "get" and key in self._acked:
            self._looked += 1
            if value is None and self._acked[key] <= revision:
                self._lost[key] = self._acked[key]

    def _mark(self, record: Mapping[str, Any]) -> None:
        detail = record.get("detail") or {}
        if record["name"] == "begin":
            self._broken += [check for check in self._trial.checks() if check["state"] == "bad"]
            name = record["act"] if record["n"] == 1 else f"{record['act']} #{record['n']}"
            self._trial = _Trial(name, TrialBudgets.of(detail.get("budgets") or {}))
        elif record["name"] == "deviated":
            self._trial.deviations.append(f"{detail.get('what', 'it')}: {detail.get('text', '')}"[:_TEXT_CHARS_MAX])
        elif record["name"] in ("restored", "restore-unconfirmed"):
            # Writes after the snapshot were lost on purpose by the restore.
            first = int(detail["snapshot_revision"])
            last = detail.get("revision", math.inf)
            for known in (self._acked, self._lost):
                for key in [key for key, at in known.items() if first < at < last]:
                    del known[key]

    def view(self) -> dict[str, Any]:
        """Return the current ``trial`` and its ``checks``. Each check has a text and a ``state``: good, bad, or empty
        if the experiment does not judge it."""
        lost = len(self._lost)
        said = f"{lost} acknowledged writes lost, of {self._looked:,} looked up so far"
        checks = [_check(lost, 0, said), *self._trial.checks(), *self._broken[:_BROKEN_MAX]]
        return {"trial": self._trial.name, "lost": lost, "checks": checks}


class _Trial:
    """The quality of service for clients in one trial."""

    def __init__(self, name: str, budgets: TrialBudgets) -> None:
        self.name = name
        self.deviations: list[str] = []
        self._budgets = budgets
        self._last_ns = self._pause_ns = 0
        self._operations = self._failed = self._requests = self._requests_failed = 0

    def count(self, op: Mapping[str, Any]) -> None:
        """Count an operation that has ended."""
        kind, outcome = op["kind"], op["outcome"]
        if kind == "http":
            self._requests += 1
            self._requests_failed += outcome != "ok"
        elif kind in KEYED and LEASE_GONE not in op.get("error", ""):
            self._operations += 1
            self._failed += outcome == "fail"
        if outcome == "ok" and kind in WRITES:
            if self._last_ns:
                self._pause_ns = max(self._pause_ns, op["return_ns"] - self._last_ns)
            self._last_ns = max(self._last_ns, op["return_ns"])

    def checks(self) -> list[dict[str, str]]:
        """Compare the trial with the experiment's budgets. Return nothing before the trial has started."""
        if not self.name:
            return []
        budgets, pause_s = self._budgets, self._pause_ns / 1e9
        allowed = "" if budgets.write_gap_s is None else f"; {budgets.write_gap_s:g} s are allowed"
        failed = f"{self._failed} of {self._operations:,} operations failed"
        requests = f"{self._requests_failed} of {self._requests:,} requests failed after one retry"
        checks = [
            _check(pause_s, budgets.write_gap_s, f"{pause_s:.2f} s at most between acknowledged writes{allowed}"),
            _check(self._failed, budgets.operations_failed, failed),
            _check(self._requests_failed, budgets.requests_failed, requests),
            *(_check(1, 0, f"unexpected: {text}") for text in self.deviations[:_BROKEN_MAX]),
        ]
        return [{**check, "says": f"{self.name}: {check['says']}"} for check in checks]


def _check(value: float, most: float | None, says: str) -> dict[str, str]:
    return {"state": "" if most is None else "good" if value <= most else "bad", "says": says}


class RunProgress:
    """The progress of the newest run in a cluster's folder. It is read several times a second."""

    def __init__(self, root: Path, clock: Clock) -> None:
        self._folder = root / "chaos"
        self._clock = clock
        self._run: Path | None = None
        self._file: BinaryIO | None = None
        self._rest = b""
        self._so_far = PreliminaryResult()
        #: Reason why the history cannot be read, for example because another version of this program writes it.
        self._strange = ""
        #: Verdicts that were already read, by the folder of the run.
        self._verdicts: dict[Path, str] = {}

    def view(self) -> dict[str, Any] | None:
        """Return the result of :meth:`PreliminaryResult.view` with these additional keys, or None if no run is active
        or has ended recently.

        - ``verdict`` and ``report``, the path of the report; both are empty until the run has ended.
        - ``earlier``: earlier runs with their verdicts.
        """
        newest = max(self._folder.glob("*/history.jsonl"), key=lambda path: path.parent.name, default=None)
        try:
            verdict = None if newest is None else self._verdict(newest)
            if newest is None or verdict is None:
                return None
            if newest != self._run:
                self.close()
                self._run, self._file, self._rest = newest, newest.open("rb"), b""
                self._so_far, self._strange = PreliminaryResult(), ""
        except FileNotFoundError:
            return None  # a soak test deletes its older runs
        self._read()
        view = self._so_far.view()
        if self._strange:
            view["checks"] = [{"state": "", "says": f"its history cannot be read from here: {self._strange}"}]
        report = str(newest.with_name("report.html")) if verdict else ""
        return {**view, "verdict": verdict, "report": report, "earlier": self._earlier(newest.parent)}

    def _earlier(self, newest: Path) -> list[dict[str, str]]:
        """Return the runs before the newest one, the latest first."""
        runs = sorted((path.parent for path in self._folder.glob("*/report.json")), reverse=True)
        found = []
        for run in [run for run in runs if run.name < newest.name][:_EARLIER_MAX]:
            if run not in self._verdicts:
                try:
                    self._verdicts[run] = str(json.loads((run / "report.json").read_text(encoding="utf-8"))["verdict"])
                except FileNotFoundError, KeyError, TypeError, ValueError:
                    self._verdicts[run] = "no readable verdict"
            found.append({"run": run.name, "verdict": self._verdicts[run]})
        return found

    def _verdict(self, history: Path) -> str | None:
        """Return the verdict of a run. An empty string means that the run is still active. None means that it ended
        some time ago, or was killed."""
        now_s, judged = self._clock.wall_ms() / 1000, history.with_name("report.json")
        try:
            if now_s - judged.stat().st_mtime > _SHOWN_S:
                return None
            return str(json.loads(judged.read_text(encoding="utf-8"))["verdict"])
        except FileNotFoundError, KeyError, TypeError, ValueError:  # it does not exist yet, or is incomplete
            return "" if now_s - history.stat().st_mtime <= _SILENT_S else None

    def _read(self) -> None:
        if self._file is None or self._strange:
            return
        *lines, self._rest = (self._rest + self._file.read(_BYTES_MAX)).split(b"\n")
        try:
            for line in lines:
                if line.startswith((b'{"t":"op"', b'{"t":"mark"', b'{"t":"listing"')):
                    self._so_far.take(json.loads(line))
        except (ConfigError, AttributeError, LookupError, TypeError, ValueError) as error:
            self._strange = str(error)[:_TEXT_CHARS_MAX] or type(error).__name__

    def close(self) -> None:
        """Close the history file."""
        if self._file is not None:
            self._file.close()
            self._file = None
