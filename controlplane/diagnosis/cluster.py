"""Applies all rules of the diagnosis to a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.replicas import ReplicaAnswer, of_replicas

__all__ = ["LocalFacts", "diagnose"]


@dataclass(frozen=True, slots=True)
class LocalFacts:
    """What the folder of a local cluster shows. It is empty for other clusters.

    Attributes:
        processes: name → ``runs``, ``frozen`` or ``stopped``.
        faults: the faults that chaos has injected and not undone.
        lost: name → remedy, for the members of the store that have no data.
    """

    processes: Mapping[str, str] = field(default_factory=dict)
    faults: Sequence[str] = ()
    lost: Mapping[str, str] = field(default_factory=dict)


def diagnose(
    replicas: Sequence[ReplicaAnswer],
    leader: str | None,
    workload: Sequence[ClusterFinding] = (),
    local: LocalFacts | None = None,
) -> list[ClusterFinding]:
    """Return all problems of a cluster: the critical ones first, then those of replicas, nodes and pods.

    Args:
        leader: the leader that a majority names.
        workload: the findings of ``workload.of_nodes`` and ``workload.of_pods``, which callers may cache.
    """
    local = local or LocalFacts()
    remedies = {name: _revive(name, state, local) for name, state in local.processes.items() if state != "runs"}
    found = of_replicas(replicas, leader, {name: (local.processes[name], how) for name, how in remedies.items()})
    named = {replica.name for replica in replicas}
    found += [
        ClusterFinding("process_down", "", remedy, f"Process {name}", local.processes[name])
        for name, remedy in remedies.items()
        if name not in named
    ]
    return sorted((*found, *_faults(local), *workload), key=lambda finding: not finding.critical)


def _revive(name: str, state: str, local: LocalFacts) -> str:
    if local.faults:  # no process can be started before the faults are undone
        return "Run `qd chaos heal`"
    if state == "frozen":
        return f"Run `qd local kill {name} --signal CONT`"
    return local.lost.get(name, f"Run `qd local start {name}`")


def _faults(local: LocalFacts) -> Iterator[ClusterFinding]:
    for fault in local.faults:
        what = f"a fault of `qd chaos` is not undone: {fault}"
        yield ClusterFinding("chaos_fault", what, "If its run has ended, run `qd chaos heal`")
