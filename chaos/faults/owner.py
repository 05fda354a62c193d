"""Actions of a fleet's owner, which faults may overlap: a machine joins, and a backup is saved."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.machine_cluster import GUEST
from chaos.cluster.undo import JSON, DeviationError, FaultError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.faults.machines import OnFleet, healthy_machine, machines_of
from chaos.parameters import checked
from controlplane.base.files.directories import remove_tree
from controlplane.base.rand import Rand
from controlplane.kube.objects import node_serves
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["FAULTS"]

_JOIN_S: Final = 60.0
_POLL_S: Final = 0.25
#: A fault may interrupt a command, which the owner then repeats.
_ATTEMPTS: Final = 3


class MachineJoin(OnFleet):
    """A further machine joins as a node.

    Invariant: healing deletes only the disk of a test machine, which the end of the run would delete anyway. The only
    volume that the run judges is bound to another machine.
    """

    name = "machine-join"
    doc = "a machine without a control-plane replica joins; healing deletes its node and its disk, with any volumes"
    target = ""

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        undo = (Undo(self.name, {}),)
        return Injection(self.name, (GUEST,), {}, undo, quorum_lost=False, says=f"{GUEST} joins", excused=(GUEST,))

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        machines = machines_of(cluster).machines
        command = re.search(r"qd (join \S+ --token \S+)", await _qd(cluster, "token", "create", "--node"))
        if command is None:
            raise DeviationError("`qd token create` has printed no command to join")
        await run_in_thread(machines.link_up, GUEST)
        machines.type(GUEST, *command[1].split(), "--node")
        deadline_s = cluster.clock.monotonic() + _JOIN_S
        while machines.is_running(GUEST) and cluster.clock.monotonic() < deadline_s:
            nodes = await cluster.patiently(lambda: cluster.client.list(Node))
            if any(node.metadata.name == GUEST and node_serves(node) for node in nodes.items):
                return {}
            await cluster.clock.sleep(_POLL_S)
        raise DeviationError(f"{GUEST} has not joined. Its output:\n{machines.log_path(GUEST).read_text()}")

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        machines = machines_of(cluster).machines
        if machines.is_running(GUEST):
            await run_in_thread(machines.stop, GUEST)
        await run_in_thread(machines.pull_plug, GUEST)
        await run_in_thread(remove_tree, machines.folder / GUEST)
        await _qd(cluster, "delete", "node", GUEST, "--ignore-not-found")


class SaveSnapshot(OnFleet):
    """The owner saves a backup of the cluster's state."""

    name = "machine-backup"
    doc = "run `qd snapshot save` on a machine"
    target = ""

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        return Injection(self.name, (), {}, (), quorum_lost=False, says="the owner saves a snapshot")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        path = machines_of(cluster).machines.folder / "saved.snapshot"
        path.unlink(missing_ok=True)
        await _qd(cluster, "snapshot", "save", str(path))
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """The snapshot goes with the machines."""


async def _qd(cluster: TestCluster, *words: str) -> str:
    """Run a command on a healthy machine, and return its output. Raises DeviationError."""
    for _ in range(_ATTEMPTS):
        try:
            return await run_in_thread(machines_of(cluster).machines.qd, healthy_machine(cluster), *words)
        except FaultError as error:
            cluster.say(why := str(error))
    raise DeviationError(f"a command has failed {_ATTEMPTS} times: {why}")


FAULTS: Final[tuple[Fault, ...]] = (MachineJoin(), SaveSnapshot())
