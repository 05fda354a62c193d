"""Finds out how the clusters in one store of backups are related.

A restore gives a cluster a new id, but keeps its objects. So the UID of the namespace ``kube-system``, which cannot be
deleted, identifies a *lineage*: a cluster, and all clusters that were restored from it.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.base.timing.default_timeouts import LEASE_RENEWAL_S
from controlplane.base.timing.witnessed_time import is_future
from controlplane.kube.backups import NAMESPACE, moment_text
from controlplane.recovery.names import ArchivedLog, ClusterName
from controlplane.recovery.object_store import BackupStorage
from controlplane.recovery.repository import BackupKeys, Repository, clusters
from controlplane.recovery.snapshot_file import contents

__all__ = ["BackupPeriod", "backup_periods", "lineage_of", "other_writer", "unambiguous_cluster"]

#: A cluster counts as stopped after this time without a backup. An idle cluster only renews the Leases of its nodes or
#: repeats its report, and needs a moment to archive that.
_SILENCE_S: Final = round(LEASE_RENEWAL_S) + 5
#: Writes the newest state of a repository to a file in a folder, and returns that file.
_Replay = Callable[[Repository, Path], Path]


@dataclass(frozen=True, slots=True)
class BackupPeriod:
    """The times of a cluster's oldest snapshot and of its newest backup. ``last_index`` is the end of its log,
    which also advances after its clock has gone back."""

    cluster: ClusterName
    first_ms: int
    last_ms: int
    last_index: int = 0

    def __str__(self) -> str:
        return f"{self.cluster.shown}  {moment_text(self.first_ms)} to {moment_text(self.last_ms)}"


def backup_periods(objects: BackupStorage) -> list[BackupPeriod]:
    """Return the period of each cluster that has a snapshot. The last writer comes first. Blocks."""
    periods = []
    for cluster in clusters(objects):
        repository = Repository(objects, cluster)
        if saved := [name.created_at_ms for name in repository.snapshots()]:
            log = ArchivedLog(repository.segments())
            archived = [name.closed_at_ms for name in log.segments]
            periods.append(BackupPeriod(cluster, min(saved), max(saved + archived), log.last))
    return sorted(periods, key=lambda one: -one.last_ms)


def lineage_of(repository: Repository, replay: _Replay | None = None) -> str | None:
    """Return the lineage in the newest readable snapshot, or None if there is no such snapshot. The lineage of a store
    without API objects is empty. Blocks. Raises ConfigError if the key is the wrong one."""
    with tempfile.TemporaryDirectory(prefix="qd-snapshot-") as scratch:
        path = Path(scratch, "lineage.qdsnap")
        for name in repository.snapshots():
            try:
                repository.fetch(name, path)
                # A cluster's first snapshot can be older than its namespaces.
                return _lineage_in(path) or (_lineage_in(replay(repository, Path(scratch))) if replay else "")
            except CorruptStateError:
                continue  # an older snapshot has the same namespace
    return None


def _lineage_in(snapshot: Path) -> str:
    from controlplane.recovery.resources import ObjectId, contents_of  # a slow import

    found = contents_of(kv for kv in contents(snapshot) if kv.key.endswith(NAMESPACE.encode()))
    namespace = found.objects.get(ObjectId("Namespace", "", NAMESPACE))
    return "" if namespace is None else str(namespace.metadata.uid)


def unambiguous_cluster(
    objects: BackupStorage, keys: BackupKeys, periods: Sequence[BackupPeriod], time_ms: int | None, replay: _Replay
) -> ClusterName:
    """Return the cluster that wrote last, or last before a time. ``periods`` are those of :func:`backup_periods`.

    Raises:
        ConfigError: the user must choose, because another cluster is unrelated to it or wrote at the same time.
    """
    begun = [one for one in periods if time_ms is None or one.first_ms <= time_ms] or periods[-1:]
    chosen, *earlier = begun
    if len({lineage_of(Repository(objects, one.cluster, keys), replay) for one in periods}) > 1:
        why = "are not known to be restored from each other"
    elif any(one.last_ms > chosen.first_ms for one in earlier):
        why = "ran at the same time"
    elif earlier and is_future(chosen.last_ms, SystemClock().wall_ms()):
        why = "cannot be ordered, because a time lies in the future"
    else:
        return chosen.cluster
    choices = "".join(f"\n  --cluster {one}" for one in periods)
    raise ConfigError(f"{objects.url} has backups of several clusters that {why}. Choose one:{choices}")


async def other_writer(objects: BackupStorage, own_id: int | None, clock: Clock) -> ClusterName | None:
    """Return another cluster that still writes backups. If one wrote a moment ago, wait for its next backup."""

    async def look() -> dict[ClusterName, BackupPeriod]:
        periods = await asyncio.to_thread(backup_periods, objects)
        return {one.cluster: one for one in periods if one.cluster.cluster_id != own_id}

    before = await look()
    silent_s = max(0, clock.wall_ms() - max((one.last_ms for one in before.values()), default=0)) // 1000
    for _ in range(_SILENCE_S - silent_s):
        await clock.sleep(1)
        for cluster, period in (await look()).items():
            earlier = before.get(cluster)
            if earlier is None or period.last_ms > earlier.last_ms or period.last_index > earlier.last_index:
                return cluster
    return None
