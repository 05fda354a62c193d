"""The pods of one node, as a session sends them to the agent: first the full list, then the changes.

The full list comes from a linearizable read. The changes come from the replica's pod cache, which may be behind. So
changes that the list already contains are not sent again, and an older event never removes a pod of the list. This
works because the uid of a pod is never reused, and its resource version only grows.

A status that the agent has reported is not sent back. A status from any other writer is sent: it may open a readiness
gate, end the pod, or overwrite a value that the agent must restore.

Unsent changes are kept as the newest state of each pod. So a slow agent needs only a limited amount of memory.

The uids and versions of the pods have a digest. An agent that moves names its digest, and gets no list if that is the
digest of the list. A restore from a snapshot brings back older versions, so it changes the digest.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

from controlplane.kube.objects import pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import node_pb2

__all__ = ["ASSIGNMENTS_PODS_MAX", "AssignmentLog"]

#: Maximum number of pods in one message. The others follow in further messages.
ASSIGNMENTS_PODS_MAX: Final = 200


class AssignmentLog:
    """Tracks which pods and changes an agent has received, and which ones are still to be sent."""

    def __init__(self) -> None:
        self._told: dict[str, int] = {}  # uid → resource version that was sent or is waiting
        self._reported: dict[str, tuple[int, str]] = {}  # uid → version that the last report replaces, and its phase
        self._upserts: dict[str, Pod] = {}
        self._removed: dict[str, None] = {}
        self._listed: int | None = None  # revision of the full list; None before there is one
        self._revision = 0
        self._has_new_digest = False

    def start(self, pods: Iterable[Pod], revision: int, held_digest: bytes = b"") -> node_pb2.Assignments:
        """Return the message with the full list, which was read at ``revision``, or an empty message if the agent holds
        that list. Earlier changes are merged into the list."""
        pods = list(pods)
        self._told = {pod.metadata.uid: _version(pod) for pod in pods}
        self._has_new_digest = True
        is_held = held_digest == self._digest()
        early_upserts, self._upserts = self._upserts, {}
        early_removed, self._removed = self._removed, {}
        self._listed = self._revision = revision
        for pod in early_upserts.values():
            self.changed(None, pod)
        for uid in early_removed:
            self._gone(uid)
        return node_pb2.Assignments(revision=revision, full=not is_held, upserts=() if is_held else pods)

    def reporting(self, pod: Pod, phase: str | None) -> None:
        """Note that a report of the agent, with this phase, is about to replace the status of the stored ``pod``.

        The cache may show the write before the write returns, so the new version cannot identify it. The phase
        None withdraws the note, because the report has changed nothing.
        """
        if phase is None:
            self._reported.pop(pod.metadata.uid, None)
        elif pod.metadata.uid in self._told:
            self._reported[pod.metadata.uid] = _version(pod), phase

    def changed(self, old: Pod | None, new: Pod | None) -> bool:
        """Note a change of one of the node's pods in the cache. Returns True if there is something to send."""
        if new is None:
            return old is not None and self._gone(old.metadata.uid)
        uid, version = new.metadata.uid, _version(new)
        if self._listed is None:
            self._upserts[uid] = new
            return False
        told = self._told.get(uid)
        # The pod is not in the list, although this event is older. So the pod was already gone, and the cache is
        # behind.
        if version <= (self._listed if told is None else told):
            return False
        to_tell = told is None or old is None or _concerns_agent(old, new) or self._has_status_news(old, new)
        self._told[uid] = version
        self._has_new_digest = True
        if to_tell or uid in self._upserts:
            self._upserts[uid] = new
        return to_tell

    def take(self) -> node_pb2.Assignments | None:
        """The next message of unsent changes, with a limited number of pods. None if there are none."""
        if self._listed is None or not (self._upserts or self._removed):
            return None
        uids = list(self._upserts)[:ASSIGNMENTS_PODS_MAX]
        pods = [self._upserts.pop(uid) for uid in uids]
        removed = list(self._removed)
        self._removed.clear()
        self._revision = max([self._revision, *(_version(pod) for pod in pods)])
        return node_pb2.Assignments(revision=self._revision, upserts=pods, removed_uids=removed)

    def take_digest(self) -> bytes:
        """Return the digest of all that was taken, unless it was returned before or changes are still unsent."""
        if not self._has_new_digest or self._upserts or self._removed:
            return b""
        self._has_new_digest = False
        return self._digest()

    def _digest(self) -> bytes:
        return hashlib.blake2b(repr(sorted(self._told.items())).encode(), digest_size=16).digest()

    def _has_status_news(self, old: Pod, new: Pod) -> bool:
        replaced, phase = self._reported.get(new.metadata.uid, (0, ""))
        if _version(old) > replaced:
            return old.status != new.status
        # This is the agent's report, or a write that the report overwrites except for gates and a final phase.
        # The agent deletes a pod's volumes only when it knows that the final phase is stored.
        if pod_is_finished(new) and (new.status.phase != phase or not pod_is_finished(old)):
            return True
        return bool(new.spec.readinessGates) and _open_gates(old) != _open_gates(new)

    def _gone(self, uid: str) -> bool:
        self._reported.pop(uid, None)
        self._upserts.pop(uid, None)
        if self._listed is None:
            self._removed[uid] = None
            return False
        if self._told.pop(uid, None) is None:
            return False
        self._has_new_digest = True
        self._removed[uid] = None
        return True


def _version(pod: Pod) -> int:
    return int(pod.metadata.resourceVersion or 0)


def _open_gates(pod: Pod) -> set[str]:
    passed = {one.type for one in pod.status.conditions if one.status == "True"}
    return passed & {gate.conditionType for gate in pod.spec.readinessGates}


def _concerns_agent(old: Pod, new: Pod) -> bool:
    """Whether the spec has changed, or a part of the metadata that agents use."""
    a, b = old.metadata, new.metadata
    return (
        a.deletionTimestamp != b.deletionTimestamp
        or a.deletionGracePeriodSeconds != b.deletionGracePeriodSeconds
        or old.spec != new.spec
        or a.labels != b.labels
        or a.annotations != b.annotations
        or a.ownerReferences != b.ownerReferences
    )
