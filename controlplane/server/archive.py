"""Connects the backups of ``--archive`` to either store. Their modules are imported only if they are needed."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.config import ReplicaConfig
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.raft.types import RaftLogReader
from controlplane.recovery.config import BackupConfig
from controlplane.recovery.recording import Recording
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


def describe_archive(backup: BackupConfig | None, status: StatusResponse) -> None:
    if backup is None or not backup.interval_ms:
        return
    # A replica's own archive does not depend on the leader. `qd upgrade` of release 0.4 would refuse to continue if a
    # replica reported one while the leader has none.
    status.archives = backup.is_shared
    if status.leader == status.name:
        from controlplane.recovery.metrics import ARCHIVE_LAG_S

        lag_s = next(iter(ARCHIVE_LAG_S.collect())).samples[0].value
        if not math.isnan(lag_s):  # the archiver has not started yet
            status.archive_lag_seconds = lag_s
