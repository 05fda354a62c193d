"""The replicas of a test's cluster, and one address that leads to a running one. They are the product's real replicas,
in the test's process."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, cast

from prometheus_client import REGISTRY, CollectorRegistry, Metric

from controlplane.api.nodes.running import AgentCalls
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import TaskGroup, keep_cancellation
from controlplane.base.rand import SystemRand
from controlplane.client.events import EventRecorder
from controlplane.client.interface import ApiError
from controlplane.local.ports import free_port, is_free
from controlplane.network.own_user import is_from_own_user
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.raft.config import MemberConfig
from controlplane.replica.app import App
from controlplane.replica.backend import EmbeddedBackend
from controlplane.replica.config import ReplicaConfig
from controlplane.testing.metrics import METRICS
from controlplane.transport.ports.listener import Listener, bind

__all__ = ["InProcessReplica", "InProcessReplicas"]

_PORTS: Final = (7400, 7401, 7402)
_HOSTS_TRIED_MAX: Final = 20
_POLL_S: Final = 0.002
_START_S: Final = 60.0


class InProcessReplica:
    """A running replica. ``events`` reports events of pods, as an agent does."""

    def __init__(self, config: ReplicaConfig, *, had_data: bool, clock: Clock, agents: AgentCalls | None) -> None:
        registry = CollectorRegistry()
        registry.register(cast(Any, _Shared()))
        self.app = App(config, had_data=had_data, clock=clock, registry=registry, agents=agents, alone=False)
        if isinstance(self.app.backend, EmbeddedBackend):
            self.app.backend.raft.all_are_new = not had_data
        self.events = EventRecorder(self.app.client, "kubelet", clock=clock, rand=SystemRand())
        self._reporting: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start the replica, and return when it serves all requests. Raises the same exceptions as ``App.start`` and
        ``App.wait``."""
        await self.app.start()
        self._reporting = asyncio.get_running_loop().create_task(self.events.run())
        await run_until_first(self.app.wait_synced(), self.app.wait(asyncio.Event()))

    async def kill(self) -> None:
        """Stop the replica without a clean shutdown, as if its process was killed."""
        if self._reporting is not None:
            self._reporting.cancel()
            await asyncio.wait({self._reporting})
        await self.app.kill()


class InProcessReplicas:
    """The replicas of one cluster. They have no certificates, and serve only this user.

    Args:
        size: number of replicas.
        directory: folder for their data.
        clock: clock of all parts except consensus and the store.
        agents: sends requests to agents. None: use the agents' gRPC ports.
        settings: other fields of ReplicaConfig.
    """

    def __init__(self, size: int, directory: Path, *, clock: Clock, agents: AgentCalls | None, **settings: Any) -> None:
        self._clock = clock
        self._agents = agents
        members = tuple(MemberConfig(f"r{number}", *_free_addresses()) for number in range(1, size + 1))
        settings["admits"] = is_from_own_user
        self._configs = [
            ReplicaConfig(name=member.name, data_dir=directory / member.name, initial_cluster=members, **settings)
            for member in members
        ]
        self.running: dict[str, InProcessReplica] = {}
        self._listener = Listener("test", self._connection, None)
        #: The port on 127.0.0.1 that leads to one of the running replicas.
        self.port = 0

    async def start(self) -> None:
        """Start all replicas that do not run, and return when the API serves all requests.

        Raises:
            QuarterdeckError: a replica cannot start. None of the new replicas runs then.
            TimeoutError: the start takes too long. None of the new replicas runs then.
        """
        idle = [config for config in self._configs if config.name not in self.running]
        made = {
            config.name: InProcessReplica(config, had_data=self.port > 0, clock=self._clock, agents=self._agents)
            for config in idle
        }
        try:
            async with asyncio.timeout(_START_S), TaskGroup() as starting:
                for replica in made.values():
                    starting.create_task(replica.start())
            self.running |= made
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            with keep_cancellation():
                if not made.keys() <= self.running.keys():
                    await asyncio.gather(*(replica.kill() for replica in made.values()))
        if not self.port:
            listening = bind("127.0.0.1", 0, admits=is_from_own_user)
            self.port = listening[0].getsockname()[1]
            self._listener.start(listening)
        while not await self._has_begun():
            await asyncio.sleep(_POLL_S)

    async def _has_begun(self) -> bool:
        """Whether the first leader of a new cluster has created its objects."""
        try:
            await self.one().app.client.get(Namespace, "default")
        except ApiError:
            return False
        return True

    async def stop(self) -> None:
        """Stop all replicas."""
        await self._listener.stop()
        running, self.running = self.running, {}
        await asyncio.gather(*(replica.kill() for replica in running.values()))

    async def kill_leader(self) -> str:
        """Kill the leading replica, and return its name. :meth:`start` starts it again with its data.

        Raises:
            ValueError: there is only one replica, or too few are running to have a leader.
        """
        size = len(self._configs)
        if size == 1:
            raise ValueError(
                "kill_leader() would stop the only replica: use replicas=3, in pytest with "
                "@pytest.mark.quarterdeck(replicas=3)"
            )
        if len(self.running) <= size // 2:
            raise ValueError(
                f"there is no leader, because only {len(self.running)} of {size} replicas are running; heal() starts "
                "the stopped replicas"
            )
        while (leader := self._leader()) is None:
            await asyncio.sleep(_POLL_S)
        await self.running.pop(leader).kill()
        return leader

    def one(self) -> InProcessReplica:
        """Return a running replica, if possible the leader. Raises LookupError if none is running."""
        if not self.running:
            raise LookupError("no replica is running")
        return self.running.get(self._leader() or "") or next(iter(self.running.values()))

    def _leader(self) -> str | None:
        return next((name for name, one in self.running.items() if one.app.group.status().role == "leader"), None)

    async def settle(self) -> None:
        """Wait until all current writes are applied on every replica."""
        for replica in self.running.values():
            try:
                await replica.app.group.read_barrier(timeout_ms=1_000)
            except StatusError:  # without a quorum, no write can complete
                return

    def _connection(self) -> asyncio.BaseProtocol:
        return self.one().app.client_connection() if self.running else _Refusal()


class _Refusal(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).abort()


class _Shared:
    """The metrics that all replicas of the process have together, as one collector."""

    def collect(self) -> Iterable[Metric]:
        return (*METRICS.collect(), *REGISTRY.collect())


def _free_addresses() -> list[str]:
    """Return the addresses of a replica's three ports."""
    if (host := _free_host()) is None:
        return [f"127.0.0.1:{free_port()}" for _ in _PORTS]
    return [f"{host}:{port}" for port in _PORTS]


def _free_host() -> str | None:
    """Return a random loopback address with free ports, so that clusters of several processes need not coordinate their
    ports. Return None if there is no such address: macOS has only 127.0.0.1."""
    rand = SystemRand()
    for _ in range(_HOSTS_TRIED_MAX):
        host = f"127.{rand.randint(2, 63)}.{rand.randint(0, 255)}.{rand.randint(1, 254)}"
        if all(is_free(f"{host}:{port}") for port in _PORTS):
            return host
    return None
