"""Creates, measures and removes the two systems under test: three replicas of our store, and an etcd cluster with
three members.

Commands that are still running are stopped when the benchmark ends. Both systems run on loopback with default settings
and fsync on. Unless a case asks for TLS, they run without it, as is usual for `etcdctl check perf`.
"""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import subprocess
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import psutil

from chaos.cluster.cluster import run_in_thread
from controlplane.base.errors import ConfigError
from controlplane.client import OperatorClient
from controlplane.local import ports
from controlplane.qd.local_cluster import etcd, hints
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.qd.local_cluster.etcdctl import run_on_snapshot
from controlplane.qd.local_cluster.faults.hosts import Hosts
from controlplane.qd.local_cluster.restore import restore_replicas
from controlplane.qd.local_cluster.spec import ARCHIVE, ClusterSpec, plan
from tools.bench.looplag import LoopLag
from tools.bench.release import Release
from tools.harness.cluster import ClusterUnderTest

__all__ = ["OURS", "PEER", "RANGE", "RELEASE", "BenchCluster", "cancel_at_signals", "etcdctl", "started"]

OURS: Final = "quarterdeck"
PEER: Final = "etcd"
#: An earlier release of Quarterdeck.
RELEASE: Final = "release"
RANGE: Final = "/etcdserverpb.KV/Range"


class BenchCluster(ClusterUnderTest):
    """One cluster of three members. ``kind`` is :data:`OURS`, :data:`PEER`, or :data:`RELEASE`, whose replicas run
    ``release``. With ``hosts``, each member runs in its own network namespace. ``tls`` enables TLS on all links.
    ``archive`` enables the backups of our store. `make cluster` enables both. With ``on_etcd``, our replicas keep
    their state in three more processes of etcd. ``agents`` are only planned, and the caller starts them."""

    #: This is long because a member may first have to read a million keys.
    patience_s = 300.0

    def __init__(
        self,
        kind: str,
        folder: Path,
        port_base: int,
        hosts: Hosts | None = None,
        replica_args: tuple[str, ...] = (),
        *,
        tls: bool = False,
        archive: bool = False,
        on_etcd: bool = False,
        release: Release | None = None,
        agents: int = 0,
    ) -> None:
        self.kind = kind
        replicas = 3 if kind != PEER else 1  # a plan needs at least one replica; for etcd it is never started
        store = "embedded" if kind != PEER and not on_etcd else "etcd"
        folder_of_backups = ARCHIVE * archive
        spec = plan(
            replicas=replicas, nodes=agents, port_base=port_base, store=store, tls=tls, archive=folder_of_backups
        )
        spec = dataclasses.replace(spec, extra_replica_args=replica_args)
        if hosts is not None:
            spec = _on_hosts(spec, hosts)
        super().__init__(LocalCluster.create(folder / kind / FOLDER, spec), is_etcd=kind == PEER)
        if kind == RELEASE:
            assert release is not None
            self.cluster.python = release.python
            self.cluster.sources = dict.fromkeys(self.cluster.names, release.sources)
        if hosts is not None:
            self.cluster.enter = hosts.enter
        #: The command lines of further programs by name, for :meth:`launch`.
        self.commands: dict[str, list[str]] = {}
        self._etcd_below = [member.name for member in spec.store] if on_etcd else []

    # -- starting and removing -----------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start all members that do not run, and wait until a write is acknowledged."""
        for name in (*self._etcd_below, *self.endpoints):
            await run_in_thread(self._start, name)
        await self.serving()

    async def remove(self) -> None:
        """Stop all processes, including those that a case has added, and delete the folder. A cancellation is
        raised only afterwards."""
        await run_in_thread(self._remove)

    def _remove(self) -> None:
        processes = self.cluster.processes
        added = [name for name in processes.names() if name not in self.cluster.names]
        processes.stop(added, signum=signal.SIGKILL)
        self.cluster.down()
        self.cluster.destroy()

    # -- members -------------------------------------------------------------------------------------------------

    async def leader_first(self) -> list[str]:
        """Return the client endpoints, starting with the leader's. A single client uses the first one."""
        leader = self.endpoints[await self.leader()]
        return sorted(self.clients, key=lambda endpoint: endpoint != leader)

    def launch(self, name: str) -> None:
        """Start a member or one of :attr:`commands`, without waiting until it serves."""
        if name in self.commands:
            self._run(name, self.commands[name])
        else:
            self._start(name)

    def _start(self, name: str) -> None:
        """Start one member. etcd runs with its own defaults here, without the tuned settings that a local cluster uses
        for its etcd store."""
        if self.kind != PEER:
            self.cluster.start(name)
            return
        argv = self.cluster.argv(name)
        for flag in ("--heartbeat-interval", "--election-timeout", "--snapshot-count", "--log-level"):
            at = argv.index(flag)
            del argv[at : at + 2]
        self._run(name, argv)

    def _run(self, name: str, argv: list[str]) -> None:
        self.cluster.processes.start(
            name, [*self.cluster.enter(name), *argv], env=etcd.environment(), cwd=self.cluster.root
        )

    # -- snapshots -----------------------------------------------------------------------------------------------

    async def save_snapshot(self, file: Path) -> None:
        """Save the whole state to a file."""
        if self.kind == PEER:
            await etcdctl("snapshot", "save", str(file), endpoints=self.clients[:1])
            return
        async with OperatorClient(self.clients[0]) as client:
            with file.open("wb") as out:
                async for chunk in client.snapshot():
                    out.write(chunk.data)

    async def restore_snapshot(self, file: Path) -> None:
        """Create the data directories of all members from the file. All members must be stopped and must have lost
        their directories."""
        if self.kind != PEER:
            await asyncio.to_thread(restore_replicas, self.cluster, file)
            return
        spec = self.cluster.spec
        options = [
            [
                "--name", m.name, "--data-dir", str(self.cluster.store_dir(m.name)),
                "--initial-cluster", etcd.initial_cluster(spec), "--initial-cluster-token", "restored",
                "--initial-advertise-peer-urls", f"http://{m.peer}",
            ]
            for m in spec.store
        ]  # fmt: skip
        await asyncio.gather(*(asyncio.to_thread(run_on_snapshot, "restore", file, *one) for one in options))

    # -- resource use --------------------------------------------------------------------------------------------

    async def loop_lag(self) -> dict[str, LoopLag]:
        """Return the timer delays of each replica's event loop, by name."""
        found = {}
        for replica in self.cluster.spec.replicas:
            url = f"http://{replica.metrics}/metrics"
            found[replica.name] = LoopLag.parse(await asyncio.to_thread(_get, url))
        return found

    def memory_bytes(self) -> int:
        """Return the resident memory of all members."""
        return sum(psutil.Process(pid).memory_info().rss for name in self.endpoints if (pid := self.pid(name)))

    def cpu_s(self) -> float:
        """Return the total processor time of all members so far."""
        times = [psutil.Process(pid).cpu_times() for name in self.endpoints if (pid := self.pid(name))]
        return sum(t.user + t.system for t in times)


