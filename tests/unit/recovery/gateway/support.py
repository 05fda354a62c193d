"""A place with a repository, and an agent that runs real jobs for the real controller's ``AgentJobs``."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

from controlplane.api.nodes.agents import Agents
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client.restic.command import repository_in
from controlplane.controllers.backups.agents import GATEWAY, AgentJobs
from controlplane.kube.backups import BackupSettings
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.backup_gateway_pb2 import GatewayJobs
from controlplane.pb.quarterdeck.v1.backup_pb2 import RestoreVolume, SaveVolumes, VolumeJob
from controlplane.recovery.gateway.jobs import BackupGateway
from controlplane.recovery.gateway.restic_format import RepositoryKey, file_id
from controlplane.recovery.place import BackupPlace
from node.backup.jobs import VolumeJobs
from node.backup.pause import PausedContainers
from node.layout import Layout
from node.serving.server import AgentServer
from node.storage.persistent_volumes import PersistentVolumes

_POLYNOMIAL = "25b468838dcb75"


def new_place(place: str, environment: dict[str, str] | None = None, version: int = 2) -> BackupSettings:
    """Create an empty repository. Its keys open at once, whereas those of ``restic init`` take a second."""
    settings = BackupSettings(place=place, place_id="p1", key="the-secret", environment=environment or {})
    files = BackupPlace(settings)
    files.mark()
    key = RepositoryKey(SystemRand().token(64))
    config = json.dumps({"version": version, "id": "1" * 64, "chunker_polynomial": _POLYNOMIAL}).encode()
    contents = {f"keys/{file_id(data)}": data for data in map(key.key_file, (settings.key, settings.node_password))}
    for name, data in {**contents, "config": key.encrypt(config, b"\1" * 16)}.items():
        with files.writing(f"volumes/{name}") as file:
            file.write(data)
    return settings


async def restic_alone(settings: BackupSettings, *arguments: str) -> str:
    """Run restic as an owner does, and return its output."""
    location, variables = repository_in(settings.place, settings.environment)
    command = ["env", *(f"{name}={value}" for name, value in variables.items()), f"RESTIC_PASSWORD={settings.key}"]
    command += ["restic", "--no-cache", "-r", location, *arguments]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class InProcessGateway:
    """Satisfies ``GatewayCalls``."""

    def __init__(self, settings: BackupSettings) -> None:
        self._settings = settings
        self._agents = Agents()
        self._gateway = BackupGateway(self._agents, SystemClock(), SystemRand())
        self._running = asyncio.create_task(self._gateway.run())

    async def ask(self, node, jobs):
        return self._gateway.answer(GatewayJobs(node=node, jobs=jobs, settings=self._settings.encode())).jobs

    async def stop(self) -> None:
        self._running.cancel()
        await asyncio.wait({self._running})
        await self._agents.close()


class AgentRig:
    """One agent. Set ``jobs.gateway`` before the first job."""

    def __init__(self, volumes: PersistentVolumes, port: int, calls: Agents) -> None:
        self.volumes = volumes
        self.node = Node()
        self.node.metadata.name = "plain"
        self.node.status.addresses.add(type="InternalIP", address="127.0.0.1")
        self.node.status.daemonEndpoints.kubeletEndpoint.Port = port
        self.jobs = AgentJobs(calls, None, lambda: "c1", SystemClock(), lambda _: None)

    def write(self, handle: str, files: dict[str, bytes]) -> None:
        for name, data in files.items():
            path = self.volumes.path(handle) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)

    async def run(self, message: VolumeJob):
        """Run a job to its end, and return its status."""
        is_of_node = message.WhichOneof("kind") in ("save", "restore")
        job = self.jobs.start("plain" if is_of_node else GATEWAY, message)
        while True:
            await (self.jobs.exchange(self.node, []) if is_of_node else self.jobs.exchange_with_gateway())
            if message.id not in self.jobs.jobs:
                return job.status
            if job.status.done:
                self.jobs.drop(job)
            await asyncio.sleep(0.01)

    async def save(self, *handles: str, parent: str = ""):
        save = SaveVolumes(handles=handles, parent=parent, tags=[f"claim=shop/{one}" for one in handles])
        return await self.run(VolumeJob(id="save", save=save))

    async def restore(self, source, handle: str):
        return await self.run(VolumeJob(id=f"restore-{handle}", restore=RestoreVolume(source=source, handle=handle)))


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@asynccontextmanager
async def running_agent(folder: Path) -> AsyncIterator[AgentRig]:
    clock = SystemClock()
    layout = Layout(folder)
    layout.prepare()
    volumes = PersistentVolumes(layout, clock)
    volumes.cluster_id = "c1"
    runtime = SimpleNamespace(list_containers=list)
    jobs = VolumeJobs(
        layout, volumes, runtime, PausedContainers(), pod_of=lambda _: None, silent_s=lambda: 0.0, clock=clock,
        rand=SystemRand(),
    )  # fmt: skip
    server = AgentServer(None, runtime, clock, volume_jobs=jobs, usage=SimpleNamespace(run=asyncio.Event().wait))
    calls = Agents()
    running = asyncio.create_task(jobs.run())
    await server.start("127.0.0.1:0")
    try:
        yield AgentRig(volumes, server.port, calls)
    finally:
        running.cancel()
        await asyncio.wait({running})
        await calls.close()
        await server.stop()


@asynccontextmanager
async def agent_of(settings: BackupSettings, folder: Path) -> AsyncIterator[AgentRig]:
    async with running_agent(folder / "node") as agent:
        agent.jobs.gateway = InProcessGateway(settings)
        try:
            yield agent
        finally:
            await agent.jobs.gateway.stop()
