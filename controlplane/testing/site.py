"""All parts of a test's cluster on one event loop: replicas, nodes, their clock and the behaviour of containers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.interface import NotFoundError
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import RestoreBegin
from controlplane.replica.backend import EmbeddedBackend
from controlplane.store.restores import RESTORES_KEY
from controlplane.store.snapshot import load
from controlplane.testing.clock import ForwardClock
from controlplane.testing.nodes import SimulatedAgentCalls, SimulatedNode
from controlplane.testing.replicas import InProcessReplicas
from controlplane.testing.simulated_containers import PROBE_PERIOD_S, ContainerBehaviour, ExecAnswer, SimulatedBehaviour

__all__ = ["InProcessCluster"]

#: The clock moves forward in steps that are too short to be mistaken for a pause of the process.
_STEP_S: Final = 0.25
_TURNS: Final = 8
_POLL_S: Final = 0.005


class InProcessCluster:
    """All parts of a test's cluster.

    Args:
        played: number of simulated nodes. They are named node-1, node-2 and so on.
        settings: additional arguments for InProcessReplicas.
    """

    def __init__(self, directory: Path, *, replicas: int, played: int, **settings: Any) -> None:
        self._directory = directory
        self.clock = ForwardClock()
        self._script = SimulatedBehaviour()
        self.nodes: dict[str, SimulatedNode] = {}
        agents = SimulatedAgentCalls(self.nodes) if played else None
        self.replicas = InProcessReplicas(replicas, directory, clock=self.clock, agents=agents, **settings)
        self._played = played
        self._running: list[asyncio.Task[None]] = []
        self._snapshots = 0

    async def start(self) -> None:
        """Start the cluster, and return when the API serves all requests and the nodes are connected."""
        await self.replicas.start()
        for n in range(1, self._played + 1):
            name = f"node-{n}"
            node = SimulatedNode(
                name, self._directory / name, self._script, self.replicas, clock=self.clock, rand=SystemRand()
            )
            self.nodes[name] = node
            self._running.append(asyncio.get_running_loop().create_task(node.run(), name=name))
        welcomed: asyncio.Future[Any] = asyncio.gather(*(node.welcomed.wait() for node in self.nodes.values()))
        await asyncio.wait({welcomed, *self._running}, return_when=asyncio.FIRST_COMPLETED)
        self._raise_failures()

    async def stop(self) -> None:
        """Stop the cluster. Raises the exception of a node that failed."""
        for node in self._running:
            node.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        await self.replicas.stop()
        self._raise_failures()

    def _raise_failures(self) -> None:
        for node in self._running:
            if node.done() and not node.cancelled():
                node.result()

    async def advance(self, seconds: float) -> None:
        """Move the clock forward in steps, so that intermediate events happen in order."""
        end_s = self.clock.monotonic() + seconds
        while (left_s := end_s - self.clock.monotonic()) > 0:
            self.clock.skip(min(left_s, _STEP_S))
            for _ in range(_TURNS):
                await asyncio.sleep(0)
            await self.replicas.settle()

    async def cut(self, node: str) -> None:
        """Disconnect a node from all replicas. Raises ValueError if there is no such node."""
        if node not in self.nodes:
            raise ValueError(f"no node {node!r} that can be disconnected; there are: {', '.join(self.nodes) or 'none'}")
        self.nodes[node].cut()

    async def heal(self) -> None:
        """Start all killed replicas, and connect all nodes again."""
        for node in self.nodes.values():
            node.heal()
        await self.replicas.start()

    async def node_objects(self) -> list[Node]:
        return (await self.replicas.one().app.client.list(Node)).items

    # -- pods ------------------------------------------------------------------------------------------------------

    async def make_namespace(self) -> str:
        """Create a namespace with a random name, and return the name."""
        made = Namespace()
        made.metadata.name = f"test-{SystemRand().token(4).hex()}"
        await self.replicas.one().app.client.create(made)
        return made.metadata.name

    async def delete_namespace(self, name: str) -> None:
        """Delete a namespace, without waiting for the objects in it. The test may have deleted it already."""
        with suppress(NotFoundError):
            await self.replicas.one().app.client.delete(Namespace, name)

    async def wait_ready(self, is_one: Callable[[Pod], bool], count: int | None, timeout_s: float) -> None:
        """Wait until exactly ``count`` of the selected pods exist and are all ready. Without ``count``, wait until
        there is at least one pod and all are ready.

        Raises:
            TimeoutError: the pods were not ready in time. The message describes their state, and why some are not
                ready.
        """
        machine = SystemClock()
        deadline = machine.monotonic() + timeout_s
        while True:
            found = [pod for pod in (await self.replicas.one().app.client.list(Pod)).items if is_one(pod)]
            ready = sum(map(pod_is_ready, found))
            if ready == len(found) and (ready if count is None else ready == count):
                return
            if machine.monotonic() > deadline:
                states = ", ".join(f"{pod.metadata.name} {pod.status.phase}" for pod in found) or "there are none"
                said = f"{ready} ready, want {'all' if count is None else count} ({states})"
                raise TimeoutError("\n".join(filter(None, (said, await self._describe_unready(found)))))
            await machine.sleep(_POLL_S)

    async def unready_pods(self, namespace: str) -> str:
        """Describe why pods are not ready, in one namespace or, if it is empty, in all. Returns an empty string if all
        pods are ready."""
        pods = await self.replicas.one().app.client.list(Pod, namespace=namespace, serializable=True)
        return await self._describe_unready(pods.items)

    async def _describe_unready(self, pods: Sequence[Pod]) -> str:
        from controlplane.testing.unready import describe_unready  # a slow import that few tests need

        async with GrpcClient([f"127.0.0.1:{self.replicas.port}"]) as logs:
            return await describe_unready(pods, self.replicas.one().app.client, logs)

    async def say(self, is_for: Callable[[Pod, str], bool], part: ContainerBehaviour) -> None:
        """Set the behaviour of containers (see ContainerBehaviour). Running containers print their new output at
        once."""
        self._script.say(is_for, part)
        for node in self.nodes.values():
            node.runtime.print(is_for, part.output)
        if part.ready_after_s is not None:
            await self.advance(PROBE_PERIOD_S)  # wait for the next readiness probe

    def answer_every_exec(self) -> None:
        """Let each ``exec`` for which no answer is set succeed without output."""
        self._script.default_answers = (ExecAnswer(),)

    async def crash(self, is_for: Callable[[Pod, str], bool], exit_code: int) -> None:
        """End the matching running containers once, now."""
        for node in self.nodes.values():
            for info in node.runtime.running(is_for):
                node.runtime.end(info.id, exit_code)

    # -- the whole state -------------------------------------------------------------------------------------------

    async def snapshot(self) -> Path:
        """Save the whole state to a snapshot file."""
        self._snapshots += 1
        path = self._directory / f"{self._snapshots}.snapshot"
        await self.replicas.settle()
        with path.open("wb") as file:
            async for piece in self._backend().raft.snapshot_file():
                file.write(piece)
        return path

    async def restore(self, snapshot: Path) -> None:
        """Replace the whole state with that of a snapshot. Raises CorruptStateError or ConfigError if the snapshot is
        invalid."""
        from controlplane.recovery.installation import Installation  # slow imports that few tests need
        from controlplane.recovery.restore import plan_of

        plan = plan_of(snapshot)
        counted = Installation.of(load(self._backend().store.snapshot_of([RESTORES_KEY])))
        plan = plan.keeping(replace(plan.saved, revision=counted.revision, keys={**plan.saved.keys, **counted.keys}))
        restoring = self._backend().restoring
        restore_id = SystemRand().token(16)
        begin = RestoreBegin(
            id=restore_id,
            snapshot=plan.info.header,
            file_sha256=bytes.fromhex(plan.info.sha256),
            total_bytes=plan.total_bytes,
            force=True,
        )
        begin.snapshot.revision = plan.state.header.revision  # no key may be newer
        await restoring.begin(begin, state_bytes=plan.state_bytes)
        for number, records in enumerate(plan.pieces):
            await restoring.chunk(restore_id, number, records)
        await restoring.commit(restore_id, plan.digest)

    def _backend(self) -> EmbeddedBackend:
        backend = self.replicas.one().app.backend
        assert isinstance(backend, EmbeddedBackend)
        return backend
