"""Helpers that ``test_userspace`` shares with other test files."""

from __future__ import annotations

import asyncio

VIP = "127.0.0.1"


async def answers(port: int) -> str:
    """Return the name of the server that answers on the VIP, or "" if nobody does."""
    try:
        reader, writer = await asyncio.open_connection(VIP, port)
        data = await reader.read()
        writer.close()
    except ConnectionError:
        return ""
    return data.decode()


async def until(port: int, wanted: set[str]) -> None:
    """Return once exactly these servers answer, over several connections."""
    async with asyncio.timeout(60):
        while {await answers(port) for _ in range(6)} != wanted:  # noqa: ASYNC110 - sockets have no event
            await asyncio.sleep(0)
