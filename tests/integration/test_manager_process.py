"""A real manager process with an API server: it works when it is appointed, and its replica notices how it ends."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import psutil
import pytest

from controlplane.api.server import ApiServer
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client.fence import acquire_fence
from controlplane.client.inprocess import InProcessClient
from controlplane.etcd.kv import LocalKV
from controlplane.kube.kinds import KINDS
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.replica.manager_process import ManagerProcess
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft
from tests.waiting import eventually

pytestmark = pytest.mark.slow

#: Python runs this code in each process that has the folder in PYTHONPATH. It makes the controller spin on one object,
#: and lose a worker on another.
SPINS = """
import asyncio
import sys

if "controlplane.manager" in sys.orig_argv:
    from controlplane.controllers.workloads.deployment import DeploymentController

    reconcile = DeploymentController.reconcile

    async def spin(self, key):
        while key == "default/poison":
            pass
        if key == "default/cancels":
            raise asyncio.CancelledError
        return await reconcile(self, key)

    DeploymentController.reconcile = spin
"""


class Site:
    """The API of one replica, and its manager."""

    def __init__(self) -> None:
        self.clock, rand = SystemClock(), SystemRand()
        store = Store()
        self.kv = LocalKV(FakeRaft(store), store, clock=self.clock, rand=rand)
        self.api = ApiServer(self.kv, clock=self.clock, rand=rand)
        self.client = InProcessClient(self.api, clock=self.clock, rand=rand)

        async def kinds():
            return KINDS

        self.manager = ManagerProcess(
            ["--name", "r1"],
            self.api,
            kinds,
            self.api.running,
            cluster_id=lambda: "c1",
            authorities=lambda: b"",
            read_extension=lambda _path: asyncio.sleep(0, b""),
            clock=self.clock,
        )
        self.appointments = 0

    async def appoint(self) -> None:
        await eventually(lambda: self.manager.healthy)
        self.appointments += 1
        fence = await acquire_fence(self.kv, name="r1", term=self.appointments, clock=self.clock)
        self.manager.appoint(manager_pb2.Appointment(id=str(self.appointments), fence=fence))

    async def deploy(self, name: str) -> None:
        deployment = Deployment()
        deployment.metadata.name, deployment.metadata.namespace = name, "default"
        deployment.spec.selector.matchLabels["app"] = deployment.spec.template.metadata.labels["app"] = name
        deployment.spec.template.spec.containers.add(name="main", image="host", command=["sleep", "1"])
        await self.client.create(deployment)

    async def has_pods(self, name: str) -> None:
        """Return when the Deployment has a pod."""
        there = await self.client.list(Pod, label_selector=f"app={name}")
        if there.items:
            return
        since = there.resource_version
        async with self.client.watch(Pod, label_selector=f"app={name}", resource_version=since) as events:
            async for event in events:
                if event.object is not None:
                    return


@pytest.fixture
async def site(monkeypatch, tmp_path: Path):
    (tmp_path / "sitecustomize.py").write_text(SPINS)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")])))
    monkeypatch.setattr("controlplane.replica.manager_link.HUNG_S", 1.5)
    made = Site()
    await made.api.bootstrap()
    running = asyncio.create_task(made.manager.run())
    async with asyncio.timeout(90):
        yield made
    pid = made.manager.pid
    running.cancel()
    await asyncio.wait({running})
    assert not pid or not psutil.pid_exists(pid)


async def test_a_manager_works_when_appointed_and_is_replaced_when_killed(site):
    await site.appoint()
    await site.deploy("web")
    await site.has_pods("web")
    metrics = await site.manager.metrics()
    assert b'workqueue_adds_total{name="deployment"}' in metrics
    assert b"_created" not in metrics  # the replica omits these metrics too
    pid = site.manager.pid
    os.kill(pid, signal.SIGKILL)
    await eventually(lambda: site.manager.pid not in (0, pid))
    assert site.manager.ended_on == ""
    await site.appoint()
    await site.deploy("again")
    await site.has_pods("again")


async def test_a_stopped_manager_is_left_alone_and_one_that_spins_is_ended_with_the_name_of_the_object(site):
    await site.appoint()
    pid = site.manager.pid
    os.kill(pid, signal.SIGSTOP)
    await eventually(lambda: not site.manager.healthy)
    os.kill(pid, signal.SIGCONT)
    await eventually(lambda: site.manager.healthy)
    assert site.manager.pid == pid
    await site.deploy("poison")
    await eventually(lambda: site.manager.ended_on)
    assert site.manager.ended_on == "deployment|default/poison"
    assert site.manager.ended_in == "1"


@pytest.mark.provokes("event=manager_exits|was cancelled while its queue was running")
async def test_a_manager_that_loses_a_worker_exits_and_is_reported(site):
    await site.appoint()
    await site.deploy("cancels")
    await eventually(lambda: site.manager.ended_in)
    status = StatusResponse(name="r1")
    site.manager.describe(status)
    assert [finding.cause for finding in status.findings] == ["manager_stalled"]
    assert status.findings[0].what.endswith("its process ended (failed)")
