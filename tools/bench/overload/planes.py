"""Starts either control plane of the overload experiment on three machines, with its simulated nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Final

from tools.bench import agents, kubelets
from tools.bench.apiserver import ApiFront, of_replicas, working
from tools.bench.overload.quotas import Quotas, quotas
from tools.bench.peers import PEER, BenchCluster
from tools.bench.stock import replicated_stock

__all__ = ["LimitedPlane", "limited_plane"]

#: The group of the simulated nodes, which has no limit.
_NODES: Final = "nodes"


@dataclass(frozen=True, slots=True)
class LimitedPlane:
    """A control plane whose machines each have a control group.

    Attributes:
        machines: the name of a member of the store -> the processes of its machine, including that member.
    """

    front: ApiFront
    machines: Mapping[str, Sequence[str]]
    groups: Quotas

    @property
    def processes(self) -> list[str]:
        return [name for names in self.machines.values() for name in names]

    def limit(self, cores: float | None) -> None:
        """Give each machine this share of a core. None removes the limit."""
        for machine in self.machines:
            self.groups.limit(machine, cores)


@asynccontextmanager
async def limited_plane(store: BenchCluster, nodes: int, apiserver: str | None) -> AsyncIterator[LimitedPlane]:
    """Complete the control plane of a running store, and start the nodes. All their processes are killed at the end.

    Args:
        apiserver: the path of kube-apiserver, which is needed if the store is etcd.

    Raises:
        ConfigError: this process cannot create control groups.
    """
    with ExitStack() as stack:
        groups = stack.enter_context(quotas([*store.endpoints, _NODES]))
        if store.kind == PEER:
            assert apiserver is not None
            front, machines = await replicated_stock(store, apiserver)
            kubelets.start_kubelets(front, nodes, follows_changes=True)
        else:
            front = of_replicas(store)
            machines = {name: [name] for name in store.endpoints}
            await working(front)
            agents.start_agents(store, range(nodes))
        group_of = {name: machine for machine, names in machines.items() for name in names} | {agents.PROCESS: _NODES}
        for name, group in group_of.items():
            if (pid := store.pid(name)) is None:
                raise RuntimeError(f"{name} has ended: {store.cluster.processes.log_tail(name)}")
            groups.add(group, pid)
        store.cluster.enter = lambda name: groups.enter(group_of[name])
        plane = LimitedPlane(front, machines, groups)
        stack.callback(plane.limit, None)  # a throttled process would take long to end
        yield plane
