"""Explains pods that were lost with their node, pods that fit on no node, and drains that were blocked."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from chaos.causes.cause import POD_SPEC, TrialCause, flow, pod_patch
from chaos.causes.scene import Scene
from chaos.judge.objects import RecordedWorkload
from chaos.judge.replacements import UnplacedPod, pending_pods

__all__ = ["budget_causes", "lost_with_node", "pending_causes", "second_replica"]


def second_replica(facts: RecordedWorkload) -> str:
    """Return the change that gives a workload a second replica. ``advice`` replaces it if the workload keeps data."""
    return f"spec.minReplicas: 2 in the autoscaler {facts.autoscaler}" if facts.autoscaler else "spec.replicas: 2"


def lost_with_node(scene: Scene, name: str, facts: RecordedWorkload, seen: str) -> TrialCause | None:
    """Explain why all pods of a workload were on the node that the fault hit. Return None for a single replica that
    could have run elsewhere."""
    count = len(scene.pods_before(name))
    seen = f"{'its only pod' if count == 1 else f'all {count} pods'} ran on {scene.subject}; {seen}"
    # A replacement on another node rules out volumes and node selectors. Pods with a pod affinity move together.
    moved = any(new.ready and new.node != scene.subject for _, _, _, new in scene.changes(name))
    pins = [field for field in facts.pinned_by if not moved or (count > 1 and field == "affinity.podAffinity")]
    is_daemon = "/daemonset/" in name
    if facts.claims and count == 1 and not moved and not is_daemon:
        return _volume_on_node(name, facts, seen)
    if pins:
        fields = " and ".join(f"{POD_SPEC}.{field}" for field in pins)
        affinities = dict.fromkeys(field.removeprefix("affinity.") for field in pins if "." in field)
        removed: dict[str, Any] = dict.fromkeys(field for field in pins if "." not in field)
        patch = pod_patch(**removed, **({"affinity": affinities} if affinities else {}))
        if count == 1 and not is_daemon:
            change = f"remove {fields}, and use {second_replica(facts)}"
            return TrialCause("pinned", name, seen, change, {"replicas": 2, **patch})
        return TrialCause("one-node", name, seen, f"remove {fields}, or let it allow several nodes", patch)
    if facts.claims and count > 1 and not facts.own_claims and not moved:
        change = (
            f"all pods share the claim {facts.claims[0]}, whose volume is on one node; use a ReadWriteMany volume "
            "if the program can share its files, or else let it replicate its data"
        )
        return TrialCause("one-node", name, seen, change)
    if count == 1:
        return None
    labels = dict(label.partition("=")[::2] for label in facts.labels)
    spread = {
        "topologyKey": "kubernetes.io/hostname", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor", "matchLabelKeys": ["pod-template-hash"], "labelSelector": {"matchLabels": labels},
    }  # fmt: skip
    change = f"{POD_SPEC}.topologySpreadConstraints: [{flow(spread)}]"
    return TrialCause("one-node", name, seen, change, pod_patch(topologySpreadConstraints=[spread]))


def _volume_on_node(name: str, facts: RecordedWorkload, seen: str) -> TrialCause:
    claim = f"the claim {facts.claims[0]}" if facts.claims else "its claim"
    change = (
        f"{claim} has its only copy on one node; let the program replicate its data, "
        "or give the claim a storageClassName of network storage"
    )
    return TrialCause("volume-on-node", name, seen, change)


def pending_causes(scene: Scene, at_ns: int, *, is_stuck: bool) -> list[TrialCause]:
    """Explain the pods that were unschedulable at a moment. Skip a pod if the scheduler blames no remaining node, as
    when its claim is missing.

    Args:
        is_stuck: a rollout or a drain waited in vain, so pods that wait by design count too.
    """
    fault = scene.mark("fault")
    return [
        _pending_cause(scene, pod, facts)
        for pod in (pending_pods(scene.objects, fault, at_ns) if fault else ())
        if pod.reasons and (is_stuck or not pod.by_design)
        if (facts := scene.objects.workload(pod.workload, scene.fault_ns))
    ]


def _pending_cause(scene: Scene, pod: UnplacedPod, facts: RecordedWorkload) -> TrialCause:
    name, reasons = pod.workload, " ".join(pod.reasons)
    seen = f"{pod.name} stayed Pending: {pod.message}"
    is_daemon = "/daemonset/" in name
    if scene.fault == "rollout" and name == scene.subject and facts.surges:
        strategy = "updateStrategy" if is_daemon else "strategy"
        change = f"spec.{strategy}.rollingUpdate: {{maxSurge: 0, maxUnavailable: 1}}"
        change += "; its only pod is then down during a rollout" * (facts.replicas == 1 and not is_daemon)
        patch = {strategy: {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}}
        return TrialCause("no-surge-room", name, seen, change, patch)
    is_tied = any(word in reasons for word in ("PersistentVolume", "node affinity", "pod affinity", "node name"))
    on_node = {state.node for state in scene.pods_before(name)} == {scene.subject}
    if is_tied and on_node and (cause := lost_with_node(scene, name, facts, f"{pod.name} stayed Pending")):
        return cause
    if "Insufficient" in reasons:
        more = "capacity to its node" if is_daemon else "a node"
        fewer = f" or spec.replicas (now {facts.replicas})" if facts.replicas > 1 else ""
        change = f"lower resources.requests (now {facts.requests}){fewer}, or add {more}"
    elif "PersistentVolume" in reasons:
        return _volume_on_node(name, facts, seen)
    elif "anti-affinity" in reasons:
        change = (
            f"{POD_SPEC}.affinity.podAntiAffinity: use preferredDuringSchedulingIgnoredDuringExecution, or add a node"
        )
    elif "free ports" in reasons:
        change = f"container {facts.container}: remove ports[].hostPort and use a Service, or add a node"
    elif "topology spread" in reasons:
        change = f"{POD_SPEC}.topologySpreadConstraints[].nodeTaintsPolicy: Honor"
    elif is_tied and facts.pinned_by:
        return TrialCause("pinned", name, seen, f"let {POD_SPEC}.{facts.pinned_by[0]} allow more nodes")
    else:
        change = "add a node that the pod may use"
    return TrialCause("no-room", name, seen, change)


def budget_causes(scene: Scene) -> list[TrialCause]:
    """Explain a blocked drain. A budget that would allow an eviction if all pods were Ready is not the cause."""
    blocked = scene.mark("blocked")
    if blocked is None:
        return []
    names = [str(name) for name in blocked.detail.get("budgets") or ()]
    pods = [str(pod).rpartition("/")[2] for pod in blocked.detail.get("pods") or ()]
    causes = []
    for name in names:
        budget = scene.objects.budget(name, scene.fault_ns)
        if budget is not None and 0 < budget.expected <= budget.required:
            seen = f"{budget.rule} requires {budget.required} of {budget.expected} pods, so the eviction was refused"
            change = "spec.maxUnavailable: 1" + ", instead of spec.minAvailable" * budget.rule.startswith("min")
            change += "; its only pod is then down during a drain" * (budget.expected == 1)
            patch = {"maxUnavailable": 1, "minAvailable": None} if budget.expected > 1 else {}
            causes.append(TrialCause("blocking-budget", _budget_name(name), seen, change, patch))
    waiting = [cause for cause in pending_causes(scene, blocked.at_ns, is_stuck=True) if _owns(scene, cause, pods)]
    if not causes and not waiting and len(names) > len(pods) > 0:
        seen = f"{' and '.join(names)} overlap on {' or '.join(pods)}, so the eviction was refused"
        return [TrialCause("overlapping-budgets", _budget_name(names[-1]), seen, "delete it, or narrow spec.selector")]
    return causes + waiting


def _owns(scene: Scene, cause: TrialCause, pods: Sequence[str]) -> bool:
    return any(pod.name in pods for pod in scene.objects.pods_of(cause.subject))


def _budget_name(name: str) -> str:
    return name.replace("/", "/poddisruptionbudget/", 1)
