"""A machine's commands never take silence for success."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import aiohttp
import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.machine import cleanup, join_server, programs, volumes
from controlplane.qd.machine.movable import standing
from controlplane.qd.machine.running import MachineProcesses
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.procedures.waiting import wait_replicas
from tests.fakes.hanging import hung_program, in_virtual_time, never, silence_http

pytestmark = pytest.mark.quick

MACHINE = MachineSettings("m1", "127.0.0.1", cluster_cidr="127.128.0.0/16")


@pytest.fixture(autouse=True)
def silence(monkeypatch: pytest.MonkeyPatch) -> None:
    silence_http(monkeypatch)
    monkeypatch.setattr(asyncio, "open_connection", never)
    monkeypatch.setattr(subprocess, "run", hung_program)


def test_a_removal_warns_if_the_list_of_volumes_does_not_arrive() -> None:
    (warning,) = in_virtual_time(volumes.describe_volumes_on(MagicMock(list=never), ["m1"]))
    assert warning.startswith("cannot tell which volumes")


def test_pods_whose_removal_hangs_do_not_count_as_removed(tmp_path: Path) -> None:
    (tmp_path / "pods/1").mkdir(parents=True)
    with pytest.raises(ConfigError, match="have not ended"):
        cleanup.remove_pods(tmp_path, MACHINE)


async def test_a_release_that_hangs_at_its_trial_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "replica_argv", lambda *_: ["python", "-m", "controlplane"])
    with pytest.raises(ConfigError, match="no answer within"):
        await programs.try_programs(tmp_path, MachineSettings("m1", "127.0.0.1", node=False))


def test_a_joining_machine_that_does_not_answer_is_unreachable() -> None:
    assert in_virtual_time(join_server.obstacle("127.0.0.1:1", "word")) == "no answer"


def test_a_replica_that_does_not_answer_does_not_serve_an_address() -> None:
    async def serves() -> bool:
        async with aiohttp.ClientSession() as session:
            return await standing._serves(session, "127.0.0.1:1")

    assert not in_virtual_time(serves())


def test_a_machine_is_not_ready_while_its_replica_does_not_answer(tmp_path: Path) -> None:
    with pytest.raises(TimeoutError):
        in_virtual_time(asyncio.wait_for(MachineProcesses(tmp_path, say=print).ready(MACHINE), 10))


def test_a_local_replica_that_does_not_answer_is_not_counted_as_ready() -> None:
    cluster, waiter = MagicMock(), MagicMock()
    cluster.spec.replicas = [SimpleNamespace(metrics="127.0.0.1:1")]
    in_virtual_time(wait_replicas(cluster, waiter))
    waiter.show.assert_called_once_with("control-plane replicas ready", 0, 1)
