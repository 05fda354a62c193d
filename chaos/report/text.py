"""Writes a report as text and as JSON."""

from __future__ import annotations

import re
import statistics
import textwrap
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import asdict
from typing import Any, Final

from chaos.causes import explain, is_app_run
from chaos.history import History
from chaos.judge.findings import Finding, Verdict, worst
from chaos.judge.plain import PLAIN
from chaos.judge.targets import MeasuredTarget, measured, measured_of_each, word_of
from chaos.judge.verdict import Report, TrialReport
from chaos.report.alerts import alert_facts
from chaos.report.app import app_as_dict, render_app
from chaos.report.figures import checks_by_verdict, failed_requests, writes_acknowledged
from controlplane.qd.cli_common.tables import table

__all__ = [
    "COLUMNS",
    "LOST_RULE",
    "as_dict",
    "failed_calls",
    "findings_as_dicts",
    "line",
    "matrix",
    "name_of",
    "pods_restarted",
    "render",
    "render_brief",
    "render_checks",
    "render_repeats",
    "repeats",
    "safety_and_speed",
    "slack_advice",
    "targets_met",
]

LOST_RULE: Final = "no acknowledged write lost"
#: The numbers that are compared over repeated trials: (heading, function that reads the number from a trial).
_NUMBERS: Final[Sequence[tuple[str, Callable[[TrialReport], float | None]]]] = (
    ("longest write gap s", lambda trial: trial.served.longest_write_gap_s),
    ("longest read gap s", lambda trial: trial.served.longest_read_gap_s),
    ("time to new leader s", lambda trial: trial.observed.get("leader_s")),
    ("terms after the new leader's", lambda trial: trial.observed.get("elections_after")),
    ("pods Ready elsewhere s", lambda trial: trial.observed.get("replaced_s")),
    ("controllers at work s", lambda trial: trial.observed.get("controllers_s")),
    ("all pods Ready s", lambda trial: trial.observed.get("scaled_s")),
    ("first write after the loss s", lambda trial: trial.observed.get("first_write_s")),
    ("clients served as before s", lambda trial: trial.observed.get("load_recovered_s")),
    ("p99 of renewals and administrator s", lambda trial: trial.observed.get("api_p99_s")),
    ("snapshot s", lambda trial: trial.observed.get("snapshot_s")),
    ("steady state again s", lambda trial: trial.observed.get("recovered_s")),
    ("operations failed", lambda trial: trial.served.operations_failed),
    ("operations unknown", lambda trial: trial.served.operations_unknown),
    ("HTTP attempts failed", lambda trial: trial.served.http_attempts_failed),
    ("HTTP requests failed", lambda trial: trial.served.http_requests_failed),
    ("pods restarted", lambda trial: pods_restarted(trial)),
    ("freshness of plain watches s", lambda trial: trial.observed.get(PLAIN, {}).get("freshness_s")),
)


def render(report: Report, history: History | None = None) -> str:
    """Return the whole report as text: a table of trials, a line for each finding, and the verdict. With the history of
    an application's run, return the screen of :func:`render_app` instead."""
    if history is not None and is_app_run(history):
        return render_app(report, history)
    return f"{render_checks(report)}\n\n{safety_and_speed(report)}\nverdict: {report.verdict.value}"


def safety_and_speed(report: Report) -> str:
    """Return the two parts of the verdict, such as ``safety PASS, speed FAIL``."""
    return f"safety {report.safety.value}, speed {report.speed.value if report.speed else 'not judged'}"


