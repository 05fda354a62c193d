"""A temporary cluster on test machines, which ``qd server`` and ``qd join`` set up with their defaults.

The class replaces a local cluster for faults, probes and the runner. Each machine has a replica and a node, and both
have the machine's name. The cluster has one free address, as ``qd address api`` sets it. Layout of its folder::

    chaos/      the runs, and the undo list
    network     the number of the machines' network, while they exist
    hosts/      the machines' disks and the output of their commands, while they exist
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import weakref
import zlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from chaos import releases
from chaos.cluster.machine_disks import MachineDisk
from chaos.cluster.machines import Machines
from controlplane.base.errors import ConfigError
from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.local import pods as local_pods
from controlplane.local.pki import Pki
from controlplane.local.processes import ProcessError, Processes
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.faults.hosts import Hosts
from controlplane.qd.local_cluster.faults.hosts import missing as hosts_missing
from controlplane.qd.local_cluster.spec import ClusterSpec, NodeSpec, ReplicaSpec
from controlplane.qd.machine.settings import MachineSettings, pki_of
from node.runtime.helper.linux import setns

__all__ = [
    "CLIENT",
    "FOLDER",
    "GUEST",
    "MACHINES_MAX",
    "MachineCluster",
    "check_possible",
    "has_machines",
    "log_paths",
    "remove_machines",
]

#: The name of the cluster's folder, inside that of the local cluster.
FOLDER: Final = "machines"
MACHINES_MAX: Final = 9
#: The machine of a fleet that joins only for a while.
GUEST: Final = "guest"
#: The name of the container in whose network the clients of the Service connect. Each machine has one.
CLIENT: Final = "chaos-client"
#: The size of each machine's disk. It is in memory, and takes only as much as it holds.
_DISK_MIB: Final = 1024
#: The networks of ``controlplane.qd.local_cluster.faults.hosts`` from which the cluster takes a free one.
_NETWORKS: Final = range(480, 512)
#: The processes that ``qd server`` and ``qd join`` supervise.
_PROCESSES: Final = ("replica", "agent")


def check_possible(what: str) -> None:
    """Raise ConfigError if this host cannot have test machines. ``what`` names the work that needs them."""
    if (why := hosts_missing()) is not None:
        advice = "run the command with sudo" if os.geteuid() else "install it, and run the command again"
        raise ConfigError(f"{what} uses test machines on this host, but {why}; {advice}")


class _MachineLogs(Processes):
    """The logs of the machines. That of a machine consists of the logs of its command, its replica and its agent."""

    def __init__(self, machines: Machines) -> None:
        super().__init__(machines.folder, machines.folder)
        self._machines = machines

    def log_path(self, name: str) -> Path:
        return self._machines.log_path(name)

    def log_tail(self, name: str, lines: int = 8, bytes_max: int = 64 * 1024) -> str:
        parts = [self._on(name).log_tail(part, lines, bytes_max // 3) for part in _PROCESSES]
        return "\n".join([*parts, super().log_tail(name, lines, bytes_max // 3)])

    def log_paths(self, name: str) -> list[Path]:
        return [*(self._on(name).log_path(part) for part in _PROCESSES), self.log_path(name)]

    def _on(self, name: str) -> Processes:
        return Processes(self._machines.folder / name / "run", self._machines.folder / name / "log")


class MachineCluster(LocalCluster):
    """A cluster of ``count`` machines. They exist from :meth:`build` until :meth:`remove`. The caller must hold
    the folder's lock (``undo.only_one``) meanwhile. The methods block.

    Args:
        release: the earlier release that the machines run. Empty: they run this program.
        is_fleet: the disks can fail, and the further machine :data:`GUEST` can join.

    Raises:
        ConfigError: all networks are in use.
    """

    def __init__(self, root: Path, count: int, release: str = "", *, is_fleet: bool = False, store: str = "") -> None:
        root = root.resolve()
        names = [f"m{number}" for number in range(1, count + 1)]
        self._network, reservation = _reserve_network(root)
        self._free_network = weakref.finalize(self, reservation.close)
        self.is_fleet = is_fleet
        hosts = Hosts([*names, GUEST] if is_fleet else names, network=self._network, owner=str(root))
        self.machines = Machines(root / "hosts", hosts, store)
        settings = [MachineSettings(name, self.machines.hosts.address(name)) for name in names]
        replicas = tuple(ReplicaSpec(one.name, one.client, one.http, one.peer) for one in settings)
        nodes = tuple(NodeSpec(one.name, one.agent, "") for one in settings)
        super().__init__(root, ClusterSpec(0, "", "", "", replicas, nodes, tls=True))
        self.processes = _MachineLogs(self.machines)
        self.installed = release
        #: The address that moves between the machines.
        self.address = self.machines.hosts.free_address()
        #: The machines that a fault has taken away, and that have not been in the steady state since.
        self.away: set[str] = set()
        #: The tasks of the faults that come and go. End them before :meth:`remove`.
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def end_task(self, key: str) -> None:
        """End one of :attr:`tasks` if it exists, and raise its error."""
        if (task := self.tasks.pop(key, None)) is not None:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    def build(self, *, disks_in_memory: bool = True) -> None:
        """Create the machines. Nothing runs on them yet. Without ``disks_in_memory``, they share the host's disk.

        Raises:
            ConfigError: the release is not available.
            FaultError, HostsError: a command failed.
        """
        machines = self.machines
        machines.folder.mkdir(mode=0o711)
        (self.root / "network").write_text(json.dumps([self._network, machines.hosts.names]))
        machines.hosts.ensure()
        for name in machines.hosts.names:
            machines.stop_forwarding(name)
            if self.is_fleet and name != GUEST:
                MachineDisk(machines, name).create(_DISK_MIB)
            elif disks_in_memory and not self.is_fleet:
                machines.add_disk(name, _DISK_MIB)
            if self.installed:
                machines.install(name, releases.source_of(self.installed, machines.folder / "release"))

    def remove(self) -> None:
        """Remove the machines. Safe to repeat."""
        for name in filter(self.machines.is_running, self.machines.hosts.names):
            MachineDisk(self.machines, name).thaw()
            self.machines.die(name)
        remove_machines(self.root)
        self._free_network()

    def apply(self, objects: Iterable[Mapping[str, Any]]) -> None:
        """Apply objects with ``qd apply``. Raises FaultError."""
        path = self.machines.folder / "objects.json"
        path.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)}))
        self.machines.qd(self.present()[0], "apply", "-f", str(path))

    def present(self) -> list[str]:
        """Return the machines that are not away, or all machines if all are away."""
        return [name for name in self.names if name not in self.away] or self.names

    def holders(self) -> list[str]:
        """Return the machines that have the cluster's address now."""
        return self.machines.hosts.holders(self.address)

    def socket_in_pod(self, name: str) -> socket.socket:
        """Return a non-blocking TCP socket in the network of a machine's client pod. Raises OSError."""
        pods = local_pods.containers(self.node_dir(name), self.machines.boot_id(name)).values()
        if (pid := next((pod[CLIENT] for pod in pods if CLIENT in pod), None)) is None:
            raise ProcessLookupError(f"the client pod on {name} does not run")
        with open("/proc/thread-self/ns/net", "rb") as ours, open(f"/proc/{pid}/ns/net", "rb") as theirs:
            setns(theirs.fileno())
            try:
                return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            finally:
                setns(ours.fileno())

    def pods_by_node(self) -> Mapping[str, Mapping[str, Sequence[int]]]:
        """Return node -> pod uid -> process groups, for pods that have processes."""
        return {name: local_pods.running(self.node_dir(name), self.machines.boot_id(name)) for name in self.names}

    # -- interface of a local cluster ---------------------------------------------------------------------------------

    @property
    def names(self) -> list[str]:
        return [name for name in self.machines.hosts.names if name != GUEST]

    @property
    def pki(self) -> Pki:
        return pki_of(self.machines.folder / self.names[0])

    def node_dir(self, name: str) -> Path:
        return self.machines.folder / name / "node"

    def running(self) -> list[str]:
        return [name for name in self.names if self.machines.is_running(name)]

    def check_alive(self, names: Sequence[str]) -> None:
        for name in names:
            if not self.machines.is_running(name):
                raise ProcessError(f"`qd server` on {name} ended; its logs end with:\n{self.processes.log_tail(name)}")

    def start(self, name: str) -> int:
        self.machines.plug_in(name)
        return 0


