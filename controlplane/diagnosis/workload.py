"""Finds the problems of nodes and pods. Pods of one controller that fail in the same way share a finding."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from controlplane.api.columns import node_status, pod_status
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.diagnosis.finding import ClusterFinding, listed
from controlplane.kube.network_condition import accused_in
from controlplane.kube.node_kinds import has_kubelet, runs_our_agent
from controlplane.kube.objects import (
    OUT_OF_SERVICE,
    SLOW_DISK,
    node_has_bad_disk,
    node_is_out_of_service,
    node_serves,
    pod_is_finished,
    pod_is_ready,
    queue_key,
)
from controlplane.kube.pod_mobility import lost_mark
from controlplane.kube.pod_states import unready_containers
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import ContainerStatus, Node, NodeCondition, Pod

__all__ = [
    "CrashOnsets",
    "natural",
    "needs_attention",
    "of_nodes",
    "of_pods",
    "of_replaced_nodes",
    "of_unheard_nodes",
    "trouble_of",
]

_NUMBER: Final = re.compile("[0-9]+")
_NUMBER_DIGITS: Final = 20
_REASON_CHARS_MAX: Final = 1_000
#: A pod may take this long to start, or to end after its grace period, before it counts as a problem.
_PATIENCE_MS: Final = 20_000
#: A failed pod that its controller replaces counts as a problem for this long.
_REPLACED_MS: Final = 3_600_000
#: The normal statuses of a pod that is starting or ending.
_PASSING: Final = ("Pending", "ContainerCreating", "PodInitializing", "Running", "Terminating")
_CRASHING: Final = "CrashLoopBackOff"
#: The pause before a container's restart doubles from the first value up to the second.
_BACK_OFF_S, _BACK_OFF_S_MAX = 10, 300

_DOCTOR: Final = "Run `qd doctor` on that machine"
#: The conditions of a node that are problems if they are True, with their causes and remedies.
_CONDITIONS: Final = {
    "PodNetworkDegraded": ("pod_network", f"{_DOCTOR}, and check the firewalls between the machines"),
    "NetworkUnavailable": ("pod_network", f"{_DOCTOR}, and check its CNI network"),
    "MemoryPressure": ("node_pressure", "Free memory on that machine; until then it evicts pods"),
    "DiskPressure": ("node_pressure", "Free disk space on that machine; until then it evicts pods"),
    SLOW_DISK: ("node_pressure", "Stop the program that keeps the disk busy, or replace the disk"),
    "PIDPressure": ("node_pressure", "End processes on that machine; until then it evicts pods"),
}


def natural(name: str) -> tuple[str, str]:
    """A sort key with which node-2 comes before node-10, and node-2.lan before node-10.lan."""
    return _NUMBER.sub(lambda number: number[0].zfill(_NUMBER_DIGITS), name), name


def of_nodes(nodes: Iterable[Node]) -> Iterator[ClusterFinding]:
    """Yield the problems of nodes. A cordoned node is none. If several nodes miss only the same other node, that one
    gets the blame."""
    findings = list(_of_each_node(nodes))
    witnesses: defaultdict[str, list[ClusterFinding]] = defaultdict(list)
    for finding in findings:
        if accused := accused_in(finding.what):
            witnesses[accused].append(finding)
    blamed = {name: some for name, some in witnesses.items() if len(some) > 1}
    explained = {finding for some in blamed.values() for finding in some}
    yield from (finding for finding in findings if finding not in explained)
    for name, some in blamed.items():
        names = listed([one.about.removeprefix("Node ") for one in some])
        what = f"{names} report that {some[0].what}"
        yield replace(some[0], about=f"Node {name}", what=what, name=name)


def of_unheard_nodes(nodes: Iterable[Node], revision: int) -> Iterator[ClusterFinding]:
    """Yield the nodes that serve only by a report from before a restore. ``revision`` is the store's. The lifecycle
    controller writes each Node again when it hears its agent."""
    for node in filter(runs_our_agent, nodes):
        if node_serves(node) and revision - int(node.metadata.resourceVersion or 0) >= RESTORE_REVISIONS:
            name = node.metadata.name
            what = "its agent has not been heard since the cluster was restored"
            remedy = "Try again in some seconds"
            yield ClusterFinding("node_unknown", what, remedy, f"Node {name}", "Unknown", kind="Node", name=name)


def of_replaced_nodes(nodes: Iterable[Node], pods: Iterable[Pod], now_ms: int) -> Iterator[ClusterFinding]:
    """Yield the nodes that are missing, or newer than the binding of a pod with claims that is still starting on them.
    The join of a reinstalled machine replaces its Node, and such a pod would otherwise count as a problem only later.
    """
    created_s = {node.metadata.name: node.metadata.creationTimestamp.seconds for node in nodes}
    names = {
        pod.spec.nodeName
        for pod in pods
        if created_s.get(pod.spec.nodeName, math.inf) > _bound_s(pod)
        and claims_of(pod)
        and not (pod_is_ready(pod) or pod_is_finished(pod) or needs_attention(pod, now_ms))
    }
    for name in sorted(names - {""}, key=natural):
        what = "it is new or was deleted, and a pod has not found its volumes there yet"
        remedy = "Try again in some seconds"
        yield ClusterFinding("node_unknown", what, remedy, f"Node {name}", "Unknown", kind="Node", name=name)


def _bound_s(pod: Pod) -> int:
    """When the pod got its node."""
    scheduled_s = next((c.lastTransitionTime.seconds for c in pod.status.conditions if c.type == "PodScheduled"), 0)
    return scheduled_s or pod.metadata.creationTimestamp.seconds


def _of_each_node(nodes: Iterable[Node]) -> Iterator[ClusterFinding]:
    for node in sorted(nodes, key=lambda node: natural(node.metadata.name)):
        conditions = {condition.type: condition for condition in node.status.conditions}
        if not node_serves(node):
            yield _not_serving(node, conditions)
            continue  # its other conditions may be outdated
        if node_is_out_of_service(node):
            name = node.metadata.name
            what, remedy = "it is back, but gets no pods", f"Run `kubectl taint node {name} {OUT_OF_SERVICE}-`"
            yield ClusterFinding(
                "node_out_of_service", what, remedy, f"Node {name}", "out of service", kind="Node", name=name
            )
        for kind, (cause, remedy) in _CONDITIONS.items():
            if kind in conditions and conditions[kind].status == "True":
                yield _of_condition(cause, node, kind, conditions[kind], remedy)


def _not_serving(node: Node, conditions: Mapping[str, NodeCondition]) -> ClusterFinding:
    suspect, ready = conditions.get("Suspect"), conditions.get("Ready", NodeCondition())
    program = "kubelet" if has_kubelet(node) else "agent"
    if node_has_bad_disk(node):
        remedy = "Read the kernel's log on that machine (dmesg), and repair or replace the disk"
    elif ready.status == "False":
        remedy = f"{_DOCTOR}, and read the log of its {program}"
    else:
        how = "" if has_kubelet(node) else " (`qd server`, or `systemctl start quarterdeck`)"
        remedy = (
            f"Start its {program} again{how}, or check the network between it and the control-plane replicas. If the "
            f"machine is gone, run `qd delete node {node.metadata.name}`"
        )
        if not node_is_out_of_service(node):
            taint = f"kubectl taint node {node.metadata.name} {OUT_OF_SERVICE}=nodeshutdown:NoExecute"
            remedy += f". If it is off for a while, `{taint}` frees its pods"
    condition = suspect if suspect is not None and suspect.status == "True" else ready
    return _of_condition("node_not_ready", node, node_status(node), condition, remedy)


def _of_condition(cause: str, node: Node, status: str, condition: NodeCondition, remedy: str) -> ClusterFinding:
    what = (condition.message or condition.reason)[:_REASON_CHARS_MAX]
    since_ms = condition.lastTransitionTime.seconds * 1000 or None
    name = node.metadata.name
    return ClusterFinding(cause, what, remedy, f"Node {name}", status, since_ms, kind="Node", name=name)


# -- pods -------------------------------------------------------------------------------------------------------------


class CrashOnsets:
    """Remembers when pods began to crash. A pod's status shows only its last two runs, and a container without a
    readiness probe is Ready for a moment in each run."""

    def __init__(self) -> None:
        self._since_ms: dict[str, int] = {}

    def update(self, pods: Iterable[Pod], now_ms: int) -> Mapping[str, int]:
        """Look at all pods. Return when each crashing pod began to crash, by its uid."""
        self._since_ms = {
            pod.metadata.uid: self._since_ms.get(pod.metadata.uid) or _since_ms(pod, now_ms)
            for pod in pods
            if any(_has_crashed(status, now_ms) for status in _containers(pod))
        }
        return self._since_ms


def of_pods(pods: Iterable[Pod], now_ms: int, onsets: Mapping[str, int] | None = None) -> list[ClusterFinding]:
    """Return the problems of pods. Pods that will never run again come last.

    Args:
        onsets: the result of :meth:`CrashOnsets.update`.
    """
    alike: defaultdict[tuple[bool, str, str, str], list[Pod]] = defaultdict(list)
    for pod in pods:
        if needs_attention(pod, now_ms):
            owner = next((f"{one.kind} {one.name}" for one in pod.metadata.ownerReferences if one.controller), "")
            about = owner or f"Pod {pod.metadata.name}"
            alike[pod_is_finished(pod), pod.metadata.namespace, about, trouble_of(pod, now_ms)].append(pod)
    found = []
    for (_, namespace, about, status), group in sorted(alike.items(), key=lambda item: item[0]):
        group.sort(key=queue_key)
        times = ((onsets or {}).get(pod.metadata.uid) or _since_ms(pod, now_ms) for pod in group)
        cause, remedy = _advice(group[0], status)
        found.append(
            ClusterFinding(
                cause, _reason(group[0])[:_REASON_CHARS_MAX], remedy, f"{about} in {namespace}", status,
                min(filter(None, times), default=None), pods=tuple(map(queue_key, group)), kind="Pod",
            )
        )  # fmt: skip
    return found


def needs_attention(pod: Pod, now_ms: int) -> bool:
    """Whether the pod has failed, crashes, does not become ready, or does not end."""
    if pod_is_ready(pod) and not pod.metadata.HasField("deletionTimestamp"):
        return _is_crashing(pod, now_ms)
    since_ms = _since_ms(pod, now_ms)
    if pod_is_finished(pod):
        replaced = any(one.controller for one in pod.metadata.ownerReferences)
        is_news = since_ms > now_ms - _REPLACED_MS and not _was_disrupted(pod)
        return pod.status.phase == "Failed" and (not replaced or is_news)
    status = pod_status(pod)
    if status == "SchedulingGated":  # its owner holds it back, as a queue of jobs does
        return False
    passing = status in _PASSING or (status.startswith("Init:") and "/" in status)
    if status == "Running":
        since_ms = max(since_ms, _start_deadline_ms(pod))
    return not passing or _is_refused_by_scheduler(pod) or since_ms < now_ms - _PATIENCE_MS


def trouble_of(pod: Pod, now_ms: int) -> str:
    """Return the status of a pod that needs attention. Unlike kubectl's, it stays the same while a container
    restarts."""
    status = pod_status(pod)
    if _is_crashing(pod, now_ms) and not status.startswith("Init:"):
        return _CRASHING
    return "not ready" if status == "Running" else status


def _containers(pod: Pod) -> Iterable[ContainerStatus]:
    return *pod.status.initContainerStatuses, *pod.status.containerStatuses


def _start_deadline_ms(pod: Pod) -> int:
    """When the time ends that the probes allow for the first start of the pod's containers. 0: it does not apply."""
    if any(status.restartCount for status in pod.status.containerStatuses):
        return 0
    allowed_s = max(
        (
            one.readinessProbe.initialDelaySeconds
            + one.startupProbe.initialDelaySeconds
            + one.startupProbe.periodSeconds * one.startupProbe.failureThreshold
            for one in pod.spec.containers
        ),
        default=0,
    )
    return (pod.status.startTime.seconds + allowed_s) * 1000 if allowed_s else 0


