"""Age one real replica, with its manager, its archive and a simulated node. Exit with 1 if something keeps growing.

The clocks of the process jump over idle time, and the limits are so small that the first weeks reach them.
"""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import asyncio
import logging
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import aiohttp

from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.rand import SystemRand
from controlplane.envtest.nodes import ClusterNodes
from controlplane.raft.config import RaftConfig
from controlplane.recovery.config import KeepRules
from controlplane.recovery.saver import Worker
from controlplane.replica.app import App
from controlplane.replica.config import BackupConfig, MemberConfig, ReplicaConfig
from controlplane.store.applied_log import Dedup
from tests.ageing.census import growing, take_census
from tests.ageing.week import Week
from tests.ports import free_port

#: Each of these limits something that would otherwise grow for longer than the run lasts.
_SMALL_LIMITS = {
    "controlplane.api.admission.chain._CACHED_MAX": 10,
    "controlplane.api.flow.control._CLASSES_MAX": 30,
    "controlplane.api.rules.apiextensions._FAULTLESS_MAX": 2,
    "controlplane.base.byte_limited_cache._OF_THE_PROCESS.free_bytes": 1 << 19,
    "controlplane.testing.simulated_containers._ANSWERS_MAX": 10,
    "node.kubelet.usage._WINDOW_MIN_S": 10,
    "controlplane.client.events._REMEMBERED_MAX": 20,
    "controlplane.diagnosis.timeline.KIND_ENTRIES_MAX": 3,
    "controlplane.kube.encoding.answer_texts._REMEMBERED_BYTES_MAX": 1 << 15,
    "controlplane.recovery.recording.NOTES_MAX": 400,
}


class _JumpingLoop(asyncio.SelectorEventLoop):
    skipped_s, archive_jobs = 0.0, 0

    def time(self):
        return time.monotonic() + self.skipped_s

    async def skip(self, seconds):
        """Jump when the archive is idle, or its work would seem to have timed out."""
        while self.archive_jobs:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        self.skipped_s += seconds
        for _ in range(5):
            await asyncio.sleep(0.01)


def _patches(loop):
    of, run = RaftConfig.of, Worker.run

    async def counted(*args, **options):
        loop.archive_jobs += 1
        try:
            return await run(*args, **options)
        finally:
            loop.archive_jobs -= 1

    yield patch.object(Worker, "run", counted)
    yield from (patch(name, limit) for name, limit in _SMALL_LIMITS.items())
    yield patch.object(Dedup.__init__, "__defaults__", (200, 1 << 20))
    yield patch.object(
        RaftConfig, "of", lambda **given: replace(of(**given), catch_up_entries=199, wal_segment_bytes=1 << 16)
    )
    yield patch.object(SystemClock, "monotonic", staticmethod(loop.time))
    yield patch.object(SystemClock, "wall_ms", lambda _self: int(1000 * (time.time() + loop.skipped_s)))


async def _age(weeks, folder, skip):
    me = MemberConfig("r1", *(f"127.0.0.1:{free_port()}" for _ in range(3)))
    backup = BackupConfig(str(folder / "archive"), keep=KeepRules(last=2, hourly=2, daily=2))
    nodes, censuses = ClusterNodes(1, folder / "nodes", SystemClock(), SystemRand()), []
    app = App(
        ReplicaConfig("r1", folder / "r1", (me,), snapshot_entries=200, cluster_cidr="127.128.0.0/22", backup=backup),
        agents=nodes.calls,
        alone=False,
    )

    async def live():
        while not nodes.are_connected:
            await skip(0)
        for number in range(weeks):
            connector = aiohttp.TCPConnector(force_close=True)
            async with aiohttp.ClientSession(f"http://{me.client}", connector=connector) as http:
                await Week(http, f"week-{number:03}", skip).live()
            censuses.append(take_census(folder))
            if number % 4 == 3:
                print(f"week {number + 1} of {weeks}", file=sys.stderr)

    await app.start()
    try:
        await app.wait_synced()
        await run_until_first(app.wait(asyncio.Event()), nodes.run(app), live())
    finally:
        await app.kill()
    assert len(censuses) == weeks, "the replica or the node has stopped"
    return censuses


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.ageing", description=__doc__)
    parser.add_argument("--weeks", type=int, default=52, choices=range(12, 1000), metavar="12..999")
    weeks = parser.parse_args().weeks
    logging.basicConfig(level=logging.ERROR)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        loop = _JumpingLoop()
        for one in _patches(loop):
            stack.enter_context(one)
        censuses = stack.enter_context(asyncio.Runner(loop_factory=lambda: loop)).run(_age(weeks, folder, loop.skip))
    for name, series in sorted((found := growing(censuses)).items()):
        print(f"{name}:", *series[:: weeks // 12])
    print(f"{len(censuses)} weeks: {len(found)} of {len(censuses[-1])} counts keep growing")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
