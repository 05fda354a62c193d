"""Decides when the volumes of a failed node move by themselves.

A fail-over loses the writes since the last backup. So it needs evidence that the node has failed, and was not stopped:

- The volumes are *armed*. The controller stores this mark when the agent has confirmed that it will pause their pods
  without a session. It removes the mark when the node is cordoned or its agent stops.
- The node has been silent for ``FAILOVER_S``. An agent that is connected, or answers requests, is not silent. Only
  monotonic clocks measure this time, and each manager continues the count of its predecessor.
- The control plane ran when the node fell silent. Otherwise it could not have recorded a planned stop.
- One snapshot has all volumes of the group, and was not overdue when the node fell silent.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.base.timing.default_timeouts import CROWDED_MOVE_S, NODE_HEARTBEAT_S, heartbeat_interval_s
from controlplane.base.timing.witnessed_time import is_future
from controlplane.controllers.backups.inventory import version_of
from controlplane.controllers.backups.term import BackupTerm, VolumeGroup
from controlplane.kube.backups import (
    FAILOVER_S,
    GROUP,
    RESTORE,
    OrderCause,
    RestoreOrder,
    claim_of,
    handle_of,
    is_overdue,
    moment_text,
    node_of,
    order_of,
    wants_failover,
)
from controlplane.kube.objects import SHUTTING_DOWN, STOPPED_ANNOTATION
from controlplane.kube.volume_groups import home_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume

__all__ = ["ARMED", "VolumeFailovers", "silent_since_ms"]

#: An annotation of a PersistentVolume. Its value is the version of the Node, by which a rewound mark is recognized.
ARMED: Final = f"{GROUP}/failover-armed"
#: A control plane that has just started finds a node silent within this time. A large one waits longer for agents.
_NOTICE_S: Final = 20.0
#: A new manager gives the agent of a silent node this time to answer.
_ASK_S: Final = 5.0


def silent_since_ms(node: Node) -> int | None:
    """When the node was found silent. None if its agent has a session, even if it cannot run pods."""
    ready = (one for one in node.status.conditions if one.type == "Ready" and one.status == "Unknown")
    return next((1000 * one.lastTransitionTime.seconds for one in ready), None)


def _silence_of(node: Node) -> str:
    """Name one period of silence of a node."""
    return f"{node.metadata.name} {silent_since_ms(node)}"


def _is_in_maintenance(node: Node) -> bool:
    is_stopping = any(one.type == "Ready" and SHUTTING_DOWN in one.message for one in node.status.conditions)
    return is_stopping or node.spec.unschedulable or STOPPED_ANNOTATION in node.metadata.annotations


def _is_armed(volume: PersistentVolume, node: Node) -> bool:
    version = volume.metadata.annotations.get(ARMED, "")
    return version.isdecimal() and version_of(node) - int(version) < RESTORE_REVISIONS


class VolumeFailovers:
    """The fail-overs of one term.

    Attributes:
        fenced: the handles of the volumes that can fail over, by node.
        confirmed: the same, as each agent has received them. The next round of decisions consumes the entries.

    Args:
        silences: the last result of :meth:`silences` in an earlier term.
    """

    def __init__(self, term: BackupTerm, silences: Mapping[str, str] | None = None) -> None:
        self._term = term
        #: The last state of each of those nodes. A cloud's controller deletes the Node of a machine that is gone.
        self._nodes: dict[str, Node] = {}
        #: When each silence began at the latest, by its name.
        self._silences_s: dict[str, float] = {}
        self._inherited = silences or {}
        #: The nodes that have answered in this term while they were ready.
        self._seen_alive: set[str] = set()
        self.fenced: dict[str, list[str]] = {}
        self.confirmed: dict[str, Sequence[str]] = {}

    async def advance(self, groups: Sequence[VolumeGroup], *, is_active: bool) -> None:
        """Arm and disarm volumes, and order fail-overs if the cluster makes backups. Raises FencedError."""
        term, inventory = self._term, self._term.inventory
        confirmed, self.confirmed = self.confirmed, {}
        self._seen_alive.update(filter(inventory.is_ready, confirmed))
        asking = [any(claim and wants_failover(claim) for claim in map(inventory.claim, group)) for group in groups]
        self._follow([one for group, asks in zip(groups, asking, strict=True) if asks for one in group])
        for group, asks in zip(groups, asking, strict=True):
            if any(map(order_of, group)):
                continue
            name = node_of(group[0])
            if asks and name and inventory.nodes.get(name) is None:
                term.report.warnings[claim_of(group[0])] = f"may not fail over, because the Node {name} was deleted"
            with term.isolating(group, "its fail-over cannot be prepared"):
                node = self._nodes.get(name) if asks else None
                marked = [await self._mark(one, node, confirmed.get(node_of(one), ())) for one in group]
                if node is not None and is_active:
                    await self._decide(marked, node)

    def _follow(self, volumes: VolumeGroup) -> None:
        nodes, now_s = self._term.inventory.nodes, self._term.env.clock.monotonic()
        self.fenced = {}
        for name, handle in map(home_of, volumes):
            self.fenced.setdefault(name, []).append(handle)
        self._nodes = {name: node for name in self.fenced if (node := nodes.get(name) or self._nodes.get(name))}
        silences = (_silence_of(node) for node in self._nodes.values() if silent_since_ms(node) is not None)
        self._silences_s = {key: self._silences_s.get(key, now_s - self._inherited_s(key)) for key in silences}

    def _inherited_s(self, silence: str) -> float:
        text = self._inherited.get(silence, "")
        return min(float(text), FAILOVER_S - _ASK_S) if text.isdecimal() else 0.0

    def _silent_s(self, node: Node) -> float:
        answered_s = self._term.agents.answered_s.get(node.metadata.name, -math.inf)
        return self._term.env.clock.monotonic() - max(self._silences_s[_silence_of(node)], answered_s)

    def silences(self) -> dict[str, str]:
        """Return the seconds that each silence has lasted, up to the time of a fail-over."""
        silent = (node for node in self._nodes.values() if silent_since_ms(node) is not None)
        return {_silence_of(node): str(int(min(self._silent_s(node), FAILOVER_S))) for node in silent}

    async def _mark(self, volume: PersistentVolume, node: Node | None, confirmed: Sequence[str]) -> PersistentVolume:
        inventory = self._term.inventory
        if node is None or _is_in_maintenance(node):
            return await inventory.patch(volume, {ARMED: None}) if ARMED in volume.metadata.annotations else volume
        if handle_of(volume) in confirmed and not _is_armed(volume, node) and inventory.is_ready(node.metadata.name):
            return await inventory.patch(volume, {ARMED: node.metadata.resourceVersion})
        return volume

    async def _decide(self, group: VolumeGroup, node: Node) -> None:
        term, name, failed_ms = self._term, node.metadata.name, silent_since_ms(node)
        if excluded := [claim_of(one) for one in group if term.inventory.has_opted_out(one)]:
            term.report.warnings[claim_of(group[0])] = (
                f"cannot fail over, because {excluded[0]} has opted out of backups, and the volumes of a pod move "
                "together; remove the annotation exclude or failover"
            )
            return
        if failed_ms is None or self._silent_s(node) < FAILOVER_S:
            return
        if why := self._obstacle(group, node, failed_ms):
            term.report.warnings[claim_of(group[0])] = f"does not fail over, and waits for {name}, because {why}"
            return
        backups = {one.metadata.name: backup for one in group if (backup := term.catalog.current(one))}
        first = backups[group[0].metadata.name]
        order = RestoreOrder(
            term.env.rand.token(4).hex(), first.name, lost=True, cause=OrderCause.FAILOVER, failed_ms=failed_ms,
            group={volume: backup.name for volume, backup in backups.items()},
        )  # fmt: skip
        await term.inventory.patch(group[0], {RESTORE: order.encode()})
        for volume in group:
            why = f"node {name} has failed; the volume moves as of {moment_text(first.time_ms)}"
            term.inventory.event(volume, "Warning", "VolumeFailover", why)

    def _obstacle(self, group: VolumeGroup, node: Node, failed_ms: int) -> str:
        """Why the volumes of a silent node must stay there, or an empty string."""
        term = self._term
        backups = list(filter(None, map(term.catalog.current, group)))
        if _is_in_maintenance(node):
            return "that node was cordoned or stopped on purpose"
        # A rewound Node that was silent in the snapshot keeps its old version. The Nodes of running agents do not.
        newest = max([node, *term.inventory.nodes.list()], key=version_of)
        if not all(_is_armed(one, newest) for one in group):
            return "that node may have been stopped on purpose, or may not have paused the pod"
        if not self._is_witnessed(node, failed_ms):
            return "the control plane was down when that node fell silent, so it may have been stopped on purpose"
        if term.catalog.histories is None:
            return "the backup location cannot be read"
        if len(backups) < len(group) or len({one.snapshot for one in backups}) > 1:
            return "no backup has all volumes of its pod"
        # A node without a session can still finish a backup.
        if not backups[0].point_ms(failed_ms + round(1000 * FAILOVER_S)):
            return "the age of its last backup is unknown, since a clock was wrong"
        if is_overdue(backups[0].time_ms, term.settings.every_s, failed_ms):
            return f"its last backup, of {moment_text(backups[0].time_ms)}, was overdue"
        return "" if term.inventory.agents() else "no other node is ready"

    def _is_witnessed(self, node: Node, failed_ms: int) -> bool:
        agents, clock = self._term.agents, self._term.env.clock
        if node.metadata.name in self._seen_alive:
            return True
        # If the clock has gone back, the failure looks too recent, and an outage may lie between.
        counted_s = clock.monotonic() - self._silences_s[_silence_of(node)]
        if is_future(failed_ms + round(1000 * counted_s), clock.wall_ms()):
            return False
        is_large = heartbeat_interval_s(len(self._term.inventory.nodes.list())) > NODE_HEARTBEAT_S
        moving_s = CROWDED_MOVE_S if is_large else 0.0
        # A slow control plane finds a node silent later than that. The condition says when it began to wait.
        heard_s = next(one.lastHeartbeatTime.seconds for one in node.status.conditions if one.type == "Ready")
        ran_s = min(failed_ms / 1000 - _NOTICE_S - moving_s, (heard_s or failed_ms / 1000) - _NOTICE_S / 2)
        before_s = clock.monotonic() - (clock.wall_ms() / 1000 - ran_s)
        return any(since_s <= before_s for since_s in agents.connected_since_s.values())

    def witnesses(self) -> list[str]:
        """The nodes to ask whether the control plane ran, because a node has been silent for this whole term."""
        if self._seen_alive.issuperset(self._nodes):
            return []
        return sorted(node.metadata.name for node in self._term.inventory.agents())[:3]
