"""Writes the result of the demo as one screen: for each promise, what was done, what users noticed, and the figures.

Every statement comes from the history or its report. A step that the history does not record is not told, and a time
that was not measured is left out, so the text is also true for a trial that failed or was cut short.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from chaos.history import History, Mark
from chaos.judge.checks import Lineage
from chaos.judge.findings import Finding, Verdict, worst
from chaos.judge.verdict import Report, TrialReport
from chaos.report.app import COLUMNS
from chaos.report.figures import checks_by_verdict, failed_requests
from chaos.report.text import line, lost_writes, safety_and_speed
from controlplane.base.formats.text import printable

__all__ = ["PROMISES", "render_story"]

#: Promise -> the experiments that test it, in the order in which the story tells them.
PROMISES: Final[Mapping[str, tuple[str, ...]]] = {
    "No downtime": ("leader-kill", "store-leader-kill", "node-kill", "noisy-program"),
    "Scaling": ("autoscaling", "scaling"),
    "Disaster recovery": ("disaster",),
}


def render_story(
    report: Report, history: History, planned: Sequence[str], left_out: Mapping[str, str], *, verbose: bool = False
) -> str:
    """Return the three promises, every check that did not pass, and the verdict.

    Args:
        planned: the experiments that the run was to play.
        left_out: experiment -> the reason why this cluster cannot play it.
        verbose: also tell the stalls of the load in trials that passed.
    """
    parts, trials = [], {trial.experiment: _Played(trial, history, report, verbose) for trial in report.trials}
    for number, (promise, names) in enumerate(PROMISES.items(), start=1):
        notes = [f"Left out {name}: {left_out[name]}." for name in names if name in left_out]
        told = _promise(f"{number}. {promise}", [name for name in names if name in planned], trials)
        parts.append([*told, *_row("Note", *notes)])
    parts.append([*_checks(report), f"verdict: {report.verdict.value}"])
    return "\n\n".join("\n".join(part) for part in parts)


def _promise(heading: str, names: Sequence[str], trials: Mapping[str, _Played]) -> list[str]:
    played = [trials[name] for name in names if name in trials]
    if not played:
        return [f"{heading}: not tested, because the run ended early"]
    report, history = played[0].report, played[0].history
    missing = [name for name in names if name not in trials]
    verdict = worst([*(one.trial.verdict for one in played), *(Verdict.INCONCLUSIVE for _ in missing)])
    result = verdict.value
    # A violation in the whole history, such as a lost write, cannot be assigned to one trial.
    if verdict is Verdict.PASS and any(finding.verdict is not Verdict.PASS for finding in report.findings):
        result = f"{Verdict.INCONCLUSIVE.value}, because a check of the whole run did not pass"
    done = [sentence for one in played for sentence in one.done()]
    done += [f"The run ended before {', '.join(missing)}."] if missing else []
    figures = [sentence for one in played if one.took_place for sentence in _FIGURES[one.trial.experiment](one)]
    return [
        f"{heading}: {result}",
        *_row("Done", " ".join(done)),
        *_row("Users", " ".join(_noticed(played, history))),
        *_row("Figures", *figures),
    ]


def _row(label: str, *paragraphs: str) -> list[str]:
    start = f"   {label + ':':<9}"
    indent = " " * len(start)
    return [one for n, text in enumerate(paragraphs) for one in _wrapped(text, indent if n else start, indent)]


def _wrapped(text: str, first: str, later: str) -> list[str]:
    """Wrap a text, but keep each number on the line of its unit."""
    glued = re.sub(r"(?<=\d) (?=s\b|%)", "\N{NO-BREAK SPACE}", printable(text))
    lines = textwrap.wrap(glued, COLUMNS, initial_indent=first, subsequent_indent=later, break_on_hyphens=False)
    return [one.replace("\N{NO-BREAK SPACE}", " ") for one in lines]


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


# -- what was done -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Played:
    """A trial, with the history and the report of its run."""

    trial: TrialReport
    history: History
    report: Report
    verbose: bool

    def marks(self, name: str) -> list[Mark]:
        return [mark for mark in self.history.marks if (mark.act, mark.name) == (self.trial.experiment, name)]

    @property
    def faults(self) -> list[Mapping[str, Any]]:
        """The details of the fault marks, except of those that only prepare the trial."""
        return [fault for fault in self.trial.faults if not fault.get("prepares")]

    @property
    def left_no_trace(self) -> bool:
        """Whether there were faults, and the proof of each one says that it had no effect."""
        blunt = [m.detail.get("id") for m in self.marks("healed") if (m.detail.get("proof") or {}).get("bit") is False]
        return bool(self.faults) and all(fault.get("id") in blunt for fault in self.faults)

    @property
    def took_place(self) -> bool:
        """Whether the cluster was certainly disturbed. A fault is marked before its injection, so it may have had no
        effect if a step then proved impossible."""
        disturbed = "autoscaling" in self.trial.observed or (bool(self.faults) and not self.left_no_trace)
        return disturbed and not self.marks("impossible")

    def done(self) -> list[str]:
        name, tried = self.trial.experiment, "; ".join(fault.get("says", "") for fault in self.faults)
        if self.took_place:
            return list(_DONE[name](self))
        if self.left_no_trace:
            return [f"Tried {name} ({tried}), but saw no effect on the cluster."]
        if self.faults:
            return [f"Could not finish {name}, after it began with: {tried}."]
        return [f"Injected no fault in {name}."]

    def victims(self, fault: str) -> str:
        return ", ".join(name for one in self.faults if one.get("fault") == fault for name in one.get("victims", ()))

    def argument(self, fault: str, name: str) -> Any:
        """Return an argument of the last fault of this kind, or None."""
        return next((one["params"].get(name) for one in reversed(self.faults) if one.get("fault") == fault), None)


def _leader_killed(one: _Played) -> Iterator[str]:
    yield f"Killed the leader of the control plane ({one.victims('kill')})."


def _store_leader_killed(one: _Played) -> Iterator[str]:
    yield f"Killed the leader of etcd ({one.victims('kill')})."


def _node_killed(one: _Played) -> Iterator[str]:
    pods = one.trial.observed.get("pods_killed")
    yield f"Killed {one.victims('node-death')} with its {'pods' if pods is None else _count(pods, 'pod')}."


def _flooded(one: _Played) -> Iterator[str]:
    yield f"Flooded the API from {_count(int(one.argument('flood', 'clients')), 'connection')}."


def _scaled_by_hand(one: _Played) -> Iterator[str]:
    times = one.argument("scale", "times")
    nodes = _count(int(one.argument("node-add", "count")), "node")
    if any(fault.get("fault") == "scale" for fault in one.faults):
        yield f"By hand, added {nodes}{f' and asked for {times} times the pods' if times else ''}."
    else:  # only the next step proves that the nodes were started
        yield f"By hand, tried to add {nodes}."


def _load_raised(one: _Played) -> Iterator[str]:
    if surge := one.trial.observed.get("autoscaling"):
        rates = [mark.detail.get("per_s", 0) for mark in one.marks("rate")]
        later = [rate for rate in rates[rates.index(surge["rate_peak"]) :] if 0 < rate < surge["rate_peak"]]
        fell = f", then lowered them to {later[0]:g}" if later else ""
        yield f"Raised the requests from {surge['rate_first']:g} to {surge['rate_peak']:g} per second{fell}."
    if leader := one.victims("kill"):
        yield f"Meanwhile killed the leader ({leader})."


def _destroyed(one: _Played) -> Iterator[str]:
    members = " and etcd member" if one.trial.store != "embedded" else ""
    yield f"Saved a snapshot. Killed every replica{members}, and deleted their data."
    yield "Restored the snapshot." if one.marks("restored") else "The restore did not finish in this trial."


_DONE: Final[Mapping[str, Callable[[_Played], Iterator[str]]]] = {
    "leader-kill": _leader_killed,
    "store-leader-kill": _store_leader_killed,
    "node-kill": _node_killed,
    "noisy-program": _flooded,
    "autoscaling": _load_raised,
    "scaling": _scaled_by_hand,
    "disaster": _destroyed,
}


# -- what users noticed ------------------------------------------------------------------------------------------------


def _noticed(played: Sequence[_Played], history: History) -> list[str]:
    """Describe the requests to the application during these trials."""
    requests = [op for op in history.of_kind("http") if any(one.trial.window.touches(op) for one in played)]
    if not requests:
        return ["No request to the application was recorded."]
    answered = [op for op in requests if op.outcome == "ok"]
    failed, asked = failed_requests(one.trial for one in played)
    retried = sum(1 for op in answered if op.attempts_failed)
    said = [f"{f'{failed:,}' if failed else 'None'} of {_count(asked, 'request')} failed."]
    if retried:
        said.append(f"{retried:,} needed a retry.")
    if answered:
        said.append(f"The slowest answer took {max(op.return_ns - op.call_ns for op in answered) / 1e9:.2f} s.")
    return said


# -- figures -----------------------------------------------------------------------------------------------------------


def _write_pause(one: _Played, victim: str) -> Iterator[str]:
    served = one.trial.served
    if not served.writes_acknowledged:
        yield f"With {victim} killed, no write was acknowledged."
        return
    # If the clients themselves were not running, the gap says little about the cluster.
    stalled = 2 * served.write_gap_stalled_s > served.longest_write_gap_s
    is_told = stalled and (one.verbose or one.trial.verdict is not Verdict.PASS)
    note = f" (the test's own clients stood still for {served.write_gap_stalled_s:.2f} s)" if is_told else ""
    yield f"With {victim} killed, writes paused for at most {served.longest_write_gap_s:.2f} s{note}."


def _timed(one: _Played, key: str, sentence: str) -> Iterator[str]:
    """Yield the sentence with the observed time in its braces, if that time was measured."""
    if (took_s := one.trial.observed.get(key)) is not None:
        yield sentence.format(f"{took_s:.2f} s" if took_s < 1 else f"{took_s:.1f} s")


def _flood_figures(one: _Played) -> Iterator[str]:
    if one.trial.observed.get("api_p99_s"):  # 0 means that there was no request
        yield from _timed(one, "api_p99_s", "During the flood, 99 % of the other API calls took at most {}.")


def _scaling_figures(one: _Played) -> Iterator[str]:
    pods = _count(one.trial.observed.get("pods_ready", 0), "pod")
    yield from _timed(one, "scaled_s", f"Scaled by hand, {pods} were Ready after {{}}.")


def _autoscaling_figures(one: _Played) -> Iterator[str]:
    if not (surge := one.trial.observed.get("autoscaling")):
        return
    pods, nodes = (
        " → ".join(str(surge[f"{what}_{when}"]) for when in ("first", "peak", "last")) for what in ("pods", "nodes")
    )
    yield f"Under that load, pods went {pods} and nodes {nodes}."
    if surge["latency_worst_s"] is None:
        return
    latency = f"The latency (95th percentile) peaked at {surge['latency_worst_s']:.1f} s"
    if surge["recovered_s"] is None:
        yield f"{latency}, and did not recover under the high load."
    elif surge["recovered_s"]:
        yield f"{latency}, and recovered {surge['recovered_s']:g} s after the rise."
    else:
        yield f"{latency}."


def _restore_figures(one: _Played) -> Iterator[str]:
    yield from _timed(one, "first_write_s", "The control plane took writes again {} after the loss.")
    restores = Lineage.of(one.history).restores
    if not restores:
        return
    acknowledged = [op for op in one.history.of_kind("put") if op.outcome == "ok" and op.part == "kv"]
    later = sum(any(r.snapshot_revision < op.revision < r.revision for r in restores) for op in acknowledged)
    dropped = f"The restore dropped {_count(later, 'write')} made after the snapshot"
    lost, known, checked = lost_writes(one.report.findings).partition(" of ")
    yield f"{dropped}; all {int(checked):,} others were read back." if known and lost == "0" else f"{dropped}."


_FIGURES: Final[Mapping[str, Callable[[_Played], Iterator[str]]]] = {
    "leader-kill": lambda one: _write_pause(one, "the leader"),
    "store-leader-kill": lambda one: _write_pause(one, "etcd's leader"),
    "node-kill": lambda one: _timed(one, "replaced_s", "The lost pods were Ready on other nodes after {}."),
    "noisy-program": _flood_figures,
    "autoscaling": _autoscaling_figures,
    "scaling": _scaling_figures,
    "disaster": _restore_figures,
}


# -- checks ------------------------------------------------------------------------------------------------------------


def _checks(report: Report) -> list[str]:
    """Count the checks that had data, and show each one that did not pass."""
    named: list[tuple[str, Finding]] = [(f"{t.experiment}: ", finding) for t in report.trials for finding in t.findings]
    named += [("", finding) for finding in report.findings]
    wrong = [line(finding, before) for before, finding in named if finding.verdict is not Verdict.PASS]
    checks = checks_by_verdict(report)
    count = f"{checks[Verdict.PASS]} of {_count(checks.total(), 'check')} passed ({safety_and_speed(report)})."
    return [*wrong, f"{count} --verbose (make demo VERBOSE=1) lists them."]
