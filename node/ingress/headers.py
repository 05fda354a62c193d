"""The request line and headers that a backend gets, and the headers that its client gets. This module does no I/O.

Backends see the client's target and Host unchanged, and header values pass byte for byte. The headers that describe the
client are replaced, because any client can send them, unless the client is a trusted proxy.
"""

from __future__ import annotations

from email.utils import formatdate
from ipaddress import ip_address
from typing import Final
from urllib.parse import unquote

from aiohttp import web
from multidict import CIMultiDict, MultiMapping

from controlplane.kube.ingress_annotations import Networks
from controlplane.kube.ingresses import HTTP_PORT, HTTPS_PORT
from controlplane.transport.ports.http_forwarding import options_of, wants_upgrade, without_hop_by_hop
from node.ingress.answers import AnswerHead

__all__ = ["encoded", "headers_for_backend", "headers_for_client", "is_https", "path_of", "upgrades_of"]

#: CGI and WSGI treat ``_`` and ``-`` alike, and a proxy in front replaces only the names with ``-``.
_ABOUT_CLIENT: Final = ("forwarded", "x-forwarded-", "x-real-ip")
#: After an upgrade to one of these protocols, a client could send requests that no rule has checked.
_CARRY_REQUESTS: Final = frozenset({"h2c", "h2", "http", "tls"})


def path_of(request: web.BaseRequest) -> str:
    """Return the percent-encoded path of a request.

    Raises:
        HTTPBadRequest: the target is not a path, or has the segments ``.`` or ``..``. A backend might resolve those
            to a path that the Ingress does not publish.
    """
    target = request.raw_path
    path = target.partition("?")[0]
    is_path = target.startswith("/") and "#" not in target
    if not is_path or not {".", ".."}.isdisjoint(unquote(path).replace("\\", "/").split("/")):
        raise web.HTTPBadRequest(text="the request needs a path without the segments . and ..\n")
    return path


def upgrades_of(request: web.BaseRequest) -> set[str]:
    """Return the protocols to which a backend may switch for this request, in lower case."""
    wanted = options_of(request.headers, "Upgrade") if wants_upgrade(request) and request.version >= (1, 1) else set()
    return wanted if _CARRY_REQUESTS.isdisjoint(one.partition("/")[0] for one in wanted) else set()


def headers_for_backend(request: web.BaseRequest, proxies: Networks) -> CIMultiDict[str]:
    """Return the headers with which a request is passed on. ``proxies`` are the trusted ones."""
    is_trusted = _is_among(request.remote or "", proxies)
    host = request.headers.get("Host", "")
    headers = CIMultiDict(Host=host)
    headers.extend(
        (name, value)
        for name, value in without_hop_by_hop(request.headers).items()
        if not name.lower().replace("_", "-").startswith(_ABOUT_CLIENT) or (is_trusted and "_" not in name)
        if name.lower() not in ("host", "content-length")
    )
    if request.content_length is not None:
        headers["Content-Length"] = str(request.content_length)
    elif request.body_exists:
        headers["Transfer-Encoding"] = "chunked"
    elif request.method in ("POST", "PUT", "PATCH"):
        headers["Content-Length"] = "0"
    if "trailers" in options_of(request.headers, "TE"):
        headers["TE"] = "trailers"
    if upgrades_of(request):
        headers.update({"Connection": "Upgrade", "Upgrade": ", ".join(request.headers.getall("Upgrade"))})
    if host:
        headers.setdefault("X-Forwarded-Host", host)
    hops = [hop.strip() for value in headers.getall("X-Forwarded-For", ()) for hop in value.split(",")]
    hops.append(request.remote or "")
    headers["X-Forwarded-For"] = ", ".join(hops)
    # The client may have made up all entries before the one that a trusted proxy has added.
    headers.setdefault("X-Real-Ip", next((hop for hop in reversed(hops) if not _is_among(hop, proxies)), hops[0]))
    headers.setdefault("X-Forwarded-Proto", request.scheme)
    _, colon, port = host.rpartition(":")
    default_port = HTTPS_PORT if is_https(headers) else HTTP_PORT
    headers.setdefault("X-Forwarded-Port", port if colon and port.isdigit() else str(default_port))
    return headers


def is_https(for_backend: MultiMapping[str]) -> bool:
    """Return whether the client has used HTTPS, to this server or to a trusted proxy."""
    return for_backend["X-Forwarded-Proto"].partition(",")[0].strip().lower() in ("https", "wss")


def _is_among(address: str, networks: Networks) -> bool:
    if not networks:
        return False
    try:
        parsed = ip_address(address)
    except ValueError:
        return False
    return any(parsed in network for network in networks)


def headers_for_client(head: AnswerHead) -> CIMultiDict[str]:
    """Return the headers with which an answer is passed on, except those about the client's connection."""
    headers = without_hop_by_hop(head.headers)
    headers.popall("Content-Length", None)
    if head.status >= 200:
        if head.length is not None and head.status not in (204, 304):
            headers["Content-Length"] = str(head.length)
        if "Date" not in headers:  # RFC 9110, section 6.6.1
            headers["Date"] = formatdate(usegmt=True)
    return headers


def encoded(first_line: str, headers: MultiMapping[str]) -> bytes:
    """Return the bytes of a head. The parsers on both sides have refused line breaks in its parts."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{first_line}\r\n{lines}\r\n".encode(errors="surrogateescape")
