"""Streamed answers as WebSocket messages. Browsers and the Java client fabric8 request watches and logs this way."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from aiohttp import WSCloseCode, WSMsgType, web

from controlplane.kube.errors import bad_request

__all__ = ["MessageStream", "is_websocket"]

#: How long the client has to close first. A slower client still gets all data; see ``PacedTransport.is_upgraded``.
_CLOSE_S: Final = 2.0


def is_websocket(request: web.BaseRequest) -> bool:
    """Whether the client requests an upgrade to a WebSocket."""
    return request.headers.get("Upgrade", "").lower() == "websocket"


class MessageStream(web.WebSocketResponse):
    """A streamed response in which each part is one message. Messages from the client are ignored.

    Args:
        protocols: the supported subprotocols. The first one that the client offers is chosen.
        is_text: whether to send text messages instead of binary ones.

    Raises:
        ApiError: the request is not a valid handshake.
    """

    def __init__(self, request: web.Request, protocols: Sequence[str], *, is_text: bool) -> None:
        super().__init__(protocols=protocols, compress=False, timeout=_CLOSE_S)
        self._is_text = is_text
        self._listening: asyncio.Task[None] | None = None
        #: Called when the client closes the WebSocket before the stream has ended.
        self.on_close: Callable[[], None] | None = None
        if not self.can_prepare(request).ok:
            raise bad_request("the WebSocket handshake is incomplete: see RFC 6455, section 4.1")

    async def prepare(self, request: web.BaseRequest) -> Any:
        """Accept the upgrade."""
        writer = await super().prepare(request)
        if self._listening is None:  # aiohttp prepares a response again at its end
            self._listening = asyncio.create_task(self._listen())
        return writer

    async def _listen(self) -> None:
        """Answer pings until the client closes the WebSocket."""
        while (await self.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
            pass
        if self.on_close is not None:
            self.on_close()

    async def write(self, data: Any) -> None:
        """Send one message."""
        if self._is_text:
            await self.send_str(data.decode())
        else:
            await self.send_bytes(data)

    async def fail(self, why: str) -> None:
        """Close the WebSocket with an error. Its text may have 123 bytes."""
        if self._listening is not None:
            self._listening.cancel()
        await self.close(code=WSCloseCode.INTERNAL_ERROR, message=why.encode()[:123].decode(errors="ignore").encode())

    async def write_eof(self, data: bytes = b"") -> None:
        """Close the WebSocket at the end of the stream."""
        if self._listening is not None:
            self._listening.cancel()
        await super().write_eof()
