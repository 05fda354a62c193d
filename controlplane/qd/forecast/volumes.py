"""Find the volumes that are tied to lost nodes, and decide whether they fail over. All functions are pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from controlplane.controllers.backups.failover import ARMED
from controlplane.kube.backups import (
    VolumeBackup,
    claim_of,
    current_backup,
    is_ephemeral,
    is_local,
    is_overdue,
    node_of,
    span_text,
    wants_failover,
)
from controlplane.kube.objects import node_serves
from controlplane.kube.volume_groups import claim_keys, volume_groups
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, Pod
from controlplane.qd.forecast.index import ClusterIndex
from controlplane.scheduler.nodesets import rows_of
from controlplane.scheduler.plugins.node_affinity import matching

__all__ = ["TiedVolume", "TiedVolumes"]


@dataclass(frozen=True, slots=True)
class TiedVolume:
    """A bound volume that only some nodes can use.

    Attributes:
        backup: the age of its backup, in words.
        no_failover: why it does not fail over, or an empty string if it does.
    """

    volume: PersistentVolume
    nodes: frozenset[str]
    backup: str
    no_failover: str

    @property
    def claim(self) -> str:
        return claim_of(self.volume)

    def moved(self) -> PersistentVolume:
        """The volume while it waits for the scheduler to choose its next node."""
        free = PersistentVolume(metadata=self.volume.metadata, spec=self.volume.spec, status=self.volume.status)
        free.spec.ClearField("nodeAffinity")
        return free


class TiedVolumes:
    """All volumes with a node affinity, except those that end with their pod."""

    def __init__(self, index: ClusterIndex) -> None:
        self._index = index
        claims, snapshot = index.storage.claims, index.simulation.snapshot()
        volumes = [
            one
            for one in index.storage.volumes.values()
            if one.spec.nodeAffinity.HasField("required") and one.status.phase == "Bound"
            if claim_of(one) not in claims or not is_ephemeral(claims[claim_of(one)])
        ]
        backups: defaultdict[str, list[VolumeBackup]] = defaultdict(list)
        for backup in index.objects.backups or ():
            backups[backup.claim].append(backup)
        self._backups = {one.metadata.name: current_backup(one, backups[claim_of(one)]) for one in volumes}
        users: defaultdict[str, list[Pod]] = defaultdict(list)
        for pod in index.pods.values():
            for key in claim_keys(pod):
                users[key].append(pod)
        obstacles: dict[str, str] = {}
        local = [one for one in volumes if is_local(one)]
        for group in volume_groups(local, lambda one: users[claim_of(one)], self._backup):
            obstacles |= dict.fromkeys((one.metadata.name for one in group), self._no_failover(group))
        self._on_node: defaultdict[str, list[TiedVolume]] = defaultdict(list)
        default = "no other node is in its topology" if index.stock else "fail-over is off"
        for one in volumes:
            rows = rows_of(matching(snapshot, list(one.spec.nodeAffinity.required.nodeSelectorTerms)))
            nodes = frozenset(snapshot.names[row] for row in rows)
            tied = TiedVolume(one, nodes, self._age(one), obstacles.get(one.metadata.name, default))
            for name in nodes:
                self._on_node[name].append(tied)

    def stranded(self, lost: Collection[str]) -> Iterator[TiedVolume]:
        """Yield the volumes that no serving node could use without the ``lost`` nodes."""
        tied = {one.claim: one for name in lost for one in self._on_node[name]}
        for _, one in sorted(tied.items()):
            if not any(name not in lost and node_serves(self._index.nodes[name]) for name in one.nodes):
                yield one

    def _backup(self, volume: PersistentVolume) -> VolumeBackup | None:
        return self._backups[volume.metadata.name]

    def _age(self, volume: PersistentVolume) -> str:
        if self._index.objects.backups is None:
            return "its backups are unknown"
        if (backup := self._backup(volume)) is None:
            return "no backup"
        point_ms = backup.point_ms(self._index.now_ms)
        return (
            f"newest backup {span_text(self._index.now_ms - point_ms)} old" if point_ms else "a backup of unknown age"
        )

    def _no_failover(self, group: list[PersistentVolume]) -> str:
        """The conditions of ``controllers.backups.failover`` that can be known before the failure."""
        index, plan = self._index, self._index.objects.backup_plan
        claims = (index.storage.claims.get(claim_of(one)) for one in group)
        if not any(claim is not None and wants_failover(claim) for claim in claims):
            return "fail-over is off"
        backups, node = list(filter(None, map(self._backup, group))), index.nodes.get(node_of(group[0]))
        if index.objects.backups is None:
            why = "may lack a backup"
        elif not plan.enabled:
            why = "backups are off"
        elif len(backups) < len(group) or len({one.snapshot for one in backups}) > 1:
            why = "no backup has all volumes of its pod"
        elif is_overdue(backups[0].point_ms(index.now_ms), plan.every_s, index.now_ms):
            why = "the backup is overdue"
        elif node is None or node.spec.unschedulable:
            why = "the node is cordoned"
        elif not all(ARMED in one.metadata.annotations for one in group):
            why = "the agent has not confirmed it"
        else:
            return ""
        return f"fail-over is on, but {why}"
