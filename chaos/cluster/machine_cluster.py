"""A temporary cluster on test machines, which ``qd server`` and ``qd join`` set up with their defaults.

Each machine has a replica and a node, and both have the machine's name. The cluster has one free address, as
``qd address api`` sets it. Layout of its folder::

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
from chaos.cluster.driver import LOG_TAIL_BYTES, OWN_KEYS, Capability, ClusterDriver, ProcessControl
from chaos.cluster.machine_disks import MachineDisk
from chaos.cluster.machines import Machines
from chaos.cluster.undo import ImpossibleError
from controlplane.base.errors import ConfigError
from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.base.processes.options import split_address
from controlplane.local import pods as local_pods
from controlplane.local.pki import Pki
from controlplane.local.processes import ProcessError, Processes
from controlplane.qd.local_cluster.faults.hosts import Hosts
from controlplane.qd.local_cluster.faults.hosts import missing as hosts_missing
from controlplane.qd.local_cluster.spec import ClusterSpec, NodeSpec, ReplicaSpec
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.transport.tls import Reloader
from node.runtime.helper.linux import setns

__all__ = [
    "CLIENT",
    "FOLDER",
    "GUEST",
    "MACHINES_MAX",
    "MachineCluster",
    "check_possible",
    "has_machines",
    "remove_machines",
    "require_machines",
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
#: The faults that work on test machines besides their own. They need only the API, or the processes of pods.
_ALSO_ON_MACHINES: Final = frozenset(
    {"compact", "drain", "kill", "move-leader", "restore-namespace", "rollout", "scale", "snapshot-cut"}
)
_NEEDS_LOCAL: Final = "it needs a local cluster: remove the setting `machines` from the experiment"
_REFUSALS: Final = {
    Capability.SIGNAL_PROCESSES: "on test machines, kill takes only pods and containers; use pull-plug for a machine",
    Capability.MEASURE_PROCESSES: _NEEDS_LOCAL,
    Capability.CONTROL_GROUPS: _NEEDS_LOCAL,
    Capability.DATA_FILES: _NEEDS_LOCAL,
    Capability.RESTART_AGENTS: _NEEDS_LOCAL,
    Capability.OTHER_RELEASE: _NEEDS_LOCAL,
}


def check_possible(what: str) -> None:
    """Raise ConfigError if this host cannot have test machines. ``what`` names the work that needs them."""
    if (why := hosts_missing()) is not None:
        advice = "run the command with sudo" if os.geteuid() else "install it, and run the command again"
        raise ConfigError(f"{what} uses test machines on this host, but {why}; {advice}")


class MachineCluster(ClusterDriver):
    """A cluster of ``count`` machines. They exist from :meth:`build` until :meth:`remove`. The caller must hold
    the folder's lock (``undo.only_one``) meanwhile. The methods block.

    Args:
        release: the earlier release that the machines run. Empty: they run this program.
        is_fleet: the disks can fail, and the further machine :data:`GUEST` can join.

    Raises:
        ConfigError: all networks are in use.
    """

    is_temporary = True

    def __init__(self, root: Path, count: int, release: str = "", *, is_fleet: bool = False, store: str = "") -> None:
        self.root = root.resolve()
        names = [f"m{number}" for number in range(1, count + 1)]
        self._network, reservation = _reserve_network(self.root)
        self._free_network = weakref.finalize(self, reservation.close)
        self.is_fleet = is_fleet
        hosts = Hosts([*names, GUEST] if is_fleet else names, network=self._network, owner=str(self.root))
        self.machines = Machines(self.root / "hosts", hosts, store)
        settings = [MachineSettings(name, self.machines.hosts.address(name)) for name in names]
        replicas = tuple(ReplicaSpec(one.name, one.client, one.http, one.peer) for one in settings)
        nodes = tuple(NodeSpec(one.name, one.agent, "") for one in settings)
        self._spec = ClusterSpec(0, "", "", "", replicas, nodes, tls=True)
        self.installed = release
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
            ConfigError: the release is not available, or a user's files are in the way.
            FaultError, HostsError: a command failed.
        """
        machines = self.machines
        if any(machines.folder.glob("*")):
            raise ConfigError(f"the machines need {machines.folder}, but it has other files; choose another --folder")
        (self.root / "network").write_text(json.dumps([self._network, machines.hosts.names]))
        machines.folder.mkdir(mode=0o711, exist_ok=True)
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

    def node_dir(self, name: str) -> Path:
        """Return the state directory of a machine's agent."""
        return self.machines.folder / name / "node"

    # -- ClusterDriver -----------------------------------------------------------------------------------------------

    def refusal(self, capability: Capability) -> str | None:
        return _REFUSALS.get(capability)

    def fault_refusal(self, fault: str) -> str | None:
        return None if fault in _ALSO_ON_MACHINES else _NEEDS_LOCAL

    @property
    def spec(self) -> ClusterSpec:
        return self._spec

    @property
    def names(self) -> list[str]:
        return [name for name in self.machines.hosts.names if name != GUEST]

    @property
    def pki(self) -> Pki:
        return pki_of(self.machines.folder / self.names[0])

    def credentials(self) -> Reloader | None:
        return Reloader(self.pki.admin)

    def environment(self) -> dict[str, str]:
        return {"KUBECONFIG": str(self.machines.folder / self.present()[0] / "kubeconfig")}

    async def shared_address(self, timeout_s: float) -> str | None:
        _, port = split_address(self._spec.endpoints[0])
        return f"{self.address}:{port}"

    @property
    def key_root(self) -> bytes:
        return OWN_KEYS if self.machines.store == "etcd" else b""

    def describe(self) -> dict[str, object]:
        return {**super().describe(), "release": self.installed or "this"}

    def expiry_options(self) -> list[str]:
        return ["--machines"]

    def running(self) -> list[str]:
        return [name for name in self.names if self.machines.is_running(name)]

    def check_alive(self, names: Sequence[str]) -> None:
        for name in names:
            if not self.machines.is_running(name):
                raise ProcessError(f"`qd server` on {name} ended; its logs end with:\n{self.log_tail(name)}")

    def holders(self) -> list[str]:
        return self.machines.hosts.holders(self.address)

    def pods_by_node(self) -> Mapping[str, Mapping[str, Sequence[int]]]:
        return {name: local_pods.running(self.node_dir(name), self.machines.boot_id(name)) for name in self.names}

    def pod_containers(self) -> Mapping[str, Mapping[str, int]]:
        found: dict[str, Mapping[str, int]] = {}
        for name in self.names:
            found.update(local_pods.containers(self.node_dir(name), self.machines.boot_id(name)))
        return found

    def log_paths(self) -> list[Path]:
        return [logs.log_path(part) for name in self.names for logs, part in self._logs(name)]

    def log_tail(self, name: str, lines: int = 8, bytes_max: int = LOG_TAIL_BYTES) -> str:
        parts = self._logs(name)
        return "\n".join(logs.log_tail(part, lines, bytes_max // len(parts)) for logs, part in parts)

    def _logs(self, name: str) -> list[tuple[Processes, str]]:
        """Return the logs of a machine's replica, its agent and its command, each as a folder and a name in it."""
        disk = self.machines.folder / name
        supervised = Processes(disk / "run", disk / "log")
        return [*((supervised, part) for part in _PROCESSES), (_CommandLogs(self.machines), name)]

    def start(self, name: str) -> None:
        self.machines.plug_in(name)

    def process_control(self) -> ProcessControl:
        raise ImpossibleError(_REFUSALS[Capability.SIGNAL_PROCESSES])


class _CommandLogs(Processes):
    """The output of the commands that run the machines."""

    def __init__(self, machines: Machines) -> None:
        super().__init__(machines.folder, machines.folder)
        self._machines = machines

    def log_path(self, name: str) -> Path:
        return self._machines.log_path(name)


def require_machines(driver: ClusterDriver) -> MachineCluster:
    """Return the test machines, for work that no other kind of cluster can do. Raises ImpossibleError without them."""
    if not isinstance(driver, MachineCluster):
        raise ImpossibleError(f"this cluster has no machines: {driver.refusal(Capability.MACHINE_FAULTS)}")
    return driver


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
        if folder.exists():  # without the record, it is a user's folder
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