def render_checks(report: Report) -> str:
    """Return a table of trials, and a line for each finding and each target."""
    parts = [
        table(
            [
                "TRIAL", "WRITES", "LONGEST GAP", "OPS FAILED", "OPS UNKNOWN", "HTTP REQUESTS", "ATTEMPTS FAILED",
                "REQUESTS FAILED", "RECOVERY", "PODS RESTARTED", "VERDICT",
            ],
            [_row(trial) for trial in report.trials],
        )
    ]  # fmt: skip
    if plain := [trial for trial in report.trials if PLAIN in trial.observed]:
        parts += ["", _clients_table(plain)]
    for name in dict.fromkeys(trial.experiment for trial in report.trials):
        same = [trial for trial in report.trials if trial.experiment == name]
        parts.append("")
        if len(same) > 1:
            # For repeated trials, the table already shows the numbers, and findings that always passed are left out.
            passed = sum(1 for trial in same if trial.verdict is Verdict.PASS)
            parts.append(f"{name}: {passed} of {len(same)} PASS")
        parts += [
            line(finding, f"{name_of(trial)}: ")
            for trial in same
            for finding in trial.findings
            if len(same) == 1 or finding.verdict is not Verdict.PASS
        ]
        parts += [target_line(one, f"{name}: ") for one in measured(same)]
    parts.append("")
    parts += [line(finding) for finding in report.findings]
    if any(one.met is False for _, one in measured_of_each(report.trials)):
        parts += ["", "Targets are the times expected of an idle machine. A missed target does not change the verdict."]
    return "\n".join(parts)


def failed_calls(trials: Sequence[TrialReport]) -> dict[str, tuple[int, int]]:
    """Return the failed calls and all calls of our own client and of each plain client."""
    lost = sum(one.served.operations_failed + one.served.operations_unknown for one in trials)
    found = {
        "our client": (lost, lost + sum(one.served.writes_acknowledged + one.served.reads_answered for one in trials))
    }
    for figures in (trial.observed[PLAIN] for trial in trials if PLAIN in trial.observed):
        for client, calls in figures["calls"].items():
            failed, made = found.get(client, (0, 0))
            found[client] = failed + figures["failed"].get(client, 0), made + calls
    return found


def _clients_table(trials: Sequence[TrialReport]) -> str:
    clients, rows = failed_calls(trials), []
    for trial in trials:
        counts = failed_calls([trial])
        cells = ("{} of {}".format(*counts.get(client, (0, 0))) for client in clients)
        rows.append([name_of(trial), *cells, f"{trial.observed[PLAIN]['freshness_s']:.3f} s"])
    return table(["FAILED CALLS", *map(str.upper, clients), "FRESHNESS"], rows)


def render_repeats(trials: Sequence[TrialReport]) -> str:
    """Return a table with n, min, median and max of each number, for each experiment."""
    headings, rows = repeats(trials)
    return table([heading.upper() for heading in headings], rows)


def repeats(trials: Sequence[TrialReport]) -> tuple[list[str], list[list[str]]]:
    """Return the headings and the rows of that table."""
    rows: list[list[str]] = []
    for name in dict.fromkeys(trial.experiment for trial in trials):
        same = [trial for trial in trials if trial.experiment == name]
        for heading, take in _NUMBERS:
            values = [float(value) for value in map(take, same) if value is not None]
            if values:
                numbers = (min(values), statistics.median(values), max(values))
                rows.append(
                    [name, heading, str(len(values)), *(f"{number:.3f}".rstrip("0").rstrip(".") for number in numbers)]
                )
    return ["experiment", "number", "n", "min", "median", "max"], rows


def as_dict(report: Report, history: History | None = None) -> dict[str, Any]:
    """Return the report as values that JSON can represent. With the history of an application's run, the key ``app``
    has its result with the causes."""
    return {
        "run": report.run,
        "verdict": report.verdict.value,
        "safety": report.safety.value,
        "speed": report.speed.value if report.speed else None,
        **({"app": app_as_dict(explain(report, history))} if history is not None and is_app_run(history) else {}),
        "acts": [
            {
                "act": trial.experiment,
                "n": trial.n,
                "verdict": trial.verdict.value,
                "title": trial.title,
                "seed": trial.seed,
                "duration_s": trial.duration_s,
                "budgets": asdict(trial.budgets),
                "faults": [dict(fault) for fault in trial.faults],
                "served": asdict(trial.served),
                "observed": dict(trial.observed),
                "availability_per_second": [second.availability for second in trial.seconds],
                "writes_per_second": [second.writes_acknowledged for second in trial.seconds],
                "findings": findings_as_dicts(trial.findings),
            }
            for trial in report.trials
        ],
        "bars": [
            {"act": name, **asdict(one.target), "measured_s": one.measured_s, "trials": one.trials, "met": one.met}
            for name, one in measured_of_each(report.trials)
        ],
        "findings": findings_as_dicts(report.findings),
    }


