"""The simulated nodes of a control plane that is a whole cluster. Their pods are ready at once."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, cast

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.rand import Rand
from controlplane.client.events import EventRecorder
from controlplane.replica.app import App
from controlplane.testing.nodes import SimulatedAgentCalls, SimulatedNode
from controlplane.testing.simulated_containers import SimulatedBehaviour

__all__ = ["ClusterNodes"]


class ClusterNodes:
    """The nodes node-1, node-2 and so on. ``calls`` takes a replica's requests to their agents."""

    def __init__(self, count: int, folder: Path, clock: Clock, rand: Rand) -> None:
        self._names = [f"node-{number}" for number in range(1, count + 1)]
        self._folder = folder
        self._clock = clock
        self._rand = rand
        self._nodes: dict[str, SimulatedNode] = {}
        self.calls = SimulatedAgentCalls(self._nodes)

    @property
    def are_connected(self) -> bool:
        return all(name in self._nodes and self._nodes[name].welcomed.is_set() for name in self._names)

    async def run(self, app: App) -> None:
        """Run the nodes until cancelled. Simulated containers do not survive a restart, so their files are removed."""
        shutil.rmtree(self._folder, ignore_errors=True)
        events = EventRecorder(app.client, "kubelet", clock=self._clock, rand=self._rand)
        replicas, behaviour = cast(Any, _OnlyReplica(app, events)), SimulatedBehaviour()
        for name in self._names:
            folder = self._folder / name
            self._nodes[name] = SimulatedNode(name, folder, behaviour, replicas, clock=self._clock, rand=self._rand)
        await run_until_first(events.run(), *(node.run() for node in self._nodes.values()))


class _OnlyReplica:
    """What a simulated node uses of ``testing.replicas``, for one replica that always runs."""

    running = True

    def __init__(self, app: App, events: EventRecorder) -> None:
        self.app = app
        self.events = events

    def one(self) -> _OnlyReplica:
        return self
