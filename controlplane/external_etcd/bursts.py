"""Sends concurrent writes to etcd in bursts, each write as its own transaction.

A burst shares etcd's syncs and the messages between its members, and wakes each watching replica once. While a burst is
unanswered, later writes gather for the next one. A single writer never waits. As with the built-in store, a busy
replica adds a pause (``raft.spacing``), and patient writes wait for others (``etcd.patience``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from controlplane.etcd.patience import CallerScores
from controlplane.raft.spacing import Spacing
from controlplane.store.kv import PatientCaller

#: No write waits longer than this for its burst.
_WAIT_S_MAX: Final = 0.05
#: Patient writes give up their seats in flow control, so their number needs its own limit.
_PATIENT_MAX: Final = 500


class WriteBursts:
    """Await :meth:`begin` before each write, and call :meth:`end` when it has ended."""

    def __init__(self, busy_s: Callable[[], float]) -> None:
        self._loop = asyncio.get_running_loop()
        self._spacing = Spacing(busy_s)
        self._scores = CallerScores()
        self._gate = asyncio.Event()
        self._timer: asyncio.Handle | None = None
        self._due_s = self._earliest_s = self._answered_s = 0.0
        self._gathered = self._unanswered = 0
        self._is_urgent = False

    async def begin(self, patient: PatientCaller | None) -> None:
        now_s = self._loop.time()
        if patient and self._scores.waits(patient.names, now_s, self._answered_s) and self._unanswered < _PATIENT_MAX:
            patient.on_wait()
        else:
            self._is_urgent = True
        self._gathered += 1
        self._open_by(self._earliest_s if self._is_urgent and not self._unanswered else now_s + _WAIT_S_MAX)
        await self._gate.wait()
        self._unanswered += 1

    def end(self) -> None:
        self._unanswered -= 1
        self._answered_s = self._loop.time()
        if self._is_urgent and not self._unanswered:
            self._open_by(self._earliest_s)

    def _open_by(self, due_s: float) -> None:
        if self._timer is not None:
            if self._due_s <= due_s:
                return
            self._timer.cancel()
        self._due_s, self._timer = due_s, self._loop.call_at(due_s, self._open)

    def _open(self) -> None:
        now_s = self._loop.time()
        self._earliest_s = now_s + self._spacing.after_entry(self._gathered, now_s)
        self._gate.set()
        self._gate, self._timer, self._gathered, self._is_urgent = asyncio.Event(), None, 0, False