@asynccontextmanager
async def started(
    kind: str,
    folder: Path,
    port_base: int,
    hosts: Hosts | None = None,
    replica_args: tuple[str, ...] = (),
    *,
    tls: bool = False,
    archive: bool = False,
    on_etcd: bool = False,
    release: Release | None = None,
    agents: int = 0,
) -> AsyncIterator[BenchCluster]:
    """Start a new cluster, wait until every member serves, and delete the cluster at the end.

    Raises:
        ConfigError: another program uses one of its ports.
    """
    peer = BenchCluster(
        kind, folder, port_base, hosts, replica_args, tls=tls, archive=archive, on_etcd=on_etcd, release=release,
        agents=agents,
    )  # fmt: skip
    try:
        if hosts is None and (busy := [address for address in peer.clients if not ports.is_free(address)]):
            other = hints.options(port_base="N")
            raise ConfigError(f"another program uses {', '.join(busy)}; choose other ports with {other}")
        await peer.start()
        await peer.whole()
        yield peer
    finally:
        await peer.remove()


def cancel_at_signals() -> None:
    """Cancel the current task at the first signal. A second one must not interrupt the removal of the clusters."""
    task = asyncio.current_task()
    assert task is not None
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(signum, lambda: task.cancelling() or task.cancel())


def _on_hosts(spec: ClusterSpec, hosts: Hosts) -> ClusterSpec:
    """Return the same plan with each member at the address of its network namespace."""

    def moved(address: str, name: str) -> str:
        return f"{hosts.address(name)}:{address.rpartition(':')[2]}"

    return dataclasses.replace(
        spec,
        replicas=tuple(
            dataclasses.replace(
                r, client=moved(r.client, r.name), metrics=moved(r.metrics, r.name), peer=moved(r.peer, r.name)
            )
            for r in spec.replicas
            if r.name in hosts.names
        )
        or spec.replicas,
        store=tuple(
            dataclasses.replace(m, client=moved(m.client, m.name), peer=moved(m.peer, m.name)) for m in spec.store
        ),
    )


async def etcdctl(*arguments: str, endpoints: list[str], check: bool = True) -> str:
    """Run this machine's etcdctl against these endpoints. Return its output, including errors.

    Raises:
        RuntimeError: it failed, and ``check`` is true.
    """
    process = await asyncio.create_subprocess_exec(
        etcd.program("etcdctl"), "--endpoints", ",".join(endpoints), *arguments,
        env={**etcd.environment(), "ETCDCTL_API": "3"}, stdin=subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    try:
        said = (await process.communicate())[0].decode(errors="replace")
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if check and process.returncode != 0:
        raise RuntimeError(
            f"etcdctl {' '.join(arguments[:2])} ended with exit code {process.returncode}: {said[-500:]}"
        )
    return said


def _get(url: str) -> str:
    with urllib.request.urlopen(url, timeout=5) as response:  # noqa: S310 - a loopback address of our own
        text: bytes = response.read()
    return text.decode()