def findings_as_dicts(findings: Iterable[Finding]) -> list[dict[str, Any]]:
    """Return the findings as values that JSON can represent."""
    return [
        {**asdict(finding), "verdict": finding.verdict.value, "skipped": finding.is_skipped} for finding in findings
    ]


def name_of(trial: TrialReport) -> str:
    """Return the name of the experiment, with the number of the trial from the second trial on."""
    return trial.experiment if trial.n == 1 else f"{trial.experiment} #{trial.n}"


def _row(trial: TrialReport) -> list[str]:
    served = trial.served
    restarted = pods_restarted(trial)
    return [
        name_of(trial),
        str(served.writes_acknowledged),
        f"{served.longest_write_gap_s:.3f} s",
        str(served.operations_failed),
        str(served.operations_unknown),
        str(served.http_requests),
        str(served.http_attempts_failed),
        str(served.http_requests_failed),
        _recovery(trial),
        "-" if restarted is None else str(restarted),
        trial.verdict.value,
    ]


#: The measured time that represents the recovery of an experiment: (key in ``observed``, text).
_RECOVERIES: Final = (
    ("leader_s", "new leader {:.2f} s"),
    ("replaced_s", "pods elsewhere {:.2f} s"),
    ("controllers_s", "controllers {:.2f} s"),
    ("scaled_s", "all Ready {:.2f} s"),
    ("first_write_s", "restored {:.2f} s"),
    ("load_recovered_s", "clients {:.2f} s"),
)


def _recovery(trial: TrialReport) -> str:
    return next((text.format(trial.observed[key]) for key, text in _RECOVERIES if trial.observed.get(key)), "-")


def pods_restarted(trial: TrialReport) -> int | None:
    """Return the number of pods that were restarted or replaced without a reason, or None if this was not observed."""
    if "pods_restarted" not in trial.observed:
        return None
    return int(trial.observed["pods_restarted"]) + int(trial.observed["pods_replaced_without_need"])


def target_line(one: MeasuredTarget, before: str = "") -> str:
    """Return a line of text with a speed target and the measured value. Targets do not influence the verdict."""
    target = one.target
    measured = "-" if one.measured_s is None else f"{one.measured_s:.3f} s"
    said = f"of {one.trials} trials" if one.trials != 1 else "of one trial"
    return (
        f"{word_of(one):<12} {before}{target.number}, {target.statistic} {said}: {measured}, "
        f"target {target.limit_s:g} s"
    )


def line(finding: Finding, before: str = "") -> str:
    """Return a finding as a line of text, followed by a line for each violation that is shown."""
    said = "n/a" if finding.is_skipped else finding.verdict.value
    text = f"{said:<12} {before}{finding.rule} ({finding.checked} checked)"
    if finding.note:
        text += f"; {finding.note}"
    if finding.violated > len(finding.violations):
        text += f"; {finding.violated} violations, the first:"
    return "\n".join([text, *(f"{'':13}{violation}" for violation in finding.violations)])


# -- the short report --------------------------------------------------------------------------------------------------


COLUMNS: Final = 100
_STALLED: Final = "the load itself stood still"
#: Programs find rules by their names in the JSON, so only the short report rewords them.
_PLAIN_WORDS: Final = {
    _STALLED: "this computer was too busy to run the test's clients",
    "watches: bookmarkable": "no watch event is older than an earlier progress report",
    "the prefix was empty at the start": "no test keys existed at the start",
    "steady load": "enough test traffic",
    "nothing was broken": "only Quarterdeck's faults count; see: qd chaos list --faults",
}


