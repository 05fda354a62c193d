"""The report as text, and the parts that all formats share."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from controlplane.base.formats.text import printable
from controlplane.base.formats.wording import counted
from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.records import Harm, OperatorCall
from controlplane.testing.operators.results import OperatorFinding, SweepResult, TrialStatus
from controlplane.testing.operators.role import roles_yaml

__all__ = [
    "Replay",
    "TimelineRow",
    "coverage_table",
    "finding_text",
    "headline",
    "remarks",
    "replay_command",
    "summary_text",
    "timeline",
    "unconfirmed_text",
    "verdict_line",
    "warning_lines",
    "where",
]

#: Says how to run the trial at a point again. None stands for a run without faults.
Replay = Callable[[FaultPoint | None], str]

_DIFFERENCES_SHOWN: Final = 12
_POINTS_SHOWN: Final = 5
_WARNINGS_SHOWN: Final = 20
#: The terminal shows this many requests before and after each fault.
_CONTEXT: Final = (6, 10)
_WHY_INAPPLICABLE: Final[dict[str, str]] = {
    OperatorFault.STALE_LIST: "the operator never lists with resourceVersion=0",
    OperatorFault.TWO_LEADERS: "the operator has no leader election",
    OperatorFault.LAGGING_WATCH: "the operator watches nothing that changes",
    OperatorFault.SILENT_WATCH: "the operator watches nothing that changes",
    OperatorFault.MISSED_STATE: "the operator watches nothing that changes",
}


class TimelineRow(NamedTuple):
    """``sort`` is ``step``, ``fault``, ``note``, ``write`` or ``read``."""

    at_s: float
    sort: str
    text: str


def replay_command(before: Sequence[str], command: Sequence[str]) -> Replay:
    """Make replay commands from the words before ``--`` and the operator's command."""
    return lambda point: shlex.join([*before, *(("--replay", str(point)) if point else ()), "--", *command])


def timeline(finding: OperatorFinding) -> list[TimelineRow]:
    """Return the steps, faults and requests of a finding's trial, without events and leader election."""
    calls = [_row(call) for call in finding.record.calls if not call.is_noise]
    return sorted([*(TimelineRow(*mark) for mark in finding.record.marks), *calls], key=lambda row: row.at_s)


def _row(call: OperatorCall) -> TimelineRow:
    outcome = str(call.code or "no answer")
    if call.is_write and call.changed != (0 < call.code < 300):
        outcome += ", stored" if call.changed else ", no change"
    sort = "write" if call.changed or call.code >= 429 or (call.is_write and not 0 < call.code < 300) else "read"
    return TimelineRow(call.at_s, sort, f"{call.target().replace('/', ' ', 1)} -> {outcome}")


def where(finding: OperatorFinding) -> str:
    return f"scenario {finding.scenario.name}, after {finding.scenario.describe_step(finding.record.last_step)}"


def finding_text(number: int, finding: OperatorFinding, replay: Replay) -> str:
    lines = [f"FINDING {number} ({', '.join(finding.faults) or 'no fault'}): {finding.sentence}"]
    lines += [f"  Harm: {finding.harm.label}", ""]
    lines += [f"  Timeline of scenario {finding.scenario.name}:", *_excerpt(timeline(finding)), ""]
    lines += [f"  Wrong at the end of {finding.scenario.describe_step(finding.record.last_step)}:"]
    lines += _some([f"    {one.text}" for one in finding.discrepancies], _DIFFERENCES_SHOWN, "    ")
    lines += ["", f"  Confirmed after {finding.confirmed_s:.0f} s. Replay: {replay(finding.point)}"]
    return "\n".join(map(printable, [*lines, *_replay_lines(finding, replay)[1:], ""]))


def _replay_lines(finding: OperatorFinding, replay: Replay) -> list[str]:
    return [f"  Replay with {fault}: {replay(point)}" for fault, point in finding.faults.items()]


def headline(number: int, finding: OperatorFinding) -> str:
    """Return a finding's line in a summary."""
    others = ", ".join(list(finding.faults)[1:])
    return f"Finding {number}, {finding.harm.label}: {finding.sentence}" + (others and f" Also caused by: {others}.")


def _excerpt(rows: list[TimelineRow]) -> Iterator[str]:
    """Show the writes around each fault, or the last ones."""
    rows = [row for row in rows if row.sort != "read"]
    centres = [number for number, row in enumerate(rows) if row.sort == "fault"] or [len(rows) - 1]
    hidden = 0
    for number, row in enumerate(rows):
        if row.sort != "step" and not any(-_CONTEXT[0] <= number - one <= _CONTEXT[1] for one in centres):
            hidden += 1
            continue
        if hidden:
            yield f"{'':14}({hidden} more)"
        hidden = 0
        prefix = {"fault": ">>> FAULT: ", "step": ""}.get(row.sort, "  ")
        yield f"  {row.at_s:6.2f} s  {prefix}{row.text}"
    if hidden:
        yield f"{'':14}({hidden} more)"


def _some(lines: list[str], most: int, indent: str) -> list[str]:
    return lines if len(lines) <= most else [*lines[:most], f"{indent}and {len(lines) - most} more"]


