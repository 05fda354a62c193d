"""A manager follows the orders of its replica. Here both run in one event loop, and the test provides the replica's
answers."""

from __future__ import annotations

import asyncio
import resource

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SeededRand
from controlplane.client.fence import acquire_fence
from controlplane.client.socket_client import SocketCalls, encode_error
from controlplane.manager.__main__ import _limit_memory
from controlplane.manager.program import Manager, ManagerSettings
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.manager_process import resource_methods, watch_method
from controlplane.transport.socket_calls import Responder, SocketCaller
from tests.fakes.socket_pair import connect
from tests.unit.api.support import Cluster


async def test_an_appointed_manager_waits_for_a_replica_that_cannot_answer_yet():
    """An appointment often arrives during a change of leader. Regression: the process ended then, and all work waited
    for the next manager."""
    cluster = await Cluster().start()
    fence = await acquire_fence(cluster.kv, name="r1", term=1, clock=cluster.clock)
    order = manager_pb2.ManagerOrder(appointment=manager_pb2.Appointment(id="a1", fence=fence))
    questions = 0

    async def report(_payload: bytes) -> bytes:
        await asyncio.sleep(0)
        return order.SerializeToString()

    async def kinds(_payload: bytes) -> bytes:
        nonlocal questions
        questions += 1
        if questions == 1:
            raise StatusError(Code.UNAVAILABLE, "no leader")
        return api_pb2.KindsResponse().SerializeToString()

    caller = SocketCaller()
    methods = {**resource_methods(cluster.api), "Report": report, "Kinds": kinds}
    connect(caller, Responder(methods, {"Watch": watch_method(cluster.api)}, encode_error))
    manager = Manager(ManagerSettings("r1"), SocketCalls(caller), None, clock=cluster.clock, rand=SeededRand(1))
    running = asyncio.create_task(manager.run())
    for _ in range(200):
        await asyncio.sleep(0)
        cluster.clock.advance(0.1)
    assert not running.done()
    assert questions >= 2
    running.cancel()
    await asyncio.wait({running})


@pytest.mark.parametrize(("hard", "soft"), [(resource.RLIM_INFINITY, 1000), (5000, 1000), (500, 500)])
def test_the_limit_of_memory_leaves_the_one_that_only_root_may_raise(monkeypatch, hard, soft):
    """Regression: a service with ``LimitDATA`` had no manager, because the process ended at its start."""
    limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda _which: (hard, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _which, limit: limits.append(limit))
    _limit_memory(1000)
    assert limits == [(soft, hard)]
