"""Sends requests to registries through ``HTTPS_PROXY`` or ``HTTP_PROXY``, except for the hosts in ``NO_PROXY``.

aiohttp's own support is not used, because it also sends the passwords in ``~/.netrc``, and knows no address ranges.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Mapping

import aiohttp
from yarl import URL

from controlplane.base.errors import ConfigError
from node.images.registries import is_loopback

__all__ = ["proxy_for", "use_proxy"]


async def use_proxy(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Choose the proxy of a request. As a middleware of a session, this function also sees each redirect."""
    request.update_proxy(proxy_for(request.url, os.environ), None, None)
    return await send(request)


def proxy_for(url: URL, environment: Mapping[str, str]) -> URL | None:
    """Return the proxy for a URL. None: connect directly, as always for loopback addresses.

    Raises:
        ConfigError: the variable names no HTTP proxy. The message does not quote it, because it may contain a password.
    """

    def variable(name: str) -> str:
        return environment.get(name) or environment.get(name.lower(), "")

    name = f"{url.scheme.upper()}_PROXY"
    text, exceptions = variable(name), variable("NO_PROXY").lower().replace(",", " ").split()
    if not text or is_loopback(url.host or "") or any(_covers(one, url) for one in exceptions):
        return None
    try:
        proxy = URL(text if "://" in text else f"http://{text}")
    except ValueError:
        proxy = URL()
    if proxy.scheme not in ("http", "https") or not proxy.host:
        raise ConfigError(f"the agent's variable {name}: want http://HOST:PORT or https://HOST:PORT")
    # A slash in the password would turn the user name into the host, which network errors quote.
    if "@" in proxy.raw_path_qs + proxy.raw_fragment:
        raise ConfigError(f"the agent's variable {name}: write /, ? and # in the password as %2F, %3F and %23")
    if max(f"{proxy.user}{proxy.password}") > "\xff":  # aiohttp's error would quote the character
        raise ConfigError(f"the agent's variable {name}: the user name and the password must be Latin-1 text")
    return proxy


def _covers(entry: str, url: URL) -> bool:
    """Return whether an entry of ``NO_PROXY`` applies to a URL. The entry is ``*``, an address range, or a host with an
    optional port. A host name includes its subdomains."""
    host = url.host or ""
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:
        domain = entry.lstrip("*.")
        return entry == "*" or any(f".{one}".endswith(f".{domain}") for one in (host, f"{host}:{url.port}"))
