"""Faults of whole machines: a pulled plug, a clean stop, a link that is down, and a partition. They need the test
machines of an experiment with the setting ``machines``."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.driver import Capability
from chaos.cluster.machine_cluster import MachineCluster, require_machines
from chaos.cluster.machines import Machines
from chaos.cluster.selectors import quorum_lost
from chaos.cluster.undo import JSON, DeviationError, Injection, Undo
from chaos.faults.fault import Fault, nodes_only
from chaos.parameters import Parameter, Word, checked
from controlplane.base.rand import Rand

__all__ = ["FAULTS", "OnFleet", "OnMachines", "healthy_machine", "machines_of"]


def machines_of(cluster: TestCluster) -> MachineCluster:
    """Return the machines of the cluster. Raises ImpossibleError if it is a cluster of processes."""
    return require_machines(cluster.driver)


class OnMachines(Fault):
    """A fault that is possible only on test machines."""

    params: Mapping[str, Parameter] = {}

    def missing(self, cluster: TestCluster) -> str | None:
        return cluster.driver.refusal(Capability.MACHINE_FAULTS)


class OnFleet(OnMachines):
    """A fault that needs the equipment and the clients of the workload ``fleet``."""

    def missing(self, cluster: TestCluster) -> str | None:
        return super().missing(cluster) or (None if cluster.driver.is_fleet else "it needs the workload `fleet`")


def healthy_machine(cluster: TestCluster) -> str:
    """Return the machine at which the owner types commands: the one that the fewest active faults have hit."""
    faults = [entry.injection for entry in cluster.undo.entries]

    def harm(name: str) -> tuple[bool, int]:
        return any(name in one.args.get("down", ()) for one in faults), sum(name in one.victims for one in faults)

    return min(cluster.driver.names, key=harm)


class _MachineAway(OnMachines):
    """A fault that takes machines away until it is undone. ``says`` has a place for their names."""

    target = "address-holder"
    takes_away = True
    says: str

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        carrier = checked(self.name, params, self.params).get("carrier", "kept")
        nodes_only(self.name, targets, cluster.seen.nodes)
        victims = tuple(targets)
        return Injection(
            self.name, victims, {"down": victims, "carrier": carrier}, (Undo(self.name, {"machines": victims}),),
            quorum_lost=quorum_lost(cluster.seen, victims), says=self.says.format(" and ".join(victims)),
            excused=victims,
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        local = machines_of(cluster)
        local.away.update(injection.victims)
        await run_in_thread(self._take_away, local.machines, injection)
        return {}

    @abstractmethod
    def _take_away(self, machines: Machines, injection: Injection) -> None:
        """Inject the fault. This blocks."""

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        machines = machines_of(cluster).machines
        dropped = await run_in_thread(lambda: sum(map(machines.dropped, injection.victims)))
        return {"bit": dropped > 0, "frames_dropped": dropped}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await run_in_thread(machines_of(cluster).machines.plug_in, *undo.args["machines"])


class PullPlug(_MachineAway):
    """A machine loses its power."""

    name = "pull-plug"
    doc = "a machine falls silent and its processes die; healing boots it with its disk"
    says = "pull the plug of {}"

    def _take_away(self, machines: Machines, injection: Injection) -> None:
        machines.pull_plug(*injection.victims)


class Shutdown(_MachineAway):
    """A machine is shut down cleanly."""

    name = "shutdown"
    doc = "a machine's `qd server` ends its pods and stops (SIGPWR), then the power goes off; healing boots the machine"
    says = "shut down {}"

    def _take_away(self, machines: Machines, injection: Injection) -> None:
        for name in injection.victims:
            code = machines.stop(name)
            machines.pull_plug(name)
            if code:
                raise DeviationError(f"`qd server` on {name} exited with {code} at the shutdown")


class LinkDown(_MachineAway):
    """A machine keeps running without its network."""

    name = "link-down"
    doc = "drop all frames from and to a machine, which keeps running"
    says = "the link of {} is down"
    params: Mapping[str, Parameter] = {
        "carrier": Word("kept (the default), or lost, which the machine's kernel notices", ("kept", "lost"))
    }

    def _take_away(self, machines: Machines, injection: Injection) -> None:
        machines.link_down(*injection.victims, carrier=injection.args["carrier"] == "kept")

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        # No frame reaches the filter of a port without a carrier.
        return await super().proof(cluster, injection) if injection.args["carrier"] == "kept" else {}


class MachinePartition(_MachineAway):
    """Machines are cut off from the other machines, but not from the clients."""

    name = "machine-partition"
    doc = "drop all frames between these machines and the others; clients reach both sides"
    says = "cut {} off from the other machines"

    def _take_away(self, machines: Machines, injection: Injection) -> None:
        machines.partition(*injection.victims)


FAULTS: Final[tuple[Fault, ...]] = (PullPlug(), Shutdown(), LinkDown(), MachinePartition())
