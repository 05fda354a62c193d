"""What all routes of the join server share: their bodies, callers and refusals."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from aiohttp import web

from controlplane.base.errors import QuarterdeckError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.security.identity import IdentityKind
from controlplane.base.security.pki import Certificate, read_certificate

__all__ = ["RefusedError", "check_administrator", "json_body", "machine_certificate"]

_BODY_S: Final = 10.0


class RefusedError(QuarterdeckError):
    """A refused request. The new machine gets the message, and ``status`` as the HTTP status code."""

    def __init__(self, message: str, status: int = 403) -> None:
        super().__init__(message)
        self.status = status


def machine_certificate(request: web.Request) -> Certificate:
    """Return the caller's certificate. Raises RefusedError unless it belongs to a replica or a node."""
    shown = _certificate(request)
    if shown is None or shown.identity.kind not in (IdentityKind.MEMBER, IdentityKind.NODE):
        raise RefusedError("the caller needs the certificate of a replica or node", 401)
    return shown


def check_administrator(request: web.Request) -> None:
    if (shown := _certificate(request)) is None or not shown.identity.is_admin:
        raise RefusedError("the caller needs the certificate of an administrator", 401)


def _certificate(request: web.Request) -> Certificate | None:
    tls = request.get_extra_info("ssl_object")
    shown = tls and tls.getpeercert(binary_form=True)
    return read_certificate(shown) if shown else None


async def json_body(request: web.Request) -> Any:
    try:
        async with asyncio.timeout(_BODY_S):
            found = parse_json(await request.read())
    except TimeoutError as error:
        raise RefusedError(f"the request was incomplete after {_BODY_S:g} s", 408) from error
    except ValueError as error:
        raise RefusedError("want JSON", 400) from error
    if not isinstance(found, dict):
        raise RefusedError("must be a JSON object", 400)
    return found
