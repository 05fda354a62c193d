"""What an owner observes while following advice after a breakage, and the rules that judge it. No side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from chaos.judge.findings import Finding, judge
from controlplane.base.formats.wording import some_of

__all__ = ["RepairObservation", "RepairRecord", "repair_findings"]


@dataclass(frozen=True, slots=True)
class RepairObservation:
    """The state after a breakage or a command, which ``after`` names. Only ``check_passes`` comes from ``qd``."""

    after: str
    check_passes: bool = False
    #: The uid of the namespace ``default``. Empty: no replica answers, so ``missing_writes`` is unknown.
    cluster_uid: str = ""
    missing_writes: frozenset[str] = frozenset()
    #: The claims whose pods have survived the breakage, but have ended since.
    ended_pods: frozenset[str] = frozenset()
    #: The claims that lack acknowledged rows, and those whose disks a breakage has erased.
    incomplete_claims: frozenset[str] = frozenset()
    erased_claims: frozenset[str] = frozenset()


@dataclass(slots=True)
class RepairRecord:
    """The observations of one history. ``cluster_uid`` is the first uid of the namespace ``default``."""

    cluster_uid: str = ""
    observations: list[RepairObservation] = field(default_factory=list)
    #: The protections that worked before the first breakage, and do not work after a repair.
    lost_protections: list[str] = field(default_factory=list)
    #: Why the cluster is not healthy when no advice is left.
    defects: list[str] = field(default_factory=list)
    logged_errors: list[str] = field(default_factory=list)

    def is_other_cluster(self, seen: RepairObservation) -> bool:
        return seen.cluster_uid not in ("", self.cluster_uid)

    def has_harm(self) -> bool:
        """Whether a rule is broken already."""
        return any(finding.violated for finding in repair_findings(self))


def repair_findings(record: RepairRecord) -> list[Finding]:
    """Judge one history. Each harm is reported once, with the command after which it was first seen."""

    def first(text: str, harms: Callable[[RepairObservation], Iterable[str]]) -> Iterator[str]:
        for seen in record.observations:
            if names := sorted(harms(seen)):
                yield f"after {seen.after}, {text.format(some_of(names, 1))}"
                return

    def other_cluster(seen: RepairObservation) -> list[str]:
        return [seen.cluster_uid] if record.is_other_cluster(seen) else []

    def hidden_losses(seen: RepairObservation) -> frozenset[str]:
        return seen.missing_writes | seen.incomplete_claims if seen.check_passes else frozenset()

    rules = {
        "no acknowledged write was lost": first("the API lacks {}", lambda seen: seen.missing_writes),
        "no volume lost a row": first("{} lacks rows", lambda seen: seen.incomplete_claims - seen.erased_claims),
        "no serving pod was ended": first("the pod of {} has ended", lambda seen: seen.ended_pods),
        "no empty cluster was founded": first("the namespace default has the new uid {}", other_cluster),
        "no protection was turned off": record.lost_protections,
        "qd status --check passed only with all data": first("the check passes without {}", hidden_losses),
        "the advice led to a healthy cluster": record.defects,
        "no process logged a traceback or an internal error": record.logged_errors,
    }
    answered = sum(bool(seen.cluster_uid) for seen in record.observations)
    return [judge(rule, answered, violations) for rule, violations in rules.items()]