def coverage_table(result: SweepResult) -> list[list[str]]:
    """Return a header, and a row for each fault with the numbers of its points by their status."""
    always = (TrialStatus.PASSED, TrialStatus.FOUND, TrialStatus.NOT_TRIED)
    columns = [status for status in TrialStatus if status in always or result.counts()[status]]
    counts = {fault: found for fault in OperatorFault if (found := result.counts(fault))}
    rows = [[fault, str(found.total()), *(str(found[one]) for one in columns)] for fault, found in counts.items()]
    return [["fault", "points", *columns], *rows]


def remarks(result: SweepResult) -> list[str]:
    """Return what a reader must know about the limits of the result."""
    lines = [f"Scenarios: {', '.join(one.name for one in result.scenarios)}."] if result.scenarios else []
    if result.trials:
        lines += [f"Not applicable: {one} ({_WHY_INAPPLICABLE.get(one, 'no writes')})." for one in result.inapplicable]
    if result.trials and not result.has_learned:
        lines.append("The other scenarios were not learned yet, so their points are missing.")
    for number, finding in enumerate(result.findings, 1):
        if finding.also:
            lines.append(f"Finding {number} also at: {', '.join(_some([*map(str, finding.also)], _POINTS_SHOWN, ''))}")
    if result.is_replay:
        advice = "a wrong state must last for --patience in two runs, so raise --budget or lower --patience"
    else:
        advice = "give a trial the whole budget with --replay TRIAL"
    for status, label in (
        (TrialStatus.NOT_REPEATED, "Went wrong once, but not again"),
        (TrialStatus.UNDECIDED, f"Still wrong when the time was over ({advice})"),
    ):
        points = [point for point, one in result.trials.items() if one == status]
        points.sort(key=lambda point: min((one.harm for one in result.unconfirmed.get(point, ())), default=len(Harm)))
        if shown := [f"  {point}: {unconfirmed_text(result, point)}" for point in points]:
            lines.append("\n".join([f"{label}:", *_some(shown, _DIFFERENCES_SHOWN, "  ")]))
    if untried := [str(point) for point, one in result.trials.items() if one == TrialStatus.NOT_TRIED]:
        lines.append(f"Not tried: {', '.join(_some(untried, _POINTS_SHOWN, ''))}")
    return lines + result.notes


def unconfirmed_text(result: SweepResult, point: FaultPoint) -> str:
    """Say what was wrong in a trial that is undecided or not repeatable."""
    if not (wrong := sorted(result.unconfirmed.get(point, ()))):
        return "the operator had not finished"
    more = f", and {len(wrong) - 1} more" if len(wrong) > 1 else ""
    return f"{wrong[0].text} ({Harm(wrong[0].harm).label}){more}"


def warning_lines(result: SweepResult) -> list[str]:
    """Return what is wrong in the runs without faults."""
    return _some([f"Without faults, {one}." for one in result.warnings], _WARNINGS_SHOWN, "")


def verdict_line(result: SweepResult) -> str:
    counts, found = result.counts(), len(result.findings)
    tried = len(result.trials) - counts[TrialStatus.NOT_TRIED] - counts[TrialStatus.UNDECIDED]
    extent = f"{tried} of {len(result.trials)} trials in {result.seconds:.0f} s"
    if undecided := counts[TrialStatus.UNDECIDED]:
        extent += f", {undecided} more undecided"
    warned = f"{counted(len(result.warnings), 'warning')} about the runs without faults"
    if found:
        return f"FAIL: {counted(found, 'finding')}; {extent}" + (f"; {warned}" if result.warnings else "")
    if result.exit_code == 0:
        return "PASS: no finding" + (f", but {warned}" if result.warnings else "") + f"; {extent}"
    if result.no_work:
        return f"NO VERDICT: {result.no_work}"
    if result.invalid_write:
        advice = "fix the operator or the sample, or --ignore that object"
        return f"NO VERDICT: even without faults, the API refuses {result.invalid_write} as invalid; {advice}; {extent}"
    if result.may_lose_data or (result.is_replay and undecided):
        what = "a trial has lost data, but" if result.may_lose_data else "the trial looks wrong, but"
        advice = "raise --budget or lower --patience" if result.is_replay else "run it with --replay"
        return f"NO VERDICT: {what} the time was over before its confirmation; {advice}; {extent}"
    if not result.has_learned:
        return "NO VERDICT: the runs without faults did not finish in time; raise --budget"
    if result.lacks_time:
        return f"NO VERDICT: there was no time to wait for a repair; raise --budget or lower --patience; {extent}"
    why = "some trials could not run" if counts[TrialStatus.FAILED] else "no trial has passed or found a bug"
    return f"NO VERDICT: {why}; {extent}"


def summary_text(result: SweepResult, replay: Replay | None = None) -> str:
    """Return everything that follows the findings. With ``replay``, a finding of several faults lists their replays."""
    lines = []
    if result.permissions:
        lines += ["Permissions that the operator used:", "", *roles_yaml(result.permissions).splitlines(), ""]
    if result.trials:
        table = coverage_table(result)
        widths = [max(len(row[column]) for row in table) for column in range(len(table[0]))]
        lines += [
            "  ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:], strict=False)]) for row in table
        ]
        lines.append("")
    lines += [*remarks(result), ""]
    if result.warnings:
        lines += [*(f"WARNING: {line}" for line in warning_lines(result)), ""]
    if len(result.findings) > 1:
        lines.append("Findings, the most harmful first:")
    for number, one in result.by_harm():
        lines += [headline(number, one), *(_replay_lines(one, replay) if replay and len(one.faults) > 1 else ())]
    return "\n".join(printable(line, keep="\n") for line in [*lines, verdict_line(result)])
