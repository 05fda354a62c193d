"""The rules that a history must obey, with one module for each subject::

    fresh      keys that are written only once, and the watch over them
    log        the value of each key at each revision, on which other rules are based
    registers  keys that several clients write: linearizability, checked by revisions
    search     the same keys without using revisions (search of Wing and Gong), in short sections
    appends    lists to which transactions append: lost updates, aborted reads, duplicates, cycles
    watches    the six guarantees of watches
    leases     leases end neither early nor late, with all their keys at once; a lock has one holder at a time,
               and finds holders again after a restore
    pods       never more pods than allowed, no pod on two nodes, and no eviction from an available node, which the
               verdict checks for each trial
    stateful   never two pods with the same ordinal at the same time

Start with ``fresh``. A rule is left out of the report if the history has no data for it. The rules of ``fresh`` are
included whenever the load has the parts that they need.
"""

from __future__ import annotations

from chaos.history import KEYED, History
from chaos.judge.checks.appends import check_appends
from chaos.judge.checks.fresh import check_fresh
from chaos.judge.checks.leases import check_leases, check_locks
from chaos.judge.checks.log import KeyLog, Lineage, Restore
from chaos.judge.checks.pods import check_pods
from chaos.judge.checks.registers import check_registers
from chaos.judge.checks.search import check_by_search
from chaos.judge.checks.stateful import check_stateful
from chaos.judge.checks.watches import check_watches
from chaos.judge.findings import Finding
from chaos.judge.urls import only_requests_urls

__all__ = ["Lineage", "Restore", "check_all"]

#: The beginnings of the rules that may have no data without a part of the load.
_RULES_OF = {
    "kv": (
        "no acknowledged write", "the snapshot holds", "every write applied", "revisions follow", "reads show",
        "watch events", "no watch event",
    ),
    "watch": ("the prefix was empty", "watch events", "no watch event"),
    "txn": ("shared keys:",),
    "lease": ("leases:",),
}  # fmt: skip


def check_all(history: History) -> list[Finding]:
    """Check all rules, in the order in which they are shown."""
    lineage = Lineage.of(history)
    log = KeyLog(history, lineage)
    workload = {part for mark in history.marks if mark.name == "begin" for part in mark.detail.get("workload") or ()}
    without_keys = only_requests_urls(workload) and not any(op.kind in KEYED for op in history.ops)
    found = [
        *([] if without_keys else check_fresh(history, lineage)),
        *check_registers(log),
        *check_by_search(history, lineage),
        *check_appends(history, lineage),
        *check_watches(log),
        *check_leases(log),
        *check_locks(log),
        *check_pods(history),
        *check_stateful(history),
    ]
    unused = tuple(rule for part, rules in _RULES_OF.items() if workload and part not in workload for rule in rules)
    return [one for one in found if one.checked or one.violated or not one.rule.startswith(unused)]
