"""Writes a run as a journal of Chaos Toolkit, with additional keys of our own: ``seed``, ``faults``, ``trials`` and
``verdict``.

A journal describes one execution, but a run may have played several trials. The journal therefore describes the most
important trial: the first that deviated or was impossible, or otherwise the last. ``trials`` has a line for each trial.
"""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from chaos.experiment.file import Experiment
from chaos.judge.findings import Verdict
from chaos.judge.verdict import Report, TrialReport
from chaos.run.play import TrialLog
from chaos.run.steady_state import ActivityResult

__all__ = ["journal"]


def journal(trials: Sequence[tuple[Experiment, TrialLog]], report: Report, *, seed: int) -> dict[str, Any]:
    """Return the journal of a run. Without trials, the journal says that nothing was done."""
    judged = {(trial.experiment, trial.n): trial for trial in report.trials}
    told = next(((e, log) for e, log in trials if log.deviations or log.impossible), trials[-1] if trials else None)
    common: dict[str, Any] = {
        "chaoslib-version": "quarterdeck",
        "platform": platform.platform(),
        "node": "localhost",
        "seed": seed,
        "verdict": report.verdict.value,
        "trials": [_trial(experiment, log, judged.get((experiment.name, log.n))) for experiment, log in trials],
    }
    if told is None:
        return {
            **common, "experiment": {}, "status": "aborted", "deviated": False, "run": [], "rollbacks": [],
            "steady_states": {"before": None, "after": None, "during": []}, "start": "", "end": "", "duration": 0.0,
        }  # fmt: skip
    experiment, log = told
    played = [*log.before, *log.run, *log.rollbacks, *log.after]
    start_ms = min((each.start_ms for each in played), default=0)
    end_ms = max((each.end_ms for each in played), default=0)
    trial = judged.get((experiment.name, log.n))
    return {
        **common,
        "experiment": dict(experiment.raw),
        "start": _iso(start_ms),
        "end": _iso(end_ms),
        "duration": (end_ms - start_ms) / 1000,
        "status": _status(log),
        "deviated": bool(log.deviations),
        "steady_states": {
            "before": _state(log.before) if log.before else None,
            "after": _state(log.after) if log.after else None,
            "during": [_state(sample) for sample in log.during],
        },
        "run": [_run(each) for each in log.run],
        "rollbacks": [_run(each) for each in log.rollbacks],
        "faults": [dict(fault) for fault in getattr(trial, "faults", ())],
        "availability": asdict(trial.served) if trial is not None else {},
        "observed": dict(trial.observed) if trial is not None else {},
    }


def _status(log: TrialLog) -> str:
    """Return the status in the terms of Chaos Toolkit: completed, failed (the steady state did not hold before the
    method, or stopped it), interrupted (by a safeguard) or aborted."""
    if log.stopped_by is not None:
        return "interrupted" if log.stopped_by.where.startswith("controls") else "failed"
    if log.impossible:
        return "aborted"
    if any(each.tolerated is False for each in log.before):
        return "failed"
    return "completed" if log.recovered else "aborted"


def _trial(experiment: Experiment, log: TrialLog, trial: TrialReport | None) -> dict[str, Any]:
    return {
        "experiment": experiment.name,
        "n": log.n,
        "status": _status(log),
        "deviated": bool(log.deviations),
        "deviations": list(log.deviations),
        "impossible": log.impossible,
        "verdict": (trial.verdict if trial is not None else Verdict.INCONCLUSIVE).value,
    }


def _state(played: Sequence[ActivityResult]) -> dict[str, Any]:
    return {
        "steady_state_met": all(each.tolerated for each in played),
        "probes": [{**_run(each), "tolerance_met": bool(each.tolerated)} for each in played],
    }


def _run(played: ActivityResult) -> dict[str, Any]:
    found: dict[str, Any] = {
        "activity": dict(played.activity.raw),
        "start": _iso(played.start_ms),
        "end": _iso(played.end_ms),
        "duration": (played.end_ms - played.start_ms) / 1000,
        "status": played.status,
        "output": _plain(played.output),
    }
    if played.error:
        found["exception"] = [played.error]
    return found


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    return value if value is None or isinstance(value, str | int | float | bool) else str(value)


def _iso(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1000, UTC).isoformat() if at_ms else ""
