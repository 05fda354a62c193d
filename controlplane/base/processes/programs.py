"""Runs a program from a task that may be cancelled at any moment.

This module does not use asyncio's subprocesses. These finish their start in a task of their own. If that task is
cancelled, as all tasks are when ``asyncio.run`` ends, the caller waits for ever.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from typing import BinaryIO, Final

from controlplane.base.event_loop.cancellation import keep_cancellation, shielded
from controlplane.base.host.kernel import memfd_create

__all__ = ["run_program"]

_ERRORS_BYTES_MAX: Final = 64 * 1024


async def run_program(
    command: Sequence[str], *, stdin: bytes = b"", env: Mapping[str, str] | None = None
) -> tuple[int, str]:
    """Run a program, and return its exit code and the first 64 KiB of its standard error.

    If the call is cancelled, it kills the program and waits for its end.

    Raises:
        OSError: the program cannot be started.
    """
    # These are files and not pipes, which the program's children could keep open.
    with _memory_file() as given, _memory_file() as errors:
        given.write(stdin)
        given.seek(0)
        process = subprocess.Popen(command, env=env, stdin=given, stdout=subprocess.DEVNULL, stderr=errors)  # noqa: ASYNC220
        ended = asyncio.get_running_loop().run_in_executor(None, process.wait)
        try:
            code = await shielded(ended)
        finally:
            process.kill()
            with keep_cancellation():
                await shielded(ended)
        errors.seek(0)
        return code, errors.read(_ERRORS_BYTES_MAX).decode(errors="replace").strip()


def _memory_file() -> BinaryIO:
    if sys.platform != "linux":
        return tempfile.TemporaryFile()
    return os.fdopen(memfd_create("program"), "w+b")
