"""Compares the assigned pods with the pods on this node, and returns the necessary actions. The module has no clock and
no side effects.

Two rules matter most. First, a pod is never stopped because the control plane is silent. Until the agent has received a
full list of assignments, it keeps all running pods. Second, a pod that has ended for good is not run again, even if
this node has no record of it. If another writer has given the pod a final phase, its containers are stopped.

A static pod is stopped only if its file was changed or removed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from controlplane.kube.objects import MIRROR_ANNOTATION, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.rules.static_pods import is_mirror_of, is_static

__all__ = [
    "GRACE_S_MAX",
    "Action",
    "DesiredPods",
    "Forget",
    "LocalPod",
    "Start",
    "Stop",
    "Update",
    "grace_s_of",
    "reconcile",
]


@dataclass(frozen=True, slots=True)
class LocalPod:
    """A pod on this node.

    Attributes:
        pod: the object as last assigned.
        stopping: whether the pod was told to stop.
        grace_s: the time limit for the stop, in seconds.
        stopped: whether all its containers have ended for good.
    """

    pod: Pod
    stopping: bool = False
    grace_s: float = 0.0
    stopped: bool = False


@dataclass(frozen=True, slots=True)
class Start:
    """Run a pod that is not on this node yet."""

    pod: Pod


@dataclass(frozen=True, slots=True)
class Update:
    """Update a pod whose object has changed."""

    pod: Pod


@dataclass(frozen=True, slots=True)
class Stop:
    """End a pod. ``removed``: its object was already deleted, so no report is needed."""

    uid: str
    grace_s: float
    removed: bool


@dataclass(frozen=True, slots=True)
class Forget:
    """Remove the directory, the address and the status of a pod that has ended and is no longer assigned."""

    uid: str


Action = Start | Update | Stop | Forget


@dataclass(slots=True)
class DesiredPods:
    """The pods that should run on this node.

    Attributes:
        pods: the pods that the control plane has assigned to the node.
        complete: whether this agent has received a full list of assignments.
        mirrors: the mirror pods, which are the objects that represent static pods.
        static: the static pods in the node's files.
        static_complete: whether all files could be read.
    """

    pods: dict[str, Pod] = field(default_factory=dict)
    complete: bool = False
    mirrors: dict[str, Pod] = field(default_factory=dict)
    static: Mapping[str, Pod] = field(default_factory=dict)
    static_complete: bool = False

    def apply(self, upserts: Iterable[Pod], removed_uids: Iterable[str], *, full: bool) -> None:
        """Apply an Assignments message."""
        if full:
            self.pods, self.mirrors = {}, {}
            self.complete = True
        for pod in upserts:
            (self.mirrors if MIRROR_ANNOTATION in pod.metadata.annotations else self.pods)[pod.metadata.uid] = pod
        for uid in removed_uids:
            self.pods.pop(uid, None)
            self.mirrors.pop(uid, None)

    def mirror(self, pod: Pod) -> Pod | None:
        """Return the mirror pod of a static pod."""
        return next((mirror for mirror in self.mirrors.values() if is_mirror_of(mirror, pod)), None)

    def stale_mirrors(self, here: Sequence[Pod]) -> list[Pod]:
        """Return the mirror pods that must be removed, because they have no static pod or were deleted by a user. If
        necessary, they are created again. ``here`` contains the pods on this node, which keep their mirror pods until
        they have ended."""
        if not self.static_complete:
            return []
        return [
            mirror
            for mirror in self.mirrors.values()
            if not any(is_mirror_of(mirror, pod) for pod in (*self.static.values(), *here))
        ]


#: The grace period of a pod whose object was deleted. It is short, because the pod may already run on another node.
REMOVED_GRACE_S = 1.0
#: The API allows grace periods up to 2**63 seconds, which would overflow the timers of container runtimes.
GRACE_S_MAX = 10 * 365 * 86_400.0


def grace_s_of(pod: Pod) -> float:
    """Return the grace period of a pod in seconds."""
    if pod.metadata.HasField("deletionGracePeriodSeconds"):
        return min(float(pod.metadata.deletionGracePeriodSeconds), GRACE_S_MAX)
    if pod.spec.HasField("terminationGracePeriodSeconds"):
        return min(float(pod.spec.terminationGracePeriodSeconds), GRACE_S_MAX)
    return 30.0


def reconcile(desired: DesiredPods, observed: Mapping[str, LocalPod]) -> list[Action]:
    """Return the actions that make the pods on this node match the assignments. Their order is stable."""
    actions: list[Action] = []
    all_pods = {**desired.pods, **desired.static}
    for uid, here in sorted(observed.items()):
        wanted = all_pods.get(uid)
        if wanted is None:
            if desired.static_complete if is_static(here.pod) else desired.complete:
                actions.extend(_unwanted(uid, here))
            continue
        if wanted != here.pod:
            actions.append(Update(wanted))
        if wanted.metadata.HasField("deletionTimestamp") or pod_is_finished(wanted):
            grace_s = grace_s_of(wanted)
            if not here.stopping or (grace_s < here.grace_s and not here.stopped):
                actions.append(Stop(uid, grace_s, removed=False))
    names = {(one.pod.metadata.namespace, one.pod.metadata.name) for one in observed.values()}
    running = {(one.pod.metadata.namespace, one.pod.metadata.name) for one in observed.values() if not one.stopped}
    for uid, pod in sorted(all_pods.items()):
        if uid in observed:
            continue
        if is_static(pod) and (pod.metadata.namespace, pod.metadata.name) in names:
            continue  # its file has changed, and the previous pod must end first
        has_claim = any(volume.volumeSource.HasField("persistentVolumeClaim") for volume in pod.spec.volumes)
        if has_claim and (pod.metadata.namespace, pod.metadata.name) in running:
            continue  # after a restore or a forced deletion, both pods would write to the volume
        if not pod_is_finished(pod) or pod.metadata.HasField("deletionTimestamp"):
            actions.append(Start(pod))
    return actions


def _unwanted(uid: str, here: LocalPod) -> list[Action]:
    if here.stopped:
        return [Forget(uid)]
    grace_s = grace_s_of(here.pod) if is_static(here.pod) else REMOVED_GRACE_S
    if not here.stopping or here.grace_s > grace_s:
        return [Stop(uid, grace_s, removed=True)]
    return []
