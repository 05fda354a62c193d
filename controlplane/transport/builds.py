"""Asks a running replica or agent for its build."""

from __future__ import annotations

import ssl
from typing import Final

__all__ = ["ask_build", "build_at"]

_ASK_S: Final = 2.0


async def build_at(address: str) -> str:
    """Return the build of the process with this HTTP port, or an empty string if the process does not answer."""
    try:
        return await ask_build(address)
    except TimeoutError:
        return ""


async def ask_build(address: str, tls: ssl.SSLContext | None = None, timeout_s: float | None = _ASK_S) -> str:
    """Return the build that ``/version`` at ``host:port`` reports, or an empty string if that port reports none.

    Raises:
        TimeoutError: the process may be starting, busy or paused.
    """
    import aiohttp  # a slow import

    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=timeout_s)) as session,
            session.get(f"{'https' if tls else 'http'}://{address}/version", ssl=tls or True) as answer,
        ):
            return str((await answer.json())["gitVersion"]).removeprefix("v")
    except TimeoutError:  # some of these are also ClientErrors
        raise
    except aiohttp.ClientError, ValueError, LookupError, TypeError:
        return ""
