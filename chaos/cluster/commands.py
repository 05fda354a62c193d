"""Runs commands of ``qd``, as a user would."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.machines import own_environment, qd_program

__all__ = ["run_qd"]

_COMMAND_S: Final = 300.0


async def run_qd(driver: ClusterDriver, *words: str, options: Sequence[str] = ()) -> str:
    """Run a command with these global options. Return an empty string, or the end of its output if it failed."""
    process = await asyncio.create_subprocess_exec(
        qd_program(), "--folder", driver.root, *options, *words,
        env=own_environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        start_new_session=True,
    )  # fmt: skip
    shown = f"`qd {' '.join(words[:2])}`"
    try:
        async with asyncio.timeout(_COMMAND_S):
            output, errors = await process.communicate()
    except TimeoutError:
        return f"{shown} did not end within {_COMMAND_S:g} s"
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    said = errors if words[:2] == ("backup", "enable") else output + errors  # that command prints the secret
    return f"{shown} failed: {said.decode(errors='replace').strip()[-600:]}" if process.returncode else ""
