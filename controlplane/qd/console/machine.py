"""The local cluster on the console's page: its processes, the links between them, and the current chaos run. The page
can inject faults here.

The control plane must not import ``chaos``. So the caller passes the objects that know about chaos
(``chaos.cluster.cuts``, ``chaos.run.progress``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.facts import facts_of
from controlplane.qd.local_cluster.faults.unhealed import broken, refuse_broken
from controlplane.qd.local_cluster.losses import refuse_founding

__all__ = ["ChaosRunView", "FolderCluster", "LinkSwitch", "state_of"]

#: A process with wrong settings or a port in use ends within this time.
_START_LOOK_S: Final = 0.3
T = TypeVar("T")


class LinkSwitch(Protocol):
    """Cuts and restores links between processes. The methods block for a moment."""

    def missing(self) -> str:
        """The reason, for users, why links cannot be cut here. Empty if they can be cut."""
        ...

    def cut(self, one: str, other: str) -> str:
        """Cut a link. Returns a message that says what was done. Raises QuarterdeckError."""
        ...

    def mend(self, one: str, other: str) -> str:
        """Restore a link. Returns a message that says what was done. Raises QuarterdeckError."""
        ...

    def now(self) -> list[tuple[str, str, str]]:
        """The links that are cut now. Each has its two ends and a description for users."""
        ...


class ChaosRunView(Protocol):
    """The newest chaos run."""

    def view(self) -> dict[str, Any] | None:
        """The current result of the run for the page, or None if there is nothing to show."""
        ...

    def close(self) -> None:
        """Close the files of the run."""
        ...


def state_of(root: Path) -> dict[str, Any]:
    """Return the state of a local cluster. ``processes`` maps names to runs, frozen or stopped, ``broken``
    describes each fault that chaos has caused, and ``lost`` has the remedies for processes without data."""
    facts = facts_of(LocalCluster.open(root))
    return {"processes": facts.processes, "broken": facts.faults, "lost": facts.lost}


class FolderCluster:
    """The local cluster in a folder. Actions run one at a time in a separate thread, because stopping a process or
    renewing a certificate takes a moment."""

    def __init__(self, root: Path, clock: Clock, cuts: LinkSwitch, run: ChaosRunView) -> None:
        self._root = root
        self._clock = clock
        self._cuts = cuts
        self._run = run
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="machine")
        self._uncuttable = cuts.missing()

    def view(self) -> dict[str, Any]:
        """Return :func:`state_of` with two more keys. ``links`` has the links that are cut (``cut``) and the reason if
        links cannot be cut (``missing``). ``run`` is the chaos run."""
        state = state_of(self._root)
        try:
            cut = [[one, other] for one, other, _ in self._cuts.now()]
        except ConfigError:  # the list of faults cannot be read, which the facts say
            cut = []
        links = {"missing": self._uncuttable, "cut": cut}
        return {**state, "links": links, "run": self._run.view()}

    async def kill(self, name: str) -> str:
        """Kill a process without warning. If it is a node, its pods are killed too, as when a machine fails. Returns a
        message that says what was done.

        Raises:
            ConfigError: the process does not exist.
        """
        cluster = self._open()
        self._check(cluster, name)
        if any(node.name == name for node in cluster.spec.nodes):
            pods = await self._do(lambda: cluster.kill_node(name))
            return f"{name} and its {pods} pods were killed"
        if await self._do(lambda: cluster.kill(name)):
            return f"{name} was killed"
        return f"{name} was not running"

    async def start(self, name: str) -> str:
        """Start a process that is not running. Returns a message that says what was done.

        Raises:
            ConfigError: the process does not exist, chaos has left a fault, or the cluster has lost its data.
            ProcessError: the process ended at once.
        """
        cluster = self._open()
        self._check(cluster, name)
        # A replica may start while a link is cut, but not with other faults, because these may concern its disk.
        if set(broken(self._root)) - {says for _, _, says in self._cuts.now()}:
            refuse_broken(self._root)
        await self._do(lambda: refuse_founding(cluster, [name]))
        await self._do(lambda: cluster.start(name))
        await self._clock.sleep(_START_LOOK_S)
        cluster.check_alive([name])
        return f"{name} was started"

    async def cut(self, one: str, other: str) -> str:
        """Block all traffic between two processes. Returns a message that says what was done. Raises QuarterdeckError
        if this is not possible."""
        return await self._do(lambda: self._cuts.cut(one, other))

    async def mend(self, one: str, other: str) -> str:
        """Allow traffic between two processes again. Returns a message that says what was done. Raises QuarterdeckError
        if this is not possible."""
        return await self._do(lambda: self._cuts.mend(one, other))

    def close(self) -> None:
        """Wait for the current action to finish."""
        self._worker.shutdown()
        self._run.close()

    def _open(self) -> LocalCluster:
        """Open the cluster. Do this for each use, because replicas and nodes may be added and removed."""
        return LocalCluster.open(self._root)

    async def _do(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._worker, work)

    @staticmethod
    def _names(cluster: LocalCluster) -> list[str]:
        """The names of the processes, without the supporting processes that only forward traffic."""
        return [name for name in cluster.names if name not in cluster.spec.fixtures]

    def _check(self, cluster: LocalCluster, name: str) -> None:
        if name not in self._names(cluster):
            raise ConfigError(f"no process {name[:64]!r} in this cluster; there are: {', '.join(self._names(cluster))}")
