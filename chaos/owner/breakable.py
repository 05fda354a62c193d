"""The two kinds of cluster that the owner breaks: a local cluster, and a cluster of machines.

The local cluster also runs on a test machine. So it has a network of its own, and can run an earlier release.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.local import LocalDriver
from chaos.cluster.machines import PATIENCE_S
from chaos.owner.site import Site
from chaos.owner.steps import CLAIMS, LOCAL_NODE, LOCAL_REPLICAS, MACHINES, REPLICAS
from chaos.workload.fleet import ROWS_PORT, rows_objects
from controlplane.local import pods
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.settings import MachineSettings

__all__ = ["QUOTA_BYTES", "BreakableCluster", "BreakableLocalCluster", "BreakableMachines"]

#: The quota of the machines' store. It is small, so that a breakage can fill it quickly.
QUOTA_BYTES: Final = 8 * 1024 * 1024


class BreakableCluster(ABC):
    """A cluster with three replicas, and with pods that append rows to their volumes. Methods raise FaultError."""

    replicas: Sequence[str]
    #: The machines that run ``qd server``.
    machines: Sequence[str]
    #: The claim on each node that has one.
    claims: Mapping[str, str]
    is_encrypted: bool

    def __init__(self, site: Site) -> None:
        self.site = site

    @abstractmethod
    def running(self) -> AbstractAsyncContextManager[None]:
        """Set up the cluster as the manual does."""

    @abstractmethod
    def log_paths(self) -> list[Path]: ...

    @abstractmethod
    def machine_of(self, name: str) -> str:
        """Return the test machine that runs a replica or a node."""

    @abstractmethod
    def endpoint(self, replica: str) -> str:
        """Return the address at which a replica's own machine reaches it."""

    @abstractmethod
    def replica_dir(self, replica: str) -> Path: ...

    @abstractmethod
    def node_dir(self, node: str) -> Path: ...

    @abstractmethod
    def archive_dirs(self) -> list[Path]: ...

    @abstractmethod
    async def stop(self, name: str) -> None:
        """Stop a replica or a node in the way that the manual describes."""

    def pods(self, node: str) -> set[int]:
        """Return the process groups of the pods that have a volume on the node."""
        found = pods.running(self.node_dir(node), self.site.machines.boot_id(self.machine_of(node)))
        return {
            group
            for groups in found.values()
            for group in groups
            if Path("/proc", str(group), "root", "mnt", "rows").exists()
        }

    def signal(self, folder: Path, signum: signal.Signals) -> None:
        """Send a signal to the replica or the agent that keeps its state in this folder, if it runs."""
        for process in self._processes():
            with suppress(psutil.NoSuchProcess):
                if str(folder) in process.cmdline():
                    process.send_signal(signum)

    @contextmanager
    def replicas_killed(self, names: Sequence[str]) -> Iterator[None]:
        """Kill replicas at the same moment. No machine restarts its replica before the block ends."""
        services = [pid for name in names if (pid := self.site.machines.command_pid(self.machine_of(name)))]
        for pid in services:
            os.kill(pid, signal.SIGSTOP)
        for signum in (signal.SIGSTOP, signal.SIGKILL):
            for name in names:
                self.signal(self.replica_dir(name), signum)
        yield
        for pid in services:
            os.kill(pid, signal.SIGCONT)

    def erase_data(self, replica: str) -> None:
        shutil.rmtree(self.replica_dir(replica))

    def damage_log(self, replica: str) -> None:
        """Overwrite synced bytes in the middle of the replica's largest log file."""
        path = max(self.replica_dir(replica).glob("wal/*"), key=lambda one: one.stat().st_size)
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            file.write(b"damaged!" * 8)

    def _processes(self) -> Iterator[psutil.Process]:
        for name in self.site.cluster.names:
            for pid in self.site.machines.pids(name):
                with suppress(psutil.NoSuchProcess):
                    yield psutil.Process(int(pid))


class BreakableLocalCluster(BreakableCluster):
    """The cluster of ``qd local up``, with one node."""

    replicas = LOCAL_REPLICAS
    machines = ()
    claims: Mapping[str, str] = {LOCAL_NODE: f"rows-{LOCAL_NODE}"}
    is_encrypted = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        site, ports = self.site, [{"containerPort": ROWS_PORT, "hostPort": ROWS_PORT}]
        objects = rows_objects(self.claims[LOCAL_NODE], LOCAL_NODE, ports=ports)
        manifest = site.machines.folder / "objects.json"
        manifest.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
        options = ["--nodes", "1", "--store", "embedded", "--apply", str(manifest), "--timeout", f"{PATIENCE_S:g}"]
        await site.qd(MACHINES[0], "local", "up", *options)
        yield

    def log_paths(self) -> list[Path]:
        return LocalDriver(self._local).log_paths()

    @property
    def _local(self) -> LocalCluster:
        return LocalCluster.open(self.site.disk(MACHINES[0]))

    def machine_of(self, name: str) -> str:
        return MACHINES[0]

    def endpoint(self, replica: str) -> str:
        return self._local.replica(replica).client

    def replica_dir(self, replica: str) -> Path:
        return self._local.replica_dir(replica)

    def node_dir(self, node: str) -> Path:
        return self._local.node_dir(node)

    def archive_dirs(self) -> list[Path]:
        return [Path(self._local.archive_location)]

    async def stop(self, name: str) -> None:
        await self.site.qd(MACHINES[0], "local", "stop", name)


class BreakableMachines(BreakableCluster):
    """The machines of a :class:`Site`. Their replicas encrypt Secrets."""

    replicas = REPLICAS
    machines = MACHINES
    claims = CLAIMS
    is_encrypted = True

    def running(self) -> AbstractAsyncContextManager[None]:
        keys = [{"name": "key1", "secret": base64.b64encode(os.urandom(32)).decode()}]
        resources = [{"resources": ["secrets"], "providers": [{"aesgcm": {"keys": keys}}, {"identity": {}}]}]
        config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources}
        path = self.site.machines.folder / "encryption.json"
        path.write_text(json.dumps(config))
        flags = (f"--encryption-provider-config={path}", f"--quota-backend-bytes={QUOTA_BYTES}")
        return self.site.running(*(f"--replica-arg={flag}" for flag in flags))

    def log_paths(self) -> list[Path]:
        return self.site.cluster.log_paths()

    def machine_of(self, name: str) -> str:
        return name

    def endpoint(self, replica: str) -> str:
        return MachineSettings(replica, self.site.machines.hosts.address(replica)).client

    def replica_dir(self, replica: str) -> Path:
        return self.site.disk(replica) / "replica"

    def node_dir(self, node: str) -> Path:
        return self.site.cluster.node_dir(node)

    def archive_dirs(self) -> list[Path]:
        return [self.site.disk(name) / "backups" for name in self.replicas]

    async def stop(self, name: str) -> None:
        if self.site.machines.is_running(name):
            await run_in_thread(self.site.machines.stop, name, signal.SIGTERM)
