"""The rules for overload: what bystanders noticed, whether agents kept their sessions, and the replicas' memory."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from chaos.history import Mark, Op, Stalled
from chaos.judge.availability import Window, percentile
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Finding, judge, speed_goal
from chaos.judge.stalls import doubted, spoiled_by_stall

__all__ = ["LOAD_RECOVERED", "bystander_findings", "incident_of", "slowest_p99_s", "strain_findings"]

#: The mark at which all clients were served as before.
LOAD_RECOVERED: Final = "load-recovered"
#: Part of the load -> the parts of its operations, each with its name for people.
_BYSTANDERS: Final = {
    "api": {"renewal": "Lease renewals", "admin": "administrator's requests"},
    "dns": {"dns": "DNS lookups"},
}
#: A percentile of fewer requests proves nothing.
_REQUESTS_MIN: Final = 10


def incident_of(marks: Sequence[Mark], trial: Window) -> Window:
    """Return the time from the first trigger to the recovery. The quiet time around it would flatter a percentile."""
    triggers = (mark.at_ns for mark in marks if mark.name == "fault" and not mark.detail.get("prepares"))
    recoveries = (mark.at_ns for mark in marks if mark.name == LOAD_RECOVERED)
    return Window(min(triggers, default=trial.end_ns), max(recoveries, default=trial.end_ns))


def slowest_p99_s(ops: Sequence[Op], incident: Window) -> float:
    """Return the higher of the 99th percentiles of renewals and of the administrator's requests."""
    return max(_p99_s(op for op in ops if op.part == part and incident.touches(op)) for part in _BYSTANDERS["api"])


def bystander_findings(
    ops: Sequence[Op], workload: Sequence[str], incident: Window, budgets: TrialBudgets, stalls: Sequence[Stalled]
) -> list[Finding]:
    """Judge the failures of each bystander in the whole trial, and its latency in the incident."""
    findings = []
    for part, name in (item for load in workload for item in _BYSTANDERS.get(load, {}).items()):
        own = [op for op in ops if op.part == part]
        if (most := budgets.api_failed) is not None:
            failed = [op for op in own if op.outcome != "ok"]
            broken = [f"{len(failed)} of {len(own)}, the first: {failed[0].error}"] if len(failed) > most else []
            found = judge(f"{f'at most {most:g}' if most else 'no'} {name} failed", len(own), broken)
            findings.append(doubted(found, sum(not spoiled_by_stall(op, stalls) for op in failed) <= most))
        if (limit_s := budgets.api_p99_s) is not None:
            during = [op for op in own if incident.touches(op)]
            note = f"p99 {(p99_s := _p99_s(during)):.3f} s"
            rule, broken = f"99 % of {name} answered within {limit_s:g} s", [note] if p99_s > limit_s else []
            found = speed_goal(judge(rule, len(during), broken, at_least=_REQUESTS_MIN, note=note))
            findings.append(doubted(found, bool(broken) and _p99_s(during, stalls) <= limit_s))
    return findings


def _p99_s(ops: Iterable[Op], without: Sequence[Stalled] = ()) -> float:
    """Return the 99th percentile of the durations, by the nearest rank, ``without`` the time of these stalls."""
    windows = (Window(op.call_ns, op.return_ns) for op in ops)
    return percentile((window.seconds - window.stalled_s(without) for window in windows), 0.99) or 0.0


def strain_findings(observed: Mapping[str, Any], healed: Sequence[Mark], budgets: TrialBudgets) -> list[Finding]:
    """Judge sessions and memory, and show what the load generators have achieved."""
    proofs = [(mark.detail.get("fault"), mark.detail.get("proof") or {}) for mark in healed]
    findings = [_reached(str(fault), proof) for fault, proof in proofs if "answered" in proof]
    if not observed:  # the trial was cut short, which another finding reports
        return findings
    if (most := budgets.sessions_lost) is not None:
        lost: Mapping[str, int] = observed.get("sessions_lost", {})
        broken = [f"{node} lost {count}" for node, count in lost.items() if count > most]
        crowds = [proof for _, proof in proofs if "sessions_lost" in proof]
        broken += [
            f"{crowd['clients']} simulated agents lost {crowd['sessions_lost']}"
            for crowd in crowds
            if crowd["sessions_lost"] > most * crowd["clients"]
        ]
        rule = f"no agent lost more than {most:g} sessions" if most else "no agent lost its session"
        findings.append(judge(rule, len(lost) + sum(crowd["clients"] for crowd in crowds), broken))
    if (limit_mib := budgets.memory_mib) is not None:
        sizes: Mapping[str, Sequence[int]] = observed.get("memory_mib", {})
        said = {name: f"{name} {idle} → {peak} MiB" for name, (idle, peak) in sizes.items()}
        broken = [said[name] for name, (idle, peak) in sizes.items() if peak - idle > limit_mib]
        rule = f"no replica grew by more than {limit_mib:g} MiB"
        findings.append(judge(rule, len(sizes), broken, note=", ".join(said.values())))
    return findings


def _reached(fault: str, proof: Mapping[str, Any]) -> Finding:
    counts = [f"{proof[what]} {what}" for what in ("answered", "refused", "denied", "failed") if proof.get(what)]
    note = ", ".join(counts) + (f", the last with {proof.get('last_failure')}" if proof.get("failed") else "")
    rule = f"{fault} of {proof.get('clients')} clients reached the cluster"
    return judge(rule, int(proof["answered"]) + int(proof.get("refused", 0)), [], note=note)
