"""Runs programs that must not outlive this process."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

__all__ = ["TetheredProgram", "tethered"]

_HELPER: Final = Path(__file__).with_name("tether_helper.py")
_LINE_BYTES_MAX: Final = 4 << 20
_ERROR_LINES_MAX: Final = 50


class TetheredProgram:
    """A running program. ``errors`` has the last lines of its standard error, and ``error_count`` counts all."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        self._process = process
        self.output = process.stdout
        self.errors: deque[str] = deque(maxlen=_ERROR_LINES_MAX)
        self.error_count = 0
        self._reading = asyncio.ensure_future(self._read_errors())

    async def _read_errors(self) -> None:
        assert self._process.stderr is not None
        async for line in self._process.stderr:
            if text := line.decode(errors="replace").strip():
                self.errors.append(text)
                self.error_count += 1

    @property
    def has_ended(self) -> bool:
        return self._process.returncode is not None

    def interrupt(self) -> None:
        """Send SIGINT, and SIGKILL after five seconds."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    async def wait(self) -> int:
        """Discard the rest of the output, and return the exit code."""
        while await self.output.read(1 << 20):
            pass
        await asyncio.shield(self._reading)
        return await self._process.wait()


@asynccontextmanager
async def tethered(
    argv: Sequence[str], *, env: Mapping[str, str] | None = None, cwd: Path | None = None, prefix: Sequence[str] = ()
) -> AsyncIterator[TetheredProgram]:
    """Start a program. It is interrupted when the block or this process ends. Raises OSError.

    Args:
        prefix: a command that runs its further arguments as another user.
    """
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *prefix, sys.executable, "-IS", _HELPER, *argv,
        stdin=pipe, stdout=pipe, stderr=pipe, env=env, cwd=cwd, limit=_LINE_BYTES_MAX, start_new_session=True,
    )  # fmt: skip
    program = TetheredProgram(process)
    try:
        yield program
    finally:
        program.interrupt()
        await program.wait()
