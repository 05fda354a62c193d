"""Helpers that ``test_replica`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from controlplane.base.rand import SystemRand
from controlplane.raft.config import RaftConfig, make_members
from controlplane.raft.replica import Replica
from controlplane.raft.types import Applied
from tests.ports import free_port
from tests.unit.raft.toy import ToyMachine

#: All replicas of a test share one event loop and stall together, which must not cost the leader its leadership. The
#: first leader is still elected at once, and so is the next one when a leader leaves.
CONFIG = RaftConfig(heartbeat_ms=20, election_min_ms=10_000, election_max_ms=12_000, step_down_ms=9_000, resend_ms=300)


def free_ports(n: int) -> list[int]:
    return [free_port() for _ in range(n)]


class Cluster:
    """Replicas by name, and their state machines."""

    def __init__(self, root: Path, size: int) -> None:
        self.root = root
        self.config = CONFIG
        self.all_are_new = True
        names = [f"r{n}" for n in range(1, size + 1)]
        rows = [(name, f"127.0.0.1:{port}", "", "") for name, port in zip(names, free_ports(size), strict=True)]
        self.cluster_id, self.members = make_members("test", rows)
        self.names = names
        self.replicas: dict[str, Replica] = {}
        self.machines: dict[str, ToyMachine] = {}

    async def start(self, name: str) -> Replica:
        machine = ToyMachine()
        replica = Replica(
            config=self.config,
            cluster_id=self.cluster_id,
            members=self.members,
            name=name,
            data_dir=self.root / name,
            state_machine=machine,
            create_data_dir=True,
        )
        replica.all_are_new = self.all_are_new
        await replica.start()
        self.replicas[name], self.machines[name] = replica, machine
        return replica

    async def stop(self, name: str) -> None:
        await self.replicas.pop(name).stop()

    async def stop_all(self) -> None:
        """Stop all replicas at once, so that none can take over the leadership."""
        replicas, self.replicas = self.replicas, {}
        await asyncio.gather(*(replica.stop(hand_over=False) for replica in replicas.values()))

    def leader(self) -> str | None:
        leading = [name for name, r in self.replicas.items() if r.status().role == "leader"]
        return leading[0] if len(leading) == 1 else None

    async def until(self, condition: Callable[[], object], timeout_s: float = 60.0) -> None:
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110 - waits for the state of another replica
                await asyncio.sleep(0.005)

    async def whole(self) -> None:
        """Wait until every replica follows the leader and is connected to each of the others."""
        others = len(self.replicas) - 1
        await self.until(lambda: all(r.status().ready and len(r._linked) == others for r in self.replicas.values()))

    async def put(self, name: str, payload: bytes) -> Applied:
        outcome = await self.replicas[name].propose(payload, request_id=SystemRand().token(16), timeout_ms=60_000)
        assert isinstance(outcome, Applied), outcome
        return outcome
