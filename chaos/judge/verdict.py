"""Creates the report of a history: numbers and findings for each trial, findings for the whole history, and one
verdict.

The limits of a trial (``budgets``) are in its ``begin`` mark, and its events in the following marks. So the same file
always gives the same verdict. A trial proves nothing if it injected no fault, or if there was too little load before or
after the fault. Such a trial is INCONCLUSIVE and never passes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from chaos.history import KEYED, History, Mark, Op
from chaos.judge.alerts import TrialAlerts
from chaos.judge.autoscaling import DEMAND, Surge
from chaos.judge.availability import AvailabilitySecond, ClientResults, Timeline, Window, per_second, served
from chaos.judge.budgets import TrialBudgets, budgets_of_old
from chaos.judge.checks import check_all
from chaos.judge.checks.pods import check_evictions, pauses, reasons
from chaos.judge.claims import claim_findings
from chaos.judge.control import against_control
from chaos.judge.findings import Finding, Verdict, judge, skipped, speed_goal, worst
from chaos.judge.fleet import FLEET, fleet_findings
from chaos.judge.limits import check_history, check_trials
from chaos.judge.metrics import data_at_risk_finding, failover_findings
from chaos.judge.objects import Objects
from chaos.judge.observed import observed_findings
from chaos.judge.overload import bystander_findings, incident_of, slowest_p99_s, strain_findings
from chaos.judge.paths import path_findings, without_lost_clients
from chaos.judge.plain import PLAIN, PlainResults
from chaos.judge.replacements import replacement_findings
from chaos.judge.restores import with_committed_restores
from chaos.judge.stalls import doubted, longest_stall_s, spoiled_by_stall
from chaos.judge.urls import URL_PARTS, steady_urls, url_findings
from controlplane.base.errors import ConfigError
from controlplane.base.processes.process import uncollected

__all__ = [
    "STEADY_ACKS_MIN",
    "STEADY_REQUESTS_MIN",
    "Report",
    "TrialReport",
    "judge_history",
]

#: Minimum load for a trial to count: acknowledged writes and answered requests of the Service. It applies to the steady
#: period before the fault and to that after the recovery.
STEADY_ACKS_MIN: Final = 20
STEADY_REQUESTS_MIN: Final = 10
#: A gap that exceeds its budget by this time is an outage, and not merely a missed speed goal.
_OUTAGE_S: Final = 10.0
_STEADY_RULES: Final = ("steady load before", "steady load after")
#: Default parts of the load, for runs whose ``begin`` mark does not list them.
_WORKLOAD: Final = ("kv", "watch", "http")
_PARTS_WITH_RULES_OF_THEIR_OWN: Final = frozenset({"txn", "lease", "lock", "deploy"})


@dataclass(frozen=True, slots=True)
class TrialReport:
    """The report of one trial.

    ``observed`` has the observations of the cluster, such as leaders, pods and times. ``faults`` has the details of the
    fault marks, ``seconds`` the service quality in each second, and ``store`` the kind of store.
    """

    experiment: str
    n: int
    duration_s: float
    served: ClientResults
    observed: Mapping[str, Any]
    findings: Sequence[Finding]
    title: str = ""
    seed: str = ""
    budgets: TrialBudgets = field(default_factory=TrialBudgets)
    window: Window = field(default_factory=lambda: Window(0, 0))
    faults: Sequence[Mapping[str, Any]] = ()
    seconds: Sequence[AvailabilitySecond] = ()
    store: str = "embedded"

    @property
    def verdict(self) -> Verdict:
        """Verdict of this trial only."""
        return worst(finding.verdict for finding in self.findings)


@dataclass(frozen=True, slots=True)
class Report:
    """The report of a whole run. ``findings`` are the results of the rules for the entire history."""

    run: str
    trials: Sequence[TrialReport]
    findings: Sequence[Finding]

    @property
    def verdict(self) -> Verdict:
        """PASS only if there was a trial, and every trial and every rule passed."""
        return worst(
            [*(trial.verdict for trial in self.trials), *(f.verdict for f in self.findings)] if self.trials else []
        )

    @property
    def safety(self) -> Verdict:
        """The verdict without the speed goals."""
        return worst(self._verdicts(is_speed=False) if self.trials else [])

    @property
    def speed(self) -> Verdict | None:
        """The verdict of the speed goals, or None if the run had none."""
        return worst(verdicts) if (verdicts := self._verdicts(is_speed=True)) else None

    def _verdicts(self, *, is_speed: bool) -> list[Verdict]:
        findings = [*(finding for trial in self.trials for finding in trial.findings), *self.findings]
        return [finding.verdict for finding in findings if finding.is_speed == is_speed]


def judge_history(history: History) -> Report:
    """Judge a history and return its report.

    Raises:
        ConfigError: the history is damaged, or would take too long to judge.
    """
    check_history(history)
    history = with_committed_restores(history)
    by_trial: dict[tuple[str, int], list[Mark]] = {}
    for mark in history.marks:
        by_trial.setdefault((mark.act, mark.n), []).append(mark)
    timeline = Timeline(without_lost_clients(against_control(history), history.marks))
    found = [
        _Trial(history, timeline, trial, n, marks)
        for (trial, n), marks in by_trial.items()
        if any(mark.name == "begin" for mark in marks)
    ]
    check_trials((trial.name, trial.window) for trial in found)
    with uncollected():
        objects = Objects(history.objects)
        plain = PlainResults(history)
        trials = [trial.report(objects, plain) for trial in found]
        findings = [
            *check_all(history),
            *plain.whole_history(),
            *_idle(history),
            *_logged_errors(history),
            _whole(history),
        ]
        return Report(history.header.run, trials, findings)


def _idle(history: History) -> list[Finding]:
    """Report requested parts of the load that did no work. The rules for them had no data and are therefore not
    listed."""
    asked = {part for mark in history.marks if mark.name == "begin" for part in mark.detail.get("workload") or ()}
    worked = {op.part for op in history.ops if op.outcome == "ok" and op.kind in KEYED}
    worked |= {"txn"} if "append" in worked else set()
    worked |= {mark.act for mark in history.marks if mark.name == "wanted"}
    idle = sorted((asked & _PARTS_WITH_RULES_OF_THEIR_OWN) - worked)
    if not idle:
        return []
    return [Finding("every part of the load was at work", Verdict.INCONCLUSIVE, 0, note=f"idle: {', '.join(idle)}")]


def _logged_errors(history: History) -> list[Finding]:
    """Report the bugs of Quarterdeck that logs have shown. Return nothing if there were none."""
    marks = (mark for mark in history.marks if mark.name == "logged-errors")
    errors = [str(error) for mark in marks for error in mark.detail.get("errors") or ()]
    rule = "no process of Quarterdeck logged a traceback or an internal error"
    return [judge(rule, len(errors), errors)] if errors else []


def _whole(history: History) -> Finding:
    """Check that the history file is complete and that the run was not cut short."""
    ended = any(mark.name == "run-ended" for mark in history.marks) and not history.torn
    return judge("the history is complete", int(ended), [], note="" if ended else "the run was cut short")


def _without_urls(ops: Sequence[Op]) -> list[Op]:
    """Leave out the requests to URLs and to the autoscaled application, and plain calls, which have their own rules."""
    return [op for op in ops if op.part not in URL_PARTS and op.part not in (DEMAND, PLAIN)]


def _gap_finding(rule: str, seen: int, gap_s: float, stalled_s: float, budget_s: float) -> Finding:
    """Judge the longest gap.

    ``seen`` is the number of answers; without answers, a gap proves nothing. If the gap exceeds the budget only because
    the load itself was stalled, the result is INCONCLUSIVE, because it shows neither a failure nor a success of the
    cluster.
    """
    note = f"longest gap {gap_s:.3f} s"
    if stalled_s:
        note += f", the load itself stood still for {stalled_s:.3f} s of it"
    over = bool(seen) and gap_s > budget_s
    if over and gap_s - stalled_s <= budget_s:
        return speed_goal(Finding(rule, Verdict.INCONCLUSIVE, seen, note=note))
    found = judge(rule, seen, [f"none for {gap_s:.3f} s"] if over else [], note=note)
    return speed_goal(found, happened=gap_s - stalled_s < budget_s + _OUTAGE_S)


class _Trial:
    """One trial and its marks, in the order in which they were recorded."""

    def __init__(self, history: History, timeline: Timeline, experiment: str, n: int, marks: Sequence[Mark]) -> None:
        self._history = history
        self._timeline = timeline
        self._experiment, self._n = experiment, n
        self.name = f"{experiment} #{n}"
        self._first: dict[str, Mark] = {}
        self._last: dict[str, Mark] = {}
        for mark in marks:
            self._first.setdefault(mark.name, mark)
            self._last[mark.name] = mark
        self._marks = marks
        self._begin = self._first["begin"]
        self.window = Window(self._begin.at_ns, max(mark.at_ns for mark in marks))
        self._faults = [mark for mark in marks if mark.name == "fault"]
        self._healed = [mark for mark in marks if mark.name == "healed"]
        given = self._begin.detail.get("budgets")
        self._workload: Sequence[str] = self._begin.detail.get("workload") or _WORKLOAD
        self._budgets = budgets_of_old(experiment) if given is None else TrialBudgets.of(given, self._workload)
        self._writes_steadily = bool({"kv", "txn"} & set(self._workload))
        self._once = history.header.store == "embedded"

    def report(self, objects: Objects, plain: PlainResults) -> TrialReport:
        ops, stalls = self._timeline.touching(self.window), self._history.stalls
        found = served(ops, self.window, stalls)
        observed = self._last["observed"].detail if "observed" in self._last else {}
        observed = {name: value for name, value in observed.items() if name not in ("autoscaling", "alerts", PLAIN)}
        findings = self._went_through()
        steady = [finding.verdict for finding in findings if finding.rule in _STEADY_RULES] == [Verdict.PASS] * 2
        if not self._writes_steadily:  # without writes and reads, the whole trial would show as a gap
            found = replace(found, longest_write_gap_s=0.0, longest_read_gap_s=0.0)
        else:
            findings += self._gap_findings(found, steady=steady)
        others = _without_urls(ops)
        seen, certain = served(others, self.window), served(self._unspoiled(others), self.window)
        findings += [
            doubted(finding, without.verdict is not Verdict.FAIL)
            for finding, without in zip(self._failure_findings(seen), self._failure_findings(certain), strict=True)
        ]
        if "urls" in self._workload and self._faults:
            # Without the earlier answers, an outage would seem to begin with the trial.
            counted = [op for op in ops if op.return_ns >= self._faults[0].at_ns or op.outcome == "ok"]
            findings += url_findings(counted, self.window, self._budgets, stalls)
        incident = incident_of(self._marks, self.window)
        findings += bystander_findings(ops, self._workload, incident, self._budgets, stalls)
        findings += path_findings(ops, self._marks, self.window.end_ns, self._budgets, stalls)
        if FLEET in self._workload:
            findings += fleet_findings(ops, self._marks, self.window.end_ns, self._budgets, stalls)
        starts_ns = [mark.at_ns for mark in (*self._faults, *self._healed)]
        try:
            findings += observed_findings(observed, self._budgets, partial(longest_stall_s, stalls, starts_ns))
            findings += strain_findings(observed, self._healed, self._budgets)
        except KeyError as error:
            raise ConfigError(f"the mark 'observed' of {self.name} is damaged: it has no {error}") from error
        findings += self._elections()
        findings += self._evictions()
        findings += replacement_findings(objects, self._marks)
        findings += self._claimed()
        if PLAIN in self._workload:
            judged, figures = plain.of_trial(ops, self._marks, self.window, self._budgets)
            findings, observed = findings + judged, {**observed, PLAIN: figures}
        if "api" in self._workload and self._faults:
            observed = {**observed, "api_p99_s": round(slowest_p99_s(ops, incident), 4)}
        if DEMAND in self._workload and "impossible" not in self._first:
            surge = Surge(ops, self._marks, self._budgets)
            findings += surge.findings(stalls)
            observed = {**observed, "autoscaling": surge.figures()} if surge.happened else observed
        if "monitoring" in self._begin.detail and self._faults and "impossible" not in self._first:
            judged, alerts = self._monitoring(ops)
            findings += judged
            observed = {**observed, "alerts": alerts}
        detail = self._begin.detail
        if detail.get("alerts_unjudged"):
            findings.append(skipped("the expected alerts fired", "not judged without --prometheus"))
        return TrialReport(
            self._experiment, self._n, (self.window.end_ns - self.window.begin_ns) / 1e9, found, observed, findings,
            title=str(detail.get("title", "")),
            seed=str(detail.get("seed", "")),
            budgets=self._budgets,
            window=self.window,
            faults=[mark.detail for mark in self._faults],
            seconds=per_second(ops, self.window),
            store=self._history.header.store,
        )  # fmt: skip

    def _monitoring(self, ops: Sequence[Op]) -> tuple[list[Finding], list[dict[str, Any]]]:
        """Judge the alerts and the metrics. Return the findings, and the figures of the alerts."""
        try:
            alerts = TrialAlerts(self._marks)
            findings = alerts.findings()
            findings.append(data_at_risk_finding(self._history, ops, self._marks, alerts.slack))
            findings += failover_findings(self._history, ops, self._marks, alerts.slack)
            return findings, alerts.figures()
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ConfigError(f"the marks of Prometheus in {self.name} are damaged: {error!r:.100}") from error

    def _unspoiled(self, ops: Sequence[Op]) -> list[Op]:
        """Return the operations as if those had succeeded whose failure a stall of the load explains."""
        return [replace(op, outcome="ok") if spoiled_by_stall(op, self._history.stalls) else op for op in ops]

    def _went_through(self) -> list[Finding]:
        """Check that the trial injected a fault under load and was not cut short."""
        # A violation also counts if the experiment did not finish.
        impossible = self._impossible()
        if deviations := self._deviations():
            return [*deviations, *impossible]
        if impossible:
            return impossible
        if not {"recovered", "observed"} <= self._first.keys():
            return [Finding("the trial went through to its end", Verdict.INCONCLUSIVE, 0, note="it was cut short")]
        if not self._faults:
            return [Finding("a fault was injected", Verdict.INCONCLUSIVE, 0, note="nothing was broken")]
        findings = self._traces()
        recovered = self._last["recovered"]
        before, after = Window(self._begin.at_ns, self._faults[0].at_ns), Window(recovered.at_ns, self.window.end_ns)
        if set(self._workload) == {"objects"}:  # a worker gets no requests, and only its check judges it
            return findings
        if set(self._workload) <= {"watch", "objects"}:
            findings.append(Finding("clients sent requests", Verdict.INCONCLUSIVE, 0, note="add kv to `workload`"))
        if {"kv", "txn", "http", "paths", "lease", "lock", "api", "dns", FLEET} & set(self._workload):
            findings += [self._steady("before", before), self._steady("after", after)]
        if "urls" in self._workload:
            ops, stalls = self._timeline.touching(self.window), self._history.stalls
            urls = self._begin.detail.get("urls") or {op.key for op in ops if op.part in URL_PARTS}
            findings += [
                steady_urls("before", ops, before, urls, stalls),
                steady_urls("after", ops, after, urls, stalls),
            ]
        return findings

    def _impossible(self) -> list[Finding]:
        if "impossible" not in self._first:
            return []
        reason = str(self._first["impossible"].detail.get("reason", "it cannot be made here"))
        return [Finding("the fault can be made here", Verdict.INCONCLUSIVE, 0, note=reason)]

    def _traces(self) -> list[Finding]:
        """Check that every kind of fault had an effect at least once, as far as this can be observed. Return nothing if
        all faults had an effect."""
        bit: dict[str, bool] = {}
        blunt = 0
        kinds = {str(mark.detail.get("id")): str(mark.detail.get("fault", "fault")) for mark in self._faults}
        for mark in self._healed:
            found = (mark.detail.get("proof") or {}).get("bit")
            kind = kinds.get(str(mark.detail.get("id")), "fault")
            blunt += found is False
            bit[kind] = bit.get(kind, False) or found is not False
        never = sorted(kind for kind, did in bit.items() if not did)
        if not blunt:
            return []
        note = f"{blunt} of {len(self._faults)} left no trace"
        if never:
            note += f", never one of: {', '.join(never)}"
        verdict = Verdict.INCONCLUSIVE if never else Verdict.PASS
        return [Finding("every kind of fault left its trace", verdict, len(self._faults), note=note)]

    def _deviations(self) -> list[Finding]:
        """Report deviations from the expectations of the experiment. A deviation before the first fault is
        INCONCLUSIVE, because it says nothing about the cluster under faults. A later deviation is a failure, even if
        the trial was cut short."""
        details = [mark.detail for mark in self._marks if mark.name == "deviated"]
        if not details:
            return []
        said = [f"{detail.get('what', 'it')}: {detail.get('text', '')}" for detail in details]
        if all(detail.get("when") == "before" for detail in details):
            note = "; ".join(said)
            return [Finding("all was well before anything was broken", Verdict.INCONCLUSIVE, len(said), note=note)]
        return [judge("the cluster did what the experiment expects", len(said), said)]

    def _elections(self) -> list[Finding]:
        """Count the new Raft terms since the first fault. Every change of the leader is recorded, so the last record
        before the fault has the term in which the fault was injected."""
        allowed = self._budgets.elections
        if allowed is None or not self._faults:
            return []
        notes = [mark for mark in self._history.marks if mark.name == "seen" and mark.at_ns <= self.window.end_ns]
        notes = [mark for mark in notes if mark.detail.get("leader")]
        before = [int(mark.detail["term"]) for mark in notes if mark.at_ns <= self._faults[0].at_ns]
        later = {int(mark.detail["term"]) for mark in notes[len(before) :]} - set(before[-1:])
        rule = "no other leader elected" if not allowed else f"at most {allowed} elections"
        broken = [f"{len(later)} new terms: {', '.join(map(str, sorted(later)))}"] if len(later) > allowed else []
        return [judge(rule, len(before), broken, note=f"term {before[-1]}" if before else "")]

    def _evictions(self) -> list[Finding]:
        """Check for false evictions. Only finished trials are checked, because the effects of a fault may come after
        the fault."""
        if not self._faults or "recovered" not in self._first:
            return []
        healed = {str(mark.detail.get("id")): mark.at_ns for mark in self._healed}
        active = [(mark, healed.get(str(mark.detail.get("id")), self.window.end_ns)) for mark in self._faults]
        found = check_evictions(
            self._history.nodes, self._history.pods, reasons(active), pauses(active),
            begin_ns=self.window.begin_ns, end_ns=self.window.end_ns,
        )  # fmt: skip
        return [found] if found is not None else []

    def _claimed(self) -> list[Finding]:
        """Check the coincidences that the experiment claims. Return nothing if no fault was injected, which another
        finding reports."""
        claims = self._begin.detail.get("proves") or ()
        if not self._faults:
            return []
        return claim_findings(claims, self._marks, self._timeline, self._workload, self.window.end_ns)

    def _steady(self, when: str, window: Window) -> Finding:
        """Check that there was enough load. Without load, a fault could not disturb anything. A request that is
        in progress when the fault begins counts against the budgets of the fault."""
        ops = _without_urls(self._timeline.touching(window))
        if when == "before":
            ops = [op for op in ops if window.holds(op.return_ns)]
        seen = served(ops, window)
        enough, said = True, []
        if self._writes_steadily:
            enough &= seen.writes_acknowledged >= STEADY_ACKS_MIN
            said.append(f"{seen.writes_acknowledged} writes")
        broken = []
        if {"http", "paths"} & set(self._workload):
            enough &= seen.http_requests >= STEADY_REQUESTS_MIN
            said.append(f"{seen.http_requests} requests")
            broken = [f"{seen.http_requests_failed} requests failed"] if seen.http_requests_failed else []
        if not said:  # the other clients send only a few requests a second
            answers = sum(op.outcome == "ok" for op in ops)
            enough, said = answers > 0, [f"{answers} answers"]
        note = f"{', '.join(said)} in {(window.end_ns - window.begin_ns) / 1e9:.1f} s"
        finding = judge(f"steady load {when}", int(enough), broken, note=note)
        return doubted(finding, bool(broken) and not served(self._unspoiled(ops), window).http_requests_failed)

    def _gap_findings(self, found: ClientResults, *, steady: bool) -> list[Finding]:
        """Judge the longest gaps. Without a steady load a gap proves nothing, because there may have been no writes."""
        budgets, findings = self._budgets, []
        if budgets.write_gap_s is not None:
            rule, seen = f"writes acknowledged again within {budgets.write_gap_s:g} s", found.writes_acknowledged
            gap_s, stalled_s = found.longest_write_gap_s, found.write_gap_stalled_s
            findings.append(_gap_finding(rule, seen if steady else 0, gap_s, stalled_s, budgets.write_gap_s))
        if budgets.read_gap_s is not None:
            rule, seen = f"reads answered again within {budgets.read_gap_s:g} s", found.reads_answered
            gap_s, stalled_s = found.longest_read_gap_s, found.read_gap_stalled_s
            findings.append(_gap_finding(rule, seen if steady else 0, gap_s, stalled_s, budgets.read_gap_s))
        return findings

    def _failure_findings(self, found: ClientResults) -> list[Finding]:
        """Judge the operations and requests that failed."""
        budgets = self._budgets
        operations = self._operations(found)
        has_answers = found.writes_acknowledged or found.reads_answered
        findings = [operations] if self._writes_steadily or has_answers or operations.violated else []
        if found.leases_asked:
            findings.append(self._leases(found))
        if "http" in self._workload and budgets.requests_failed is not None:
            over = found.http_requests_failed > budgets.requests_failed
            findings.append(
                judge(
                    "no request failed after one retry"
                    if not budgets.requests_failed
                    else f"at most {budgets.requests_failed:g} requests failed after one retry",
                    found.http_requests,
                    [f"{found.http_requests_failed} of {found.http_requests} requests"] if over else [],
                    note=f"{found.http_attempts_failed} attempts failed" if found.http_attempts_failed else "",
                )
            )
        return findings

    def _operations(self, found: ClientResults) -> Finding:
        """Judge failed and unanswered operations.

        Our store applies a repeated write only once, so no operation of a client needs to have an unknown outcome. With
        etcd, the outcome of a write stays unknown if its member dies. etcd also answers some calls with an error during
        its own elections, and its clients must tolerate that.
        """
        budgets = self._budgets
        failed_max, unknown_max = budgets.operations_failed, budgets.operations_unknown
        if not self._once:
            unknown_max = None
        broken: list[str] = []
        said: list[str] = []
        for count, most, what in (
            (found.operations_failed, failed_max, "failed"),
            (found.operations_unknown, unknown_max, "of unknown outcome"),
        ):
            if count:
                (broken if most is not None and count > most else said).append(f"{count} {what}")
        keyed = found.writes_acknowledged + found.reads_answered
        strict = budgets.operations_failed == 0 and budgets.operations_unknown == 0
        rule = "no operation failed" if strict else "no more operations failed than allowed"
        if keyed and failed_max is None and unknown_max is None:
            return skipped(rule, "; ".join(said) or "no budget limits them")
        return judge(rule, keyed, broken, note="; ".join(said))

    def _leases(self, found: ClientResults) -> Finding:
        """Judge lease operations separately. A lease that expired in time does not help a client whose renewal
        failed."""
        most = self._budgets.leases_failed
        if not self._once and self._begin.detail.get("budgets", {}).get("leases_failed") is None:
            most = None
        count = found.leases_failed
        broken = [f"{count} of {found.leases_asked} failed"] if most is not None and count > most else []
        rule = "no lease operation failed" if most == 0 else "no more lease operations failed than allowed"
        if most is None:
            return skipped(rule, f"{count} failed" if count else "no budget limits them")
        return judge(rule, found.leases_asked, broken, note=f"{count} failed" if count and not broken else "")
