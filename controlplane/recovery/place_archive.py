"""Archives the objects in the place of ``qd backup enable``, and reports on it.

Only the leader writes. The followers keep their archiver ready, so that a change of leader delays no write for long.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import os
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import QuarterdeckError
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.base.processes.tether import tethered
from controlplane.base.rand import Rand
from controlplane.base.security.pki import write_private
from controlplane.base.timing.default_timeouts import LEASE_RENEWAL_S
from controlplane.base.timing.witnessed_time import known_ms
from controlplane.client.backup_objects import OBJECT_BACKUPS, list_objects, new_object, write_status
from controlplane.client.interface import AlreadyExistsError, ApiClient, ApiError, NotFoundError
from controlplane.client.restic.location import AUTHORITIES
from controlplane.kube.backup_health import OBJECTS_REPORT_S
from controlplane.kube.backups import (
    BackupReport,
    BackupSettings,
    BackupStatus,
    RestoreTrial,
    StorageReport,
    is_trial_due,
    moment_text,
)
from controlplane.raft.types import RaftLogReader
from controlplane.recovery.archiver import Archiver
from controlplane.recovery.backups import FoundingKey, SnapshotSchedule
from controlplane.recovery.config import INTERVAL_MS, SNAPSHOT_EVERY, KeepRules, parse_age_s
from controlplane.recovery.names import ClusterName
from controlplane.recovery.place import BackupPlace, keys_of
from controlplane.recovery.place_storage import StorageWatch
from controlplane.recovery.recording import Recording
from controlplane.recovery.repository import Repository
from controlplane.recovery.saver import Saver, Worker
from controlplane.store.kv import KVStore

__all__ = ["TRIAL_VARIABLE", "ArchivedReplica", "PlaceArchive"]

log = logging.getLogger("quarterdeck.backup")

#: The variable in which the process of a trial gets its task. The task has the secret.
TRIAL_VARIABLE: Final = "QUARTERDECK_TRIAL"
_LOOK_S: Final = 0.05
_TERM_LOOK_S: Final = 0.2
#: A cluster without nodes may write nothing. Its report then shows a restored copy that it still uses the place.
_SILENT_S: Final = LEASE_RENEWAL_S + 1
#: A trial waits this long for the archive to reach the present, and may take this long in all.
_CATCH_UP_S: Final = 10.0
_TRIAL_S: Final = 3_600.0
#: The process of a trial hangs if it exceeds its own limit by a minute.
_HUNG_S: Final = _TRIAL_S + 60


@dataclass(frozen=True, slots=True)
class ArchivedReplica:
    """The parts of a replica that the archive needs. ``scratch`` is a folder on its disk that nothing else uses."""

    name: str
    cluster_id: int
    log: RaftLogReader
    recording: Recording
    kv: KVStore
    scratch: Path
    encryption_config: Path | None = None
    is_in_local_cluster: bool = False


class PlaceArchive:
    """The archive for one set of settings. ``status`` returns the last known content of the ConfigMap."""

    def __init__(
        self,
        settings: BackupSettings,
        replica: ArchivedReplica,
        client: ApiClient,
        status: Callable[[], BackupStatus],
        *,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._settings = settings
        self._replica = replica
        self._client = client
        self._status = status
        self._clock = clock
        self._rand = rand
        self._request = 0
        self._request_failure = ""
        self._archiver: Archiver | None = None

    def lag_s(self) -> float:
        """See ``Archiver.lag_s``."""
        return math.inf if self._archiver is None else self._archiver.lag_s()

    async def run(self) -> None:
        """Archive until cancelled. Raises ConfigError if the settings are invalid."""
        settings, replica, clock = self._settings, self._replica, self._clock
        founding = FoundingKey(replica.kv, replica.log, replica.cluster_id, _never, clock=clock, rand=self._rand)
        cluster = await founding.find()
        replica.recording.start()
        uploads = replica.scratch / "uploads"
        with contextlib.ExitStack() as stack:

            def open_place() -> BackupPlace:
                shutil.rmtree(uploads, ignore_errors=True)  # the files of a process that was killed
                return BackupPlace(settings, uploads)

            with contextlib.closing(Worker("place-open")) as opener:  # the import of a bucket's client takes long
                repository = Repository(await opener.run(open_place), cluster, keys_of(settings))

            def tools(part: str) -> tuple[Repository, Saver, Worker]:
                """Each part has its own thread, so that a big snapshot does not delay the log."""
                scratch, worker = (
                    replica.scratch / part,
                    stack.enter_context(contextlib.closing(Worker(f"place-{part}"))),
                )
                saver = Saver(replica.log, repository, worker, scratch=scratch, name=replica.name, clock=clock)
                return repository, saver, worker

            archiver = Archiver(
                replica.log, replica.recording.note, *tools("log"),
                name=replica.name, interval_s=INTERVAL_MS / 1000, clock=clock, is_measured=False, new_worker=Worker,
            )  # fmt: skip
            self._archiver = archiver
            keep = KeepRules(
                max(1, settings.keep_last), settings.keep_hourly, settings.keep_daily, spared_ms=settings.spared_ms
            )
            schedule = SnapshotSchedule(
                *tools("schedule"), every_s=parse_age_s(SNAPSHOT_EVERY), keep=keep, clock=clock, rand=self._rand
            )
            own = StorageReport("", replica.name, settings.since_ms, replica.is_in_local_cluster)
            storage = StorageWatch(settings, own, replica.scratch, self._client, self._status)
            await run_until_first(
                storage.run(clock),
                founding.keep(cluster),
                archiver.run(),
                self._lead(archiver, schedule, *tools("request")),
            )

    async def _lead(
        self, archiver: Archiver, schedule: SnapshotSchedule, repository: Repository, saver: Saver, worker: Worker
    ) -> None:
        """Do the rest of the leader's work whenever this replica leads."""
        while True:
            await self._wait_for_role(leads=True)
            self._request = self._status().objects.request
            self._request_failure = ""
            schedule.failure = ""
            await run_until_first(
                self._wait_for_role(leads=False),
                schedule.run(),
                self._serve_requests(archiver, schedule, repository, saver, worker),
                self._report(archiver, schedule),
                self._run_trials(archiver, repository.cluster),
            )

    async def _wait_for_role(self, *, leads: bool) -> None:
        while self._replica.log.leads != leads:
            await self._clock.sleep(_TERM_LOOK_S)

    async def _serve_requests(
        self, archiver: Archiver, schedule: SnapshotSchedule, repository: Repository, saver: Saver, worker: Worker
    ) -> None:
        """Save a snapshot for each ``qd backup now``, and keep an ObjectBackup for each snapshot."""
        listed_s = self._clock.monotonic() - OBJECTS_REPORT_S + 2
        while True:
            await self._clock.sleep(_LOOK_S)
            request = self._status().requests.objects
            if request == self._request and self._clock.monotonic() - listed_s < OBJECTS_REPORT_S:
                continue
            try:
                if request != self._request or self._request_failure:
                    await saver.save()
                    # The place works, so the answer must not name a failure from before its repair.
                    self._request_failure = ""
                    await archiver.retry_now()
                    await schedule.retry_now()
                await self._show_snapshots(repository, worker)
                self._request_failure = ""
            except ApiError as error:
                log.warning("event=object-backups-not-shown error=%r", str(error))
            except QuarterdeckError as error:
                self._request_failure = str(error)
            self._request, listed_s = request, self._clock.monotonic()

    async def _show_snapshots(self, repository: Repository, worker: Worker) -> None:
        snapshots = {
            f"objects-{one.revision}-{one.created_at_ms}": one for one in await worker.run(repository.snapshots)
        }
        shown = {one.metadata.name for one in await list_objects(self._client, OBJECT_BACKUPS)}
        with contextlib.suppress(AlreadyExistsError, NotFoundError):  # by a former leader; the next round continues
            for name in sorted(snapshots.keys() - shown):
                one = snapshots[name]
                spec = {
                    "revision": one.revision,
                    "time": moment_text(one.created_at_ms),
                    "file": repository.locate(one),
                }
                await self._client.create(new_object(OBJECT_BACKUPS, name, {"spec": spec}))
            for name in shown - snapshots.keys():
                await self._client.delete(OBJECT_BACKUPS, name)

    async def _report(self, archiver: Archiver, schedule: SnapshotSchedule) -> None:
        written = replace(self._status().objects, checked_ms=0)
        revision = 0
        advanced_ms = 0
        while True:
            await self._clock.sleep(_LOOK_S)
            now_ms, failure = self._clock.wall_ms(), archiver.failure or self._request_failure or schedule.failure
            failures = {"objects": f"the archive on {self._replica.name} fails: {failure}"} if failure else {}
            is_news = (failures.keys(), self._request) != (written.failures.keys(), written.request)
            if archiver.revision - revision >= RESTORE_REVISIONS:  # `qd status` waits for a report after a restore
                written = replace(written, checked_ms=0)
            if archiver.revision != revision:
                revision = archiver.revision
                advanced_ms = now_ms
            is_silent = now_ms - max(known_ms(advanced_ms, now_ms), written.checked_ms) >= 1000 * _SILENT_S
            is_due = is_silent or now_ms - known_ms(written.checked_ms, now_ms) >= 1000 * OBJECTS_REPORT_S
            lag_s = archiver.lag_s()
            if not (is_news or is_due) or not (math.isfinite(lag_s) or failure):
                continue
            point_ms = known_ms(written.point_ms, now_ms)
            report = BackupReport(now_ms, point_ms, revision=written.revision, request=self._request, failures=failures)
            if math.isfinite(lag_s):
                report = replace(report, point_ms=now_ms - round(1000 * lag_s), revision=archiver.revision)
            try:
                await write_status(self._client, "objects", report)
                written = report
            except ApiError as error:
                log.warning("event=backup-report-not-written error=%r", str(error))
                await self._clock.sleep(OBJECTS_REPORT_S / 10)

    async def _run_trials(self, archiver: Archiver, cluster: ClusterName) -> None:
        last, clock = self._status().objects_trial, self._clock
        while True:
            await clock.sleep(_LOOK_S)
            requests, began_s = self._status().requests, clock.monotonic()
            if not is_trial_due(self._settings, last, requests, clock.wall_ms()):
                continue
            revision = self._replica.recording.revision
            while archiver.revision < revision and clock.monotonic() - began_s < _CATCH_UP_S:
                await clock.sleep(_LOOK_S)
            passed, result = await self._try(cluster, revision)
            trial = RestoreTrial(
                clock.wall_ms(), round(1000 * (clock.monotonic() - began_s)), passed, result, requests.trial
            )
            log.info("event=backup-trial passed=%s result=%r", passed, result)
            try:
                await write_status(self._client, "objects-trial", trial)
                last = trial
            except ApiError as error:
                log.warning("event=backup-report-not-written error=%r", str(error))
                await clock.sleep(OBJECTS_REPORT_S)

    async def _try(self, cluster: ClusterName, revision: int) -> tuple[bool, str]:
        """Run ``local.trial``. It needs a process of its own, because it takes much memory and processor time."""
        replica, scratch = self._replica, self._replica.scratch.absolute() / "trial"
        variables = dict(self._settings.environment)
        authorities = variables.pop(AUTHORITIES, "")
        if authorities:  # they may exceed the 128 KiB that Linux allows for one variable
            variables["AWS_CA_BUNDLE"] = str(scratch / "authorities.pem")
        task = {
            "settings": replace(self._settings, environment=variables).to_json(), "cluster": str(cluster),
            "revision": revision, "scratch": str(scratch),
            "encryption": str(replica.encryption_config or ""), "limit_s": _TRIAL_S,
        }  # fmt: skip
        argv = [sys.executable, "-m", "controlplane.local.trial"]
        try:
            if authorities:
                await asyncio.to_thread(write_private, Path(variables["AWS_CA_BUNDLE"]), authorities.encode())
            env = {**os.environ, TRIAL_VARIABLE: json.dumps(task)}
            async with asyncio.timeout(_HUNG_S), tethered(argv, env=env) as program:
                output = await program.output.read()
                if code := await program.wait():
                    why = program.errors[-1] if program.errors else f"its process exited with code {code}"
                    return False, why[:1_000]
        except TimeoutError:
            return False, f"its process has not ended within {_HUNG_S:g} s, and was stopped"
        except OSError as error:
            return False, f"cannot start its process: {error}"
        finally:
            shutil.rmtree(scratch, ignore_errors=True)
        found = json.loads(output)
        # The cluster may have forgotten that hash by now. The replay has compared the hashes in the archive anyway.
        if replica.recording.state_hash(found["revision"]) not in ("", found["hash"]):
            return False, f"the state hash at revision {found['revision']} differs from that of the cluster"
        has_hashes = bool(replica.recording.state_hash(0))  # on etcd, there are none
        compared = f", with the cluster's state hash {found['hash'][:12]}" if has_hashes else ""
        return True, (
            f"a temporary control plane served {found['keys']} keys of revision {found['revision']} "
            f"({moment_text(found['time_ms'])}){compared}"
        )


async def _never(_cluster: ClusterName) -> bool:
    """A place is younger than the founding numbers, so it has no folder without one."""
    return False
