"""On a node, a wait that ends without an answer never gives the good verdict."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.pb.k8s.core_v1_pb2 import Container, HTTPGetAction, Pod
from node import cleanup, disk_check
from node.backup import pause, saving
from node.kubelet import probes
from node.layout import Layout
from node.link import connections
from node.link.session import AgentSession
from node.policy.enforcer import POLICY_PREFIX, PolicyEnforcer
from node.storage import nfs_volumes
from tests.fakes.hanging import in_virtual_time, never, silence_http

pytestmark = pytest.mark.quick


def paused_backup(monkeypatch: pytest.MonkeyPatch, catch_up: object) -> MagicMock:
    @asynccontextmanager
    async def paused(_containers: object, limit_s: float, _clock: object) -> AsyncIterator[None]:
        async with asyncio.timeout(limit_s):
            yield

    monkeypatch.setattr(pause, "paused", paused)
    return MagicMock(clock=SystemClock(), _mapped=AsyncMock(), copy=SimpleNamespace(catch_up=catch_up))


def test_a_backup_fails_if_its_copy_outlasts_the_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(saving.PauseLimitError):
        in_virtual_time(saving._Backup._catch_up_paused(paused_backup(monkeypatch, never), []))


async def test_a_backup_fails_if_files_change_during_the_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(saving.VolumeJobError, match="files changed"):
        await saving._Backup._catch_up_paused(paused_backup(monkeypatch, AsyncMock(return_value=False)), [])


async def test_a_pause_has_failed_if_its_helper_has_resumed_the_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    helper = SimpleNamespace(stdin=MagicMock(), stdout=AsyncMock(), wait=AsyncMock(return_value=1), returncode=1)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", AsyncMock(return_value=helper))
    with pytest.raises(TimeoutError):
        async with pause.paused([], 600, SystemClock()):
            pass


@pytest.mark.parametrize("late_error", [None, OSError(errno.ENOSPC, "full")], ids=["success", "full disk"])
def test_a_disk_that_hangs_has_failed_and_its_late_answer_proves_no_recovery(
    late_error: OSError | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sync(_descriptor: int) -> None:
        thawed.wait()
        if late_error is not None:
            raise late_error

    thawed, check = threading.Event(), disk_check.DiskCheck(tmp_path)
    monkeypatch.setattr(os, "fdatasync", sync)
    monkeypatch.setattr(disk_check, "_SLOW_S", 0)
    monkeypatch.setattr(disk_check, "HUNG_S", 0)
    others = set(threading.enumerate())
    check.stop()  # it tests once more
    check._run(MagicMock())
    thawed.set()
    for thread in set(threading.enumerate()) - others:
        if thread.name == "disk-test":
            thread.join()
    assert "has not answered" in check.trouble


def test_an_http_probe_without_an_answer_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    async def probe() -> probes.ProbeResult:
        prober = MagicMock(_http={}, _source=lambda *_: "")
        target = probes.ProbeTarget("127.0.0.1", Container(), "1")
        result = await probes.RealProber._get(prober, HTTPGetAction(port={"intVal": 1}), target, 1, "probe")
        await prober._http[""].close()
        return result

    silence_http(monkeypatch)
    result = in_virtual_time(probe())
    assert (result.ok, result.is_unknown) == (False, False)


def test_a_tcp_probe_without_an_answer_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio.BaseEventLoop, "getaddrinfo", never)
    assert not in_virtual_time(probes._connect("127.0.0.1", 1, 1, "")).ok


def test_a_replica_that_does_not_answer_a_health_check_is_not_ready() -> None:
    channel = MagicMock(unary_unary=lambda *_, **__: never)
    assert not in_virtual_time(connections.is_ready(channel, SystemClock(), 1))


def test_statuses_that_no_replica_acknowledges_do_not_count_as_stored() -> None:
    session = MagicMock(_clock=SystemClock(), _changed=asyncio.Event(), outbox=SimpleNamespace(all_stored=False))
    assert not in_virtual_time(AgentSession.wait_stored(session, 1))


def test_a_pod_does_not_start_while_the_loading_of_its_policies_hangs() -> None:
    enforcer = MagicMock(_clock=SystemClock(), _starting={})
    enforcer._policy_topics.return_value = [SimpleNamespace(name=f"{POLICY_PREFIX}default/db")]
    assert in_virtual_time(PolicyEnforcer.isolate(enforcer, Pod(metadata={"namespace": "default"}), "10.0.0.1"))


def test_a_share_whose_server_does_not_answer_is_not_mounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nfs_volumes, "run_tool", never)
    with pytest.raises(nfs_volumes.ContainerConfigError, match="has not answered"):
        in_virtual_time(nfs_volumes._mount(nfs_volumes.NfsExport("server", "/share"), tmp_path))


def test_pods_do_not_count_as_removed_if_the_runtime_does_not_answer(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    layout.prepare()
    with pytest.raises(ConfigError, match="does not answer"):
        in_virtual_time(cleanup.remove_pods(MagicMock(start=never, close=AsyncMock()), layout))
