"""Runs restic, which stores the files of volumes. Release 0.14 and later work. See https://restic.readthedocs.io.

Passwords and credentials are passed in the environment, because all users of a machine can read command lines.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeVar

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.limits import MIB
from controlplane.base.processes.tether import TetheredProgram, tethered
from controlplane.client.restic.location import prepared, repository_in, with_actual_region
from controlplane.client.restic.watch import ABANDONED_LOCK_S, STALE_LOCK_S, ResticWatch, names_other_program

__all__ = ["INSTALL_HINT", "Restic", "ResticError", "ResticSnapshot", "begin_step", "check_space", "repository_in"]

T = TypeVar("T")

INSTALL_HINT: Final = "restic is not installed: run `apt install restic`, `dnf install restic`, or see restic.net"
_INHERITED: Final = ("PATH", "HOME", "TMPDIR", "SSL_CERT_FILE", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY")
#: A backup stops if the place's disk has less free space. The archive of the objects needs half of it.
_RESERVE_BYTES: Final = 256 * MIB
#: The exit code of a backup that has written a snapshot, but could not read every file.
_INCOMPLETE: Final = 3
_LOCKED: Final = re.compile(r"already locked (exclusively )?by PID \d+ on (\S*).*?\((\S+) ago\)")
_AGE: Final = re.compile(r"(?:(\d+)h)?(?:(\d+)m)?([\d.]+)s")
#: A line of progress, after the elapsed time.
_STEP: Final = re.compile(rb"\[[\d:]+\] +(.{1,100})\n")
#: Given the whole id of a missing snapshot, restic retries for a minute. Given a prefix, it fails at once.
_PREFIX: Final = 32
_MESSAGE_MAX: Final = 500
#: Lines of stack traces, and advice that does not fit a cluster.
_NOISE: Final = re.compile(r"[\w./()*-]+(:\d+( \+0x\w+)?)?|Is there a repository.*|.*`unlock` command.*")


class ResticError(QuarterdeckError):
    """restic is missing, or has failed."""


class _LockedError(ResticError):
    """Another run of restic has locked the repository."""

    is_abandoned = False


def _ignore(_text: str) -> None:
    """Discard a report."""


def begin_step(step: str, tell: Callable[[str], None]) -> Callable[[str], None]:
    """Report a step, and return a function that reports its progress."""
    tell(step)
    return lambda text: tell(f"{step}: {text}")


def check_space(location: str) -> None:
    """Raise ResticError if a directory has no room for backups. Blocks."""
    if not os.path.isabs(location):
        return
    try:
        free_bytes = shutil.disk_usage(location).free
    except OSError as error:
        raise ResticError(f"cannot use {location}: {error.strerror}; mount the backup location") from error
    if free_bytes < _RESERVE_BYTES:
        raise ResticError(f"{location} is full: less than {_RESERVE_BYTES // MIB} MiB are free on its disk")


@dataclass(frozen=True, slots=True)
class ResticSnapshot:
    """A new snapshot. ``unread`` has the messages about files that it lacks. ``skipped_files`` counts the files
    whose data restic has taken from the parent snapshot."""

    id: str
    added_bytes: int
    unread: tuple[str, ...] = ()
    skipped_files: int = 0


@dataclass(frozen=True, slots=True)
class Restic:
    """Runs restic on one repository. The coroutines raise ResticError, and stop restic if they are cancelled.

    Attributes:
        key_hint: the id of the key that the password opens. Each other key that restic tries takes half a second.
        cache: a temporary directory for restic's cache. None: there is no cache.
        as_root: a command that runs its further arguments; see ``subordinate_ids``.
        aliases: the id under which the backup gateway shows each snapshot. Callers use only the real ids.
    """

    location: str
    password: str = field(repr=False)
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    key_hint: str = ""
    cache: Path | None = None
    as_root: Sequence[str] = ()
    aliases: Mapping[str, str] = field(default_factory=dict)
    clock: Clock = field(default_factory=SystemClock, repr=False, compare=False)

    @staticmethod
    def is_installed() -> bool:
        return shutil.which("restic") is not None

    @asynccontextmanager
    async def _start(self, *arguments: str, cwd: Path | None = None) -> AsyncIterator[TetheredProgram]:
        if not self.is_installed():
            raise ResticError(INSTALL_HINT)
        env = {name: value for name, value in os.environ.items() if name.upper() in _INHERITED}
        env |= {"RESTIC_REPOSITORY": self.location, "RESTIC_PASSWORD": self.password}
        env |= {"RESTIC_KEY_HINT": self.key_hint, "RESTIC_PROGRESS_FPS": "2"}
        cache = ["--no-cache"] if self.cache is None else ["--cache-dir", str(self.cache)]
        environment = await asyncio.to_thread(with_actual_region, self.location, self.environment)
        with prepared(environment) as (variables, extra_arguments):
            argv = ["restic", *cache, *extra_arguments, *arguments]
            async with tethered(argv, env=env | variables, cwd=cwd, prefix=self.as_root) as program:
                yield program

    @asynccontextmanager
    async def _watched(
        self, verb: str, *arguments: str, progress: Callable[[str], object], cwd: Path | None = None
    ) -> AsyncIterator[tuple[TetheredProgram, ResticWatch]]:
        async with self._start(verb, *arguments, cwd=cwd) as program:
            watch = ResticWatch(verb, program, progress, self.clock)
            watching = asyncio.create_task(watch.run())
            try:
                yield program, watch
            finally:
                watching.cancel()
            watch.look()
        if watch.doubt:
            raise ResticError(
                f"restic {verb} in {self.location} may have lost its lock, and must be repeated: {watch.doubt}"
            )

    async def _unlocking(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Make an attempt, and repeat it after removing the locks of dead processes and lost machines."""
        try:
            return await attempt()
        except _LockedError as error:
            # restic itself waits 30 minutes for another machine. No valid lock exists beside an exclusive one.
            await self.run("unlock", *["--remove-all"] * error.is_abandoned)
        return await attempt()

    def _locked(self, host: str, age: str, *, is_exclusive: bool) -> ResticError:
        parts = _AGE.fullmatch(age)
        age_s = 3600 * int(parts[1] or 0) + 60 * int(parts[2] or 0) + float(parts[3]) if parts else 0
        left_s = (ABANDONED_LOCK_S if is_exclusive else STALE_LOCK_S) - age_s
        error = _LockedError(
            f"{self.location} is already locked by restic on {host[:64]}; if that machine is lost, an attempt after "
            f"{max(0, left_s):.0f} s removes the lock"
        )
        error.is_abandoned = is_exclusive and left_s <= 0
        return error

    def _failure(self, verb: str, program: TetheredProgram) -> ResticError:
        if lock := _LOCKED.search(" ".join(program.errors)):
            return self._locked(lock[2], lock[3], is_exclusive=bool(lock[1]))
        lines = [line for line in program.errors if not _NOISE.fullmatch(line)]
        lines = [line for line in lines if "retrying after" not in line] or lines
        text = "; ".join(dict.fromkeys([*lines[:2], *lines[-1:]])) or "it was killed"
        return ResticError(f"restic {verb} failed in {self.location}: {text[:_MESSAGE_MAX]}")

    async def run(self, verb: str, *arguments: str, progress: Callable[[str], object] = _ignore) -> str:
        """Run a command, and return the last mebibyte of its output. ``progress`` receives a new text whenever restic
        has advanced.

        A plain ``unlock`` does nothing while it would send a signal to another program.
        """
        if (verb, *arguments) == ("unlock",) and await self._has_reused_pid():
            return ""
        return await self._unlocking(lambda: self._run_once(verb, *arguments, progress=progress))

    async def _run_once(self, verb: str, *arguments: str, progress: Callable[[str], object] = _ignore) -> str:
        output = b""
        async with self._watched(verb, *arguments, progress=progress) as (program, watch):
            while part := await program.output.read(MIB):
                output = (output + part)[-MIB:]
                if steps := _STEP.findall(part):
                    watch.step = " ".join(steps[-1].decode(errors="replace").split())
            code = await program.wait()
        if code != 0:
            raise self._failure(verb, program)
        return output.decode(errors="replace")

    async def _has_reused_pid(self) -> bool:
        for lock_id in (await self._run_once("list", "--no-lock", "locks")).split():
            try:
                lock = await self._run_once("cat", "--no-lock", "lock", lock_id)
            except ResticError:
                continue  # the lock is gone or damaged, so `unlock` skips it too
            if names_other_program(lock, self.clock.wall_ms()):
                return True
        return False

    async def keeps_holes(self) -> bool:
        """Whether this release can restore sparse files. Release 0.14 fills their holes with zeros."""
        return "--sparse" in await self.run("restore", "--help")

    async def restore(
        self, snapshot: str, name: str, target: Path, progress: Callable[[str], object], *, sparse: bool
    ) -> None:
        """Restore the directory ``name`` of a snapshot into ``target``. ``sparse`` needs :meth:`keeps_holes`."""
        options = ["--include", f"/{name}", "--target", str(target), *["--sparse"] * sparse]
        await self.run("restore", "--no-lock", self.aliases.get(snapshot, snapshot), *options, progress=progress)

    async def can_extend(self, parent: str) -> bool:
        """Check that a backup could start now. Return False if ``parent`` names a snapshot that cannot be read."""
        await self._check_space()
        parent = self.aliases.get(parent, parent)
        try:
            await self.run("cat", *(("snapshot", parent[:_PREFIX]) if parent else ("config",)))
        except ResticError as error:
            if not _is_about(parent, error):
                raise
            return False
        return True

    async def backup(
        self,
        directory: Path,
        names: Sequence[str],
        parent: str,
        options: Sequence[str],
        progress: Callable[[str], object],
        made: Callable[[str], object],
    ) -> ResticSnapshot:
        """Save the directories ``names`` of ``directory``.

        Args:
            parent: an earlier snapshot, whose files are not read again. If it is empty or lost, all files are read.
            made: receives the id of the snapshot, even if this call then fails.
        """
        parent = self.aliases.get(parent, parent)
        arguments = (f"--parent={parent[:_PREFIX]}" if parent else "--force", *options, "--", *names)
        try:
            return await self._unlocking(lambda: self._backup(directory, arguments, progress, made))
        except ResticError as error:
            if not _is_about(parent, error):
                raise
        return await self.backup(directory, names, "", options, progress, made)

    async def _backup(
        self,
        directory: Path,
        arguments: Sequence[str],
        progress: Callable[[str], object],
        made: Callable[[str], object],
    ) -> ResticSnapshot:
        await self._check_space()
        summary: dict[str, Any] = {}
        async with self._watched("backup", "--json", *arguments, progress=progress, cwd=directory) as (program, watch):
            async for message in _messages(program):
                if message.get("message_type") == "summary" and message.get("snapshot_id"):
                    summary = {**message, "snapshot_id": self._real_id(message["snapshot_id"])}
                    made(summary["snapshot_id"])
                elif message.get("message_type") == "status":
                    watch.step = f"{message.get('percent_done', 0):.0%}, {message.get('files_done', 0)} files"
                    await self._check_space()
            code = await program.wait()
        if code not in (0, _INCOMPLETE) or not summary.get("snapshot_id"):
            raise self._failure("backup", program)
        unread = tuple(line for line in program.errors if code and "at least one source file" not in line)
        if code and (not unread or program.error_count > len(program.errors)):
            unread = (f"{program.error_count} files could not be read", *unread)
        return ResticSnapshot(
            summary["snapshot_id"], summary.get("data_added", 0), unread, summary.get("files_unmodified", 0)
        )

    async def _check_space(self) -> None:
        """restic would fill the disk, and then retry for minutes. Only a manager of release 0.9.0 makes an agent write
        to a directory, so delete this method together with ``node.backup.jobs._direct_restic``."""
        if os.path.isabs(self.location):
            await asyncio.to_thread(check_space, self.location)

    def _real_id(self, snapshot: str) -> str:
        """Return the id of a snapshot that restic has reported, perhaps with only its first digits."""
        return next((real for real, alias in self.aliases.items() if alias.startswith(snapshot)), snapshot)


def _is_about(snapshot: str, error: ResticError) -> bool:
    return bool(snapshot) and snapshot[:8] in str(error)


async def _messages(program: TetheredProgram) -> AsyncIterator[dict[str, Any]]:
    """Yield the JSON objects in the output. restic also prints some plain lines and control characters."""
    async for line in program.output:
        message = None
        with suppress(ValueError):
            message = json.loads(line[line.find(b"{") :])
        if isinstance(message, dict):
            yield message
