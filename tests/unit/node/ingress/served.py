"""An Ingress server between real clients and a real backend, all in this process."""

from __future__ import annotations

import asyncio
import base64
import gzip
import json
import select
import socket
import ssl
from ipaddress import IPv4Network
from typing import Any

import aiohttp
from aiohttp import web

from controlplane.base.errors import Code
from controlplane.base.security.identity import node
from controlplane.base.security.pki import Authority, read_certificate
from controlplane.client.interface import NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from node.ingress.routes import TlsSecret
from node.ingress.server import IngressServer
from node.proxy.silence import SilentMachines
from tests.fakes.world import RecordedEvents
from tests.unit.api.support import Cluster
from tests.unit.node.ingress.support import IP, Api


async def application(request: web.BaseRequest) -> web.StreamResponse:
    """The backend. It describes the request, except at some paths."""
    if request.path == "/socket":
        websocket = web.WebSocketResponse(protocols=["chat"])
        await websocket.prepare(request)
        await websocket.send_str("welcome")
        async for message in websocket:
            await websocket.send_bytes(message.data)
        return websocket
    if request.path in ("/echo", "/broken"):
        response = web.StreamResponse()
        await response.prepare(request)
        async for data in request.content.iter_any():
            await response.write(data)
        if request.path == "/broken":
            request.transport.close()
        return response
    if request.path == "/moved":
        headers = [("Location", "/"), ("Set-Cookie", "a=1"), ("Set-Cookie", "b=2"), ("Content-Encoding", "gzip")]
        return web.Response(status=302, headers=headers, body=gzip.compress(b"moved"))
    if request.path == "/silent":
        await asyncio.Event().wait()
    body = (await request.read()).hex()
    return web.json_response({"target": request.raw_path, "headers": dict(request.headers), "body": body})


class Site(Api):
    """A server whose Ingress sends all requests for ``shop.example`` to the backend."""

    def __init__(self, cluster: Cluster, http: aiohttp.ClientSession) -> None:
        super().__init__(cluster)
        self.http = http
        self.events = RecordedEvents()
        self.secrets: dict[str, Unstructured | Exception] = {}
        self._slices: list[str] = []
        self.silence = SilentMachines()
        self.server = self.new_server(0)

    def new_server(self, port: int) -> IngressServer:
        return IngressServer(
            self.client,
            IP,
            self._secret,
            self.events,
            clock=self.clock,
            rand=self.rand,
            ports=(port, 0),
            silence=self.silence,
        )

    async def _secret(self, secret: TlsSecret) -> Unstructured:
        found = self.secrets.get(secret.name, NotFoundError(Code.NOT_FOUND, "not found"))
        if isinstance(found, Exception):
            raise found
        return found

    def put_secret(self, name: str, for_name: str, *, key: bytes = b"") -> None:
        now_ms = self.clock.wall_ms()
        pair = Authority.create("ca", now_ms=now_ms).issue(node("n"), names=[for_name], now_ms=now_ms)
        data = {"tls.crt": pair.certificate, "tls.key": key or pair.key}
        made = self.secrets[name] = Unstructured(metadata={"resourceVersion": for_name})
        made.fields.text = json.dumps({"data": {k: base64.b64encode(v).decode() for k, v in data.items()}}).encode()

    async def add_service(self, name: str, *ports: int) -> None:
        """Create a Service with an endpoint at each of these ports."""
        meta = {"name": name, "namespace": "default"}
        await self.client.create(Service(metadata=meta, spec={"ports": [{"name": "http", "port": 80}]}))
        for port in ports:
            meta = {**meta, "name": f"{name}-{port}", "labels": {"kubernetes.io/service-name": name}}
            endpoints = EndpointSlice(metadata=meta, addressType="IPv4", ports=[{"name": "http", "port": port}])
            endpoints.endpoints.add(addresses=[IP])
            await self.client.create(endpoints)

    async def put_pods(self, *ready: Pod, terminating: Pod | None = None) -> None:
        """Make these pods the endpoints of the host ``pods``."""
        ending = {"ready": False, "serving": True, "terminating": True}
        labels = {"kubernetes.io/service-name": "pods"}
        while self._slices:
            await self.client.delete(EndpointSlice, self._slices.pop(), namespace="default")
        for pod in filter(None, (*ready, terminating)):
            meta = {"name": f"pods-{pod.ip}", "namespace": "default", "labels": labels}
            endpoints = EndpointSlice(metadata=meta, addressType="IPv4", ports=[{"name": "http", "port": pod.port}])
            endpoints.endpoints.add(addresses=[pod.ip], conditions=ending if pod is terminating else {})
            await self.client.create(endpoints)
            self._slices.append(endpoints.metadata.name)
        await self.pass_time(0.1)

    def unplug(self, *pods: Pod, dead: bool = False) -> None:
        ranges = [IPv4Network(pod.ip) for pod in pods]
        self.silence.update(ranges, ranges if dead else ())

    async def publish(self, name: str, **spec: Any) -> None:
        await self.put_ingress(name, **spec)
        await self.pass_time(*[0.1] * 4)

    def ask(self, path: str = "/", method: str = "GET", host: str = "shop.example", **more: Any) -> Any:
        headers = {"Host": host, **more.pop("headers", {})}
        return self.http.request(method, self.url(path), headers=headers, allow_redirects=False, **more)

    def url(self, path: str) -> str:
        return f"http://{IP}:{self.server.listening['http']}{path}"

    async def status(self, path: str = "/", **more: Any) -> int:
        async with self.ask(path, **more) as answer:
            return answer.status

    async def raw(self, request: bytes) -> bytes:
        """Send bytes, and return everything until the server closes the connection."""
        reader, writer = await asyncio.open_connection(IP, self.server.listening["http"])
        try:
            writer.write(request)
            return await reader.read()
        finally:
            writer.close()

    async def names_shown_to(self, server_name: str) -> tuple[str, ...]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        port = self.server.listening["https"]
        _, writer = await asyncio.open_connection(IP, port, ssl=context, server_hostname=server_name)
        shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        return read_certificate(ssl.DER_cert_to_PEM_cert(shown).encode()).names


class Pod:
    """An endpoint with an address of its own, whose connections the test serves by hand."""

    def __init__(self, ip: str) -> None:
        self.ip = ip
        self.socket = socket.create_server((ip, 0), backlog=0)
        self.socket.setblocking(False)
        self.port: int = self.socket.getsockname()[1]
        self._open = [self.socket]

    async def accept(self) -> tuple[socket.socket, bytes]:
        """Return the next connection, and the head of its first request."""
        connection, _ = await asyncio.get_running_loop().sock_accept(self.socket)
        self._open.append(connection)
        return connection, await read_head(connection)

    async def answer(self, answer: bytes = b"HTTP/1.0 200 OK\r\n\r\n") -> bytes:
        """Answer the next connection and close it. Return the head of its request."""
        connection, head = await self.accept()
        await asyncio.get_running_loop().sock_sendall(connection, answer)
        connection.shutdown(socket.SHUT_WR)
        return head

    def has_connection(self) -> bool:
        return bool(select.select([self.socket], [], [], 0)[0])

    def ignore_connections(self) -> None:
        """Fill the queue of the port, so that the kernel does not answer further connections."""
        self._open.append(socket.create_connection((self.ip, self.port)))

    def close(self) -> None:
        for one in self._open:
            one.close()


async def read_head(connection: socket.socket) -> bytes:
    head = b""
    while not head.endswith(b"\r\n\r\n") and (byte := await asyncio.get_running_loop().sock_recv(connection, 1)):
        head += byte
    return head
