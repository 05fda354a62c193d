"""Connects the backups of ``--archive`` to either store. Their modules are imported only if they are needed."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.diagnosis.data_at_risk import BEHIND_S, DATA_DIRECTORIES, NOTHING
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.raft.types import RaftLogReader
from controlplane.recovery.config import BackupConfig
from controlplane.recovery.recording import Recording
from controlplane.replica.config import ReplicaConfig
from controlplane.store.kv import KVStore

if TYPE_CHECKING:
    from controlplane.recovery.backups import Backups


def open_archive(
    config: ReplicaConfig,
    log: RaftLogReader,
    recording: Recording,
    kv: KVStore,
    cluster_id: int,
    clock: Clock,
    rand: Rand,
) -> Backups | None:
    """Raises ConfigError if the location or the keys are invalid."""
    if config.backup is None or not (config.backup.interval_ms or config.backup.snapshot_every_s):
        return None
    from controlplane.recovery.backups import Backups

    return Backups(
        config.backup, log, recording.note, kv, cluster_id=cluster_id, name=config.name, data_dir=config.data_dir,
        clock=clock, rand=rand,
    )  # fmt: skip


def describe_archive(config: BackupConfig | None, backups: Backups | None, status: StatusResponse) -> None:
    """Add the state of the archive to a replica's status. The backups of ``qd backup enable`` may replace its risk."""
    status.data_at_risk.survives = NOTHING
    status.data_at_risk.objects_seconds = math.inf
    if config is None or not config.interval_ms:
        return
    status.data_at_risk.survives = DATA_DIRECTORIES
    # A replica's own archive does not depend on the leader, so only a shared one is reported.
    status.archives = config.is_shared
    if status.leader != status.name or backups is None or (archiver := backups.archiver) is None:
        return
    status.data_at_risk.objects_seconds = archiver.lag_s()
    if archiver.failure and archiver.lag_s() > BEHIND_S:
        what = f"{status.name} cannot write to its --archive: {archiver.failure}"
        remedy = "Repair that folder or bucket; the replica tries again within half a minute"
        finding = ClusterFinding("archive_failed", what, remedy, kind="Replica", name=status.name)
        status.findings.append(finding.to_message())
