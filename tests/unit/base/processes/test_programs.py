"""A program that a task runs ends with that task."""

from __future__ import annotations

import asyncio
import subprocess
from typing import Any

import pytest

from controlplane.base.processes.programs import run_program


async def test_a_program_gets_its_input_and_environment_and_reports_its_errors() -> None:
    script = 'read -r word; echo ignored; echo "$word $WHO" >&2; exit 3'
    assert await run_program(["/bin/sh", "-c", script], stdin=b"ahoy\n", env={"WHO": "crew"}) == (3, "ahoy crew")


async def test_a_missing_program_is_an_error() -> None:
    with pytest.raises(FileNotFoundError):
        await run_program(["/no/such/program"])


@pytest.mark.parametrize("turns", range(1, 5))
async def test_the_event_loop_can_end_at_any_moment_of_the_start(monkeypatch: pytest.MonkeyPatch, turns: int) -> None:
    """Regression: asyncio waited for ever for a process whose start was cancelled."""
    popen, started = subprocess.Popen, []

    def start(*args: Any, **options: Any) -> subprocess.Popen[bytes]:
        started.append(popen(*args, **options))
        return started[-1]

    monkeypatch.setattr(subprocess, "Popen", start)
    running = asyncio.create_task(run_program(["sleep", "600"]))
    for _ in range(turns):
        await asyncio.sleep(0)
    for task in asyncio.all_tasks() - {asyncio.current_task()}:  # as asyncio.run does at its end
        task.cancel()
    await asyncio.wait([running], timeout=60)
    assert running.cancelled()
    assert [process.returncode for process in started] == [-9]
