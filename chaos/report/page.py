"""Writes one run as a single HTML file, which needs no other files: no fonts, images or scripts.

The page begins with the verdict. Then come the events of the run, charts on a common time axis with the logs, and
finally all checks. Everything is visible without scripts. The only script marks moments and zooms. It is part of the
file, and the content security policy allows it by its hash. All text from histories, logs and experiments is escaped,
and the policy would also block any script in it.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from importlib.resources import files
from typing import Any, Final
from xml.etree.ElementTree import Element

from chaos.causes import explain, is_app_run
from chaos.history import History, Mark
from chaos.judge.availability import Window
from chaos.judge.findings import Finding, Verdict
from chaos.judge.plain import PLAIN
from chaos.judge.targets import measured, measured_of_each, word_of
from chaos.judge.verdict import Report, TrialReport
from chaos.report import plots
from chaos.report.app_page import app_parts
from chaos.report.figures import (
    checks_by_verdict,
    decimal,
    failed_requests,
    percent,
    worst_availability,
    writes_acknowledged,
)
from chaos.report.logs import LogExcerpt, logged
from chaos.report.text import LOST_RULE, failed_calls, lost_writes, name_of, pods_restarted, repeats
from controlplane.base.formats.markup import document, element
from controlplane.base.formats.wording import counted, some_of

__all__ = ["numbers", "page"]

#: If there are more trials than this, their events and details are collapsed.
_TRIALS_OPEN: Final = 4
#: Maximum number of trials that are shown. The page only says how many more there are.
_SHOWN_MAX: Final = 200
_STEPS_MAX: Final = 12
_NAMED_MAX: Final = 5
#: Maximum length of a violation, which may contain whole values. report.json has the complete texts.
_TEXT_MAX: Final = 300
#: Style sheet and scripts that this page shares with the console.
_SHARED: Final = files("controlplane.qd.console").joinpath("page")
_OWN: Final = files("chaos.report")


def page(
    history: History,
    report: Report,
    *,
    experiment: Mapping[str, Any] | None = None,
    logs: Mapping[str, str] | None = None,
    proof: str = "",
) -> str:
    """Return the page as HTML text. ``experiment`` is the content of ``experiment.json``. ``logs`` maps the name of
    each process to the end of its log. ``proof`` is the text of ``qd chaos app --prove``."""
    experiment = experiment or {}
    window = _window(history)
    names = list(dict.fromkeys(trial.experiment for trial in report.trials))
    descriptions = _descriptions(experiment)
    title = str(
        experiment.get("title") or (report.trials[0].title if len(names) == 1 else "") or ", ".join(names) or "a run"
    )
    verdicts = {(trial.experiment, trial.n): trial.verdict for trial in report.trials}
    faults = plots.fault_spans(history, window.begin_ns)
    top: list[Element | None]
    if is_app_run(history):
        title = "the application under faults"
        top = [*app_parts(explain(report, history), proof)]
    else:
        top = [_expected(descriptions.get(names[0], "") if len(names) == 1 else ""), _answer(report), *_wrong(report)]
    parts: list[Element | None] = [
        element("h1", title),
        *top,
        *_acts(history, report, window, descriptions if len(names) > 1 else {}),
        *_over_time(history, report, window, logged(history.header, window, faults, verdicts, logs or {})),
        element("h2", "Checks of the recorded history"),
        _paragraph(
            "The guarantees of the store, and the number of reads, writes and events on which each was checked, also "
            "outside the trials. n/a: no such case occurred.",
            class_="quiet",
        ),
        _findings([("", finding) for finding in report.findings]),
        *_repeats(report.trials),
        *_targets(report.trials),
        *_details(report.trials),
        element("h2", "About this run"),
        element("dl", *_facts(history, report, experiment), class_="facts"),
    ]
    script = "\n".join(part.read_text(encoding="utf-8") for part in (_SHARED / "axis.js", _OWN / "page.js"))
    style = "\n".join(part.read_text(encoding="utf-8") for part in (_SHARED / "look.css", _OWN / "page.css"))
    digest = b64encode(sha256(script.encode()).digest()).decode()
    policy = f"default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{digest}'"
    head = element(
        "head",
        element("meta", charset="utf-8"),
        element("meta", name="viewport", content="width=device-width, initial-scale=1"),
        element("meta", http_equiv="Content-Security-Policy", content=policy),
        element("meta", name="color-scheme", content="light dark"),
        element("title", f"{report.verdict.value} \N{EN DASH} {title}"),
        element("style", style),
    )
    # The serializer does not escape scripts. This script is our own and contains no text of a run.
    return document(element("html", head, element("body", *parts, element("script", script, type="module")), lang="en"))


# -- the verdict -------------------------------------------------------------------------------------------------------


_MEANS: Final = {
    Verdict.PASS: ("good", "All {checks} checks held."),
    Verdict.FAIL: ("bad", "{broken} of {checks} checks did not hold."),
    Verdict.INCONCLUSIVE: ("unsure", "The run proves neither success nor failure: see below."),
}


def _answer(report: Report) -> Element:
    """Return the most important results in large type."""
    checks = checks_by_verdict(report)
    state, means = _MEANS[report.verdict]
    tiles = [
        ("Verdict", report.verdict.value, means.format(broken=checks[Verdict.FAIL], checks=checks.total()), state),
        _lost_tile(report),
    ]
    worst = max(report.trials, key=lambda trial: trial.served.longest_write_gap_s, default=None)
    if worst is not None and worst.served.writes_acknowledged:
        gap_s, allowed_s = worst.served.longest_write_gap_s, worst.budgets.write_gap_s
        allowed = f"; {allowed_s:g} s were allowed" if allowed_s is not None else ""
        over = allowed_s is not None and gap_s > allowed_s
        why = f"The longest time without an acknowledged write{allowed}.{_where(worst, report)}"
        tiles.append(("Longest pause", _seconds(gap_s), why, "bad" if over else ""))
    led = [(float(trial.observed["leader_s"]), trial) for trial in report.trials if trial.observed.get("leader_s")]
    failed, asked = failed_requests(report.trials)
    scaled = next((trial.observed["autoscaling"] for trial in report.trials if "autoscaling" in trial.observed), None)
    if led:
        took_s, trial = max(led, key=lambda one: one[0])
        tiles.append(("New leader after", _seconds(took_s), f"Another replica took over.{_where(trial, report)}", ""))
    elif asked and not scaled:
        tiles.append(("Requests failed", str(failed), f"Of {asked:,} to the application.", ""))
    tiles += _scaling_tiles(scaled) if scaled else []
    parts = [
        element(
            "div", element("dt", what), element("dd", figure, class_="figure"), element("dd", why, class_="why"),
            data_state=state,
        )
        for what, figure, why, state in tiles
    ]  # fmt: skip
    return element("dl", *parts, class_="tiles")


def _lost_tile(report: Report) -> tuple[str, str, str, str]:
    lost, is_known, _ = lost_writes(report.findings).partition(" of ")
    if not is_known:
        return "Writes lost", lost, "This could not be checked.", "unsure"
    why = f"{writes_acknowledged(report.trials):,} were acknowledged during the trial{'s' * (len(report.trials) > 1)}."
    dropped = "".join(f" {one.note}, and are gone." for one in report.findings if one.rule == LOST_RULE and one.note)
    return "Writes lost", lost, why + dropped, "good" if lost == "0" else "bad"


def _scaling_tiles(figures: Mapping[str, Any]) -> list[tuple[str, str, str, str]]:
    """Return the tiles of a trial with the load ``demand``."""
    pods, nodes = (
        "→".join(str(figures[f"{what}_{when}"]) for when in ("first", "peak", "last")) for what in ("pods", "nodes")
    )
    took_s, failed = figures["recovered_s"], figures["requests_failed"]
    before, worst, after = (_seconds(figures[f"latency_{when}_s"] or 0) for when in ("before", "worst", "after"))
    latencies = f"95th percentile: {before} before the rise, {worst} at its worst, {after} at the end of the high load."
    rates = f"At {figures['rate_first']:g} and {figures['rate_peak']:g} requests per second, and at the end."
    asked = f"Of {figures['requests']:,} to the autoscaled application, without retries."
    return [
        ("Pods", pods, rates, ""),
        ("Nodes", nodes, rates, ""),
        ("Latency recovered", *(("never", latencies, "bad") if took_s is None else (f"{took_s:g} s", latencies, ""))),
        ("Requests failed", str(failed), asked, "bad" if failed else "good"),
    ]


def _where(trial: TrialReport, report: Report) -> str:
    return f" In {name_of(trial)}." if len(report.trials) > 1 else ""


def _seconds(value_s: float) -> str:
    return f"{value_s:.2f} s"


def _wrong(report: Report) -> list[Element]:
    """Return the findings that did not pass, of all trials and of the whole history: first failures, then inconclusive
    ones. If the same rule did not pass in several trials of an experiment, it is listed once."""
    same: dict[tuple[str, str, Verdict], list[tuple[TrialReport, Finding]]] = {}
    for trial in report.trials:
        for finding in trial.findings:
            if finding.verdict is not Verdict.PASS:
                same.setdefault((trial.experiment, finding.rule, finding.verdict), []).append((trial, finding))
    bad = [_together(found) for found in same.values()]
    bad += [("", finding) for finding in report.findings if finding.verdict is not Verdict.PASS]
    parts: list[Element] = []
    for verdict, heading in ((Verdict.FAIL, "Failed checks"), (Verdict.INCONCLUSIVE, "Checks without a verdict")):
        if own := [item for item in bad if item[1].verdict is verdict]:
            parts += [element("h2", heading), _findings(own)]
    return parts


def _together(found: Sequence[tuple[TrialReport, Finding]]) -> tuple[str, Finding]:
    """Combine the findings of several trials for the same rule. Return the text before the rule, and the combined
    finding."""
    trial, first = found[0]
    if len(found) == 1:
        return f"{name_of(trial)}: ", first
    numbers = [f"#{trial.n}" for trial, _ in found]
    finding = Finding(
        first.rule,
        first.verdict,
        sum(finding.checked for _, finding in found),
        sum(finding.violated for _, finding in found),
        tuple(f"#{trial.n}: {text}" for trial, finding in found for text in finding.violations)[:_NAMED_MAX],
        f"in {len(found)} trials: {some_of(numbers, _NAMED_MAX)}",
    )
    return f"{trial.experiment}: ", finding


def _folded(trials: Sequence[TrialReport], show: Callable[[TrialReport], Element], kind: str) -> Element:
    """Return a list with one item for each trial. If there are many trials, the passed ones are collapsed, and the
    length of the list is limited."""

    def items(chosen: Sequence[TrialReport]) -> list[Element]:
        left = len(chosen) - _SHOWN_MAX
        more = [element("li", f"and {left:,} more; report.json lists them all", class_="quiet")] if left > 0 else []
        return [*map(show, chosen[:_SHOWN_MAX]), *more]

    if len(trials) <= _TRIALS_OPEN:
        return element("ol", *items(trials), class_=kind)
    passed = [trial for trial in trials if trial.verdict is Verdict.PASS]
    rest = [trial for trial in trials if trial.verdict is not Verdict.PASS]
    summary = element("summary", _pill("PASS"), f" {counted(len(passed), 'trial')}")
    fold = element("li", element("details", summary, element("ol", *items(passed), class_=kind)))
    return element("ol", *items(rest), *([fold] if passed else []), class_=kind)


# -- events of the run -------------------------------------------------------------------------------------------------


def _acts(history: History, report: Report, window: Window, descriptions: Mapping[str, str]) -> list[Element]:
    """Return each trial with its verdict and its events."""
    steps = _steps(history.marks, window)

    def act(trial: TrialReport) -> Element:
        mine = steps[trial.experiment, trial.n]
        shown = [
            element("li", element("time", f"{at_s:.1f} s"), f" {text}", data_state="bad" if bad else "")
            for at_s, text, bad in mine[:_STEPS_MAX]
        ]
        if len(mine) > _STEPS_MAX:
            shown.append(
                element("li", element("time"), f"and {len(mine) - _STEPS_MAX} more steps, which the charts show")
            )
        name = f" {trial.title or trial.experiment}{f' #{trial.n}' if trial.n > 1 else ''}"
        story = [
            _expected(descriptions.get(trial.experiment, "") if trial.n == 1 else ""),
            element("ol", *shown, class_="steps"),
        ]
        if len(report.trials) > _TRIALS_OPEN:
            story = [element("details", element("summary", _pill(trial.verdict.value), name), *story)]
        elif len(report.trials) > 1:
            story.insert(0, element("h3", _pill(trial.verdict.value), name))
        begin, end = (f"{(at - window.begin_ns) / 1e9:.3f}" for at in (trial.window.begin_ns, trial.window.end_ns))
        return element("li", *story, data_begin=begin, data_end=end)

    return [element("h2", "What happened"), _folded(report.trials, act, "acts")] if report.trials else []


def _steps(marks: Iterable[Mark], window: Window) -> dict[tuple[str, int], list[tuple[float, str, bool]]]:
    """Return the events of each trial: (time, text, whether the event is a problem)."""
    steps: dict[tuple[str, int], list[tuple[float, str, bool]]] = {}
    faults: dict[str, str] = {}
    leader: object = None
    for mark in marks:
        at_s, detail = (mark.at_ns - window.begin_ns) / 1e9, mark.detail
        mine = steps.setdefault((mark.act, mark.n), [])
        if mark.name == "fault":
            said = str(detail.get("says") or detail.get("fault") or mark.act)
            faults[str(detail.get("id"))] = said
            mine.append((at_s, f"{'prepared' if detail.get('prepares') else 'broken'}: {said}", False))
        elif mark.name == "rate":
            mine.append((at_s, f"{detail.get('per_s', 0):g} requests per second to the application", False))
        elif mark.name == "healed":
            mine.append((at_s, f"undone: {faults.get(str(detail.get('id')), 'what was broken')}", False))
        elif mark.name == "recovered":
            mine.append((at_s, "everything is as before", False))
        elif mark.name == "deviated":
            mine.append((at_s, f"not as expected: {detail.get('what', 'it')}: {detail.get('text', '')}", True))
        elif mark.name == "impossible":
            mine.append((at_s, f"not possible here: {detail.get('reason', '')}", True))
        elif mark.name == "seen" and (led := detail.get("leader")) is not None:
            if leader not in (None, led):
                mine.append((at_s, f"{led} leads", False))
            leader = led
    return steps


# -- charts and logs ---------------------------------------------------------------------------------------------------


def _over_time(history: History, report: Report, window: Window, found: LogExcerpt | None) -> list[Element | None]:
    """Return the charts, their controls for the script, and the logs."""
    whole = plots.whole_s(window)
    slider = element("input", type="range", id="moment", min=0, max=f"{whole:.3f}", step=f"{whole / 500:.3f}", value=0)
    buttons = [("closer", "Zoom in"), ("wider", "Zoom out"), ("all", "Whole run")]
    buttons += [("show-logs", "Logs")] if found is not None and found.stretches else []
    bar = element(
        "div",
        element("label", "Moment", for_="moment"),
        slider,
        element("div", *(element("button", text, type="button", id=name) for name, text in buttons), class_="buttons"),
        element("p", "Point at a chart, or move the slider. Drag over a chart to zoom.", id="then"),
        id="bar",
        hidden="",
    )
    axis = f"--from:0;--span:{whole:.3f};--whole:{whole:.3f}"
    about = "All charts have the same time axis, in seconds since the start of the run. Red: a fault was active."
    return [
        element("h2", "Moment by moment"),
        _paragraph(about, class_="quiet"),
        bar,
        element("div", *plots.charts(history, report.trials, window), id="charts", style=axis),
        *_logs(found),
    ]


def _logs(found: LogExcerpt | None) -> list[Element | None]:
    if found is None:
        return []
    parts: list[Element | None] = [element("h2", "Logs"), _paragraph(found.note, class_="quiet")]
    for name, text in (found.ends or {}).items():
        parts.append(element("details", element("summary", name), element("pre", text)))
    for stretch in found.stretches:
        summary = element(
            "summary",
            f"{stretch.begin_s:g} to {stretch.end_s:g} s ",
            element("span", f"{stretch.clock} UTC, {counted(stretch.lines, 'line')}", class_="quiet"),
            element("b", f" {', '.join(stretch.broken)}", class_="FAIL") if stretch.broken else None,
        )
        begin, end = f"{stretch.begin_s:g}", f"{stretch.end_s:g}"
        parts.append(
            element("details", summary, element("pre", stretch.text), class_="log", data_begin=begin, data_end=end)
        )
    return parts


# -- checks and numbers ------------------------------------------------------------------------------------------------


def _pill(word: str) -> Element:
    return element("span", word, class_=f"verdict {'na' if word == 'n/a' else word}")


def _paragraph(text: str, **attributes: object) -> Element | None:
    return element("p", text, **attributes) if text else None


def _expected(description: str) -> Element | None:
    """Return the description of an experiment. It is written like a result, so it needs a label."""
    return element("p", element("b", "Planned and expected: "), description, class_="quiet") if description else None


def _table(
    headings: Sequence[str],
    rows: Iterable[Sequence[Element | str]],
    *,
    numbers: Container[int],
    over: Container[int] = (),
    kind: str,
) -> Element:
    """Return a table. ``numbers`` has the indexes of right-aligned columns, and ``over`` the indexes of highlighted
    rows."""

    def cells(tag: str, row: Sequence[Element | str]) -> list[Element]:
        return [element(tag, cell, class_="number" if n in numbers else "word") for n, cell in enumerate(row)]

    lines = [element("tr", *cells("td", row), class_="over" if n in over else "within") for n, row in enumerate(rows)]
    return element("div", element("table", element("tr", *cells("th", headings)), *lines, class_=kind), class_="scroll")


def _descriptions(experiment: Mapping[str, Any]) -> dict[str, str]:
    """Return the name of each experiment -> its description."""
    found = [item for item in experiment.get("experiments") or () if isinstance(item, Mapping)]
    return {str(item.get("name")): str(item.get("description") or "").strip() for item in found}


def _window(history: History) -> Window:
    """Return the time from the first operation or mark to the last."""
    begins = [*(op.call_ns for op in history.ops), *(mark.at_ns for mark in history.marks)]
    ends = [*(op.return_ns for op in history.ops), *(mark.at_ns for mark in history.marks)]
    return Window(min(begins, default=0), max(ends, default=0))


def _facts(history: History, report: Report, experiment: Mapping[str, Any]) -> list[Element]:
    seeds = list(dict.fromkeys(trial.seed for trial in report.trials if trial.seed))
    facts = [
        ("run", f"{history.header.run}, begun {history.header.started_at}"),
        ("experiment", ", ".join(dict.fromkeys(trial.experiment for trial in report.trials))),
        ("seed", str(experiment.get("seed", "")) or ", ".join(seeds)),
        ("trials", str(len(report.trials))),
        ("operations", f"{len(history.ops):,}"),
        ("store", f"{history.header.store} at {', '.join(history.header.endpoints)}"),
    ]
    for name in ("commit", "versions", "machine", "cluster"):
        value = experiment.get(name)
        if isinstance(value, Mapping):
            facts.append((name, ", ".join(_fact(str(key), item) for key, item in value.items())))
        elif value:
            facts.append((name, _plain(value)))
    return [element(tag, text) for fact in facts if fact[1] for tag, text in zip(("dt", "dd"), fact, strict=True)]


def _fact(name: str, value: object) -> str:
    if name.endswith("_bytes") and isinstance(value, int):
        return f"{name.removesuffix('_bytes')} {value / 2**30:.1f} GiB"
    return f"{name} {_plain(value)}"


def _short(text: str) -> str:
    return text if len(text) <= _TEXT_MAX else f"{text[:_TEXT_MAX]}…"


def _plain(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _findings(findings: Iterable[tuple[str, Finding]]) -> Element:
    """Return a table of findings. Each finding comes with a text that is shown before its rule."""
    rows = []
    for before, finding in findings:
        note = [element("span", finding.note)] if finding.note else []
        if finding.violated:
            left = finding.violated - len(finding.violations)
            texts = [*map(_short, finding.violations), *([f"and {left:,} more"] if left else [])]
            note.append(element("ul", *(element("li", text) for text in texts)))
        pill = _pill("n/a" if finding.is_skipped else finding.verdict.value)
        rows.append((pill, before + finding.rule, f"{finding.checked:,}", element("div", *note)))
    return _table(("", "check", "checked", "what was seen"), rows, numbers={2}, kind="checks")


def _repeats(trials: Sequence[TrialReport]) -> list[Element]:
    """Return the statistics over all trials, if an experiment was repeated."""
    if not any(trial.n > 1 for trial in trials):
        return []
    headings, rows = repeats(trials)
    numbers = range(2, len(headings))
    return [
        element("h2", "Figures of all trials"),
        _table(["experiment", *headings[1:]], rows, numbers=numbers, kind="repeats"),
    ]


def _targets(trials: Sequence[TrialReport]) -> list[Element]:
    """Return the speed targets of each experiment and the measured values."""
    rows = [
        (
            name,
            f"{one.target.number}, {one.target.statistic}",
            str(one.trials),
            "-" if one.measured_s is None else f"{one.measured_s:.3f} s",
            f"{one.target.limit_s:g} s",
            word_of(one) if one.trials else "",
        )
        for name, one in measured_of_each(trials)
    ]
    if not rows:
        return []
    note = "Targets for an idle machine. They do not affect the verdict, which allows for a busy machine."
    headings = ("experiment", "number", "trials", "measured", "at most", "")
    return [
        element("h2", "Speed targets"),
        element("p", note, class_="quiet"),
        _table(headings, rows, numbers=range(2, 5), kind="targets"),
    ]


def _details(trials: Sequence[TrialReport]) -> list[Element]:
    """Return all numbers and checks of each trial. If there are many trials, they are collapsed."""
    opened = {"open": "open"} if len(trials) <= _TRIALS_OPEN else {}

    def detail(trial: TrialReport) -> Element:
        rows = numbers(trial)
        table = _table(
            ("number", "measured", "at most", "target"),
            [(row.name, row.value, row.budget, row.target) for row in rows],
            numbers=range(1, 4),
            over=[n for n, row in enumerate(rows) if row.over],
            kind="trial",
        )
        summary = element("summary", _pill(trial.verdict.value), f" {name_of(trial)}")
        seed = element("p", f"seed {trial.seed}, {trial.duration_s:.1f} s", class_="quiet")
        findings = _findings([("", finding) for finding in trial.findings])
        return element("li", element("details", summary, seed, table, findings, **opened))

    return [element("h2", "Figures and checks of each trial"), _folded(trials, detail, "details")] if trials else []


# -- numbers -----------------------------------------------------------------------------------------------------------


_GAP: Final = "longest gap between acknowledged writes"
_REPLACED: Final = "time until pods were Ready elsewhere"
_FIRST_WRITE: Final = "first write after the loss"
_P99: Final = "99th percentile of renewals and of the administrator's requests"
_WITH_TARGETS: Final = {"write gap": _GAP, "replaced": _REPLACED, "first write": _FIRST_WRITE, "p99": _P99}


@dataclass(frozen=True, slots=True)
class TrialNumber:
    """One number of a trial, as text. ``over``: it exceeds the budget. ``target``: the target for a single trial and
    whether it was met; empty if there is none."""

    name: str
    value: str
    budget: str
    over: bool
    target: str = ""


def numbers(trial: TrialReport) -> list[TrialNumber]:
    """Return all numbers of a trial that were measured or have a budget."""
    served, seen, budgets = trial.served, trial.observed, trial.budgets
    leases = budgets.leases_failed if served.leases_asked else None
    rows: list[tuple[str, float | None, float | None, str]] = [
        (_GAP, served.longest_write_gap_s, budgets.write_gap_s, "s"),
        ("longest gap between answered reads", served.longest_read_gap_s, budgets.read_gap_s, "s"),
        ("time to a new leader", seen.get("leader_s"), budgets.leader_s, "s"),
        (_REPLACED, seen.get("replaced_s"), budgets.replaced_s, "s"),
        ("time until controllers and scheduler worked", seen.get("controllers_s"), budgets.controllers_s, "s"),
        ("time until all pods were Ready", seen.get("scaled_s"), None, "s"),
        (_FIRST_WRITE, seen.get("first_write_s"), budgets.first_write_s, "s"),
        (_P99, seen.get("api_p99_s"), budgets.api_p99_s, "s"),
        ("time until all clients were served as before", seen.get("load_recovered_s"), budgets.load_recovered_s, "s"),
        ("time until everything was as before", seen.get("converged_s"), budgets.converged_s, "s"),
        ("steady state again", seen.get("recovered_s"), None, "s"),
        ("answered of all that was asked, %", _answered(trial), None, ""),
        ("answered in the worst second, %", worst_availability(trial.seconds), None, ""),
        ("writes acknowledged", served.writes_acknowledged, None, ""),
        ("reads answered", served.reads_answered, None, ""),
        ("operations failed", served.operations_failed, budgets.operations_failed, ""),
        ("operations of unknown outcome", served.operations_unknown, budgets.operations_unknown, ""),
        *(
            (f"failed calls of the plain client {client}, of {made}", failed, None, "")
            for client, (failed, made) in list(failed_calls([trial]).items())[1:]
        ),
        *(
            [("freshness of plain watches", seen[PLAIN]["freshness_s"], budgets.freshness_s, "s")]
            if PLAIN in seen
            else []
        ),
        ("lease operations failed", served.leases_failed if served.leases_asked else None, leases, ""),
        ("requests of the Service", served.http_requests, None, ""),
        ("requests of the Service that failed", served.http_requests_failed, budgets.requests_failed, ""),
        ("first attempts failed", served.http_attempts_failed, None, ""),
        ("pods restarted or replaced without need", pods_restarted(trial), budgets.pods_restarted, ""),
    ]
    targets = {
        _WITH_TARGETS[one.target.number]: f"{_text(one.target.limit_s, 's')} {word_of(one)}"
        for one in measured([trial])
        if one.target.statistic == "worst"  # the median target applies to all trials together
    }
    return [
        TrialNumber(
            name,
            _text(value, unit),
            _text(budget, unit),
            over=value is not None and budget is not None and value > budget,
            target=targets.get(name, ""),
        )
        for name, value, budget, unit in rows
        if value is not None or budget is not None
    ]


def _answered(trial: TrialReport) -> float | None:
    """Return the availability of the key-value API during the trial, in percent."""
    ok = trial.served.writes_acknowledged + trial.served.reads_answered
    asked = ok + trial.served.operations_failed + trial.served.operations_unknown
    return percent(ok / asked) if asked else None


def _text(value: float | None, unit: str) -> str:
    if value is None:
        return "-"
    return f"{float(value):.3f} s" if unit else decimal(value)
