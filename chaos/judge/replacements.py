"""The rule that the replacements of a lost node's pods fit on the remaining nodes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from chaos.history import Mark
from chaos.judge.findings import Finding, judge
from chaos.judge.objects import Objects

__all__ = ["RULE", "UnplacedPod", "pending_pods", "replacement_findings"]

RULE: Final = "every replacement fits on a node"
#: The scheduler's reasons that only describe a node as drained or dead.
_AWAY: Final = re.compile(r"unschedulable|not ready|taint \{(node\.kubernetes\.io/|quarterdeck\.dev/suspect)")
_APART: Final = re.compile(r"anti-affinity|free ports|topology spread")


@dataclass(frozen=True, slots=True)
class UnplacedPod:
    """A pod that fits on no node.

    Attributes:
        reasons: the scheduler's reasons for the nodes that are neither drained nor dead.
        by_design: the workload runs one pod on each node, or gives each replica its own volume, and another replica is
            Ready. The pod then waits for its node, and no change of the manifest is needed.
    """

    name: str
    workload: str
    message: str
    reasons: tuple[str, ...]
    by_design: bool


def pending_pods(objects: Objects, fault: Mark, until_ns: int) -> list[UnplacedPod]:
    """Return the pods that were created after a fault, and were still unschedulable at ``until_ns``. The end of a fault
    is marked after its node has returned, so a pod that found room only on that node counts too."""
    found, victims = [], fault.detail.get("victims") or ()
    for pod in objects.pods:
        at_ns = min([until_ns, *(seen_ns - 1 for seen_ns, state in pod.states if state.node in victims)])
        state = pod.at(at_ns)
        if pod.first_ns < fault.at_ns or state is None or not state.unschedulable or state.deleting:
            continue
        counted = re.findall(r"(?:: |, )(\d+) ([^,]+)", state.unschedulable.partition(" preemption:")[0])
        reasons = {reason.rstrip("."): int(count) for count, reason in counted if not _AWAY.search(reason)}
        siblings = [s for other in objects.pods_of(state.workload) if (s := other.at(at_ns)) and not s.deleting]
        occupied = {sibling.node for sibling in siblings if sibling.node}
        facts = objects.workload(state.workload, at_ns)
        one_per_node = all(map(_APART.search, reasons)) and 0 < sum(reasons.values()) <= len(occupied)
        own_volume = facts is not None and facts.own_claims and any("PersistentVolume" in one for one in reasons)
        by_design = "/daemonset/" in state.workload or (
            (one_per_node or own_volume) and any(sibling.ready for sibling in siblings)
        )
        found.append(UnplacedPod(pod.name, state.workload, state.unschedulable, tuple(reasons), by_design))
    return found


def replacement_findings(objects: Objects, marks: Sequence[Mark]) -> list[Finding]:
    """Judge the pods that were unschedulable when a trial's fault was undone. Return nothing if there were none."""
    fault = next((mark for mark in marks if mark.name == "fault"), None)
    healed = next((mark for mark in marks if mark.name == "healed"), None)
    pending = pending_pods(objects, fault, healed.at_ns) if fault and healed else []
    if not pending:
        return []
    waiting = [pod.name for pod in pending if pod.by_design]
    broken = [f"{pod.name}: {pod.message}" for pod in pending if not pod.by_design]
    return [judge(RULE, len(pending), broken, note=f"waited for its own node: {', '.join(waiting)}" if waiting else "")]
