"""The HTTP server of the console. It serves the page, streams its content, and handles its buttons.

Every request acts with the permissions of the user who started the console. So these rules apply:

* The server listens only on 127.0.0.1, and accepts only this address and ``localhost`` as the host name. So a public
  DNS name that resolves to 127.0.0.1 cannot be used for an attack.
* All requests except those for the page's own files need a secret, which is new for each run. It follows the ``#`` in
  the address, and browsers never send that part. The page sends the secret in a header, which pages from other origins
  cannot do.
* Requests from other origins are refused, and no other page can show this page in a frame.
* The server forwards no requests. Clients can use only the routes in this module.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Awaitable, Callable
from importlib.resources import files
from typing import Any, Final
from urllib.parse import urlsplit

from aiohttp import web

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.rand import Rand
from controlplane.qd.console.live import LiveSections
from controlplane.qd.console.machine import FolderCluster
from controlplane.qd.console.pod import PodClient
from controlplane.qd.console.workload import Selection

__all__ = ["HOST", "ConsoleServer"]

HOST: Final = "127.0.0.1"
_NAMES: Final = ("127.0.0.1", "localhost")
_SECRET_BYTES: Final = 24
_STEP_S: Final = 0.25
#: A line is sent at least this often. A page marks its content as outdated after three intervals without a line.
_HEARTBEAT_S: Final = 1.0
_BODY_BYTES_MAX: Final = 4_096
#: Maximum number of visible pages. Hidden pages do not count.
_PAGES_MAX: Final = 16
_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class ConsoleServer:
    """Serve the page for one cluster.

    Args:
        machine: the local cluster in which the buttons inject faults. None disables the buttons.
        client: reads the details of pods. None disables the details.
    """

    def __init__(
        self,
        live: LiveSections,
        machine: FolderCluster | None,
        *,
        clock: Clock,
        rand: Rand,
        client: PodClient | None = None,
    ) -> None:
        self._live = live
        self._client = client
        self._machine = machine
        self._clock = clock
        self._secret = rand.token(_SECRET_BYTES).hex()
        self._pages = 0
        self._runner: web.AppRunner | None = None
        self.port = 0

    @property
    def address(self) -> str:
        """The URL to open in a browser, once the server has started. Anybody who has it can use the permissions of the
        user."""
        return f"http://{HOST}:{self.port}/#{self._secret}"

    async def start(self, port: int) -> None:
        """Start listening. Port 0 selects a free port. Raises ConfigError if the port is in use."""
        app = web.Application(client_max_size=_BODY_BYTES_MAX, middlewares=[self._guard])
        app.on_response_prepare.append(_add_headers)
        app.router.add_get("/live", self._stream)
        app.router.add_get("/pod", self._pod)
        for action in ("kill", "start", "cut", "mend"):
            app.router.add_post(f"/{action}", self._act)
        app.router.add_get("/", self._file)
        app.router.add_get("/{name}", self._file)
        self._runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=0.5)
        await self._runner.setup()
        site = web.TCPSite(self._runner, HOST, port)
        try:
            await site.start()
        except OSError as error:
            await self.stop()
            raise ConfigError(f"cannot listen on {HOST}:{port}: {error.strerror}; choose another --port") from error
        self.port = int(self._runner.addresses[0][1])

    async def stop(self) -> None:
        """Stop the server."""
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        host = request.headers.get("Host", "")
        origin = request.headers.get("Origin")
        if _name_of(host) not in _NAMES:
            raise web.HTTPForbidden(text="this port only accepts requests for 127.0.0.1 and localhost\n")
        if origin is not None and origin != f"http://{host}":
            raise web.HTTPForbidden(text="other web pages may not use this port\n")
        if request.match_info.handler != self._file:
            said = request.headers.get("Authorization", "").removeprefix("Bearer ")
            if not hmac.compare_digest(said.encode(errors="replace"), self._secret.encode()):
                raise web.HTTPUnauthorized(text="open the complete address that `qd console` printed\n")
        return await handler(request)

    async def _file(self, request: web.Request) -> web.Response:
        name = request.match_info.get("name", "index.html")
        kind = _TYPES.get(name.rpartition(".")[2])
        found = next((f for f in files(__package__).joinpath("page").iterdir() if f.name == name), None)
        if kind is None or found is None:
            raise web.HTTPNotFound(text="no such file\n")
        return web.Response(body=found.read_bytes(), content_type=kind, charset="utf-8")

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        """Stream the content of the page. Each line is a JSON object with the sections that have changed and the time
        of this machine. There is at least one line each second, so that the page notices a broken connection."""
        if self._pages >= _PAGES_MAX:
            raise web.HTTPServiceUnavailable(text=f"{_PAGES_MAX} pages show this console already; close one\n")
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        await response.prepare(request)
        sent: dict[str, Any] = {}
        sent_at_s = 0.0
        selection = Selection(request.query.get("namespace", "").strip(), request.query.get("search", "").strip())
        self._pages += 1
        try:
            with self._live.watched():
                while True:
                    now, now_s = self._live.sections(selection), self._clock.monotonic()
                    news = {name: section for name, section in now.items() if name not in sent or section != sent[name]}
                    if news or now_s - sent_at_s >= _HEARTBEAT_S:
                        line = json.dumps({"now_ms": self._clock.wall_ms(), **news})
                        await response.write(line.encode() + b"\n")
                        sent_at_s = now_s
                    sent = now
                    await self._clock.sleep(_STEP_S)
        except ConnectionError:
            return response  # the page has disconnected
        finally:
            self._pages -= 1

    async def _pod(self, request: web.Request) -> web.Response:
        """Answer with the details of a pod."""
        if self._client is None:
            raise web.HTTPNotFound(text="this console does not show pod details\n")
        key = f"{request.query.get('namespace', '')}/{request.query.get('name', '')}"
        view = await self._live.pod(self._client, key)
        if view is None:
            return web.Response(status=409, text="the pod no longer exists, or you may not read it")
        return web.json_response(view)

    async def _act(self, request: web.Request) -> web.Response:
        """Execute the action of a button. The answer is a message for the user, which says what was done or why it
        failed."""
        machine = self._machine
        if machine is None:
            raise web.HTTPForbidden(text="this is not a local cluster, so the console cannot inject faults\n")
        actions: dict[str, tuple[int, Callable[..., Awaitable[str]]]] = {
            "kill": (1, machine.kill),
            "start": (1, machine.start),
            "cut": (2, machine.cut),
            "mend": (2, machine.mend),
        }
        wanted, action = actions[request.path.removeprefix("/")]
        try:
            names = json.loads(await request.read())["names"]
            if not isinstance(names, list) or len(names) != wanted or not all(isinstance(name, str) for name in names):
                raise TypeError
        except ValueError, TypeError, KeyError, RecursionError:
            return web.Response(status=400, text=f'the body must be {{"names": [PROCESS{", PROCESS" * (wanted - 1)}]}}')
        try:
            return web.Response(text=await action(*names))
        except QuarterdeckError as error:
            return web.Response(status=409, text=str(error))


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)


def _name_of(host: str) -> str:
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
