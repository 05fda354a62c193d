"""After any one call to the gateway's process has failed, the next attempt works."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from controlplane.client.interface import UnavailableError
from controlplane.controllers.backups.gateway import GatewayProcess
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.backup_pb2 import RestoreVolume, SavedVolume, VolumeJob, VolumeJobStatus
from tests.fakes.loop_time import child_process, skip_time_until_done
from tests.unit.recovery.gateway.support import new_place
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def jobs_of(snapshot: str) -> list[VolumeJob]:
    return [VolumeJob(id=snapshot, restore=RestoreVolume(source=SavedVolume(snapshot=snapshot)))]


async def check_that_it_works(gateway: GatewayProcess, snapshot: str) -> None:
    """The gateway can only miss the snapshot if it has the settings, and has opened the repository."""
    status = VolumeJobStatus()
    while not status.done:
        await asyncio.sleep(0.01)
        (status,) = await gateway.ask(Node(), jobs_of(snapshot))
    assert f"has 0 snapshots with the id {snapshot}" in status.error


@pytest.mark.parametrize("fault", ["frozen", "killed", "cancelled"])
async def test_the_next_attempt_works_after_each_kind_of_call_has_failed(fault: str, tmp_path: Path) -> None:
    earlier = psutil.Process().children()
    with closing(GatewayProcess((), new_place(str(tmp_path)))) as gateway:
        for call, jobs in {"first": jobs_of("new"), "later": jobs_of("new"), "last": []}.items():
            asking = asyncio.create_task(gateway.ask(Node(), jobs))
            process = await child_process("recovery.gateway", lambda child: child not in earlier)
            process.suspend()
            await asyncio.sleep(0)
            if fault == "cancelled":
                asking.cancel()
                await asyncio.wait([asking])
                process.resume()
            else:
                if fault == "killed":
                    process.kill()
                await skip_time_until_done(asking)
                assert isinstance(asking.exception(), UnavailableError)
                await eventually(lambda process=process: not process.is_running())
            await check_that_it_works(gateway, call)
