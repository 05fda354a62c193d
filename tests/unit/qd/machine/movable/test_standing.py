"""The holder of the API's address chooses the replicas that get its connections."""

from __future__ import annotations

from types import SimpleNamespace

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.qd.machine.movable import standing

OWN, OTHER = "10.0.0.1:7410", "10.0.0.2:7410"


async def test_a_slow_replica_is_avoided_between_its_stalls_unless_no_other_one_serves(tmp_path, monkeypatch):
    clock, ready, stalls_s = ManualClock(), {OWN, OTHER}, [0.8]

    async def serves(_session, replica):
        clock.advance(stalls_s.pop() if stalls_s else 0.0)
        return replica in ready

    async def chosen():
        return await addresses._find_replicas(None, has_replica=True, is_needed=True)

    monkeypatch.setattr(standing, "_serves", serves)
    machine = SimpleNamespace(name="m1", replica=True, client=OWN, endpoints=[OWN, OTHER])
    addresses = standing.MachineAddresses(tmp_path, machine, clock=clock, rand=SeededRand(1))
    assert [await chosen(), await chosen()] == [([OTHER], True)] * 2
    ready.remove(OTHER)
    assert await chosen() == ([OWN], True)
    ready.add(OTHER)
    clock.advance(10.0)
    assert await chosen() == ([OWN], True)
