"""Helpers that ``test_image_containers`` shares with other test files."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, SecurityContext
from controlplane.qd.local_cluster.containerd_image import find_busybox
from node.images.store import ImageStore
from node.layout import Layout
from node.runtime.base import ContainerConfig, ContainerInfo, SandboxConfig
from node.runtime.mounts import MountNamespaces
from node.runtime.process import ProcessRuntime
from tests.conftest import not_run
from tests.unit.node.images.support import directory, link, tar

UID = "uid-a"
PASSWD = b"root:x:0:0::/root:/bin/sh\nworker:x:1234:2345::/home/worker:/bin/sh\n"
GROUP = b"root:x:0:\nwork:x:2345:\nmore:x:3456:worker\n"
CONFIG = {
    "Entrypoint": ["sh", "-c"],
    "Cmd": ["id -u; id -g; pwd; echo $FROM $HOME"],
    "Env": ["PATH=/bin", "FROM=image"],
    "WorkingDir": "/srv/dir",
    "User": "worker",
    "StopSignal": "SIGINT",
}
AS_ROOT = {**CONFIG, "User": ""}


@cache
def image_layer() -> bytes:
    busybox = find_busybox()
    if busybox is None:
        not_run("no static busybox (package busybox-static)")
        raise AssertionError
    programs = ("sh", "id", "cat", "ls", "sleep", "uname", "touch", "stat")
    return tar({
        "bin/busybox": busybox.read_bytes(), **{f"bin/{name}": link("busybox") for name in programs},
        "etc/passwd": PASSWD, "etc/group": GROUP, "run": directory(), "var/run": link("/run"), "of-image": b"whole\n",
    })  # fmt: skip


class Host:
    """A runtime with a folder of image archives."""

    def __init__(self, tmp_path: Path, kind: str) -> None:
        self.folder = tmp_path / "images"
        self.folder.mkdir()
        self.layout = Layout(tmp_path / "state")
        self.layout.prepare()
        self.kind = kind
        self.runtime = self.an_agent()
        self._attempt = -1

    def an_agent(self) -> ProcessRuntime:
        images = ImageStore(self.folder, self.layout.images, clock=SystemClock())
        return ProcessRuntime(
            self.layout, clock=SystemClock(), rand=SystemRand(), images=images, find_namespaces=self._find_namespaces
        )

    async def _find_namespaces(self) -> MountNamespaces | None:
        return MountNamespaces(self.kind) if self.kind else None

    async def run(
        self,
        *args: str,
        command: Sequence[str] = (),
        pod: Pod | None = None,
        context: SecurityContext | None = None,
        **fields: Any,
    ) -> ContainerInfo:
        self._attempt += 1
        runtime = self.runtime
        await runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2"))
        container = Container(name="main", image="own:1", command=command, args=args, securityContext=context)
        config = ContainerConfig(
            "main", self._attempt, "own:1", (*command, *args), {}, pod=pod or Pod(), container=container, **fields
        )
        return await runtime.start_container(await runtime.create_container(UID, config))

    async def prints(self, *args: str, **fields: Any) -> str:
        ended = await self.runtime.wait((await self.run(*args, **fields)).id)
        return ended.message if ended.reason == "StartError" else ended.log_path.read_text()
