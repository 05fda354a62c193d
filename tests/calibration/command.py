"""Runs ``qd chaos app`` as a user would."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import suppress
from pathlib import Path

from tools.debian import run_step

_RUN_S, _STOP_S = 600, 120


async def run_app(qd: Path, work: Path, *options: str) -> int:
    """Judge ``app.json`` in a folder, write ``result.json`` and ``log`` there, and return the exit code. The cluster is
    removed even if this task is cancelled."""
    chaos = (qd, f"--folder={work}", "chaos")
    with (work / "result.json").open("w") as output, (work / "log").open("w") as log:
        process = await asyncio.create_subprocess_exec(
            *chaos, "app", "app.json", "-o", "json", *options,
            cwd=work, stdin=subprocess.DEVNULL, stdout=output, stderr=log, start_new_session=True,
        )  # fmt: skip
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), _RUN_S)
    finally:
        for stop in (process.terminate, process.kill):
            with suppress(ProcessLookupError, TimeoutError):
                stop()
                await asyncio.wait_for(process.wait(), _STOP_S)
        if has_cluster(work):
            await asyncio.to_thread(run_step, *chaos, "heal", cwd=work)
    return await process.wait()


def has_cluster(work: Path) -> bool:
    return any(path.name not in ("chaos", "lock") for path in work.glob("app/*"))
