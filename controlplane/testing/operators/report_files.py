"""The report as one HTML page, and as JUnit XML."""

from __future__ import annotations

import re
from typing import Final
from xml.etree.ElementTree import Element

from controlplane.base.formats.junit import junit_document, junit_suite
from controlplane.base.formats.markup import document, element
from controlplane.base.formats.text import printable
from controlplane.testing.operators.report import (
    Replay,
    coverage_table,
    finding_text,
    headline,
    remarks,
    timeline,
    unconfirmed_text,
    verdict_line,
    warning_lines,
    where,
)
from controlplane.testing.operators.results import OperatorFinding, SweepResult, TrialStatus
from controlplane.testing.operators.role import roles_yaml

__all__ = ["html_report", "json_report", "junit_report"]

_ROWS_MAX: Final = 2_000
_COLOURS: Final = re.compile(r"\x1b\[[0-9;]*m")
_STYLE: Final = """
:root { color-scheme: light dark; --bad: light-dark(#b3261e, #ff8a80); --good: light-dark(#1b6e2d, #7ddc8f); }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 64rem; margin: 2rem auto; padding: 0 1rem; }
h2 { font-size: 1.15rem; margin-top: 2.5rem; } h3 { font-size: 1rem; margin-bottom: .3rem; }
.fail, .fault { color: var(--bad); } .pass { color: var(--good); }
table { border-collapse: collapse; } td, th { padding: .1rem .7rem; text-align: left; vertical-align: top; }
.numbers td + td, .numbers th + th, .timeline td:first-child { text-align: right; white-space: nowrap; }
pre, .timeline { font: 13px/1.4 ui-monospace, monospace; }
pre { background: #8882; padding: .7rem; white-space: pre-wrap; overflow-wrap: anywhere; }
li, td, h1, h2 { overflow-wrap: anywhere; } li { white-space: pre-line; } h1 { font-size: 1.5rem; }
.warn { color: light-dark(#8a5a00, #ffcc66); }
.step { background: #8882; font-weight: bold; } .fault { background: #f002; font-weight: bold; }
.note { font-style: italic; } .read { opacity: .6; display: none; }
section:has(input:checked) .read { display: table-row; }
"""


def html_report(result: SweepResult, replay: Replay) -> str:
    """Return a page that needs no other file and has no script."""
    header, *rows = coverage_table(result)
    colour = "fail" if result.exit_code else "warn" if result.warnings else "pass"
    links = [
        element("li", element("a", *_with_code(headline(number, one)), href=f"#{number}"))
        for number, one in result.by_harm()
    ]
    warnings = [element("li", *_with_code(line)) for line in warning_lines(result)]
    body = element(
        "body",
        element("h1", *_with_code(verdict_line(result)), class_=colour),
        *([element("h2", "Findings, the most harmful first"), element("ul", *links)] if links else ()),
        *([element("h2", "Warnings"), element("ul", *warnings)] if warnings else ()),
        *(_finding(number, one, replay) for number, one in result.by_harm()),
        element("h2", "What was tried"),
        element("table", _row("th", *header), *(_row("td", *row) for row in rows), class_="numbers"),
        element("ul", *(element("li", *_with_code(line)) for line in remarks(result))),
        element(
            "details",
            element("summary", "All trials"),
            element("table", *(_row("td", str(point), status) for point, status in result.trials.items())),
        ),
        element("h2", "Permissions that the operator used"),
        element("pre", roles_yaml(result.permissions)),
    )
    head = element(
        "head",
        element("meta", charset="utf-8"),
        element("meta", name="viewport", content="width=device-width"),
        element("title", f"qd operator test: {verdict_line(result).replace('`', '')}"),
        element("style", _STYLE),
    )
    return document(element("html", head, body, lang="en"))


