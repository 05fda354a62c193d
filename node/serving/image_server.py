"""Serves the socket through which ``qd images`` lists, pulls and removes the images of a node on the same machine.

The socket is ``images.sock`` in the agent's state directory. Only root and the agent's user can open it. The protocol
is HTTP::

    GET    /images              {"node": NAME, "images": [{"names": [...], "id": DIGEST, "bytes": N}]}
    POST   /images?name=NAME    pull an image; the response follows after the pull
    DELETE /images?name=NAME    remove a name, and also the image if it has no other name

Errors have the status 409 and the body ``{"error": TEXT}``.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from aiohttp import web

from node.images.store import ImageStore
from node.runtime.base import ContainerRuntimeError

__all__ = ["SOCKET", "ImageServer"]

log = logging.getLogger("quarterdeck.images")

#: The socket's name in the agent's state directory.
SOCKET: Final = "images.sock"
_STOP_S: Final = 1.0


class ImageServer:
    """Serves the images of one node.

    Args:
        folder: the agent's state directory.
        users: returns the digests of the images that containers use, each with the name of a pod.
    """

    def __init__(self, node: str, folder: Path, images: ImageStore, users: Callable[[], Mapping[str, str]]) -> None:
        self._node = node
        self._folder = folder
        self._images = images
        self._users = users
        self._runner: web.AppRunner | None = None

    async def start(self) -> None:
        """Start the server. If the file system does not support sockets, log a warning. ``qd images`` does not find the
        node in this case."""
        app = web.Application()
        app.add_routes([
            web.get("/images", self._list), web.post("/images", self._pull), web.delete("/images", self._remove)
        ])  # fmt: skip
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=_STOP_S)
        await runner.setup()
        try:
            await web.SockSite(runner, _bind(self._folder)).start()
        except OSError as error:
            log.warning("event=no-image-socket path=%s why=%s", self._folder / SOCKET, error)
            await runner.cleanup()
            return
        self._runner = runner

    async def stop(self) -> None:
        """End all requests, and remove the socket."""
        if self._runner is not None:
            await self._runner.cleanup()
            (self._folder / SOCKET).unlink(missing_ok=True)

    async def _list(self, _request: web.Request) -> web.Response:
        found = [
            {"names": sorted(names), "id": digest, "bytes": size} for digest, names, size in self._images.summaries()
        ]
        return web.json_response({"node": self._node, "images": found})

    async def _pull(self, request: web.Request) -> web.Response:
        try:
            image = await self._images.pull(request.query.get("name", ""))
        except ContainerRuntimeError as error:
            return web.json_response({"error": str(error)}, status=409)
        return web.json_response({"node": self._node, "id": image.digest})

    async def _remove(self, request: web.Request) -> web.Response:
        try:
            await self._images.remove(request.query.get("name", ""), self._users())
        except (ContainerRuntimeError, OSError) as error:
            return web.json_response({"error": str(error)}, status=409)
        return web.json_response({"node": self._node})


def _bind(folder: Path) -> socket.socket:
    """Bind the socket. Socket addresses are limited to 107 bytes, so the address contains the folder's descriptor
    instead of its path. Raises OSError."""
    (folder / SOCKET).unlink(missing_ok=True)
    bound = socket.socket(socket.AF_UNIX)
    directory = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    try:
        bound.bind(f"/proc/self/fd/{directory}/{SOCKET}")
        (folder / SOCKET).chmod(0o600)
    except OSError:
        bound.close()
        raise
    finally:
        os.close(directory)
    return bound
