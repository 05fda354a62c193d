"""Runs the real backup controller, as a manager process does."""

from __future__ import annotations

import asyncio
import contextlib
import math
from types import SimpleNamespace
from unittest.mock import patch

from controlplane.base.errors import Code
from controlplane.base.timing.witnessed_time import ClockWatch
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.controllers.backups.controller import BackupController
from controlplane.controllers.base import Environment
from tests.sim.volumes.api import Caches, Client
from tests.sim.volumes.gateway import Gateway


def witnessed_days(clock):
    """Let a running manager witness the days that the simulation skips, so that backups and directories expire."""
    watched = SimpleNamespace(wall_ms=clock.wall_ms, monotonic=lambda: clock.true_ms() / 1000)
    return patch("controlplane.controllers.backups.catalog.ClockWatch", lambda _: ClockWatch(watched))


class Manager:
    """One manager, from its start to its death. It dies after ``writes_left`` more writes to volumes, pods and
    backups."""

    def __init__(self, world):
        self._world = world
        self._caches = Caches(lambda: world.random.choice((0.001, 0.001, 0.02, world.lag_s)))
        env = Environment(Client(world.store, self._written), self._caches, self, world.clock, world.rand)
        self._controller = BackupController(
            env, self, lambda: "c1", lambda _: Gateway(world.place, self._connect), world.place.open
        )
        self._caches.fill(world.store)
        world.store.watchers.append(self._caches.changed)
        self._tasks, self._wanted = [], {}
        self.writes_left = math.inf
        self._controller.on_lead()
        self._controller.attach(self._enqueue)
        for key in self._controller.search_keys():
            self._enqueue(key, 0)

    def stop(self):
        self._controller.attach(None)
        self._world.store.watchers.remove(self._caches.changed)
        for task in self._tasks:
            task.cancel()

    async def _connect(self, node, job_id):
        await self._world.machines[node].relay(job_id)

    def _enqueue(self, key, _delay_s):
        if key not in self._wanted:
            self._wanted[key] = asyncio.Event()
            self._tasks.append(self._world.spawn(self._work(key)))
        self._wanted[key].set()

    async def _work(self, key):
        wanted = self._wanted[key]
        while True:
            wanted.clear()
            again_s = 0.1
            with contextlib.suppress(ApiError):
                again_s = await self._controller.reconcile(key)
            await asyncio.sleep(0.001)
            timer = self._world.clock.call_later(1e9 if again_s is None else again_s, wanted.set)
            await wanted.wait()
            timer.cancel()

    async def _written(self, changes):
        world = self._world
        self.writes_left -= "data" not in changes
        if self.writes_left <= 0:
            world.note("the manager dies after a write")
            world.stop_manager(world.random.uniform(0, 4))
            await asyncio.sleep(0)
        if world.random.random() < world.lost_answers:
            raise UnavailableError(Code.UNAVAILABLE, "the answer was lost", unknown_outcome=True)

    def event(self, regarding, _type, reason, text):
        self._world.counts[reason] += 1
        self._world.note(f"  {regarding.metadata.name}: {reason}: {text}")

    async def ask(self, node, method, request, *, timeout_s):
        machine = self._world.machines[node.metadata.name]
        if machine.answers:
            answer = await machine.call(method, request)
            if machine.answers and self._world.random.random() >= self._world.lost_answers:
                return answer
        await asyncio.sleep(timeout_s)
        raise UnavailableError(Code.UNAVAILABLE, "the agent does not answer")