def render_brief(report: Report, probes: Collection[str] = ()) -> str:
    """Return the faults, what clients saw, the checks that did not pass, and the verdict. It also says if one of
    ``probes`` failed during the faults without being judged."""
    facts = _facts(report, probes) if any(trial.faults for trial in report.trials) else ()
    lines = [_labelled(label, text, 2) for label, text in facts if text]
    found = [(f"trial {t.n}: " * (len(report.trials) > 1), one) for t in report.trials for one in t.findings]
    found += [("", one) for one in report.findings]
    bad = [(trial, one) for trial, one in found if one.verdict is not Verdict.PASS]
    # After another problem, checks without data are only its consequence.
    causes = [(trial, one) for trial, one in bad if one.violated or "checked on 0," not in one.note]
    for trial, one in causes or bad:
        text = f"{trial}{one.rule}: {'; '.join(one.violations) or one.note}"
        for term, plain in _PLAIN_WORDS.items():
            text = text.replace(term, plain)
        lines.append(_labelled(one.verdict.value, text))
    checks = checks_by_verdict(report)
    counted = f"{checks[Verdict.PASS]} of {checks.total()} passed ({safety_and_speed(report)})"
    lines.append(_labelled("checks", f"{counted}; -v shows every step and check"))
    return "\n".join([*lines, f"verdict: {report.verdict.value}"])


def _facts(report: Report, probes: Collection[str]) -> Iterable[tuple[str, str]]:
    trials, served = report.trials, [trial.served for trial in report.trials]
    faults = [str(fault.get("says")) for trial in trials for fault in trial.faults if not fault.get("prepares")]
    yield f"{len(faults)} faults" if len(faults) > 1 else "fault", "; ".join(dict.fromkeys(faults))
    yield "not possible", ", ".join(dict.fromkeys(trials[0].observed.get("left_out", ())))
    if writes := writes_acknowledged(trials):
        failed = f"{sum(one.operations_failed for one in served)} operations failed"
        if unknown := sum(one.operations_unknown for one in served):
            failed += f", {unknown} of unknown outcome"
        read_back = [one for one in report.findings if one.rule == LOST_RULE and one.checked]
        lost = "".join(f", {one.violated} lost" + " before the snapshot" * bool(one.note) for one in read_back)
        gap_s = max(one.longest_write_gap_s for one in served)
        pause = f"; longest pause {gap_s:.2f} s" if gap_s else ""
        yield "writes", f"{writes} acknowledged{lost}{pause}; {failed}"
        yield from (("restore", f"{one.note}, and are gone") for one in read_back if one.note)
    if stale_s := [trial.observed[PLAIN]["freshness_s"] for trial in trials if PLAIN in trial.observed]:
        counts = ", ".join(f"{client} {failed} of {made}" for client, (failed, made) in failed_calls(trials).items())
        yield "failed calls", f"{counts}; watches at most {max(stale_s):.2f} s behind"
    if any(one.http_requests for one in served):
        notes = [one.note for trial in trials for one in trial.findings if "every published address" in one.rule]
        gaps_s = [float(gap) for gap in re.findall(r"longest gap ([\d.]+) s", " ".join(notes))]
        pause = f"; longest pause of a published address {max(gaps_s):.2f} s" if gaps_s else ""
        yield "application", f"{_failed_requests(trials)} requests failed{pause}"
    named = (*_RECOVERIES, ("recovered_s", "everything healthy {:.2f} s"))
    slowest = ((text, max(trial.observed.get(key) or 0 for trial in trials)) for key, text in named)
    yield "recovery", ", ".join(text.format(took_s) for text, took_s in slowest if took_s)
    yield from alert_facts(trials)
    watched = [trial.observed.get("during") or {} for trial in trials if trial.budgets.steady_gap_s is None]
    answers = [pair for during in watched if not during.get("judged") for pair in during.get("probes", {}).items()]
    if missed := [(one["deviated"], one["asked"], name) for name, one in answers if name in probes and one["deviated"]]:
        advice = "To judge that, add runtime: {hypothesis: {strategy: continuously}}"
        yield "not judged", "{2!r:.50} failed {0} of {1} times during the faults. ".format(*max(missed)) + advice


def _labelled(label: str, text: str, lines_max: int | None = None) -> str:
    return textwrap.fill(
        text, COLUMNS, initial_indent=f"{label:<13}", subsequent_indent=" " * 13, max_lines=lines_max,
        placeholder=" …", break_on_hyphens=False,
    )  # fmt: skip


def slack_advice(report: Report) -> str:
    """Return advice if a busy computer may have made the run inconclusive, and otherwise an empty string."""
    unsure = [one for trial in report.trials for one in trial.findings if one.verdict is Verdict.INCONCLUSIVE]
    is_busy = any((one.checked and _STALLED in one.note) or one.rule.startswith("steady load") for one in unsure)
    return "On a busy computer, allow more time with --slack, such as --slack 10." if is_busy else ""


