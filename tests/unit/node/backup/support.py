"""A real process that plays a pod with a volume."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest

from controlplane.base.clock import SystemClock
from controlplane.client.restic.command import Restic
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import SaveResult, SaveVolumes
from node.backup import pause
from node.backup.saving import VolumeSaver, VolumeUsers
from node.layout import Layout
from node.runtime.base import ContainerInfo, ContainerState, ExecResult
from node.storage.persistent_volumes import PersistentVolumes

needs_restic = pytest.mark.needs("restic", "restic")

#: Writes the same counter to a file and to mapped memory, first to one and then to the other.
WRITER = """
import itertools, mmap, os, time
plain, mapped = os.open("plain", os.O_RDWR | os.O_CREAT), os.open("mapped", os.O_RDWR | os.O_CREAT)
os.ftruncate(mapped, 12)
memory = mmap.mmap(mapped, 12)
for count in itertools.count():
    os.pwrite(plain, b"%12d" % count, 0)
    memory[:] = b"%12d" % count
    if not count:
        print(flush=True)
    time.sleep(0.002)
"""


class WritingPod:
    """A pod that writes to the volume ``v``. It also stands for the runtime, and records the hooks that run."""

    def __init__(self, folder: Path) -> None:
        self.layout = Layout(folder / "node")
        self.layout.prepare()
        self.volumes = PersistentVolumes(self.layout, SystemClock())
        self.volumes.make("v")
        self.path = self.volumes.path("v")
        self.process = subprocess.Popen([sys.executable, "-IS", "-c", WRITER], cwd=self.path, stdout=subprocess.PIPE)
        assert self.process.stdout is not None
        self.process.stdout.readline()
        self.pod = Pod()
        self.pod.metadata.uid, self.pod.metadata.name = "u1", "db"
        self.pod.spec.containers.add(name="main")
        self.commands: list[str] = []
        self.snapshots: list[str] = []
        runtime: Any = self
        users = VolumeUsers(runtime, lambda _: ["u1"], lambda _: self.pod)
        self.saver = VolumeSaver(self.layout, folder / "journal", users, pause.PausedContainers(), SystemClock())

    def list_containers(self) -> list[ContainerInfo]:
        return [ContainerInfo("container-of-test", "u1", "main", 0, "host", ContainerState.RUNNING, self.process.pid)]

    async def exec_sync(self, _container: str, argv: Sequence[str], _timeout_s: float) -> ExecResult:
        self.commands.append(argv[0])
        return ExecResult(int(argv[0] == "false"), "it said no")

    def is_paused(self) -> bool:
        return psutil.Process(self.process.pid).status() == psutil.STATUS_STOPPED

    async def save(self, restic: Restic) -> SaveResult:
        return await self.saver.save(restic, SaveVolumes(handles=["v"]), lambda _: None, self.snapshots.append)
