"""Backs up one running replica: archives the log continuously, and saves snapshots on a schedule.

The archiver and the schedule write to the same object store, but each uses its own thread and scratch folder. So a big
snapshot does not delay the log archive. A failure is logged, counted and tried again. It never stops the replica.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, QuarterdeckError, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.base.timing.witnessed_time import ClockWatch, WitnessedTime
from controlplane.client.fenced import LEADER_KEY
from controlplane.pb.etcd import rpc_pb2
from controlplane.raft.types import RaftLogReader
from controlplane.recovery import metrics
from controlplane.recovery.archiver import Archiver
from controlplane.recovery.config import BackupConfig, KeepRules
from controlplane.recovery.delay import AttemptDelay
from controlplane.recovery.encryption import read_recipients
from controlplane.recovery.names import ArchivedLog, ClusterName
from controlplane.recovery.object_store import BackupStorage, open_objects
from controlplane.recovery.pruning import prune
from controlplane.recovery.recording import AppliedEntryNote
from controlplane.recovery.repository import BackupKeys, Repository
from controlplane.recovery.saver import LONG_S, Saver, Worker
from controlplane.store.kv import KVStore

log = logging.getLogger("quarterdeck.backup")
#: Scratch folder, relative to the replica's data directory.
_SCRATCH: Final = "backup.tmp"


class Backups:
    """The archiver and the snapshot schedule of one replica. Call ``run`` while the replica runs, then ``close``.

    Attributes:
        archiver: None until it runs, or if there are only snapshots.

    Raises:
        ConfigError: the URL or the file of recipients is invalid.
    """

    def __init__(
        self,
        config: BackupConfig,
        reader: RaftLogReader,
        note: Callable[[int], AppliedEntryNote | None],
        kv: KVStore,
        *,
        cluster_id: int,
        name: str,
        data_dir: Path,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self.archiver: Archiver | None = None
        self._config = config
        self._reader = reader
        self._note = note
        self._name = name
        self._clock = clock
        self._rand = rand
        self._keys = BackupKeys(recipients=read_recipients(config.recipients) if config.recipients is not None else ())
        #: The object store, scratch folder and thread of each part.
        self._tools: dict[str, tuple[BackupStorage, Path, Worker]] = {}
        for part, wanted in (("archive", config.interval_ms), ("schedule", config.snapshot_every_s)):
            if wanted:
                scratch = data_dir / _SCRATCH / part
                self._tools[part] = open_objects(config.url, scratch=scratch), scratch, Worker(part)
        self._founding = FoundingKey(kv, reader, cluster_id, self._continues, clock=clock, rand=rand)

    async def run(self) -> None:
        """Back up the replica until cancelled."""
        if not self._tools:
            return
        cluster = await self._founding.find()
        parts = [self._part(part, cluster) for part in self._tools]
        await run_until_first(self._founding.keep(cluster), *(part.run() for part in parts))

    def _part(self, part: str, cluster: ClusterName) -> Archiver | SnapshotSchedule:
        config, (objects, scratch, worker) = self._config, self._tools[part]
        repository = Repository(objects, cluster, self._keys)
        saver = Saver(self._reader, repository, worker, scratch=scratch, name=self._name, clock=self._clock)
        if part == "archive":
            self.archiver = Archiver(
                self._reader, self._note, repository, saver, worker,
                name=self._name, interval_s=config.interval_ms / 1000, clock=self._clock, is_shared=config.is_shared,
            )  # fmt: skip
            return self.archiver
        return SnapshotSchedule(
            repository, saver, worker,
            every_s=config.snapshot_every_s, keep=config.keep, clock=self._clock, rand=self._rand,
        )  # fmt: skip

    async def _continues(self, cluster: ClusterName) -> bool:
        """Return whether this replica's log contains the last entry of the archived log or of the newest snapshot.
        Raises StorageError."""
        objects, _, worker = next(iter(self._tools.values()))
        repository = Repository(objects, cluster)
        tip = ArchivedLog(await worker.run(repository.segments)).tip()
        ends = [] if tip is None else [(tip.last, tip.last_term)]
        # If the log is not archived, only the snapshots show where the backups end.
        ends += [(newest.index, newest.term) for newest in (await worker.run(repository.snapshots))[:1]]
        tails = [(self._reader.tail(index, entries_max=1, bytes_max=1), term) for index, term in ends]
        return any(tail is not None and tail.previous_term == term for tail, term in tails)

    def close(self) -> None:
        """Stop the threads. Does not wait for a job that hangs."""
        for _, _, worker in self._tools.values():
            worker.close()


# -- scheduled snapshots ---------------------------------------------------------------------------------------------


#: The wait between two runs varies at random by this fraction, in both directions.
_JITTER: Final = 0.1
#: Delay after a failure, at most the time between two snapshots.
_RETRY_S: Final = 30.0
#: Maximum random delay of the first run after the start of a process.
_FIRST_S: Final = 10.0


class SnapshotSchedule:
    """Saves snapshots on a schedule and removes old ones. Every replica has one: call ``run`` while the replica runs.

    Replicas with the same object store share the work. Each one lists the snapshots first, and saves none if another
    replica saved one recently. The schedules are spread at random, so that the replicas do not all save at once.

    Args:
        every_s: time between two snapshots.
        keep: rules that choose which snapshots to keep after each save.
    """

    def __init__(
        self,
        repository: Repository,
        saver: Saver,
        worker: Worker,
        *,
        every_s: float,
        keep: KeepRules,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._repository = repository
        self._saver = saver
        self._worker = worker
        self._every_s = every_s
        self._keep = keep
        #: Why the last run has failed, or an empty string.
        self.failure = ""
        self._clock = clock
        self._delay = AttemptDelay(clock)
        self._watch: ClockWatch | None = None
        self._rand = rand

    async def run(self) -> None:
        """Save snapshots until cancelled."""
        await self._clock.sleep(min(_FIRST_S, self._every_s) * self._rand.random())
        while True:
            try:
                with keep_cancellation():
                    wait_s, self.failure = await self.turn(), ""
            except Exception as error:  # catches defects too: a backup failure must not stop the replica
                metrics.SNAPSHOT_FAILURES.inc()
                self.failure = str(error)
                log.error(
                    "event=backup-failed url=%s error=%r", self._repository.url, str(error),
                    exc_info=None if isinstance(error, QuarterdeckError) else error,
                )  # fmt: skip
                wait_s = min(_RETRY_S, self._every_s)
            await self._delay.sleep(wait_s * (1 - _JITTER + 2 * _JITTER * self._rand.random()))

    async def retry_now(self) -> None:
        """If the last run failed, retry without a delay and wait for the result."""
        if self.failure:
            await self._delay.skip()

    async def turn(self) -> float:
        """Save a snapshot if one is due, then remove expired snapshots. Return the seconds until the next run.

        Raises:
            StorageError, CorruptStateError: the snapshot could not be saved.
        """
        snapshots = await self._worker.run(self._repository.snapshots)
        newest_ms = snapshots[0].created_at_ms if snapshots else 0
        if self._watch is None:
            self._watch = ClockWatch(self._clock)
            if snapshots:  # an earlier process has run until about the time of its next snapshot
                self._watch.resume(WitnessedTime(newest_ms + round(1000 * self._every_s)))
        age_s = (self._clock.wall_ms() - newest_ms) / 1000
        if 0 <= age_s < self._every_s / 2:
            metrics.SNAPSHOT_LAST_SUCCESS.set(newest_ms / 1000)
            return self._every_s - age_s
        began_s = self._clock.monotonic()
        name, manifest = await self._saver.save()
        metrics.SNAPSHOT_LAST_SUCCESS.set(self._clock.wall_ms() / 1000)
        metrics.SNAPSHOT_BYTES.set(manifest.file_bytes)
        metrics.SNAPSHOT_SECONDS.set(self._clock.monotonic() - began_s)
        log.info(
            "event=backup-saved url=%s revision=%d bytes=%d seconds=%.2f",
            self._repository.url, name.revision, manifest.file_bytes, self._clock.monotonic() - began_s,
        )  # fmt: skip
        now_ms = self._watch.read().settled_ms  # a clock that has just jumped forwards lets nothing expire
        removal = await self._worker.run(lambda: prune(self._repository, self._keep, now_ms), patience_s=LONG_S)
        if removal.snapshots or removal.segments:
            log.info("event=backup-pruned snapshots=%d segments=%d", len(removal.snapshots), len(removal.segments))
        return self._every_s


# -- the name of the cluster's folder --------------------------------------------------------------------------------


FOUNDING_KEY: Final = b"/quarterdeck/founding"
_PERIOD_S: Final = 1.0
_GONE_S: Final = 600.0


class FoundingKey:
    """A random number that identifies one founding of a cluster, and so keeps its backups apart from those of other
    clusters.

    A cluster may be founded again with the same names and token after its machines were wiped. It then has the same
    cluster id and the same log indexes as before. Without this key, its backups would be added to the folder of the
    lost cluster. The value of the key is the name of the backup folder. Every replica reads the key, and the leader
    writes it.

    Args:
        continues: returns whether this replica's log continues where the backups in a folder end.
    """

    def __init__(
        self,
        kv: KVStore,
        reader: RaftLogReader,
        cluster_id: int,
        continues: Callable[[ClusterName], Awaitable[bool]],
        *,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._kv = kv
        self._reader = reader
        self._cluster_id = cluster_id
        self._continues = continues
        self._clock = clock
        self._rand = rand

    async def find(self) -> ClusterName:
        """Return this cluster's name. Waits until the cluster has one."""
        while True:
            try:
                name, revision = await self._read()
                if name is None and self._reader.leads:
                    name = await self._settle(revision)
                if name is not None:
                    return name
            except QuarterdeckError as error:
                log.warning("event=founding-unknown error=%r", str(error))
            await self._clock.sleep(_PERIOD_S)

    async def keep(self, name: ClusterName) -> None:
        """Write the key again if a restore replaced or removed it. Runs until cancelled.

        A deleted key is written again only after a delay. Users who delete every key of the store do not expect a new
        one, and the key is not needed until all replicas have restarted.
        """
        gone_s = 0.0
        while True:
            await self._clock.sleep(_PERIOD_S)
            if not self._reader.leads:
                continue
            try:
                found, revision = await self._read(serializable=True)
                gone_s = 0.0 if revision else gone_s + _PERIOD_S
                if found != name and (revision or gone_s >= _GONE_S):
                    await self._write(name, revision)
            except QuarterdeckError as error:
                log.warning("event=founding-not-kept error=%r", str(error))

    async def _read(self, *, serializable: bool = False) -> tuple[ClusterName | None, int]:
        """Return the name, and the revision at which it was written."""
        found = await self._kv.range(rpc_pb2.RangeRequest(key=FOUNDING_KEY, serializable=serializable))
        if not found.kvs:
            return None, 0
        return name_in(found.kvs[0].value, self._cluster_id), found.kvs[0].mod_revision

    async def _write(self, name: ClusterName, revision: int) -> bool:
        """Write the name, unless the key changed after ``revision``. Return whether it was written."""
        compare = rpc_pb2.Compare(
            key=FOUNDING_KEY, target=rpc_pb2.Compare.MOD, result=rpc_pb2.Compare.EQUAL, mod_revision=revision
        )
        put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=FOUNDING_KEY, value=str(name).encode()))
        return (await self._kv.txn(rpc_pb2.TxnRequest(compare=[compare], success=[put]))).succeeded

    async def _settle(self, revision: int) -> ClusterName | None:
        """Choose a name and write it. Return None if another replica wrote a name after ``revision``."""
        chosen = await self._choose()
        try:
            return chosen if await self._write(chosen, revision) else None
        except StatusError as error:
            # A full store refuses the key. Without a founding number every leader chooses the same name, so backups can
            # start and ``keep`` writes the key later. With random numbers, two leaders would split one log between two
            # folders.
            if error.code is not Code.RESOURCE_EXHAUSTED or chosen.founding:
                raise
            return chosen

    async def _choose(self) -> ClusterName:
        """Choose a name with a new random number. A cluster that is older than this key, and has backups in a folder
        without a number, keeps using that folder."""
        leader = await self._kv.range(rpc_pb2.RangeRequest(key=LEADER_KEY))
        without = ClusterName(self._cluster_id)
        # A new leader may run this before it has replaced the previous leader's name with its own.
        this_term = b" %d" % leader.header.raft_term
        led_before = any(kv.version > 1 or not kv.value.endswith(this_term) for kv in leader.kvs)
        if led_before and await self._continues(without):
            return without
        return ClusterName(self._cluster_id, int.from_bytes(self._rand.token(8), "big") or 1)


def name_in(value: bytes, cluster_id: int) -> ClusterName | None:
    """Return the name in the key's value, or None if it names another cluster. A restored state contains the name of
    the cluster that it came from."""
    name = ClusterName.parse(value.decode(errors="replace"))
    return name if name is not None and name.cluster_id == cluster_id else None
