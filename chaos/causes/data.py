"""Explains why the user's check of the data failed after a fault, and names the data that it did not test."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from chaos.causes.advice import own_data
from chaos.causes.cause import TrialCause, short
from chaos.causes.scene import Scene
from chaos.judge.objects import RecordedWorkload

__all__ = ["UNREAD_DATA", "data_causes", "lost_all_pods", "unread_data"]


#: The text with which each result of :func:`unread_data` begins.
UNREAD_DATA = "The data of"
#: ``advice`` says how.
_KEEP = "keep the data in a place that outlives the pod"


def lost_all_pods(scene: Scene, workload: str) -> bool:
    """Report whether all pods that the workload had at the fault were deleted in the trial."""
    pods = [pod for pod in scene.objects.pods_of(workload) if pod.at(scene.fault_ns)]
    return bool(pods) and len(_replaced(scene, workload)) == len(pods)


def unread_data(
    scenes: Sequence[Scene], workloads: Mapping[str, RecordedWorkload], unreached: Collection[str]
) -> list[str]:
    """Return sentences about the workloads that keep data, and whose data no check seems to have read after a fault.

    Args:
        unreached: the workloads to which no connection was seen after the first check.
    """
    checked = [scene for scene in scenes if scene.is_checked]
    by_reason: dict[str, list[str]] = {}
    for name, facts in workloads.items():
        if facts.is_prerequisite or "/job/" in name or not own_data(name, facts):
            continue
        hits = [scene for scene in checked if name in scene.workloads()]
        passes = (scene for scene in hits if scene.has_passed_check)
        if not checked:
            reason = "no --check ran after a fault"
        elif not hits:
            reason = "no checked fault hit its pods"
        elif facts.replicas == 1 and not facts.claims and any(_cause(scene, name, facts, "") for scene in passes):
            reason = "--check still passed after its only pod had lost its files"
        elif name in unreached and not any(scene.mark("deviated") for scene in hits):
            reason = "no connection to it was seen, not even during --check"
        else:
            continue
        by_reason.setdefault(reason, []).append(short(name))
    return [f"{UNREAD_DATA} {', '.join(names)}, because {reason}." for reason, names in by_reason.items()]


def data_causes(scene: Scene, said: str, stateless: Collection[str]) -> list[TrialCause]:
    """Return the likeliest place in which the data was lost. Return nothing if several workloads are equally likely.

    Args:
        said: the failure of the check.
        stateless: workloads that lost all their pods in another trial, after which the check passed.
    """
    jobs = {
        pod.last.workload
        for pod in scene.objects.pods
        if "/job/" in pod.last.workload and scene.fault_ns <= pod.first_ns <= scene.window.end_ns and pod.last.node
        if scene.fault == "restore" or scene.objects.workload(pod.last.workload, scene.fault_ns)
    }
    change = "make it keep data that exists, or delete the Job after its first run"
    reruns = [TrialCause("overwritten-data", job, f"the Job ran again, and then {said}", change) for job in jobs]
    found = [
        cause
        for name, facts in scene.workloads().items()
        if name not in stateless and "/job/" not in name and (cause := _cause(scene, name, facts, said))
    ]
    if reruns:  # most Jobs may safely run again, so every other suspect is as likely
        return reruns if len(reruns) == 1 and not found else []
    if _may_have_lost_claim(scene):
        found = [cause for cause in found if cause.id == "overwritten-data"]
    ranked = ([c for c in found if c.id in ids] for ids in (("overwritten-data",), ("empty-dir", "host-path")))
    likeliest = next(filter(None, ranked), found)
    return likeliest if len(likeliest) == 1 else []


def _may_have_lost_claim(scene: Scene) -> bool:
    """A restore or an unplug can lose the latest writes to a claim, and the history has no evidence of that."""
    return scene.fault in ("restore", "unplug") and any(facts.claims for facts in scene.workloads().values())


def _cause(scene: Scene, name: str, facts: RecordedWorkload, said: str) -> TrialCause | None:
    replaced = _replaced(scene, name)
    restarted = [pod.name for pod, _, old, new in scene.changes(name) if new.restarts > old.restarts]
    seen = f"{replaced[0]} was replaced, and then {said}" if replaced else ""
    if facts.init_writers and replaced:
        change = f"init container {facts.init_writers[0]}: write to the claim only if it is empty"
        return TrialCause("overwritten-data", name, seen, change)
    if facts.empty_dirs and replaced:
        return TrialCause("empty-dir", name, f"{seen} (volume {' or '.join(facts.empty_dirs)})", _KEEP)
    nodes = {new.node for _, _, _, new in scene.changes(name) if new.node} - {p.node for p in scene.pods_before(name)}
    if facts.host_paths and replaced and nodes:
        return TrialCause("host-path", name, f"{seen} (volume {facts.host_paths[0]})", _KEEP)
    if facts.claims or facts.host_paths or not (replaced or restarted):
        return None
    # A restart keeps all volumes, so the data was in the container even if the pod has an emptyDir.
    seen = seen or f"{restarted[0]} restarted, and then {said}"
    return TrialCause("container-data", name, seen, _KEEP)


def _replaced(scene: Scene, workload: str) -> list[str]:
    end_ns = scene.window.end_ns
    return [
        pod.name
        for pod in scene.objects.pods_of(workload)
        if pod.at(scene.fault_ns) and ((state := pod.at(end_ns)) is None or state.deleting)
    ]