def _finding(number: int, finding: OperatorFinding, replay: Replay) -> Element:
    rows = [
        _row("td", f"{row.at_s:.2f} s", ("FAULT: " if row.sort == "fault" else "") + row.text, class_=row.sort)
        for position, row in enumerate(timeline(finding))
        if position < _ROWS_MAX or row.sort in ("step", "fault")
    ]
    return element(
        "section",
        element("h2", *_with_code(headline(number, finding)), id=number),
        element("h3", f"Wrong in {where(finding)}"),
        element("ul", *(element("li", *_with_code(one.text)) for one in finding.discrepancies)),
        element("h3", "Timeline"),
        element("label", element("input", type="checkbox"), " show reads, and writes that changed nothing"),
        element("table", *rows, class_="timeline"),
        element("h3", f"Replay (confirmed after {finding.confirmed_s:.0f} s)"),
        *(element("pre", replay(point)) for point in finding.faults.values() or (None,)),
        element("details", element("summary", "The end of the operator's output"), element("pre", _log(finding))),
    )


def _with_code(text: str) -> list[Element | str]:
    """Turn the parts between backticks into code elements."""
    parts = re.split(r"`([^`]*)`", printable(text, keep="\n"))
    return [element("code", part) if number % 2 else part for number, part in enumerate(parts)]


def _row(tag: str, *cells: str, **attributes: str) -> Element:
    return element("tr", *(element(tag, *_with_code(cell)) for cell in cells), **attributes)


def _log(finding: OperatorFinding) -> str:
    return printable(_COLOURS.sub("", finding.record.log), keep="\n\t")


def json_report(result: SweepResult, replay: Replay) -> dict[str, object]:
    """Return the report for ``-o json``. The verdicts are those of ``qd chaos``."""
    return {
        "verdict": ("PASS", "FAIL", "INCONCLUSIVE")[result.exit_code],
        "summary": verdict_line(result),
        "findings": [
            {"number": number, "scenario": one.scenario.name, "message": one.sentence, "harm": one.harm.name.lower(),
             "faults": list(one.faults), "replay": replay(one.point)}
            for number, one in result.by_harm()
        ],
        "trials": {str(point): status for point, status in result.trials.items()},
        "warnings": result.warnings,
        "seconds": result.seconds,
    }  # fmt: skip


def junit_report(result: SweepResult, replay: Replay) -> str:
    """Return a test case for each trial. Trials without a verdict, and warnings, are skipped cases."""
    found = {point: one for one in result.findings for point in (one.point, *one.also) if point}

    def failure(finding: OperatorFinding) -> list[Element]:
        text = finding_text(result.findings.index(finding) + 1, finding, replay)
        return [element("failure", text, message=printable(finding.sentence)), element("system-out", _log(finding))]

    cases = [
        element("testcase", *failure(one), classname=one.scenario.name, name="without faults")
        for one in result.findings
        if one.point is None
    ]
    for point, status in result.trials.items():
        is_unconfirmed = status in (TrialStatus.UNDECIDED, TrialStatus.NOT_REPEATED)
        message = printable(f"{status}: {unconfirmed_text(result, point)}") if is_unconfirmed else status
        outcome = [element("error" if status == TrialStatus.FAILED else "skipped", message=message)]
        inner = failure(found[point]) if point in found else [] if status == TrialStatus.PASSED else outcome
        cases.append(element("testcase", *inner, classname=point.scenario, name=printable(str(point))))
    for number, line in enumerate(warning_lines(result), 1):
        warning = element("skipped", message=printable(line))
        cases.append(element("testcase", warning, classname="without faults", name=f"warning {number}"))
    if result.exit_code == 2:
        error = element("error", message=printable(verdict_line(result)))
        cases.append(element("testcase", error, classname="all", name="verdict"))
    lines = [verdict_line(result), *warning_lines(result), *remarks(result), roles_yaml(result.permissions)]
    output = element("system-out", printable("\n".join(lines), keep="\n"))
    return junit_document(junit_suite("qd operator test", *cases, output, time_s=result.seconds))
