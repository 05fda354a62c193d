"""Makes the changes for a workload safe for its data, and consistent with each other.

The other modules propose a change for one symptom. Invariant: after :func:`advised`, no change starts a second pod
beside the only pod of a program that is known to keep data, and no change lets several pods share a claim. If the run
cannot tell whether the program keeps data, the change says so.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from chaos.causes.cause import TrialCause
from chaos.judge.objects import RecordedWorkload

__all__ = ["LOSES_DATA", "OVERLAPS", "advised", "own_data", "split_evidence"]

#: The causes whose change lets two pods run at the same time, and those that show data in the pod.
OVERLAPS: Final = ("single-replica", "bare-pod", "pinned", "recreate", "max-unavailable")
LOSES_DATA: Final = ("empty-dir", "host-path", "container-data")
#: A shorter delay of a probe is not worth advice.
_PROBE_DELAY_S_MIN: Final = 2
_UNSURE: Final = "; but only if it keeps no data of its own in memory or files, which this run cannot tell"
_HARM: Final = "split or damage the data"
_MAY_BE_CACHE: Final = f". This run cannot tell whether that is only a cache; if not, a second pod would {_HARM}"
_REPLICATE: Final = "let it replicate its data, through its chart's values, its settings or an operator"


def own_data(name: str, facts: RecordedWorkload) -> str:
    """Return the evidence that each pod of a workload keeps its own data, or an empty string."""
    evidence = [
        *([f"it runs {facts.store}"] if facts.store else []),
        *(f"it writes the claim {one}" for one in facts.claims),
        *(f"it writes the hostPath {one}" for one in facts.host_paths),
        *([f"it writes the file {facts.open_file}"] if facts.open_file else []),
        *(f"it writes the emptyDir {one}" for one in _data_dirs(facts)),
        *(["it is a StatefulSet"] if "/statefulset/" in name else []),
    ]
    return next(iter(evidence), "")


def split_evidence(name: str, facts: RecordedWorkload) -> str:
    """Return :func:`own_data` for a Deployment with several pods, which have no names by which to replicate."""
    is_ours = not (facts.operated_by or facts.is_prerequisite)
    return own_data(name, facts) if "/deployment/" in name and facts.replicas > 1 and is_ours else ""


def _data_dirs(facts: RecordedWorkload) -> list[str]:
    return [one for one in facts.empty_dirs if one not in facts.scratch_dirs]


def advised(cause: TrialCause, facts: RecordedWorkload, *, lost_data: bool) -> TrialCause:
    """Return a cause with the change that is safe for its workload.

    Args:
        lost_data: in some trial of the run, the check missed data that the workload may have kept.
    """
    if facts.operated_by:
        change = "more instances, if the operator replicates the data" if cause.id in OVERLAPS else cause.change
        return replace(cause, change=f"through the settings of {facts.operated_by}: {change}", patch={})
    if facts.is_prerequisite or cause.subject.split("/")[1] not in ("deployment", "statefulset", "daemonset"):
        cause = replace(cause, patch={})
    missed = "the check missed data after it lost its pod" if lost_data else ""
    firm = own_data(cause.subject, replace(facts, empty_dirs=(), host_paths=())) or missed
    if why := firm or own_data(cause.subject, facts):
        why += f", and a second pod would {_HARM}" if firm else _MAY_BE_CACHE
    if facts.host_paths and cause.id == "one-node":
        return replace(cause, change=f"its data is in a hostPath, which stays on the node; {_REPLICATE}", patch={})
    if facts.replicas > 1 or "/daemonset/" in cause.subject:
        if cause.id not in LOSES_DATA:
            return cause
        remedy = _REPLICATE if facts.store else "keep the data in a database"
        return replace(cause, change=f"{remedy}; its pods cannot share one claim")
    if why and cause.id in (*OVERLAPS, *LOSES_DATA, "volume-on-node"):
        return replace(cause, change=_for_the_only_copy(cause.subject, facts, why), patch={})
    return replace(cause, change=cause.change + _UNSURE) if cause.id in OVERLAPS else cause


def _for_the_only_copy(name: str, facts: RecordedWorkload, why: str) -> str:
    """Return the one change for all causes of a single pod with data."""
    if facts.store.endswith("memcached"):  # it can neither save nor replicate its data
        return f"do not just raise spec.replicas: {why}. Let its clients work without it, or shard their keys"
    if facts.store.endswith(("nats", "nats-server")) and not (facts.claims or facts.open_file or _data_dirs(facts)):
        return "do not just raise spec.replicas, which would split its clients. Turn on its clustering, with 3 pods"
    instead = "".join(f" instead of the volume {one}" for one in (*_data_dirs(facts), *facts.host_paths)[:1])
    needs = [] if facts.claims else [f"a persistentVolumeClaim{instead} to which the program writes its data"]
    needs += ["spec.strategy.type: Recreate"] if "/deployment/" in name and facts.strategy != "Recreate" else []
    kept = f", with {' and '.join(needs)}," if needs else ""
    remedy = _REPLICATE if facts.store or "/statefulset/" in name else "move its data to a replicated store first"
    choice = f"To protect it, keep one pod{kept} and accept its downtime, or {remedy}"
    if facts.probe_delay_s >= _PROBE_DELAY_S_MIN:
        choice += (
            f". To shorten that downtime, lower its probe's initialDelaySeconds from {facts.probe_delay_s} to 0, with "
            "periodSeconds: 1"
        )
    return f"do not just raise spec.replicas: {why}. {choice}"
