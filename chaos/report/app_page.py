"""The top of the HTML page of an application's run: the verdict, the causes, the faults and the limits."""

from __future__ import annotations

from typing import Final
from xml.etree.ElementTree import Element

from chaos.causes import AppResult
from chaos.judge.findings import Verdict
from chaos.report.app import HEADINGS, AppSummary, NumberedCause
from chaos.report.dependencies import dependency_facts, graph_picture
from controlplane.base.formats.markup import element

__all__ = ["app_parts"]

_STATES: Final = {Verdict.PASS: "good", Verdict.FAIL: "bad", Verdict.INCONCLUSIVE: "unsure"}
#: With more trials than this, the passed trials of each fault share a row.
_ROWS_MAX: Final = 16


def app_parts(result: AppResult, proof: str = "") -> list[Element]:
    """Return the elements that follow the page's heading. ``proof`` is the text of ``--prove``."""
    summary, trials = AppSummary(result), result.trials
    downtime_s = max((trial.downtime_s for trial in trials), default=0.0)
    failed, requests = sum(url.failed for url in result.urls), sum(url.requests for url in result.urls)
    tiles = [
        _tile("Verdict", result.verdict.value, f"{summary.verdict().capitalize()}.", _STATES[result.verdict]),
        _tile("Longest downtime", f"{downtime_s:.1f} s", "Of one URL during one fault, except restores.", ""),
        _tile("Failed requests", f"{failed:,}", f"Of {requests:,}. A kill or an unplug may fail a few.", ""),
    ]
    judged = element("p", f"Judged: {'; '.join(summary.judged())}.")
    parts = [element("dl", *(tiles if requests else tiles[:1]), class_="tiles"), judged]
    parts += [element("h2", "Your requests"), _requests(result)] if requests else []
    if result.dependencies:
        legend = element("p", "Services have round ends. A dashed arrow failed its trial.", class_="quiet")
        parts += [element("h2", "Dependencies"), element("div", graph_picture(result), class_="scroll"), legend]
    for one in result.dependencies:
        name = element("summary", f"{one.caller} → {one.service}")
        parts.append(element("details", name, _facts(dependency_facts(one)), open=""))
    parts += [element("h2", "Faults"), _faults(summary)]
    if summary.causes:
        parts += [element("h2", "Causes"), element("ol", *map(_cause, summary.causes), class_="causes")]
    if proof:
        parts += [element("h2", "With the advice applied"), element("pre", proof)]
    if notes := summary.notes():
        parts += [element("h2", "Limits of this result"), _facts(notes)]
    return parts


def _tile(what: str, figure: str, why: str, state: str) -> Element:
    lines = element("dt", what), element("dd", figure, class_="figure"), element("dd", why, class_="why")
    return element("div", *lines, data_state=state)


def _requests(result: AppResult) -> Element:
    rows = [element("tr", *(element("th", heading) for heading in ("URL", "longest downtime", "failed requests")))]
    for one in result.urls:
        cells = (one.url, f"{one.downtime_s:.1f} s", f"{one.failed} of {one.requests}")
        rows.append(element("tr", *(element("td", cell) for cell in cells)))
    return element("div", element("table", *rows, class_="faults"), class_="scroll")


def _faults(summary: AppSummary) -> Element:
    rows = [element("tr", *(element("th", heading) for heading in HEADINGS))]
    for verdict, (*cells, causes) in summary.rows(int(len(summary.result.trials) > _ROWS_MAX)):
        pill = element("span", verdict, class_=f"verdict {verdict}" if verdict.isupper() else "quiet")
        rows.append(element("tr", *(element("td", cell) for cell in cells), element("td", pill, f" {causes}")))
    return element("div", element("table", *rows, class_="faults"), class_="scroll")


def _cause(one: NumberedCause) -> Element:
    cause = one.cause
    subjects = f": {', '.join(one.subjects)}" if one.subjects else ""
    facts = [*(("Seen", seen) for seen in one.seen), ("Look" if cause.id == "unknown" else "Change", cause.change)]
    return element("li", element("h3", f"{one.number}. {cause.title}{subjects}"), _facts(facts))


def _facts(facts: list[tuple[str, str]]) -> Element:
    cells = (cell for label, text in facts for cell in (element("dt", label), element("dd", text)))
    return element("dl", *cells, class_="facts")
