"""Disasters that hit a database with its volume. The drills use only the commands of ``docs/operating/backup.md``.

A drill passes if every row that was committed before the recovery point that the command printed is back, and the pod
never started on an empty directory. The drills share one site, and each leaves it with a database that is written to.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Final

import psutil

from controlplane.kube.backups import FAILOVER_S
from tools.drill.database import CLAIM, NAMESPACE, WAL_CLAIM, DrillDatabase, claim_manifest, find_postgres
from tools.drill.row import DrillRow, DrillVerdict
from tools.drill.site import DrillSite, expect
from tools.harness.waiting import until

__all__ = ["DATA_DRILLS", "DataDrills", "missing_programs"]

_RESTORE: Final = ("backup", "restore", "--namespace", NAMESPACE, "--claim", CLAIM, "--yes")
_POINT: Final = re.compile(rf"{NAMESPACE}/{CLAIM}: (?:restored on \S+ )?as of (\S+Z)")
_WENT_BACK: Final = re.compile(rf"! .*?{NAMESPACE}/([\w-]+).* went back in time.* from (\S+Z) to ")
#: A rebooting machine stays off for longer than a fail-over waits.
_OFF_S: Final = FAILOVER_S + 15


def missing_programs() -> str:
    """Return why the drills cannot run, or an empty string."""
    missing = [
        *(["restic"] if shutil.which("restic") is None else []),
        *(["postgresql"] if not find_postgres() else []),
    ]
    return f"install the packages {' and '.join(missing)}" if missing else ""


class DataDrills:
    """The site with its database and place. Call :meth:`up` first, and :meth:`down` in any case."""

    def __init__(self, folder: Path, port_base: int) -> None:
        programs = find_postgres()
        assert programs is not None
        folder.chmod(0o711)  # the database runs as another user
        self.site, self.db = DrillSite(folder, port_base), DrillDatabase(folder, programs)
        self._disk = folder / "disk"
        self._place = self._disk / "place"
        self._key = folder / "secret"
        self._generation = 0

    async def up(self) -> None:
        site = self.site
        self._disk.mkdir()
        if os.geteuid() == 0:  # a disk of its own, which a drill can fill
            await asyncio.to_thread(subprocess.call, ["mount", "-t", "tmpfs", "-o", "size=600m", "drill", self._disk])
        await site.found("m1")
        await site.join("m2")
        await site.join("m3")
        (site.folder / "db.yaml").write_text(self.db.manifest())
        await site.qd("apply", "-f", "db.yaml")
        await self.db.start_writing()
        said = await site.qd("backup", "enable", str(self._place))
        self._key.write_text(next(line for line in said.splitlines() if line.startswith("AGE-SECRET-KEY-")))

    async def down(self) -> None:
        await self.db.stop_writing()
        await self.site.destroy()
        if self._disk.is_mount():
            await asyncio.to_thread(subprocess.check_call, ["umount", "--lazy", self._disk])

    async def _back_up(self, row: DrillRow) -> None:
        """Make a backup while the writer works, and let it write on."""
        said = await self.site.qd("backup", "now")
        row.notes += re.findall(r"paused for \S+ s", said)[-1:]
        await self.db.wait_for_rows()

    async def _judge(self, row: DrillRow, said: str, disaster_s: float) -> None:
        """Compare the database with the recovery point in a command's output. ``disaster_s`` is wall-clock time."""
        row.command_s = time.time() - disaster_s
        points = _POINT.findall(said)
        expect(points, f"the command has named no recovery point: {said}")
        await self._judge_at(row, points[-1], disaster_s)

    async def _judge_at(self, row: DrillRow, point: str, disaster_s: float) -> None:
        point_s = datetime.fromisoformat(point).timestamp()
        row.notes.append(await self.db.verify(1000 * point_s))
        row.point, row.point_s, row.recovery_s = point, max(0.0, disaster_s - point_s), time.time() - disaster_s
        await self.db.start_writing()

    async def _restore_claim(self, row: DrillRow) -> None:
        began_s = time.time()
        await self._judge(row, await self.site.qd(*_RESTORE), began_s)

    async def all_machines_lost(self, row: DrillRow) -> None:
        await self._back_up(row)
        lost_s = time.time()
        await self.site.destroy()
        self._generation += 1
        first, *others = (f"new{self._generation}-{number}" for number in (1, 2, 3))
        said = await self.site.found(first, "--restore", str(self._place), "--key-file", str(self._key))
        expect(re.search(r"objects: revision \d+, as of ", said), f"the command has named no revision: {said}")
        for name in others:
            await self.site.join(name)
        await self._judge(row, said, lost_s)
        await self.site.qd("backup", "now")  # the new cluster has taken over the place

    async def one_machine_lost(self, row: DrillRow) -> None:
        site, node = self.site, await self.db.node()
        await self._back_up(row)
        old_copy = [one for one in site.processes(node) if _name(one) == "postgres"]
        lost_s = time.time()
        site.signal(node, signal.SIGSTOP)

        async def is_missed() -> bool:
            return f"qd backup move {node}" in await site.qd("backup", "status")

        await until(f"the cluster misses {node}", is_missed, 1.0)
        said = await site.qd("backup", "move", node, "--yes")
        expect("up to" in said, f"the command has not said what is lost: {said}")
        await self._judge(row, said, lost_s)
        site.signal(node, signal.SIGCONT)
        await until(f"{node} has ended its old copy", lambda: not any(map(_name, old_copy)))
        expect(await self.db.node() != node, f"{node} runs the database again")
        row.notes.append(f"{node} returned, and ended its old copy")

    async def machine_drained(self, row: DrillRow) -> None:
        node, began_s = await self.db.node(), time.time()
        said = await self.site.qd("drain", node, "--move-volumes")
        await self.db.verify(math.inf)
        expect(await self.db.node() != node, f"the database is still on {node}")
        await self._judge(row, said, began_s)
        await self.site.qd("uncordon", node)

    @contextlib.asynccontextmanager
    async def _with_failover(self) -> AsyncIterator[None]:
        async def annotate(*, fails_over: bool) -> None:
            (self.site.folder / "claim.json").write_text(claim_manifest(fails_over=fails_over))
            await self.site.qd("apply", "-f", "claim.json")

        await annotate(fails_over=True)
        yield
        await annotate(fails_over=False)  # after a failure, the site is discarded

    async def _expect_all_rows(self, row: DrillRow, node: str, began_s: float) -> None:
        """Check that the database runs on a node with every committed row, and that no loss is reported."""
        row.notes.append(await self.db.verify(math.inf))
        expect(await self.db.node() == node, f"the database does not run on {node}")
        row.point, row.point_s, row.recovery_s = "the last row", 0.0, time.time() - began_s
        await until("the status reports no loss", self._reports_no_loss, 1.0)
        await self.db.start_writing()

    async def _reports_no_loss(self) -> bool:
        return not _WENT_BACK.search(await self.site.qd("backup", "status"))

    async def _reboot(self, row: DrillRow, *, drains: bool) -> None:
        site, node = self.site, await self.db.node()
        async with self._with_failover():
            await self._back_up(row)
            await self.db.recycle_log()  # otherwise the log would repair tables that were rolled back
            if drains:
                await site.qd("drain", node, "--ignore-daemonsets")
            await site.stop(node)
            await asyncio.sleep(_OFF_S)
            expect(not await self.db.copies(), f"the database has failed over after the planned stop of {node}")
            began_s = time.time()
            await site.join(node)
            if drains:
                await site.qd("uncordon", node)
            await self._expect_all_rows(row, node, began_s)

    async def machine_rebooted(self, row: DrillRow) -> None:
        await self._reboot(row, drains=True)

    async def machine_rebooted_without_drain(self, row: DrillRow) -> None:
        await self._reboot(row, drains=False)

    async def _fail_over(self, row: DrillRow) -> dict[int, float]:
        """Kill the database's machine, check the fail-over, and start the machine again. Return the rows that were
        committed before the failure."""
        site, node = self.site, await self.db.node()

        async def reported_points() -> dict[str, str]:
            points = dict(_WENT_BACK.findall(await site.qd("backup", "status")))
            return points if points.keys() == {CLAIM, WAL_CLAIM} else {}

        await self._back_up(row)
        await self.db.recycle_log()
        lost_s = time.time()
        await site.kill(node)
        points = await until("the status says that both claims went back in time", reported_points, 2.0)
        expect(points[CLAIM] == points[WAL_CLAIM], f"the claims come from different backups: {points}")
        committed = dict(self.db.committed)
        await self._judge_at(row, points[CLAIM], lost_s)
        expect(committed.keys() - self.db.committed.keys(), "the drill has written no row after the backup")
        await site.join(node)

        async def is_back() -> bool:
            return bool(re.search(rf"{node} +Ready", await site.qd("get", "node", node)))

        await until(f"{node} is ready", is_back, 1.0)
        said = await site.qd("backup", "status", "--check", fails=True)
        expect(_WENT_BACK.search(said), f"the status no longer reports the loss: {said}")
        return committed

    async def two_claims_fail_over(self, row: DrillRow) -> None:
        async with self._with_failover():
            await self._fail_over(row)
            await self.site.qd("backup", "accept", "--namespace", NAMESPACE)
            await until("the status reports no loss", self._reports_no_loss, 1.0)
            await self.db.wait_for_rows()

    async def failover_undone(self, row: DrillRow) -> None:
        node = await self.db.node()
        async with self._with_failover():
            committed, began_s = await self._fail_over(row), time.time()
            await self.site.qd("backup", "undo", "--namespace", NAMESPACE, "--claim", CLAIM, "--yes")
            row.command_s = time.time() - began_s
            row.notes.append("the fail-over was undone")
            await self.db.stop_writing()
            self.db.committed = committed
            await self._expect_all_rows(row, node, began_s)

    async def database_deleted(self, row: DrillRow) -> None:
        await self._back_up(row)
        deleted_s = time.time()
        await self.site.qd("delete", "namespace", NAMESPACE)

        async def is_gone() -> bool:
            return NAMESPACE not in await self.site.qd("get", "namespaces")

        await until("the namespace is gone", is_gone, 1.0)
        await self._judge(row, await self.site.qd("backup", "restore", "--namespace", NAMESPACE), deleted_s)

    async def _with_bad_place(self, row: DrillRow, fault: contextlib.AbstractContextManager[None], why: str) -> None:
        await self._back_up(row)
        with fault:
            said = await self.site.qd("backup", "now", fails=True)
            expect(why in said, f"the failure does not say {why!r}: {said}")
            expect("! " in await self.site.qd("backup", "status", "--check", fails=True), "the status has no problem")
            await self.db.wait_for_rows()
        await self._back_up(row)
        await self._restore_claim(row)

    async def place_unreachable(self, row: DrillRow) -> None:
        await self._with_bad_place(row, _hidden(self._place), "mount the backup location")

    async def place_full(self, row: DrillRow) -> None:
        if not self._disk.is_mount():
            row.verdict = DrillVerdict.NOT_RUN
            row.notes.append("mounting a small disk needs root")
            return
        await self._with_bad_place(row, _filled(self._disk), "is full")

    async def place_damaged(self, row: DrillRow) -> None:
        site = self.site
        await self._back_up(row)
        packs = [path for path in self._place.glob("volumes/data/*/*") if path.is_file()]
        snapshot = max(self._place.glob("*/snapshots/*.age"), key=lambda path: path.stat().st_mtime)
        with _damaged([*packs, snapshot]):
            said = await site.qd("backup", "trial", fails=True)
            expect("objects: FAILED" in said and "volumes: FAILED" in said, f"the trial missed damage: {said}")
            expect("! the restore trial" in await site.qd("backup", "status"), "the status hides the failed trial")
            await site.qd(*_RESTORE, fails=True)
            await self.db.verify(math.inf)
        row.notes.append("the trial failed, and a refused restore left the database as it was")
        await self.db.start_writing()
        await self._back_up(row)
        await site.qd("backup", "trial")
        await self._restore_claim(row)

    async def agent_killed_in_backup(self, row: DrillRow) -> None:
        site, node = self.site, await self.db.node()
        agent = site.agent(node)
        database = min(
            (one for one in site.processes(node) if _name(one) == "postgres"), key=lambda one: one.create_time()
        )
        # On a busy machine, the new agent starts so slowly that its node is not ready for a while.
        not_ready = f"its node {node} is not ready"

        async def backs_up() -> bool:
            return not_ready not in await site.qd("backup", "now", may_fail_with=not_ready)

        backup = asyncio.ensure_future(backs_up())
        try:
            await until("the database is paused", lambda: database.status() == psutil.STATUS_STOPPED, 0.01)
            agent.kill()
            await self.db.wait_for_rows()
            is_complete = await backup
        finally:
            backup.cancel()
        row.notes.append("the paused database went on")
        if not is_complete:
            row.notes.append("the backup failed because the node was not ready, and was repeated")
            await until("a backup succeeds", backs_up)
        await self._restore_claim(row)

    async def agent_killed_in_restore(self, row: DrillRow) -> None:
        site, node = self.site, await self.db.node()
        await self._back_up(row)
        agent, began_s = site.agent(node), time.time()
        restore = asyncio.ensure_future(site.qd(*_RESTORE))
        try:
            await until("the restore writes files", lambda: any(site.volumes(node).glob(".staged-*/*/pg/*")), 0.01)
            agent.kill()
            await self._judge(row, await restore, began_s)
        finally:
            restore.cancel()