def _is_crashing(pod: Pod, now_ms: int) -> bool:
    """Whether a container has ended repeatedly, the last time soon after its start."""
    for status in pod.status.containerStatuses:
        if status.restartCount >= 2 and _has_crashed(status, now_ms):
            last = status.lastState.terminated
            if (last.finishedAt.seconds - last.startedAt.seconds) * 1000 < _PATIENCE_MS:
                return not pod_is_finished(pod) and not pod.metadata.HasField("deletionTimestamp")
    return False


def _has_crashed(status: ContainerStatus, now_ms: int) -> bool:
    """Whether a container has ended before, and has not run for long since then."""
    if status.state.HasField("running") and status.state.running.startedAt.seconds * 1000 < now_ms - _PATIENCE_MS:
        return False
    is_done = status.ready and status.state.HasField("terminated")  # an init container that has succeeded
    return status.lastState.HasField("terminated") and not is_done


def _was_disrupted(pod: Pod) -> bool:
    """Whether the pod has ended because of its node, for example at a shutdown."""
    is_target = any(c.type == "DisruptionTarget" and c.status == "True" for c in pod.status.conditions)
    return is_target or pod.status.reason in ("Terminated", "NodeShutdown")


def _is_refused_by_scheduler(pod: Pod) -> bool:
    return any(c.type == "PodScheduled" and c.reason == "Unschedulable" for c in pod.status.conditions)


