"""Applies all rules of the diagnosis to a cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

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
    running = {name for name, state in local.processes.items() if state == "runs"}
    is_starting = any(replica.status is None and replica.name in running for replica in replicas)
    found = [_for_running(one, running, is_starting=is_starting) for one in (*found, *_faults(local), *workload)]
    return sorted(dict.fromkeys(found), key=lambda finding: not finding.critical)


def _for_running(finding: ClusterFinding, running: Collection[str], *, is_starting: bool) -> ClusterFinding:
    """Replace the advice to start a local process that already runs. ``is_starting``: a silent replica runs."""
    if finding.cause == "no_majority" and is_starting:
        return replace(finding, remedy="Follow the advice for each replica")
    name = finding.about.partition(" ")[2]
    if name in running and finding.remedy.startswith("Start "):
        remedy = f"Its process runs, and may still be starting. If this lasts, read `logs/{name}.log` of the cluster"
        return replace(finding, remedy=remedy)
    return finding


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