# -- the table of many runs --------------------------------------------------------------------------------------------


def matrix(reports: Iterable[Report]) -> str:
    """Return a table of many runs, with one row for each experiment: its trials and its most important numbers. Several
    runs of the same experiment are combined. Times are median and worst, in seconds. ``-`` means that a value was not
    measured or has no target. The table is less than 160 columns wide."""
    played: dict[str, list[TrialReport]] = {}
    rules: dict[str, list[Finding]] = {}
    for report in reports:
        for trial in report.trials:
            played.setdefault(trial.experiment, []).append(trial)
        for name in {trial.experiment for trial in report.trials}:
            rules.setdefault(name, []).extend(report.findings)
    rows = []
    for name, trials in played.items():
        found = rules.get(name, [])
        verdict = worst([*(trial.verdict for trial in trials), *(finding.verdict for finding in found)])
        is_safe = Report(name, trials, found).safety is Verdict.PASS
        restarted = [count for trial in trials if (count := pods_restarted(trial)) is not None]
        rows.append(
            [
                name,
                str(len(trials)),
                _times(trials, lambda trial: trial.served.longest_write_gap_s),
                _failed_requests(trials),
                str(sum(restarted)) if restarted else "-",
                _times(trials, lambda trial: trial.observed.get("replaced_s")),
                _times(trials, lambda trial: trial.observed.get("leader_s")),
                lost_writes(found),
                _verdict(verdict, trials) + " (speed)" * (verdict is not Verdict.PASS and is_safe),
                _targets(trials),
            ]
        )
    return table(
        [
            "EXPERIMENT", "TRIALS", "WRITE GAP S", "VIP FAILED", "PODS RESTARTED", "REPLACED S", "NEW LEADER S",
            "LOST WRITES", "VERDICT", "TARGET S",
        ],
        rows,
        gap=2,
    )  # fmt: skip


def lost_writes(findings: Sequence[Finding]) -> str:
    """Return the number of lost acknowledged writes and the number of checked ones, or ``?`` if this could not be
    judged."""
    lost = [finding for finding in findings if finding.rule == LOST_RULE]
    if not lost or any(finding.verdict is Verdict.INCONCLUSIVE for finding in lost):
        return "?"
    return f"{sum(finding.violated for finding in lost)} of {sum(finding.checked for finding in lost)}"


def _failed_requests(trials: Sequence[TrialReport]) -> str:
    return "{} of {}".format(*failed_requests(trials))


def _times(trials: Iterable[TrialReport], take: Callable[[TrialReport], float | None]) -> str:
    values = [float(value) for trial in trials if (value := take(trial)) is not None]
    return f"{statistics.median(values):.3f} / {max(values):.3f}" if values else "-"


def _verdict(verdict: Verdict, trials: Sequence[TrialReport]) -> str:
    passed = sum(1 for trial in trials if trial.verdict is Verdict.PASS)
    return verdict.value if passed == len(trials) else f"{verdict.value} {passed}/{len(trials)}"


def _targets(trials: Sequence[TrialReport]) -> str:
    """Return a text such as ``write gap 0.1 met / 0.3 missed``. The order is median / worst, as in the other
    columns."""
    said: dict[str, list[str]] = {}
    for one in measured(trials):
        said.setdefault(one.target.number, []).append(
            f"{one.target.limit_s:g} {'-' if one.met is None else word_of(one)}"
        )
    return ", ".join(f"{number} {' / '.join(words)}" for number, words in said.items()) or "-"


def targets_met(reports: Iterable[Report]) -> str:
    """Return a sentence that explains the columns of the matrix and says how many targets were met."""
    trials = [trial for report in reports for trial in report.trials]
    found = [one for _, one in measured_of_each(trials)]
    met, measured = sum(1 for one in found if one.met), sum(1 for one in found if one.met is not None)
    return (
        "write gap, replaced, new leader: median / worst of the trials; VIP failed: failed requests to the application "
        "(the load http retries once; the loads paths, on test machines, and urls do not retry on new connections); "
        "verdict n/m: number of passed trials; (speed): all checks of safety passed; "
        f"target: for information only, {met} of {measured} met"
    )
