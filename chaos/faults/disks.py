"""Faults of a replica's disk: it is full or slow, returns errors, loses unsynced writes, keeps only a part of them, or
changes bits.

How each fault is made:

- ``disk-full``: as root, the replica's data are moved to a small file system of their own (``small_disk``), which is
  then filled completely. Without root, a failpoint at every write of the log returns "no space left on device".
- ``disk-error``: a failpoint at the log's write or sync returns the error. The same code then runs as after an error of
  a real device.
- ``disk-delay``: a failpoint waits before each sync of the log.
- ``lose-unsynced``, ``tear``: the replica is killed (SIGKILL) between the write and the sync of its log. Then all or a
  part of the unsynced frame is removed from the file. A power cut can do exactly this and no more, because one frame is
  written per sync.
- ``flip_bit``: one bit of a synced file is changed while the replica is down. The replica must detect it.
- ``tear`` of a snapshot: the end of the newest snapshot is removed while the replica is down. A snapshot gets its name
  only after all of it is synced, so a power cut cannot do this. It is another kind of disk corruption, which the
  replica must also detect.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.damage_notes import is_same_file, write_note
from chaos.cluster.driver import Capability
from chaos.cluster.selectors import quorum_lost
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.faults.process import restart, until_serving
from chaos.faults.small_disk import SmallDisk
from chaos.faults.small_disk import missing as small_disk_missing
from chaos.judge.claims import UNSYNCED_TAIL
from chaos.parameters import Parameter, Whole, Word, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.qd.local_cluster.faults import damage

__all__ = ["FAULTS", "DiskFault", "armed", "until_dead"]

_DIES_S: Final = 60.0
_POLL_S: Final = 0.02
_LOG_LINES, _LOG_BYTES = 10_000, 2_000_000
_FULL_SPEC: Final = "wal.write.before=error:ENOSPC,wal.open.write.after=error:ENOSPC"


class DiskFault(Fault):
    """A fault of a replica's data directory. To undo it, the replica is started with all failpoints disarmed."""

    target = "leader"

    def missing(self, cluster: TestCluster) -> str | None:
        if cluster.driver.spec.store:
            return "the state is in etcd, so replicas have no disk"
        return None

    def _planned(
        self,
        cluster: TestCluster,
        targets: Sequence[str],
        args: dict[str, JSON],
        undo: Sequence[dict[str, JSON]],
        says: str,
    ) -> Injection:
        for name in targets:
            if name not in cluster.seen.replicas:
                raise ConfigError(
                    f"{self.name}: {name} is not a control-plane replica; there are: {', '.join(cluster.seen.replicas)}"
                )
        return Injection(
            self.name, tuple(targets), {**args, "down": list(targets)}, tuple(Undo(self.name, step) for step in undo),
            quorum_lost=quorum_lost(cluster.seen, targets), says=says,
        )  # fmt: skip

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """Disarm all failpoints and start the replica."""
        name = undo.args["name"]
        if name not in cluster.driver.names:
            return
        await run_in_thread(cluster.processes.arm, name, "")
        await run_in_thread(cluster.driver.start, name)

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Report whether all victims are out of service."""
        answers = await cluster.replicas.statuses()
        out = [name for name in injection.victims if name not in answers or not answers[name].ready]
        return {"bit": len(out) == len(injection.victims), "out_of_service": out}


class DiskFull(DiskFault):
    """A replica's disk has no space left."""

    name = "disk-full"
    doc = "fill a control-plane replica's disk, until healed: a small file system as root, otherwise a failpoint"
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        real = small_disk_missing() is None and cluster.driver.can(Capability.DATA_FILES)
        how = "its data moves to a small file system, which is filled" if real else "a failpoint fails every write"
        undo = [{"name": name, "mounted": real} for name in targets]
        return self._planned(
            cluster, targets, {"real": real}, undo, f"the disk of {', '.join(targets)} is full ({how})"
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        for name in injection.victims:
            if injection.args["real"]:
                disk = SmallDisk(cluster.local.replica_dir(name))
                await restart(cluster, name, disk.move_in)
                await run_in_thread(disk.fill)
            else:
                armed(cluster, name, await run_in_thread(cluster.processes.arm, name, _FULL_SPEC))
        return {"means": "small disk" if injection.args["real"] else "failpoint"}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        name = undo.args["name"]
        if not undo.args["mounted"]:
            await super().undo(cluster, undo)
            return
        disk = SmallDisk(cluster.local.replica_dir(name))
        if not disk.mounted and cluster.processes.pid(name) is None:
            await run_in_thread(disk.settle)  # an interrupted runner may have left a half-finished move
        if disk.mounted:
            await run_in_thread(disk.relieve)
            if name not in cluster.driver.names:  # the replica was removed from the cluster meanwhile
                await run_in_thread(disk.move_out)
                return
            # The data are moved back only after the replica serves again.
            await run_in_thread(cluster.driver.start, name)
            await until_serving(cluster, name)
            await restart(cluster, name, disk.move_out, keep_leader=False)
        await super().undo(cluster, undo)


class DiskError(DiskFault):
    """Writes or syncs of a replica's log return an error."""

    name = "disk-error"
    doc = "make writes or fsyncs of a control-plane replica's log fail (a failpoint), until healed"
    params: Mapping[str, Parameter] = {
        "errno": Word("EIO (the default), EROFS or ENOSPC", ("EIO", "EROFS", "ENOSPC"), default="EIO"),
        "at": Word("sync (the default) or write", ("sync", "write"), default="sync"),
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        code = given["errno"]
        at = given["at"]
        spec = f"wal.{at}.before=error:{code},wal.open.write.after=error:{code}"
        says = f"every {at} of the log of {', '.join(targets)} fails with {code} (a failpoint)"
        return self._planned(cluster, targets, {"spec": spec}, [{"name": name} for name in targets], says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        for name in injection.victims:
            armed(cluster, name, await run_in_thread(cluster.processes.arm, name, injection.args["spec"]))
        return {"means": "failpoint"}


class DiskDelay(DiskFault):
    """Every sync of a replica's log is slow. The replica stays in service."""

    name = "disk-delay"
    doc = "delay every fsync of a control-plane replica's log (a failpoint), until healed"
    params: Mapping[str, Parameter] = {"ms": Whole("delay in milliseconds, 500 by default", 1, 10_000, default=500)}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        delay_ms = checked(self.name, params, self.params)["ms"]
        says = f"every sync of the log of {', '.join(targets)} takes {delay_ms} ms longer (a failpoint)"
        planned = self._planned(cluster, targets, {}, [{"name": name} for name in targets], says)
        return replace(planned, args={"spec": f"wal.sync.before=delay:{delay_ms}"}, quorum_lost=False)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        for name in injection.victims:
            armed(cluster, name, await run_in_thread(cluster.processes.arm, name, injection.args["spec"]))
        return {"means": "failpoint"}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Report whether all victims have logged that they armed the failpoint."""
        logged = f"spec={injection.args['spec']}"
        logs = (cluster.driver.log_tail(name, _LOG_LINES, _LOG_BYTES) for name in injection.victims)
        return {"bit": all(logged in log for log in logs)}


class LoseUnsynced(DiskFault):
    """The last write is missing from the log, as after a power cut."""

    name = "lose-unsynced"
    doc = (
        "kill -9 of a replica between write and fsync of its log; data without fsync is removed; stays down "
        "until healed"
    )
    params: Mapping[str, Parameter] = {}
    #: Smallest and largest percentage of the unsynced frame that stays in the file.
    kept = (0, 0)

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        keep = {name: rand.randint(*self.kept) / 100 for name in targets}
        says = f"kill -9 {', '.join(targets)} before an fsync, and {self._loses()} of the data without fsync is lost"
        return self._planned(cluster, targets, {"keep": keep}, [{"name": name} for name in targets], says)

    def _loses(self) -> str:
        return "all"

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        lost = 0
        for name in injection.victims:
            armed(cluster, name, await run_in_thread(cluster.processes.arm, name, "wal.sync.before=kill"))
            await until_dead(cluster, name, "wrote nothing, so there is no data without fsync to lose")
            await run_in_thread(cluster.processes.arm, name, "")
            lost += await run_in_thread(cluster.processes.cut_tail, name, injection.args["keep"][name])
        seen = f"{', '.join(injection.victims)} died, and {lost} bytes of its last record were lost" if lost else ""
        return {"bytes_lost": lost, "proved": {UNSYNCED_TAIL: seen}}


class Tear(LoseUnsynced):
    """Only a part of the last write is in the log, as after a power cut."""

    name = "tear"
    doc = (
        "kill -9 of a replica between write and fsync of its log, which keeps a part of the last record; down "
        "until healed. With where: snapshot, kill -9 and cut off the end of the newest snapshot; restarted; "
        "healing restores the file"
    )
    params: Mapping[str, Parameter] = {
        "where": Word("wal (the default) or snapshot", ("wal", "snapshot"), default="wal")
    }
    kept = (1, 99)

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        if checked(self.name, params, self.params)["where"] == "wal":
            return super().plan(cluster, targets, {}, rand)
        _one(self.name, targets)
        cluster.driver.require(Capability.DATA_FILES, ConfigError, self.name)
        percent = rand.randint(*self.kept)
        note = cluster.driver.root / "chaos" / f"torn-{targets[0]}"
        says = f"kill -9 {targets[0]}, and only {percent} % of its newest snapshot stays"
        return self._planned(
            cluster, targets, {"snapshot_percent": percent}, [{"name": targets[0], "note": str(note)}], says
        )

    def _loses(self) -> str:
        return "the end"

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        if "snapshot_percent" not in injection.args:
            return await super().inject(cluster, injection)
        name, note = injection.victims[0], Path(injection.undo[0].args["note"])
        await run_in_thread(cluster.processes.kill, name)
        try:
            path, _, last = await run_in_thread(damage.rot_target, cluster.local.replica_dir(name), "snapshot")
        except ConfigError as error:
            raise FaultError(str(error)) from error
        size = last + 1
        # Undoing needs a copy of the file and its path, so both are written to disk before the file is truncated.
        await run_in_thread(
            shutil.copy, path, _kept(note)
        )  # copies the file mode too, because the snapshot contains secrets
        write_note(note, f"{path}\n{path.stat().st_ino}\n")
        keep = max(1, size * injection.args["snapshot_percent"] // 100)
        await run_in_thread(os.truncate, path, keep)
        await run_in_thread(cluster.driver.start, name)
        await until_known(cluster, name)
        return {"torn": f"{path.name} after {keep} of {size} bytes"}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Report that a torn snapshot counts as damage. Whether and how the replica detected it is read from the
        replica later."""
        if "snapshot_percent" not in injection.args:
            return await super().proof(cluster, injection)
        return {"bit": True, "refused_to_start": cluster.processes.pid(injection.victims[0]) is None}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        note = Path(undo.args["note"]) if "note" in undo.args else None
        if note is not None and note.exists():
            await run_in_thread(cluster.processes.kill, undo.args["name"], signal.SIGKILL)
            path, inode = note.read_text().splitlines()
            if is_same_file(Path(path), inode):
                await run_in_thread(os.replace, _kept(note), path)
            _kept(note).unlink(missing_ok=True)
            note.unlink()
        await super().undo(cluster, undo)


class Flip(DiskFault):
    """One bit of a synced file changes, as on a decaying disk."""

    name = "flip"
    doc = "kill -9 of a replica, flip one bit of its log or newest snapshot, and restart it; healing restores the file"
    target = "follower"
    params: Mapping[str, Parameter] = {
        "where": Word("wal (the default) or snapshot", ("wal", "snapshot"), default="wal")
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        where = checked(self.name, params, self.params)["where"]
        _one(self.name, targets)
        place = rand.randint(0, 999_999)
        says = f"kill -9 {targets[0]}, and one bit of its {where} is flipped"
        args = {"where": where, "place": place, "bit": rand.randint(0, 7)}
        return self._planned(cluster, targets, args, [{"name": targets[0]}], says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        name, args = injection.victims[0], injection.args
        await run_in_thread(cluster.processes.kill, name)
        flipped = await run_in_thread(cluster.processes.flip, name, args["where"], args["place"], args["bit"])
        await run_in_thread(cluster.driver.start, name)
        await until_known(cluster, name)
        return {"flipped": flipped}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Report that a changed bit always counts as damage. Whether and how the replica detected it is read from the
        replica later."""
        runs = cluster.processes.pid(injection.victims[0]) is not None
        return {"bit": True, "refused_to_start": not runs}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await run_in_thread(cluster.processes.flip_back, undo.args["name"])
        await super().undo(cluster, undo)


async def until_known(cluster: TestCluster, name: str) -> None:
    """Wait until a damaged replica has exited, because it detected the damage, or serves."""
    deadline_s = cluster.clock.monotonic() + _DIES_S
    while cluster.processes.pid(name) is not None and cluster.clock.monotonic() < deadline_s:
        answer = (await cluster.replicas.statuses()).get(name)
        if answer is not None and answer.ready:
            return
        await cluster.clock.sleep(_POLL_S)


def _one(fault: str, targets: Sequence[str]) -> None:
    if len(targets) != 1:
        raise ConfigError(f"{fault}: one replica at a time, not {', '.join(targets)}")


def _kept(note: Path) -> Path:
    return note.with_suffix(".kept")


FAULTS: Final[tuple[Fault, ...]] = (DiskFull(), DiskError(), DiskDelay(), LoseUnsynced(), Tear(), Flip())


def armed(cluster: TestCluster, name: str, heard: bool) -> None:
    """Check that the process received the failpoints. Raises FaultError if it did not."""
    if not heard:
        raise FaultError(f"{name} is not running, or was started without a failpoints file")


async def until_dead(cluster: TestCluster, name: str, otherwise: str, within_s: float = _DIES_S) -> None:
    """Wait until the process of a replica has ended.

    Raises:
        FaultError: it did not end in time; ``otherwise`` says what that means.
    """
    deadline_s = cluster.clock.monotonic() + within_s
    while cluster.processes.pid(name) is not None:
        if cluster.clock.monotonic() > deadline_s:
            raise FaultError(f"{name} did not die within {within_s:g} s: it {otherwise}")
        await cluster.clock.sleep(_POLL_S)