def log_paths(cluster: LocalCluster) -> list[Path]:
    """Return the logs of all processes of a local cluster, or of a cluster on test machines."""
    logs = cluster.processes
    if isinstance(logs, _MachineLogs):
        return [path for name in cluster.names for path in logs.log_paths(name)]
    return [] if cluster.remote else [logs.log_path(name) for name in cluster.names]


def has_machines(root: Path) -> bool:
    """Whether the folder has machines."""
    return (root / "network").exists()


def remove_machines(root: Path) -> bool:
    """Remove the machines of the cluster in this folder with their processes and disks, and keep the runs. Any process
    can do this. Return whether there were machines."""
    root = root.resolve()
    record, folder = root / "network", root / "hosts"
    if existed := has_machines(root):
        network, names = json.loads(record.read_text())
        hosts = Hosts(names, network=network, owner=str(root))
        Machines(folder, hosts).stop_etcd()
        if hosts.mine():
            for name in names:
                MachineDisk(Machines(folder, hosts), name).thaw()
                Machines(folder, hosts).die(name)
            hosts.remove()
        Machines(folder, hosts).remove_pod_logs()
    if folder.exists():
        unmount_below(folder)
        remove_tree(folder)
    (root / "chaos" / "undo.json").unlink(missing_ok=True)  # the faults have gone with the machines
    record.unlink(missing_ok=True)
    return existed


def _reserve_network(root: Path) -> tuple[int, socket.socket]:
    """Return a network that no other folder uses, and a socket whose name keeps simultaneous runs from choosing it."""
    first = zlib.crc32(os.fsencode(root))
    for step in range(len(_NETWORKS)):
        network = _NETWORKS[(first + step) % len(_NETWORKS)]
        with socket.socket(socket.AF_UNIX) as reservation:
            try:
                reservation.bind(f"\0quarterdeck-network-{network}")
            except OSError:  # another run has it
                continue
            if Hosts((), network=network, owner=str(root)).mine():
                return network, reservation.dup()
    raise ConfigError(f"all {len(_NETWORKS)} networks are in use; run `qd chaos heal` where runs were killed")
