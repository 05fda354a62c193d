"""Runs restic, which stores the files of volumes. Release 0.14 and later work. See https://restic.readthedocs.io.

Passwords and credentials are passed in the environment, because all users of a machine can read command lines.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.limits import MIB
from controlplane.base.restic_location import prepared, repository_in
from controlplane.base.tether import TetheredProgram, tethered

__all__ = ["INSTALL_HINT", "Restic", "ResticError", "ResticSnapshot", "repository_in"]

INSTALL_HINT: Final = "restic is not installed: run `apt install restic`, `dnf install restic`, or see restic.net"
_INHERITED: Final = ("PATH", "HOME", "TMPDIR", "SSL_CERT_FILE", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY")
#: A backup stops if the place's disk has less free space. The archive of the objects needs half of it.
_RESERVE_BYTES: Final = 256 * MIB
#: The exit code of a backup that has written a snapshot, but could not read every file.
_INCOMPLETE: Final = 3
_PIPE_POLL_S: Final = 0.02
_MESSAGE_MAX: Final = 500
#: Lines of stack traces, and advice that does not fit a cluster.
_NOISE: Final = re.compile(r"[\w./()*-]+(:\d+( \+0x\w+)?)?|Is there a repository.*|.*`unlock` command.*")


class ResticError(QuarterdeckError):
    """restic is missing, or has failed."""


@dataclass(frozen=True, slots=True)
class ResticSnapshot:
    """A new snapshot. ``unread`` has the messages about files that it lacks."""

    id: str
    added_bytes: int
    unread: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Restic:
    """Runs restic on one repository. The coroutines raise ResticError, and stop restic if they are cancelled.

    Attributes:
        key_hint: the id of the key that the password opens. Each other key that restic tries takes half a second.
        cache: restic's cache directory. None: there is no cache.
        as_root: see ``subordinate_ids``.
    """

    location: str
    password: str = field(repr=False)
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    key_hint: str = ""
    cache: Path | None = None
    as_root: Sequence[str] = ()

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
        with prepared(self.environment) as (variables, extra_arguments):
            argv = ["restic", *cache, *extra_arguments, *arguments]
            async with tethered(argv, env=env | variables, cwd=cwd, prefix=self.as_root) as program:
                yield program

    def _failure(self, verb: str, program: TetheredProgram) -> ResticError:
        lines = [line for line in program.errors if not _NOISE.fullmatch(line)]
        lines = [line for line in lines if "retrying after" not in line] or lines
        text = "; ".join(dict.fromkeys([*lines[:2], *lines[-1:]])) or "it was killed"
        return ResticError(f"restic {verb} failed in {self.location}: {text[:_MESSAGE_MAX]}")

    async def run(self, verb: str, *arguments: str) -> str:
        """Run a command, and return the last mebibyte of its output."""
        async with self._start(verb, *arguments) as program:
            output = b""
            while part := await program.output.read(MIB):
                output = (output + part)[-MIB:]
            if await program.wait() != 0:
                raise self._failure(verb, program)
        return output.decode(errors="replace")

    async def restore(self, snapshot: str, name: str, target: Path, *, sparse: bool) -> bool:
        """Restore the directory ``name`` of a snapshot into ``target``. Return False if ``sparse`` was asked for, but
        this release of restic fills holes with zeros."""
        keeps_holes = sparse and "--sparse" in await self.run("restore", "--help")
        options = ["--sparse"] if keeps_holes else []
        await self.run("restore", "--no-lock", snapshot, "--include", f"/{name}", "--target", str(target), *options)
        return keeps_holes or not sparse

    async def backup(
        self,
        parent: Path,
        names: Sequence[str],
        options: Sequence[str],
        progress: Callable[[int, int], None],
        when_ready: Callable[[], Awaitable[None]],
    ) -> ResticSnapshot:
        """Save the directories ``names`` of ``parent``.

        Args:
            progress: receives the bytes read and the total.
            when_ready: runs when restic has opened the repository, which takes a second, and before it reads a file.
                For this, restic must read its empty list of excluded files from a named pipe.
        """
        await self._check_space()
        summary: dict[str, Any] = {}
        async with AsyncExitStack() as stack:
            pipe = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="qd-restic-")), "excluded")
            os.mkfifo(pipe)
            arguments = ("backup", "--json", f"--exclude-file={pipe}", *options, "--", *names)
            program = await stack.enter_async_context(self._start(*arguments, cwd=parent))
            if (descriptor := await _open_when_read(pipe, program)) is None:
                await program.wait()
                raise self._failure("backup", program)
            try:
                await when_ready()
            finally:
                os.close(descriptor)
            async for message in _messages(program):
                if message.get("message_type") == "summary":
                    summary = message
                elif message.get("message_type") == "status":
                    progress(message.get("bytes_done", 0), message.get("total_bytes", 0))
                    await self._check_space()
            code = await program.wait()
        if code not in (0, _INCOMPLETE) or not summary.get("snapshot_id"):
            raise self._failure("backup", program)
        unread = tuple(line for line in program.errors if code and "at least one source file" not in line)
        if code and (not unread or program.error_count > len(program.errors)):
            unread = (f"{program.error_count} files could not be read", *unread)
        return ResticSnapshot(summary["snapshot_id"], summary.get("data_added", 0), unread)

    async def _check_space(self) -> None:
        """restic would fill the disk, and then retry for minutes."""
        if not os.path.isabs(self.location):
            return
        try:
            free_bytes = (await asyncio.to_thread(shutil.disk_usage, self.location)).free
        except OSError as error:
            raise ResticError(
                f"cannot use {self.location}: {error.strerror}; mount the place on this machine"
            ) from error
        if free_bytes < _RESERVE_BYTES:
            raise ResticError(f"{self.location} is full: less than {_RESERVE_BYTES // MIB} MiB are free on its disk")

    async def files(self, snapshot: str, name: str) -> AsyncIterator[tuple[str, int]]:
        """Yield the path and the size of each regular file below the directory ``name`` of a snapshot."""
        async with self._start("ls", "--no-lock", "--json", "--recursive", snapshot, f"/{name}") as program:
            async for node in _messages(program):
                if node.get("type") == "file":
                    yield node["path"], node.get("size", 0)
            if await program.wait() != 0:
                raise self._failure("ls", program)

    async def read(self, snapshot: str, path: str, bytes_max: int) -> int:
        """Read a file or directory of a snapshot, which verifies its checksums. Return the number of bytes read."""
        count = 0
        async with self._start("dump", "--no-lock", snapshot, path) as program:
            while count < bytes_max and (part := await program.output.read(MIB)):
                count += len(part)
            if count < bytes_max and await program.wait() != 0:
                raise self._failure("dump", program)
        return count


async def _open_when_read(pipe: Path, program: TetheredProgram) -> int | None:
    """Open a named pipe for writing as soon as a program reads it. Return None if the program ends before."""
    while not program.has_ended:
        try:
            return os.open(pipe, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
        await SystemClock().sleep(_PIPE_POLL_S)
    return None


async def _messages(program: TetheredProgram) -> AsyncIterator[dict[str, Any]]:
    """Yield the JSON objects in the output. restic also prints some plain lines and control characters."""
    async for line in program.output:
        message = None
        with suppress(ValueError):
            message = json.loads(line[line.find(b"{") :])
        if isinstance(message, dict):
            yield message
