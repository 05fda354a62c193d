"""A container registry on loopback for tests. Tests can make it fail in several ways."""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from tests.unit.node.images.support import Made, digest

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
INDEX = "application/vnd.oci.image.index.v1+json"
TOKEN = "token-of-the-test"


@dataclass
class FakeRegistry:
    """A registry with images by name, such as ``web:1``.

    Attributes:
        login: ``user:password``. For this login, ``/token`` returns a token. If it is empty, clients need no login.
        is_basic: whether clients send the login with each request instead of a token.
        cut_at: for each entry, the server once closes the connection after this many bytes of a blob.
        has_ranges: whether clients can request a part of a blob.
        answer: returns a response that replaces the usual one; None: the server sends the usual response.
        asked: the method, path and range of all requests.
    """

    login: str = ""
    is_basic: bool = False
    cut_at: list[int] = field(default_factory=list)
    has_ranges: bool = True
    answer: Callable[[web.Request], web.Response | None] = lambda _: None
    asked: list[str] = field(default_factory=list)
    blobs: dict[str, bytes] = field(default_factory=dict)
    manifests: dict[str, tuple[str, bytes]] = field(default_factory=dict)
    port: int = 0
    #: After this many bytes of a blob, the server sets ``held`` and waits for ``go_on``.
    hold_at: int = 0
    held: asyncio.Event = field(default_factory=asyncio.Event)
    go_on: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def push(self, name: str, image: Made | None = None, *more: Made) -> str:
        """Add an image, or an index with several images. Return the digest of its manifest or index."""
        images = (image or Made(), *more)
        found = [self._add(one) for one in images]
        media_type, data = MANIFEST, found[0][1]
        if more:
            media_type, data = INDEX, json.dumps({"mediaType": INDEX, "manifests": [one for one, _ in found]}).encode()
        path, _, tag = name.partition(":")
        self.manifests[f"{path}/{tag}"] = self.manifests[f"{path}/{digest(data)}"] = media_type, data
        for entry, manifest in found:
            self.manifests[f"{path}/{entry['digest']}"] = MANIFEST, manifest
        return digest(data)

    def _add(self, image: Made) -> tuple[Mapping[str, Any], bytes]:
        blobs, entry = image.blobs()
        by_digest = {f"sha256:{path.rpartition('/')[2]}": data for path, data in blobs.items()}
        self.blobs |= by_digest
        data = by_digest[entry["digest"]]
        return {**entry, "mediaType": MANIFEST, "size": len(data)}, data

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(" ".join((request.method, request.path, request.headers.get("Range", ""))).strip())
        if (special := self.answer(request)) is not None:
            return special
        login = f"Basic {base64.b64encode(self.login.encode()).decode()}"
        given = request.headers.get("Authorization", "")
        if request.path == "/token":
            if self.login and given != login:
                return refusal(401, "UNAUTHORIZED", "incorrect username or password")
            return web.json_response({"token": TOKEN})
        if self.login and given != (login if self.is_basic else f"Bearer {TOKEN}"):
            realm = f'Bearer realm="http://{self.address}/token",service="test",scope="repository:x:pull"'
            response = refusal(401, "UNAUTHORIZED", "authentication required")
            response.headers["WWW-Authenticate"] = 'Basic realm="test"' if self.is_basic else realm
            return response
        repository, kind, reference = request.path.removeprefix("/v2/").rsplit("/", 2)
        if kind == "manifests" and f"{repository}/{reference}" in self.manifests:
            media_type, data = self.manifests[f"{repository}/{reference}"]
            return web.Response(body=data, content_type=media_type, headers={"Docker-Content-Digest": digest(data)})
        if kind == "blobs" and reference in self.blobs:
            return await self._blob(request, self.blobs[reference])
        return refusal(404, "MANIFEST_UNKNOWN", "manifest unknown")

    async def _blob(self, request: web.Request, data: bytes) -> web.StreamResponse:
        asked = request.headers.get("Range", "") if self.has_ranges else ""
        start = int(asked.removeprefix("bytes=").rstrip("-") or 0)
        response = web.StreamResponse(status=206 if start else 200)
        response.content_length = len(data) - start
        await response.prepare(request)
        is_cut = self.cut_at and start + self.cut_at[0] < len(data)
        end = start + self.cut_at.pop(0) if is_cut else len(data)
        if self.hold_at and len(data) > self.hold_at:
            await response.write(data[start : self.hold_at])
            start = self.hold_at
            self.held.set()
            await self.go_on.wait()
        with suppress(ConnectionResetError):  # the agent may have stopped while the download was held
            await response.write(data[start:end])
        if end < len(data) and request.transport is not None:
            await asyncio.sleep(0)
            request.transport.close()
        return response


def refusal(status: int, code: str, message: str) -> web.Response:
    return web.json_response({"errors": [{"code": code, "message": message}]}, status=status)


@asynccontextmanager
async def serving(registry: FakeRegistry, tls: ssl.SSLContext | None = None) -> AsyncIterator[FakeRegistry]:
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", registry._serve)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls)
    await site.start()
    registry.port = runner.addresses[0][1]
    try:
        yield registry
    finally:
        await runner.cleanup()
