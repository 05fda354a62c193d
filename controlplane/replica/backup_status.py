"""Follows the settings of ``qd backup enable`` in a replica.

Every replica turns the state of the backups into metrics and findings. The leader also archives the objects, and the
followers are ready to continue that.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import math
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from prometheus_client import Gauge

from controlplane.base.clock import Clock, until_tick_s
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.base.timing.witnessed_time import known_ms
from controlplane.client.backup_objects import read_settings, write_settings, write_status
from controlplane.client.interface import ApiClient, ApiError, NotFoundError
from controlplane.diagnosis.backups import finding_of
from controlplane.diagnosis.data_at_risk import risk_of
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.kube.backup_health import problems_of
from controlplane.kube.backups import (
    NAME,
    NAMESPACE,
    BackupPlan,
    BackupReport,
    BackupSettings,
    BackupStatus,
)
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.pb.quarterdeck.v1.operator_pb2 import DataAtRisk
from controlplane.replica.backend import Backend
from controlplane.replica.config import ReplicaConfig

__all__ = ["BackupFollower"]

log = logging.getLogger("quarterdeck.backup")

#: The time between two reads of the ConfigMap: on a leader with backups, and otherwise.
_LEADER_S: Final = 0.2
_OTHER_S: Final = 2.0
#: For a second after each change, the leader reads more often, because ``qd backup`` may send its next request.
_LIVELY_S: Final = 0.025
_LIVELY_READS: Final = 40

_POINT = Gauge("quarterdeck_backup_recovery_point_timestamp_seconds", "Time of the last write in a backup.", ["part"])
_TRIAL_END = Gauge("quarterdeck_backup_trial_timestamp_seconds", "End of the last restore trial.", ["part"])
_TRIAL_TOOK = Gauge("quarterdeck_backup_trial_duration_seconds", "Duration of the last restore trial.", ["part"])
_TRIAL_PASSED = Gauge("quarterdeck_backup_trial_success", "Whether the last restore trial passed.", ["part"])
_PAUSE = Gauge("quarterdeck_backup_pause_seconds", "Longest pause of a pod for its last backup.", ["part"])


class BackupFollower:
    """Call :meth:`run` while the replica runs. ``leads`` returns whether the replica is the leader."""

    def __init__(
        self,
        config: ReplicaConfig,
        backend: Backend,
        client: ApiClient,
        leads: Callable[[], bool],
        *,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._config = config
        self._backend = backend
        self._client = client
        self._leads = leads
        self._clock = clock
        self._rand = rand
        self._status = BackupStatus.of({})
        #: Returns the lag of the last archive that was started. It is infinite while that archive does not run.
        self._lag_s: Callable[[], float] = lambda: math.inf
        #: Takes the place of the data directory for a replica that has none.
        self._temporary: tempfile.TemporaryDirectory[str] | None = None

    def findings(self) -> Iterator[ClusterFinding]:
        return map(finding_of, problems_of(self._status, self._clock.wall_ms()))

    def data_at_risk(self) -> DataAtRisk | None:
        """Return what the backup location lacks, or None if backups are off."""
        return risk_of(self._status, self._lag_s(), self._clock.wall_ms()) if self._status.plan.enabled else None

    async def run(self) -> None:
        """Follow the settings until cancelled."""
        work: asyncio.Task[None] | None = None
        working_for: BackupPlan | None = None
        unchanged = 0
        try:
            while True:
                leader_s = _LIVELY_S if unchanged < _LIVELY_READS else _LEADER_S
                is_archiving = work is not None and self._leads()
                await self._clock.sleep(leader_s if is_archiving else until_tick_s(self._clock, _OTHER_S))
                before = self._status
                await self._read()
                unchanged = unchanged + 1 if self._status is before else 0
                wanted = self._status.plan if self._status.plan.enabled else None
                if wanted != working_for or (work is not None and work.done()):
                    await _cancel(work)
                    work, working_for = asyncio.create_task(self._work()) if wanted else None, wanted
        finally:
            with keep_cancellation():
                await _cancel(work)

    async def _read(self) -> None:
        try:
            status = BackupStatus.of(
                (await self._client.get(ConfigMap, NAME, namespace=NAMESPACE, serializable=True)).data
            )
        except NotFoundError:
            status = BackupStatus.of({})
        except ApiError as error:
            log.debug("event=backup-status-unknown error=%r", str(error))
            return
        if status != self._status:
            self._status = status
            _measure(status, self._clock.wall_ms())

    async def _work(self) -> None:
        """Run the archive. If that is not possible, return after a while."""
        try:
            await self._archive()
        except Exception as error:  # catches defects too: a backup failure must not stop the replica
            log.error("event=backup-failed error=%r", str(error), exc_info=not isinstance(error, QuarterdeckError))
            if self._leads() and not isinstance(error, ApiError):
                failures = {"objects": f"{self._config.name} cannot archive them: {error}"}
                await self._write(BackupReport(request=self._status.requests.objects, failures=failures))
        await self._clock.sleep(_OTHER_S)

    async def _write(self, report: BackupReport) -> None:
        try:
            if report != self._status.objects:
                await write_status(self._client, "objects", report)
        except ApiError as error:
            log.warning("event=backup-report-not-written error=%r", str(error))

    async def _archive(self) -> None:
        settings, backend, config = await read_settings(self._client), self._backend, self._config
        cluster_id = backend.group.status().cluster_id
        if settings is None:
            return
        if config.own_dir is not None:
            await self._finish_restore(settings, cluster_id, config.own_dir)
        if not settings.is_active_in(f"{cluster_id:016x}"):
            return
        # Most replicas never need this module, and importing it would block the event loop.
        module = await asyncio.to_thread(importlib.import_module, "controlplane.recovery.place_archive")
        if config.own_dir is None and self._temporary is None:
            self._temporary = tempfile.TemporaryDirectory(prefix="quarterdeck-")
        scratch = Path(self._temporary.name if self._temporary else config.data_dir, "backup.tmp", "place")
        replica = module.ArchivedReplica(
            config.name,
            cluster_id,
            backend.log,
            backend.recording,
            backend.kv,
            scratch,
            config.encryption_provider_config,
            is_in_local_cluster=config.local_folder is not None,
        )
        archive = module.PlaceArchive(
            settings, replica, self._client, lambda: self._status, clock=self._clock, rand=self._rand
        )
        self._lag_s = archive.lag_s
        await archive.run()

    async def _finish_restore(self, settings: BackupSettings, cluster_id: int, data_dir: Path) -> None:
        """Continue the backups in the location from which this member was restored, if there is one."""
        succession = await asyncio.to_thread(importlib.import_module, "controlplane.recovery.succession")
        if (named := await asyncio.to_thread(succession.noted_location, data_dir)) is None:
            return
        if settings.enabled and not settings.is_active_in(f"{cluster_id:016x}"):
            try:
                continued = await succession.successor_settings(settings, named, cluster_id, self._clock)
            except ConfigError as error:
                log.error("event=backups_not_continued error=%r", str(error))
            else:
                if await read_settings(self._client) == settings:  # otherwise another member or the owner was faster
                    await write_settings(self._client, continued)
        await asyncio.to_thread(succession.forget_location, data_dir)


async def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.wait({task})


def _measure(status: BackupStatus, now_ms: int) -> None:
    for gauge in (_POINT, _TRIAL_END, _TRIAL_TOOK, _TRIAL_PASSED, _PAUSE):
        gauge.clear()
    for part, report in (("objects", status.objects), ("volumes", status.volumes)):
        if known_ms(report.point_ms, now_ms) and not report.has_unknown_point:
            _POINT.labels(part).set(report.point_ms / 1000)
    if status.volumes.point_ms:
        _PAUSE.labels("volumes").set(status.volumes.pause_ms / 1000)
    for part, trial in status.trials.items():
        if known_ms(trial.ended_ms, now_ms) and not trial.skipped:
            _TRIAL_END.labels(part).set(trial.ended_ms / 1000)
            _TRIAL_TOOK.labels(part).set(trial.took_ms / 1000)
            _TRIAL_PASSED.labels(part).set(trial.passed)
