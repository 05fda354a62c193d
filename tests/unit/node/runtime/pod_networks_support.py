"""Helpers that ``test_pod_networks`` shares with other test files."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec, Sysctl
from node.images.store import ImageStore
from node.layout import Layout, read_json
from node.runtime.base import ContainerConfig, ContainerInfo, ContainerState, SandboxConfig
from node.runtime.mounts import MountNamespaces
from node.runtime.pod_networks import PodNetworks
from node.runtime.process import ProcessRuntime
from tests.conftest import not_run
from tests.unit.node.images.support import Made, save
from tests.unit.node.runtime.image_containers_support import AS_ROOT, image_layer
from tests.unit.node.runtime.mounts_support import KINDS

#: The addresses of two pods. Each test process has its own, because several can run on one machine.
FIRST, SECOND = (f"127.130.{2 + os.getpid() % 250}.{number}" for number in (2, 3))


class Host:
    """A runtime whose pods can have their own networks."""

    def __init__(self, tmp_path: Path, kind: str) -> None:
        self.folder = tmp_path / "images"
        self.folder.mkdir()
        self.layout = Layout(tmp_path / "state")
        self.layout.prepare()
        self.kind = kind
        #: The port of the pods' servers. With a user namespace, the host's ports below 1024 are not allowed.
        self.port = 80 if kind == "mount" else 8080
        self.runtime = self.an_agent()
        #: Events of the pods.
        self.events: list[tuple[str, str, str]] = []
        #: The sysctls of new pods.
        self.sysctls: dict[str, str] = {}
        self._attempt = 0

    def an_agent(self) -> ProcessRuntime:
        images = ImageStore(self.folder, self.layout.images, clock=SystemClock())
        return ProcessRuntime(
            self.layout, clock=SystemClock(), rand=SystemRand(), images=images, find_namespaces=self._find_namespaces
        )

    async def _find_namespaces(self) -> MountNamespaces | None:
        return MountNamespaces(self.kind)

    async def run(self, ip: str, script: str, *, host_network: bool = False) -> ContainerInfo:
        """Run a script in the pod with this address. The address is also the UID of the pod."""
        return await self.runtime.start_container(await self.create(ip, script, host_network=host_network))

    async def create(self, ip: str, script: str, *, host_network: bool = False) -> str:
        self._attempt += 1
        container = Container(name="main", image="own:1", command=["sh", "-c", script.format(port=self.port), ip])
        pod = Pod(spec=PodSpec(containers=[container], hostNetwork=host_network))
        pod.spec.securityContext.sysctls.extend(Sysctl(name=name, value=value) for name, value in self.sysctls.items())
        await self.runtime.run_pod_sandbox(SandboxConfig(ip, "default", ip, ip, ip, pod=pod))
        config = ContainerConfig(
            "main",
            self._attempt,
            "own:1",
            tuple(container.command),
            {},
            pod=pod,
            container=container,
            tell=lambda *event: self.events.append(event),
        )
        return await self.runtime.create_container(ip, config)

    async def prints(self, ip: str, script: str) -> str:
        ended = await self.runtime.wait((await self.run(ip, script)).id)
        return ended.message if ended.reason == "StartError" else ended.log_path.read_text()

    def helper(self, ip: str) -> int:
        """Return the PID of the helper of the pod's network."""
        return int((read_json(self.layout.pod_facts(ip).with_name("network.json")) or {})["pid"])


@pytest.fixture(params=KINDS)
async def host(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Host]:
    made = Host(tmp_path, request.param)
    if why := await PodNetworks(made.layout, lambda uid: None).check(made.kind):
        not_run(f"no networks for pods: {why}")
    save(made.folder / "own.tar", "own:1", image=Made([image_layer()], AS_ROOT))
    await made.runtime.start()
    yield made
    for info in made.runtime.list_containers():
        if info.state is not ContainerState.EXITED:
            await made.runtime.stop_container(info.id, 0)
    for uid in made.layout.pod_uids():
        await made.runtime.remove_pod_sandbox(uid)
    await made.runtime.close()


async def page(ip: str, port: int) -> str:
    """Return the page that a pod serves. Empty if the pod refuses the connection."""
    try:
        reader, writer = await asyncio.open_connection(ip, port)
        try:
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            return (await reader.read()).decode().partition("\r\n\r\n")[2].strip()
        finally:
            writer.close()
    except ConnectionError:
        return ""


async def serves(ip: str, port: int) -> None:
    """Wait until a pod serves its page."""
    async with asyncio.timeout(60):
        while await page(ip, port) != ip:  # noqa: ASYNC110 - until another process listens
            await asyncio.sleep(0.02)


@asynccontextmanager
async def echo(ip: str) -> AsyncIterator[int]:
    """Start a TCP server and a UDP server on the same port of the host. Both answer with the client's address. The UDP
    server uses TFTP, because the test's image has a client for this protocol."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(f"{(await reader.readline()).decode().strip()} {writer.get_extra_info('peername')[0]}\n".encode())
        writer.close()

    class Datagrams(asyncio.DatagramProtocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.transport = transport

        def datagram_received(self, _data: bytes, address: tuple[str, int]) -> None:
            cast(asyncio.DatagramTransport, self.transport).sendto(
                b"\0\5\0\1" + f"for {address[0]}".encode() + b"\0", address
            )

    async with await asyncio.start_server(answer, ip, 0) as server:
        port = int(server.sockets[0].getsockname()[1])
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Datagrams, (ip, port))
        try:
            yield port
        finally:
            transport.close()
