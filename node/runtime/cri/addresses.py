"""Gives the new sandbox of a pod its earlier address, which stored endpoints and NetworkPolicies still name.

The CRI cannot request an address. But the plugin ``host-local`` of the agent's CNI network assigns the first free
address after the one in its cursor file. Only this cursor is moved, so the plugin never assigns an address twice.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import ip_address
from pathlib import Path

from controlplane.network.kernel import STATE_FOLDER

__all__ = ["AddressCursor"]

log = logging.getLogger("quarterdeck.runtime")


class AddressCursor:
    """The cursor of an agent's CNI network. It has no effect on the network of another program."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / STATE_FOLDER / "addresses" / "quarterdeck" / "last_reserved_ip.0"
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def preferring(self, ip: str) -> AsyncIterator[None]:
        """Offer ``ip``, unless it is empty, to the sandbox that the block creates. Such blocks run one at a time."""
        if not ip or not self._path.exists():
            yield
            return
        async with self._lock:
            before = self._move(str(ip_address(ip) - 1).encode())
            try:
                yield
            finally:
                self._move(before)  # so that released addresses are still reused as late as possible

    def _move(self, position: bytes) -> bytes:
        """Return the earlier position."""
        before = b""
        try:
            before = self._path.read_bytes()
            self._path.write_bytes(position)
        except OSError as error:
            log.warning("event=address_cursor_not_moved reason=%s", error)
        return before
