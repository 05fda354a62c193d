"""LocalCluster starts, finds, stops, kills and restores the processes of one folder.

Layout of the folder::

    .quarterdeck/
      cluster.json              the cluster's specification (spec.py)
      cloud.yaml                configuration of the local cloud provider (docs/operating/cloud.md)
      registries.yaml           mirrors, credentials and certificates of image registries, if a user has written it
      shared                    exists once somebody else has got access, and says how (base/security/sharing.py)
      run/NAME.json             pid records (processes.py)
      logs/NAME.log             output of each process
      replicas/NAME/            a replica's data: log and snapshots
      etcd/NAME/                an etcd member's data, if etcd is the store
      nodes/NAME/               an agent's state, and its pods' directories and logs
      snapshots/                default folder of `qd snapshot save`, if there is no archive
      archive/                  scheduled snapshots and the archived log of all replicas; kept by a restore
      pki/                      certificates, if TLS is on (pki.py); kept by a restore
      containerd/               images and containers, if nodes run them (containerd.py)
      relay/                    the relay's configuration and statistics, if there is a relay (relay.py)

The folder may also have a user's files. ``own_files`` lists the names that a removal takes.

All methods are synchronous. They return quickly, except those that are documented to wait. They do not wait until the
cluster *serves* requests: that takes requests over the network, so the caller (``cli``) does it. The command lines of
the processes are in ``programs`` and ``etcd``.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

from controlplane.base import failpoints
from controlplane.base.agent_state.own_files import AGENT_FILES
from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import replace_file
from controlplane.base.files.directories import unmount_below
from controlplane.base.files.log_files import LOG_FILE_VARIABLE
from controlplane.base.files.own_files import remove_own
from controlplane.base.files.presence import exists, is_dir, is_file
from controlplane.base.files.private_files import write_private_text
from controlplane.base.processes.options import split_address
from controlplane.base.processes.signals import STOP_S
from controlplane.base.security import identity
from controlplane.base.security.plaintext import INSECURE_VARIABLE
from controlplane.local import native, pods, ports
from controlplane.local.environment import environment
from controlplane.local.processes import ProcessError, Processes
from controlplane.local.procfs import catches, stat_of
from controlplane.qd.local_cluster import etcd, hints, own_files, programs
from controlplane.qd.local_cluster.containerd import Containerd, ContainerdError
from controlplane.qd.local_cluster.faults.clocks import Clocks
from controlplane.qd.local_cluster.faults.hosts import Hosts
from controlplane.qd.local_cluster.faults.hosts import missing as hosts_missing
from controlplane.qd.local_cluster.faults.relay import RelayFiles
from controlplane.qd.local_cluster.prometheus import PROMETHEUS
from controlplane.qd.local_cluster.spec import (
    CONTAINERD,
    EDGE,
    PORT_BASE_MAX,
    RELAY,
    ClusterSpec,
    NodeSpec,
    ReplicaSpec,
    StoreMemberSpec,
)
from controlplane.transport.tls import Reloader, TlsFiles

if TYPE_CHECKING:
    from controlplane.local.pki import Pki

__all__ = ["EVERY_NAME", "FOLDER", "LocalCluster"]

#: The folder's name under the current directory.
FOLDER = ".quarterdeck"
#: A name in every certificate, including those of earlier releases. Clients use it to verify any replica, whichever
#: answers.
EVERY_NAME = "localhost"
_AGENT_STOP_TIMEOUT_S = 15.0
#: Mode of folders that contain files of pods. Pods may run as other users, who must be able to enter the folders.
_PASSABLE: Final = 0o711
_MODES: Final = {
    **dict.fromkeys(("cluster.json", "registries.yaml"), 0o600),
    **dict.fromkeys(("nodes", "chaos", "containerd"), _PASSABLE),
    **dict.fromkeys(("run", "logs", "replicas", "snapshots", "images", "etcd", "relay", "clocks"), 0o700),
}
_Spec = TypeVar("_Spec", ReplicaSpec, NodeSpec, StoreMemberSpec)


class LocalCluster:
    """The cluster of one folder. ``python`` is the interpreter for replicas and agents, by default this program's
    own.
    """

    python = sys.executable
    #: Whether the processes run on other machines, so that their pids have no meaning on this one.
    remote = False

    def __init__(self, root: Path, spec: ClusterSpec) -> None:
        self.root = root
        self.spec = spec
        self.processes = Processes(root / "run", root / "logs")
        #: Returns the command prefix with which a process is started. Chaos tests use it to start each process on its
        #: own host.
        self.enter: Callable[[str], list[str]] = lambda _name: []
        if spec.hosts == "netns":
            self.enter = lambda name: [] if name == EDGE else self.hosts.enter(name)
        #: Source trees for replicas and agents that run another version, by process name. Rolling upgrades start the
        #: old version this way. The dict is read at each start, and is not saved in the folder. Other processes run
        #: this program's own code.
        self.sources: dict[str, Path] = {}

    @classmethod
    def create(cls, root: Path, spec: ClusterSpec) -> LocalCluster:
        """Create the folder for a new cluster.

        Raises:
            ConfigError: the folder cannot be written.
        """
        try:
            root.mkdir(parents=True, exist_ok=True, mode=_PASSABLE)
            for part in ("run", "logs", "replicas", "nodes", "snapshots", "images", *(("etcd",) if spec.store else ())):
                (root / part).mkdir(exist_ok=True)
            _close(root)
            spec.save(root / "cluster.json")
            if spec.tls and not (pki := _pki(root)).exists:
                pki.create(pki.folder)
        except OSError as error:
            raise ConfigError(f"cannot write {root}: {error.strerror}; use a folder that you may write to") from error
        return cls(root, spec)

    @classmethod
    def open(cls, root: Path) -> LocalCluster:
        """Open the existing cluster in a folder. Raises ConfigError if there is none."""
        return cls(root, ClusterSpec.load(root / "cluster.json"))

    @staticmethod
    def exists(root: Path) -> bool:
        """Whether the folder contains a cluster, running or not."""
        return is_file(root / "cluster.json")

    # -- certificates --------------------------------------------------------------------------------------------

    @property
    def pki(self) -> Pki:
        """The cluster's certificates, if TLS is on."""
        return _pki(self.root)

    def credentials(self) -> Reloader | None:
        """Return the administrator's credentials for requests to replicas, or None if TLS is off."""
        return Reloader(self.pki.admin) if self.spec.tls else None

    def certificate(self, who: identity.Identity, *addresses: str, names: Sequence[str] = ()) -> TlsFiles | None:
        """Return the certificate files of a process, for its listen addresses and additional names. The certificate is
        created or renewed if necessary. Returns None if TLS is off."""
        if not self.spec.tls:
            return None
        hosts = dict.fromkeys(split_address(address)[0] for address in addresses)
        return self.pki.ensure(who, [who.name, EVERY_NAME, *hosts, *names]).absolute()

    # -- hosts and links -------------------------------------------------------------------------------------------

    @property
    def hosts(self) -> Hosts:
        """The network namespaces of the processes, if they have their own."""
        spec = self.spec
        addresses = {m.name: m.client for m in spec.store} | {r.name: r.client for r in spec.replicas}
        addresses |= {n.name: n.listen for n in spec.nodes}
        numbers = {name: int(split_address(address)[0].rpartition(".")[2]) for name, address in addresses.items()}
        return Hosts(numbers, network=spec.network, owner=str(self.root.resolve()), pods=spec.cluster_cidr)

    @property
    def relay(self) -> RelayFiles:
        """The relay's configuration and statistics, if there is a relay."""
        return RelayFiles(self.root / "relay")

    @property
    def containerd(self) -> Containerd:
        """The containerd that runs the nodes' containers, if nodes run images."""
        return Containerd((self.root / CONTAINERD).resolve(), network=self.spec.network)

    def prepare(self) -> None:
        """Create missing hosts, write the relay's configuration, and close the folder to other accounts. Safe to
        repeat.

        Raises:
            ConfigError: this machine does not support it, or another cluster uses the same network.
        """
        _close(self.root)
        if self.spec.hosts == "netns":
            if (why := hosts_missing()) is not None:
                raise ConfigError(
                    f"{hints.options(hosts='netns')}: {why}; {hints.options(hosts='links')} needs neither root nor "
                    "other programs"
                )
            self.hosts.ensure()
        elif self.spec.hosts == "links":
            self.relay.write_links(self.spec.relayed)

    # -- names ---------------------------------------------------------------------------------------------------

    @property
    def names(self) -> list[str]:
        """The names of all processes: supporting processes, members of an external store, replicas and nodes."""
        spec = self.spec
        members = [*spec.fixtures, *(member.name for member in spec.store)]
        return members + [replica.name for replica in spec.replicas] + [node.name for node in spec.nodes]

    def running(self) -> list[str]:
        """Return the names of the running processes."""
        return [name for name in self.names if self.processes.pid(name) is not None]

    def replica(self, name: str) -> ReplicaSpec:
        """Return a replica by name. Raises ConfigError, which lists the existing names."""
        return self._named(name, self.spec.replicas)

    def node(self, name: str) -> NodeSpec:
        """Return a node by name. Raises ConfigError, which lists the existing names."""
        return self._named(name, self.spec.nodes)

    def _named(self, name: str, among: Iterable[_Spec]) -> _Spec:
        for item in among:
            if item.name == name:
                return item
        raise ConfigError(f"no process {name!r} in this cluster; there are: {', '.join(self.names)}")

    def replica_dir(self, name: str) -> Path:
        """Return a replica's data directory."""
        return self.root / "replicas" / name

    @property
    def archive_location(self) -> str:
        """The path or URL of the replicas' backups, or an empty string if there are none."""
        archive = self.spec.archive
        return archive if not archive or "://" in archive else str((self.root / archive).resolve())

    def refuse_if_moved(self, what: str) -> None:
        """Raise ConfigError if ``qd store move`` has taken the cluster to a store that this folder does not manage."""
        from controlplane.replica.moving.saved import load_store  # a slow import that most commands do not need

        saved, own = load_store(self.replica_dir(self.spec.replicas[0].name)), {one.client for one in self.spec.store}
        if (saved.built_in and own) or (saved.HasField("etcd") and own.isdisjoint(saved.etcd.endpoints)):
            raise ConfigError(
                f"{what} needs the store with which this local cluster was created: first go back with `qd store move`"
            )

    def store_dir(self, name: str) -> Path:
        """Return the data directory of a store member."""
        return self.root / "etcd" / name

    def node_dir(self, name: str) -> Path:
        """Return an agent's state directory."""
        return self.root / "nodes" / name

    # -- starting ------------------------------------------------------------------------------------------------

    def check_ports(self) -> None:
        """Check that no other program uses the cluster's ports.

        Raises:
            ConfigError: lists each port in use, and how to choose others.
        """
        wanted = [
            address
            for r in self.spec.replicas
            if self.processes.pid(r.name) is None
            for address in (r.client, r.metrics, r.peer)
        ]
        wanted += [a for m in self.spec.store if self.processes.pid(m.name) is None for a in (m.client, m.peer)]
        wanted += [
            address for n in self.spec.nodes if self.processes.pid(n.name) is None for address in (n.listen, n.metrics)
        ]
        if self.spec.hosts == "netns":
            wanted = []  # no other program runs in the processes' own network namespaces
        if RELAY in self.spec.fixtures and self.processes.pid(RELAY) is None:
            wanted += [listen for listen, _ in self.spec.relayed.values()]
        busy = [address for address in wanted if not ports.is_free(address)]
        if not busy:
            return
        said = f"ports in use by another program: {', '.join(busy)}. Stop it, or"
        if self.exists(self.root):
            raise ConfigError(
                f"{said} start another cluster in another folder: the cluster in {self.root} must keep its ports, "
                "because its members know each other by them"
            )
        raise ConfigError(f"{said} choose other ports: {hints.start(port_base=self._free_base(wanted))}")

    def _free_base(self, addresses: Sequence[str]) -> int:
        """Return the next port base for which all these ports would be free."""
        for step in range(1000, 20_000, 1000):
            moved = [f"{host}:{port + step}" for host, port in map(split_address, addresses)]
            if self.spec.port_base + step <= PORT_BASE_MAX and all(map(ports.is_free, moved)):
                return self.spec.port_base + step
        return self.spec.port_base + 1000

    def start_held(self, name: str) -> None:
        """Start a replica that waits for :meth:`release` before it accesses its data, so that the program can load in
        the meantime. If this program ends without a release, the replica ends too."""
        self.prepare()
        argv = [*self.argv(self.replica(name).name), "--await-start"]
        self.processes.start(name, [*self.enter(name), *argv], env=self._environment(name), cwd=self.root, held=True)

    def release(self, name: str) -> None:
        """Let a replica from :meth:`start_held` continue."""
        self.processes.release(name)

    def start(self, name: str) -> int:
        """Start a store member, a replica or an agent, and return its pid. A running process is left unchanged.

        Raises:
            ConfigError: there is no such process, or etcd is not installed on this machine.
        """
        self.prepare()
        argv = [*self.enter(name), *self.argv(name)]
        pid = self.processes.start(name, argv, env=self._environment(name), cwd=self.root)
        if name == CONTAINERD:  # agents expect its images to be loaded
            try:
                self.containerd.prepare(lambda: self.processes.pid(CONTAINERD) is not None)
            except ContainerdError:
                self.check_alive([CONTAINERD])
                raise
        return pid

    def argv(self, name: str) -> list[str]:
        """Return the command line of a process. Its certificate is created or renewed if necessary.

        Raises:
            ConfigError: there is no such process, or etcd is not installed on this machine.
        """
        spec = self.spec
        if name == RELAY:
            return programs.relay_argv(self.python, self.relay.folder.resolve())
        if name == CONTAINERD:
            return self.containerd.argv()
        if name == EDGE:
            return programs.edge_argv(self.python, spec, tls=self.certificate(identity.node(EDGE), "127.0.0.1:0"))
        if any(member.name == name for member in spec.store):
            member = self._named(name, spec.store)
            tls = self.certificate(identity.member(name), member.client, member.peer)
            return etcd.member_argv(member, spec, self.store_dir(name).resolve(), tls)
        if any(node.name == name for node in spec.nodes):
            node = self.node(name)
            tls = self.certificate(identity.node(name), node.listen)
            argv = programs.node_argv(
                self.python,
                node,
                spec,
                state_dir=self.node_dir(name).resolve(),
                tls=tls,
                cri_socket=self.containerd.address if spec.has_images else "",
                images=self.root.resolve() / "images",
                registries=self.root.resolve() / "registries.yaml",
                api_listen=spec.api_address if spec.hosts != "netns" else "",
            )
            # Replicas proxy to the node's address, and Prometheus scrapes 127.0.0.1.
            is_split = split_address(node.listen)[0] != split_address(node.metrics)[0]
            return [*argv, "--metrics-on-node-address"] if is_split else argv
        me = self.replica(name)
        tls = self.certificate(identity.member(name), me.client, me.peer, me.metrics, names=spec.api_names)
        return programs.replica_argv(
            self.python,
            me,
            spec,
            data_dir=self.replica_dir(name).resolve(),
            tls=tls,
            archive=self.archive_location,
        )

    def _environment(self, name: str) -> dict[str, str]:
        variables = environment() | (self.containerd.environment() if name == CONTAINERD else {})
        variables[LOG_FILE_VARIABLE] = str(self.processes.log_path(name).resolve())
        if name in self.sources:
            # PYTHONPATH comes before site-packages, which refers to this program's own source tree.
            variables["PYTHONPATH"] = str(self.sources[name].resolve())
        if any(replica.name == name for replica in self.spec.replicas):
            variables[failpoints.FILE_VARIABLE] = str(self._failpoints(name).resolve())
            # These are variables and not flags, because an older release in a replica's place ignores unknown
            # variables.
            variables["QUARTERDECK_LOCAL_FOLDER"] = str(self.root.resolve())
            variables["QUARTERDECK_CLOUD_PROVIDER"] = "local"
            variables["QUARTERDECK_CLOUD_CONFIG"] = str(self._cloud_config().resolve())
        else:
            variables["QUARTERDECK_LOCAL_NODE"] = "true"
            variables["QUARTERDECK_FAULT_SOCKET"] = str(self.fault_socket(name).resolve())
            variables["QUARTERDECK_POLICY_FOLDER"] = str((self.root / "policies").resolve())
        if not self.spec.tls:
            variables[INSECURE_VARIABLE] = "1"
        return variables | dict(self.clocks.environment(name))

    def _cloud_config(self) -> Path:
        """Return the configuration file of the local cloud provider, which users may change."""
        path = self.root / "cloud.yaml"
        if not exists(path):
            write_private_text(path, own_files.cloud_settings(self.spec))
        return path

    def state(self, name: str) -> str:
        """Return the state letter of a process from proc(5) (T: stopped), or ``gone`` if it does not run."""
        pid = self.processes.pid(name)
        stat = stat_of(pid) if pid is not None else None
        return stat.state if stat is not None else "gone"

    def cut_tail(self, name: str, keep: float) -> int:
        """Truncate the last frame of a stopped replica's log.

        Args:
            keep: the share of the frame to keep, from 0 to less than 1.

        Returns:
            the number of bytes lost.

        Raises:
            ConfigError: there is no log, or it is damaged.
        """
        from controlplane.qd.local_cluster.faults import damage  # a slow import: Raft and Prometheus

        tail = damage.last_frame(self.replica_dir(self.replica(name).name))
        return 0 if tail is None else tail.cut(max(1, int((tail.end - tail.start) * keep)) if keep else 0)

    # -- faults for tests and chaos ----------------------------------------------------------------------------------

    @property
    def clocks(self) -> Clocks:
        """The clocks of processes that have their own."""
        return Clocks(self.root / "clocks")

    def arm(self, name: str, spec: str) -> bool:
        """Arm a replica's failpoints, now and at its next start. An empty ``spec`` disarms them.

        Returns:
            False if the replica does not run or does not handle the signal. Then the failpoints are armed at its next
            start.

        Raises:
            ConfigError: there is no such replica.
        """
        path = self._failpoints(self.replica(name).name)
        replace_file(path, spec.encode(), mode=0o644, durable=False)
        pid = self.processes.pid(name)
        # The signal would kill a process without a handler for it.
        return pid is not None and catches(pid, signal.SIGUSR2) and self.processes.signal(name, signal.SIGUSR2)

    def fault_socket(self, name: str) -> Path:
        """Return the socket at which the proxy of a node takes faults of Services."""
        return self.root / "run" / f"{name}.faults"

    def _failpoints(self, name: str) -> Path:
        return self.root / "run" / f"{name}.failpoints"

    def check_alive(self, names: Sequence[str]) -> None:
        """Raise ProcessError if one of these processes does not run. The message contains the last lines of its log."""
        for name in names:
            if self.processes.pid(name) is None:
                tail = self.processes.log_tail(name)
                raise ProcessError(f"{name} ended; the last lines of {self.processes.log_path(name)}:\n{tail}")

    # -- stopping ------------------------------------------------------------------------------------------------

    def stop(self, name: str) -> bool:
        """Stop one process gracefully, an agent with its pods. Return True if it had to be killed."""
        self._check_name(name)
        signum = signal.SIGPWR if any(node.name == name for node in self.spec.nodes) else signal.SIGTERM
        return bool(self.processes.stop([name], timeout_s=_AGENT_STOP_TIMEOUT_S, signum=signum))

    def terminate(self, name: str) -> bool:
        """Like :meth:`stop`, but the pods of an agent keep running."""
        self._check_name(name)
        return bool(self.processes.stop([name], timeout_s=_AGENT_STOP_TIMEOUT_S))

    def kill(self, name: str, signum: signal.Signals = signal.SIGKILL) -> bool:
        """Send a signal to a process, SIGKILL by default. Return False if it does not run. The pods of a killed agent
        keep running."""
        self._check_name(name)
        sent = self.processes.signal(name, signum)
        if sent and signum == signal.SIGKILL:
            self.processes.wait_gone(name)
        return sent

    def kill_node(self, name: str) -> int:
        """Simulate the failure of a machine: kill the agent and every process of its pods. Return the number of
        pods.
        """
        directory = self.node_dir(self.node(name).name)
        # A failing machine stops everything at once. So find all processes first, then signal them without a delay.
        found = pods.running(directory)
        self.processes.signal(name, signal.SIGKILL)
        pods.kill(found)
        self.processes.wait_gone(name)
        # The agent may have started more processes before it was killed.
        late = pods.running(directory)
        pods.kill(late)
        count = len(found.keys() | late.keys())
        return count + (self.containerd.remove_pods(directory) if self.spec.has_images else 0)

    def down(self) -> list[str]:
        """Stop all processes: agents with their pods, then replicas, then the external store. Return the names of those
        that had to be killed."""
        if (compiler := self.processes.pid(native.COMPILER)) is not None:
            pods.kill({native.COMPILER: [compiler]})  # and its child processes
            self.processes.stop([native.COMPILER])
        self.processes.stop([PROMETHEUS])
        nodes = [node.name for node in self.spec.nodes]
        replicas = [replica.name for replica in self.spec.replicas]
        killed = self.processes.stop(nodes, timeout_s=_AGENT_STOP_TIMEOUT_S, signum=signal.SIGPWR)
        for node in nodes:
            pods.kill_all(self.node_dir(node))
        killed += self.processes.stop(replicas, timeout_s=STOP_S)
        killed += self.processes.stop([member.name for member in self.spec.store])
        if self.spec.has_images:
            self._remove_containers()
        killed += self.processes.stop(self.spec.fixtures)
        pods.kill_helpers(self.root)
        if self.spec.hosts == "netns" and hosts_missing() is None and self.hosts.mine():
            self.hosts.remove()
        return killed

    def _remove_containers(self) -> None:
        """Remove the containers that killed agents have left, and the network configuration."""
        if self.containerd.has_pods:
            self.start(CONTAINERD)
            try:
                self.containerd.remove_pods()
            except ContainerdError:
                # An agent was killed while it started a container. containerd removes such a container only after a
                # restart.
                self.processes.stop([CONTAINERD])
                self.start(CONTAINERD)
                self.containerd.remove_pods()
        self.processes.stop([CONTAINERD])
        self.containerd.remove_traces()
        unmount_below(self.root / "nodes")  # unmount what agents had mounted for containers that were about to start

    def destroy(self) -> None:
        """Remove the cluster's files, and the folder if it is empty then. Call :meth:`down` first.

        Raises:
            ProcessError: a process is running, or a file cannot be removed.
        """
        still = self.running()
        if still:
            raise ProcessError(f"still running: {', '.join(still)}; stop the cluster first")
        small_disks = [image.with_suffix("") for image in self.root.glob("replicas/r*.disk")]
        for place in (*small_disks, *self.root.glob("replicas/r*.mount")):
            if os.path.ismount(place):  # left by a chaos fault that was not undone
                _unmount(place)
        data = own_files.cluster_files(self.root, self.spec)
        try:
            for directory in self.root.glob("nodes/*/pods"):
                unmount_below(directory)  # a killed agent leaves the Secrets of its pods in memory
            remove_own(self.root, {**own_files.CHAOS_FILES, **own_files.archive_files(self.spec), **data})
        except OSError as error:
            raise ProcessError(f"{self.root} was not removed: {error}") from error

    def destroy_replica_data(self, name: str) -> None:
        """Delete a replica's data, as if its disk was lost. Refused while the replica runs."""
        if self.processes.pid(self.replica(name).name) is not None:
            raise ProcessError(f"{name} is running; kill it before its disk is destroyed")
        remove_own(self.replica_dir(name), own_files.REPLICA_FILES)

    @staticmethod
    def set_aside(directory: Path) -> Path | None:
        """Move a stopped member's data to a new folder beside its own. Return that folder, or None if there was no
        data."""
        name = directory.name
        if not is_dir(directory) or not any(directory.iterdir()):
            return None
        taken = {path.name for path in directory.parent.iterdir()}
        kept = next(path for n in count(1) if (path := directory.with_name(f"{name}-old-{n}")).name not in taken)
        directory.rename(kept)
        return kept

    def destroy_store_data(self, name: str) -> None:
        """Delete a store member's data, as if its disk was lost. Refused while the member runs."""
        if self.processes.pid(self._named(name, self.spec.store).name) is not None:
            raise ProcessError(f"{name} is running; kill it before its disk is destroyed")
        remove_own(self.store_dir(name), own_files.ETCD_FILES)

    def renew_token(self) -> None:
        """Give the cluster a new identity after a restore, with the same names and addresses. Refused while replicas
        run."""
        running = [r.name for r in self.spec.replicas if self.processes.pid(r.name) is not None]
        if running:
            raise ProcessError(f"still running: {', '.join(running)}; stop or kill the replicas first")
        self.become(self.spec.with_new_token())

    def become(self, spec: ClusterSpec) -> None:
        """Replace the specification, and save it."""
        self.spec = spec
        self.spec.save(self.root / "cluster.json")

    def _check_name(self, name: str) -> None:
        if name not in self.names:
            raise ConfigError(f"no process {name!r} in this cluster; there are: {', '.join(self.names)}")

    # -- adding and removing processes -----------------------------------------------------------------------------

    def add_node(self) -> NodeSpec:
        """Add a node to the cluster and start its agent."""
        with self._changing_spec():
            self.spec, node = self.spec.with_node()
            self.spec.save(self.root / "cluster.json")
            self.start(node.name)
        return node

    @contextlib.contextmanager
    def _changing_spec(self) -> Iterator[None]:
        """Lock the folder, and read the specification again. The cloud provider adds and removes nodes concurrently."""
        folder = os.open(self.root, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            self.spec = ClusterSpec.load(self.root / "cluster.json")
            yield
        finally:
            os.close(folder)

    def add_replica(self) -> ReplicaSpec:
        """Add a replica to the specification. The caller must add it as a member, and then start it."""
        with self._changing_spec():
            spec, replica = self.spec.with_replica()
            self.become(spec)
        return replica

    def remove_replica(self, name: str) -> None:
        """Kill a replica that is no longer a member, delete its data and remove it from the specification."""
        self.kill(self.replica(name).name)
        self.destroy_replica_data(name)
        with self._changing_spec():
            self.become(self.spec.without_replica(name))

    def prepare_rejoin(self, name: str) -> None:
        """Kill a replica that is no longer a member, and delete its data. Its next start is that of a new member. The
        caller must add the member before."""
        self.kill(self.replica(name).name)
        self.destroy_replica_data(name)
        with self._changing_spec():
            self.become(replace(self.spec, joined=(*(other for other in self.spec.joined if other != name), name)))

    def remove_node(self, name: str) -> None:
        """Stop an agent and its pods, and remove it from the specification. The caller must delete its Node object."""
        self.node(name)
        self.stop(name)
        pods.kill_all(self.node_dir(name))
        if self.spec.has_images:
            self.containerd.remove_pods(self.node_dir(name))
            unmount_below(self.node_dir(name))
        unmount_below(self.node_dir(name) / "pods")
        with self._changing_spec():
            self.become(self.spec.without_node(name))
            with contextlib.suppress(OSError):  # files that cannot be removed do no harm
                remove_own(self.node_dir(name), AGENT_FILES)


def _close(root: Path) -> None:
    """Deny other accounts of the machine read access to the folder. Earlier releases allowed it."""
    for part, mode in _MODES.items():
        path = root / part
        if path.exists() and path.stat().st_mode & 0o777 & ~mode:
            path.chmod(mode)


def _pki(root: Path) -> Pki:
    from controlplane.local import pki  # a slow import (cryptography), not needed without TLS

    return pki.Pki(root / pki.FOLDER)


def _unmount(directory: Path) -> None:
    done = subprocess.run(["umount", str(directory)], capture_output=True, text=True, check=False)  # noqa: S607
    if done.returncode != 0:
        raise ProcessError(f"{directory} is mounted, and unmounting failed: {done.stderr.strip()}")
