"""The owner's test machines: their set-up, their mishaps and their rows. The class also stands in for systemd."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from functools import cached_property
from itertools import count, cycle
from pathlib import Path
from typing import Any

import aiohttp

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.machines import PATIENCE_S
from chaos.cluster.undo import FaultError
from chaos.owner.steps import CLAIMS, MACHINES, REPLICAS, SPARE
from chaos.tracebacks import LogReader, LogWatch, summary
from chaos.workload.application import SERVICE_PORT, application
from chaos.workload.fleet import ROWS_PORT, rows_objects
from chaos.workload.fresh import fetch
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.security import identity
from controlplane.base.security.revocations import Revocations
from controlplane.local import pods
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from controlplane.qd.machine.settings import pki_of
from controlplane.qd.machine.unit import EXIT_REMOVED, NAME

__all__ = ["Site"]

_REQUEST_S, _ROW_S, _RESTART_S, _BOOT_S = 5.0, 0.5, 5.0, 30.0


class Site:
    """Three machines with a replica, a plain node and a spare machine. The methods raise FaultError."""

    def __init__(self, cluster: MachineCluster, clock: Clock, note: Callable[[str], None]) -> None:
        self.cluster, self.machines, self.clock, self.note = cluster, cluster.machines, clock, note
        self.store = self.machines.store
        #: The arguments with which each machine was set up.
        self.lines: dict[str, list[str]] = {}
        self.acknowledged: dict[str, set[bytes]] = {name: set() for name in CLAIMS}
        #: The readers of the output of each machine's service.
        self.journals: dict[str, LogReader] = {}
        self._services: dict[str, subprocess.Popen[bytes]] = {}
        self._logs, self._errors = LogWatch(cluster.log_paths), list[tuple[Path, str]]()
        self._units = {name: self.machines.add_units(name) / NAME for name in cluster.names}

    @cached_property
    def _builds(self) -> Iterator[Path]:
        return cycle([self._copy_program("a"), self._copy_program("b")])

    def _copy_program(self, build: str) -> Path:
        """Return a copy of the release with a build id of its own, so that ``qd upgrade`` has work to do."""
        source = self.machines.folder / "release" if self.cluster.installed else Path(__file__).parents[2]
        copy = self.machines.folder / f"build-{build}"
        for package in ("controlplane", "node", "chaos"):
            shutil.copytree(source / package, copy / package)
        (copy / "node" / f"build_{build}.py").touch()
        return copy

    def install_other_build(self) -> None:
        build = next(self._builds)
        for name in self.cluster.names:
            self.machines.install(name, build)

    @cached_property
    def etcd(self) -> str:
        """The address of an etcd, which starts at the first use."""
        return self.machines.start_etcd()

    def disk(self, name: str) -> Path:
        return self.machines.folder / name

    def has_data(self, name: str) -> bool:
        return (self.disk(name) / "machine.json").exists()

    def is_installed(self, name: str) -> bool:
        return self._units[name].exists() and self.has_data(name)

    def row_files(self, name: str) -> list[Path]:
        return list(self.disk(name).glob("node/volumes/**/rows"))

    def authorities(self, name: str) -> str:
        """Return the CA certificates that a machine trusts."""
        return LogReader(self.disk(name) / "pki" / "ca.crt", from_start=True).read()

    def revocations(self, name: str) -> set[tuple[str, int]]:
        """Return the machines in a machine's list of revoked names, with their generations."""
        listed = Revocations.load(pki_of(self.disk(name)).revoked_names).generations
        return {(one, listed.get(identity.node(one).common_name, 0)) for one in MACHINES}

    def new_errors(self) -> list[str]:
        """Return the tracebacks and internal errors that were logged since the last call."""
        found, self._errors = [*self._errors, *self._logs.errors()], []
        return [f"{path.relative_to(self.machines.folder)}: {summary(error)}" for path, error in found]

    def pods(self, name: str) -> set[int]:
        """Return the process groups of a machine's pods."""
        found = pods.running(self.cluster.node_dir(name), self.machines.boot_id(name))
        return {group for groups in found.values() for group in groups}

    async def qd(self, name: str, *words: str) -> str:
        """Run a command that must succeed, and return its output."""
        return await run_in_thread(self.machines.qd, name, *words)

    async def attempts(self, pause_s: float = 4.0, within_s: float = PATIENCE_S) -> AsyncIterator[None]:
        """Yield again and again, until whatever the caller waits for must be stuck."""
        deadline_s = self.clock.monotonic() + within_s
        while self.clock.monotonic() < deadline_s:
            yield
            await self.clock.sleep(pause_s)

    @asynccontextmanager
    async def running(self, *options: str) -> AsyncIterator[None]:
        """Set up the cluster as the manual does. Then append rows, and restart the services that fail. ``options`` are
        for the first ``qd server``."""
        first, line = MACHINES[0], ["server", *options, *(("--store", self.etcd) if self.store == "etcd" else ())]
        for name in MACHINES:
            if name != first:
                role = "--replica" if name in REPLICAS else "--node"
                line = (await self.qd(first, "token", "create", role)).split()[1:5]
            self.lines[name] = line
            await self.qd(name, *line, *self.set_up_options(line, name, name))
            self.boot(name)
            await run_in_thread(self.machines.wait_said, name, "runs: ")
        await self.qd(first, "address", "api", self.cluster.address)
        ports = [{"containerPort": ROWS_PORT, "hostPort": ROWS_PORT}]
        rows = [one for name, claim in CLAIMS.items() for one in rows_objects(claim, name, ports=ports)]
        web = [one for one in application(2) if one["kind"] != "Ingress"]  # it would cost a process on each machine
        await run_in_thread(self.cluster.apply, [*web, *rows])
        async for _ in self.attempts():
            if not (defects := await self.defects(await self.status(first))):
                break
        else:
            raise FaultError(f"the new cluster is not whole: {'; '.join(defects)}")
        async with TaskGroup() as group:
            tasks = [group.create_task(work) for work in (self._restart_failed(), *map(self._append_rows, CLAIMS))]
            yield
            for task in tasks:
                task.cancel()

    def set_up_options(self, words: list[str], on: str, name: str) -> list[str]:
        """Return what a playbook adds to ``qd server`` or ``qd join`` for the machine ``name``."""
        role = ["--node"] * (words[0] == "join" and name not in REPLICAS)
        return ["--install", "--name", name, "--data-dir", str(self.disk(on)), *role]

    def boot(self, name: str) -> None:
        """Start a machine's service, under the conditions of its unit."""
        if self.is_installed(name) and not self.machines.is_running(name):
            self.read_journal(name)
            self._errors += self._logs.errors()  # the start empties the output
            command = [*self.machines.command(name), "server", "--data-dir", str(self.disk(name))]
            self._services[name] = self.machines.start(name, command)
            self.journals[name] = LogReader(self.machines.log_path(name), from_start=True)

    def read_journal(self, name: str) -> str:
        """Return what a machine's service has printed since the last call."""
        if text := self.journals[name].read() if name in self.journals else "":
            self.note(f"the service on {name} says:\n{text}")
        return text

    async def _restart_failed(self) -> None:
        while True:
            failed = {name: one for name, one in self._services.items() if one.poll() not in (None, 0, EXIT_REMOVED)}
            await self.clock.sleep(_RESTART_S)
            for name, _ in failed.items() & self._services.items():
                self.boot(name)

    async def begin(self, mishap: str, name: str) -> None:
        """Let one of the mishaps happen to a machine."""
        if mishap == "cut off":
            await run_in_thread(self.machines.partition, name)
            return
        await self._switch_off(name)
        if mishap == "unmounted":
            await self._on_host("mount", "-t", "tmpfs", "-o", "mode=700", "tmpfs", self.disk(name))
        elif mishap != "off":
            await self._switch_off(SPARE)
            await self._on_host("mount", "-t", "tmpfs", "tmpfs", self.disk(SPARE))
            await self._on_host("cp", "-a", f"{self.disk(name)}/.", self.disk(SPARE))
            await self._switch_on(SPARE)
        if mishap in ("unmounted", "cloned"):
            await self._switch_on(name)
            async for _ in self.attempts(0.2, _BOOT_S):
                if not self.machines.is_running(name) or "runs: " in self.machines.log_path(name).read_text():
                    break

    async def end(self, mishap: str, name: str) -> None:
        """Bring the machine back with its own disk, and discard any other disk."""
        if mishap not in ("off", "cut off"):
            other = name if mishap == "unmounted" else SPARE
            await self._switch_off(other)
            await run_in_thread(self.machines.remove_pod_logs, other)
            await self._on_host("umount", "--lazy", self.disk(other))
            self._units[SPARE].unlink(missing_ok=True)
        await self._switch_on(name)

    async def reinstall(self, name: str) -> None:
        """Give a machine an empty disk, without the service."""
        await self._switch_off(name)
        await run_in_thread(self.machines.remove_pod_logs, name)
        await self._on_host("find", self.disk(name), "-xdev", "-mindepth", "1", "-delete")
        self._units[name].unlink(missing_ok=True)
        await self._switch_on(name)

    async def _switch_off(self, name: str) -> None:
        self._services.pop(name, None)
        await run_in_thread(self.machines.pull_plug, name)
        self.read_journal(name)

    async def _switch_on(self, name: str) -> None:
        await run_in_thread(self.machines.link_up, name)
        self.boot(name)

    async def _on_host(self, *words: object) -> None:
        await run_in_thread(self.machines.run, OUTSIDE, *map(str, words))

    async def _append_rows(self, name: str) -> None:
        for row in count():
            if await fetch(self.machines.hosts.address(name), ROWS_PORT, path=f"/{row}", timeout_s=_REQUEST_S) is None:
                self.acknowledged[name].add(b"%d" % row)
            await self.clock.sleep(_ROW_S)

    async def lost_rows(self, name: str) -> int:
        """Count the acknowledged rows that the machine's pod lacks. If it does not answer, search the disk."""
        wanted, url = set(self.acknowledged[name]), f"http://{self.machines.hosts.address(name)}:{ROWS_PORT}/"
        try:
            async with asyncio.timeout(_REQUEST_S), aiohttp.request("GET", url) as answer:
                stored = await answer.read()
        except aiohttp.ClientError, TimeoutError:
            stored = b"".join(path.read_bytes() for path in self.row_files(name))
        return len(wanted - set(stored.split()))

    async def status(self, name: str) -> dict[str, Any]:
        """Return the answer of ``qd status`` on a machine."""
        done = await run_in_thread(self.machines.ask, name, *self.machines.command(name), "status", "-o", "json")
        if not done.stdout:
            return {"problems": [f"qd status fails on {name}: {done.stderr.strip()}"], "replicas": [], "nodes": []}
        status: dict[str, Any] = json.loads(done.stdout)
        self.store = "etcd" if status["store"] else "embedded"
        return status

    async def defects(self, status: dict[str, Any]) -> list[str]:
        """Return why the cluster is not whole."""
        replicas = {one["name"] for one in status["replicas"] if one["healthy"]}
        nodes = {one["name"] for one in status["nodes"] if one["ready"]}
        found = [f"{name} has no healthy replica" for name in REPLICAS if name not in replicas]
        found += [
            f"{name} is not ready" for name in MACHINES if name not in nodes or not self.machines.is_running(name)
        ]
        servers = {claim: (self.machines.hosts.address(name), ROWS_PORT) for name, claim in CLAIMS.items()}
        for what, address in {**servers, "the LoadBalancer": (self.cluster.address, SERVICE_PORT)}.items():
            if not found and (why := await fetch(*address, timeout_s=_REQUEST_S)):
                found.append(f"{what} does not serve: {why}")
        return [*found, *status["problems"]]