def _name(process: psutil.Process) -> str:
    """Return the name of a process, or an empty string if it has ended."""
    try:
        return process.name() if process.is_running() and process.status() != psutil.STATUS_ZOMBIE else ""
    except psutil.NoSuchProcess:
        return ""


@contextlib.contextmanager
def _hidden(place: Path) -> Iterator[None]:
    hidden = place.rename(place.with_name("hidden"))
    try:
        yield
        expect(not place.exists(), "a machine has created the missing place")
    finally:
        hidden.rename(place)


@contextlib.contextmanager
def _filled(disk: Path) -> Iterator[None]:
    with (disk / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free - (1 << 20))
    try:
        yield
    finally:
        (disk / "filler").unlink()


@contextlib.contextmanager
def _damaged(paths: list[Path]) -> Iterator[None]:
    """Invert one byte of each file during a block."""

    def invert() -> None:
        for path in paths:
            path.chmod(0o600)
            with path.open("r+b") as file:
                at = path.stat().st_size // 3
                os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 0xFF]), at)

    invert()
    try:
        yield
    finally:
        invert()


DATA_DRILLS: Final[dict[str, Callable[[DataDrills, DrillRow], Awaitable[None]]]] = {
    "all machines lost": DataDrills.all_machines_lost,
    "one machine lost": DataDrills.one_machine_lost,
    "machine drained": DataDrills.machine_drained,
    "machine rebooted": DataDrills.machine_rebooted,
    "rebooted without drain": DataDrills.machine_rebooted_without_drain,
    "two claims fail over": DataDrills.two_claims_fail_over,
    "fail-over undone": DataDrills.failover_undone,
    "database deleted": DataDrills.database_deleted,
    "place unreachable": DataDrills.place_unreachable,
    "place full": DataDrills.place_full,
    "place damaged": DataDrills.place_damaged,
    "agent killed in backup": DataDrills.agent_killed_in_backup,
    "agent killed in restore": DataDrills.agent_killed_in_restore,
}
