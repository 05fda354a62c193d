"""Decide which backups have expired, and which pods must not be paused together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

from controlplane.base.timing.witnessed_time import Gaps, WitnessedTime
from controlplane.kube.backups import UNDO_MS, BackupPlan, VolumeBackup
from controlplane.kube.retention import kept_by_period
from controlplane.kube.volume_groups import groups
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["expired", "groups", "workloads_of"]

#: The backups of a volume that was deleted are kept this long after its deletion.
_DELETED_KEPT_MS: Final = 30 * 86_400_000
_INSTANCE: Final = "app.kubernetes.io/instance"


def expired(
    backups: Iterable[VolumeBackup],
    plan: BackupPlan,
    existing: Collection[str],
    needed: Collection[str],
    now_ms: int,
    gaps: Gaps = (),
) -> list[VolumeBackup]:
    """Return the backups to delete. Each volume counts for itself. So if a claim was created again, the backups of the
    new, empty volume do not displace those of the old one.

    Whatever the plan says, a volume keeps its newest backup, the newest one that a trial has read, and the files that
    restores have replaced in the last seven days. The volumes of a snapshot expire together. A damaged backup expires
    as usual, because most of its files may be intact, but it displaces no other backup.

    Args:
        existing: the names of the volumes that exist.
        needed: the names of backups that must stay.
        gaps: the periods that the clock may have jumped over. They make no backup older.
    """
    time = WitnessedTime(now_ms, gaps)
    by_volume = defaultdict(list)
    for backup in sorted(backups, key=lambda one: one.rank, reverse=True):
        by_volume[backup.volume].append(backup)
    kept = set(needed)
    intact = {volume: [one for one in own if not one.damaged] for volume, own in by_volume.items()}
    for volume, newest_first in (*by_volume.items(), *(pair for pair in intact.items() if pair[1])):
        kept |= {one.name for one in newest_first if one.time_ms < plan.spared_ms}
        kept |= {one.name for one in newest_first if one.replaced_ms and time.age_ms(one.replaced_ms) < UNDO_MS}
        deleted_ms = max(by_volume[volume][0].time_ms, by_volume[volume][0].orphaned_ms)
        if volume in existing or time.age_ms(deleted_ms) < _DELETED_KEPT_MS:
            regular = [one for one in newest_first if not one.replaced_ms]
            tried = [one for one in newest_first if one.tried_ms]
            kept |= {one.name for one in (newest_first[0], *tried[:1], *regular[: max(1, plan.keep_last)])}
            times_ms = [one.time_ms for one in regular]
            positions = kept_by_period(times_ms, plan.keep_hourly, plan.keep_daily, time.settled_ms)
            kept |= {regular[at].name for at in positions}
    known = [one for newest_first in by_volume.values() for one in newest_first]
    snapshots = {one.snapshot for one in known if one.name in kept}
    return [one for one in known if one.snapshot not in snapshots]


def workloads_of(pod: Pod) -> set[str]:
    """Name the workloads of a pod: its controller, and its instance of an application. The ReplicaSets of a Deployment
    count as one. Operators that give each member of a database its own controller set the label of the instance."""
    meta = pod.metadata
    suffix = f"-{meta.labels.get('pod-template-hash', '')}"
    names = [f"{one.kind}/{one.name.removesuffix(suffix)}" for one in meta.ownerReferences if one.controller]
    return {f"{meta.namespace}/{name}" for name in (*names, meta.labels.get(_INSTANCE)) if name}
