"""The process of a manager ends cleanly."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from controlplane.base.event_loop.work_marks import MARK_BYTES, WorkMarks
from controlplane.manager import __main__ as program


async def test_work_can_end_after_the_replica_has_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the log had tracebacks with "mmap closed or invalid" after a kill of the replica."""
    workers = []

    def manager(_settings: Any, _calls: Any, memory: Any, **_: Any) -> Mock:
        workers.append(asyncio.create_task(WorkMarks(memory).run("an object", asyncio.Event().wait())))
        return Mock(run=asyncio.Event().wait)

    monkeypatch.setattr(program, "Manager", manager)
    monkeypatch.setattr(program, "GcTuning", lambda _: Mock(run=lambda _: asyncio.Event().wait()))
    ours, theirs = socket.socketpair()
    ours.close()
    with (tmp_path / "marks").open("w+b") as marks:
        os.truncate(marks.fileno(), MARK_BYTES)
        await program._serve(theirs.detach(), marks.fileno(), Mock())
    workers[0].cancel()
    await asyncio.wait(workers)
    assert workers[0].cancelled()