def _since_ms(pod: Pod, now_ms: int) -> int:
    """When the pod should have ended, began to crash, stopped being ready, or else was created. 0: unknown."""
    if pod.metadata.HasField("deletionTimestamp"):
        return pod.metadata.deletionTimestamp.seconds * 1000
    restarts = max((one.restartCount for one in _containers(pod) if _has_crashed(one, now_ms)), default=0)
    # If the restarts and their pauses account for the pod's whole life, it has crashed from the start.
    pauses_s = sum(min(_BACK_OFF_S << n, _BACK_OFF_S_MAX) for n in range(min(restarts + 1, 6)))
    pauses_s += _BACK_OFF_S_MAX * max(0, restarts - 5)
    started_ms = pod.status.startTime.seconds * 1000
    if restarts and now_ms - started_ms <= pauses_s * 1000 + (restarts + 1) * _PATIENCE_MS:
        return started_ms
    ready = next((c.lastTransitionTime.seconds for c in pod.status.conditions if c.type == "Ready"), 0)
    return (ready or pod.metadata.creationTimestamp.seconds) * 1000


def _reason(pod: Pod) -> str:
    unscheduled = [c.message for c in pod.status.conditions if c.type == "PodScheduled" and c.status != "True"]
    unmet = [c.message for c in pod.status.conditions if c.type == "Ready" and c.status != "True"]
    restarts = [f"container {c.name}: restarts: {c.restartCount}" for c in _containers(pod) if c.restartCount]
    reasons = filter(None, (pod.status.message, *unscheduled, *unready_containers(pod)))
    return "; ".join(reasons) or "; ".join(unmet or restarts)


def _advice(pod: Pod, status: str) -> tuple[str, str]:
    """Return the cause and the remedy."""
    which = f"{pod.metadata.name} -n {pod.metadata.namespace}"
    describe = f"`qd describe pod {which}` shows its events"
    if pod_is_finished(pod):
        return "pod_failed", f"Read its log (`qd logs {which}`), then delete the pod"
    if pod.metadata.HasField("deletionTimestamp"):
        return "pod_not_ending", f"Check its node and its finalizers; {describe}"
    if _is_refused_by_scheduler(pod):
        return "pod_unschedulable", "Add or uncordon a node that fits, or lower the pod's demands"
    if "Image" in status:
        return "pod_image", "Check the name of the image, and the access to its registry"
    if any(one.restartCount and one.lastState.HasField("terminated") for one in _containers(pod)):
        return "pod_crashing", f"`qd logs {which} --previous` shows why it ended"
    if lost_mark(pod) is not None:
        return "pod_not_ready", "It is replaced, but kept for its files; delete it if you do not need them"
    return "pod_not_ready", describe
