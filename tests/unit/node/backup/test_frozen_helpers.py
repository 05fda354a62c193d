"""A helper process that hangs neither keeps a pod paused, nor blocks the next backup."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from node.backup import pause
from node.backup.copying import volume_copy
from node.backup.quiescing import PodQuiescer, VolumeUsers
from tests.fakes.loop_time import child_process, skip_time_until_done
from tests.unit.node.backup.support import WritingPod
from tests.waiting import eventually


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[WritingPod]:
    made = WritingPod(tmp_path)
    with made.process:
        yield made
        made.process.kill()


async def test_a_pause_ends_although_its_helper_is_frozen(pod: WritingPod) -> None:
    async with asyncio.timeout(60), pause.paused(pod.list_containers(), 100, SystemClock()):
        (await child_process("resume_helper")).suspend()
    await eventually(lambda: not pod.is_paused())


async def test_a_frozen_copy_fails_and_is_killed(pod: WritingPod) -> None:
    async with volume_copy(pod.layout.persistent, ["v"], print) as copy:
        helper = await child_process("copy_helper")
        helper.suspend()
        surveying = asyncio.create_task(copy.survey([]))
        await skip_time_until_done(surveying)
        assert "no progress" in str(surveying.exception())
    assert not helper.is_running()


@pytest.mark.parametrize("moment", ["start", "end"])
async def test_hooks_end_although_the_helper_that_thaws_is_frozen(pod: WritingPod, tmp_path: Path, moment: str) -> None:
    pod.pod.metadata.annotations["pre.hook.backup.velero.io/command"] = "begin"
    users = VolumeUsers(pod, lambda _: ["u1"], lambda _: pod.pod)
    quiescer = PodQuiescer(pod.layout, tmp_path / "journal", users, SystemClock())
    is_inside = asyncio.Event()
    may_end = asyncio.Event()

    async def prepare() -> None:
        async with quiescer.prepared([pod.pod], ["v"], print):
            is_inside.set()
            await may_end.wait()

    preparing = asyncio.create_task(prepare())
    helper = await child_process("thaw_helper")
    if moment == "end":
        await is_inside.wait()
    helper.suspend()
    may_end.set()
    await skip_time_until_done(preparing)
    assert preparing.exception() is None or "no hook was run" in str(preparing.exception())
    assert not helper.is_running()
    await prepare()
