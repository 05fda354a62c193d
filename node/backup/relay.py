"""Gives restic the repository of one job, which the backup gateway serves (``controlplane.recovery.gateway``).

restic sends its requests to a port on loopback, with a password that only it knows. The gateway calls the agent to
fetch each request. If a call breaks, the next one gets the request, so restic just waits for a new manager's gateway.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from aiohttp import encode_basic_auth, hdrs, web

from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.host import subordinate_ids
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.client.restic.command import Restic
from controlplane.pb.quarterdeck.v1.backup_pb2 import RepositoryAnswer, RepositoryGrant, RepositoryRequest

__all__ = ["RepositoryRelay"]

_USER: Final = "restic"
_PART_BYTES: Final = MIB
#: The gateway accepts no larger file.
_BODY_BYTES_MAX: Final = 128 * MIB
_CONTENT_TYPE: Final = "application/vnd.x.restic.rest.v2"


@dataclass(frozen=True, slots=True)
class _Waiting:
    """A request of restic. ``answer`` gets the status and the body."""

    head: RepositoryRequest
    body: bytes
    answer: asyncio.Future[tuple[int, bytes]]


class RepositoryRelay:
    """The relay of one job."""

    def __init__(self, rand: Rand) -> None:
        self._password = rand.token(16).hex()
        self._grant: asyncio.Future[RepositoryGrant] = asyncio.get_running_loop().create_future()
        #: None means that the job has ended.
        self._waiting: asyncio.Queue[_Waiting | None] = asyncio.Queue()
        self._snapshots: dict[str, str] = {}

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Restic]:
        """Wait for the gateway, and serve restic during the block. Raises OSError."""
        app = web.Application(client_max_size=_BODY_BYTES_MAX)
        app.router.add_route("*", "/{path:.*}", self._handle)
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=0.1)
        await runner.setup()
        try:
            grant = await self._grant
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            url = f"rest:http://{_USER}:{self._password}@127.0.0.1:{runner.addresses[0][1]}/"
            yield Restic(
                "the backup gateway",  # messages quote this name, but not the variable
                grant.password,
                {"RESTIC_REPOSITORY": url},
                as_root=subordinate_ids.find().as_root,
                aliases=self._snapshots,
            )
        finally:
            self._waiting.put_nowait(None)
            with keep_cancellation():
                await runner.cleanup()

    async def _handle(self, request: web.Request) -> web.Response:
        given = request.headers.get(hdrs.AUTHORIZATION, "").encode(errors="replace")
        if not hmac.compare_digest(given, encode_basic_auth(_USER, self._password).encode()):
            raise web.HTTPUnauthorized
        offset = request.http_range.start or 0
        head = RepositoryRequest(
            method="GET" if request.method == "HEAD" else request.method,
            path=request.match_info["path"],
            offset=offset,
            length=(request.http_range.stop or offset) - offset,
        )
        waiting = _Waiting(head, await request.read(), asyncio.get_running_loop().create_future())
        self._waiting.put_nowait(waiting)
        status, body = await waiting.answer
        if status == HTTPStatus.OK and hdrs.RANGE in request.headers:
            status = HTTPStatus.PARTIAL_CONTENT
        return web.Response(status=status, body=body, content_type=_CONTENT_TYPE)

    async def relay(
        self,
        grant: RepositoryGrant,
        answers: AsyncIterator[RepositoryAnswer],
        write: Callable[[RepositoryRequest], Awaitable[None]],
    ) -> None:
        """Send the next request of restic to the gateway, and pass its answer on. Raises StatusError."""
        self._snapshots.update(grant.snapshots)
        if not self._grant.done():
            self._grant.set_result(grant)
        if (waiting := await self._waiting.get()) is None:
            self._waiting.put_nowait(None)
            raise StatusError(Code.NOT_FOUND, f"the job {grant.job_id} has ended")
        try:
            for start in range(0, len(waiting.body), _PART_BYTES):
                await write(RepositoryRequest(data=waiting.body[start : start + _PART_BYTES]))
            await write(waiting.head)
            parts = []
            async for part in answers:
                parts.append(part.data)
                if part.status and not waiting.answer.done():
                    self._snapshots.update(part.snapshots)
                    waiting.answer.set_result((part.status, b"".join(parts)))
        finally:
            if not waiting.answer.done():
                self._waiting.put_nowait(waiting)
