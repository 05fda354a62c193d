"""Reads the settings of image registries: mirrors, credentials and certificates.

The settings are in a file with the format of k3s' ``registries.yaml``::

    mirrors:
      docker.io:                          # a registry, or "*" for all others
        endpoint: [http://192.0.2.7:5000] # asked in this order, before the registry itself
        fallback: false                   # never ask the registry itself
        rewrite: {"^library/(.*)": "hub/$1"}  # the paths of repositories at these endpoints
    configs:
      registry.example.com:               # HOST or HOST:PORT of an endpoint
        auth: {username: me, password: secret}
        tls: {ca_file: /etc/ssl/our-ca.pem}

The file is read at each pull. So it can be created or changed without a restart of the agent. Errors reach the
Events of pods, so they never quote a value from the file.
"""

from __future__ import annotations

import ipaddress
import os
import re
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from yarl import URL

from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import exists
from controlplane.base.security.https import verifying_context
from controlplane.kube.encoding.config_file import Section, read_settings
from node.images.archive import get
from node.images.names import HUB

__all__ = ["DEFAULT_FILE", "HUB_HOST", "VARIABLE", "Endpoint", "Registries", "is_loopback", "load"]

#: The default file with the settings.
DEFAULT_FILE: Final = Path("/etc/quarterdeck/registries.yaml")
#: The environment variable that sets the path of another file.
VARIABLE: Final = "QD_REGISTRIES"
#: The address where Docker Hub serves images.
HUB_HOST: Final = "registry-1.docker.io"
_EVERY: Final = "*"
_API: Final = "/v2"
_AUTH_KEYS: Final = ("username", "password", "auth", "identity_token", "identitytoken")
_TLS_FILES: Final = ("ca_file", "cert_file", "key_file")
#: A reference to a group in the replacement of a rewrite, in the syntax of Go: ``$1``, ``${name}``, or ``$$``.
_GROUP: Final = re.compile(r"\$(?:(\w+)|\{(\w+)\}|\$)")

_Rewrites = tuple[tuple[re.Pattern[str], str], ...]


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address that serves the images of a registry.

    Attributes:
        url: the scheme, the host and the port.
        auth: the credentials, in the format of an entry in a Docker configuration. Empty if none are configured.
        tls: the paths ``ca_file``, ``cert_file`` and ``key_file``, and the flag ``insecure_skip_verify``.
        api: the path below which the repositories are.
        mirrored: the registry of which this is a mirror. Empty for the registry itself.
        rewrites: patterns for the paths of repositories, and their replacements. The first change applies.
    """

    url: URL
    auth: Mapping[str, Any] = field(default_factory=dict, repr=False)
    tls: Mapping[str, Any] = field(default_factory=dict)
    api: str = _API
    mirrored: str = ""
    rewrites: _Rewrites = ()

    @property
    def host(self) -> str:
        """The name of this endpoint in the names of images and in credentials."""
        return _host_of(self.url)

    def repository(self, path: str) -> str:
        """Return the path that a repository has at this endpoint."""
        changed = (_rewritten(path, pattern, replacement) for pattern, replacement in self.rewrites)
        return next((one for one in changed if one != path), path)

    def ssl_context(self) -> ssl.SSLContext:
        """Return the TLS settings for connections to this endpoint.

        Raises:
            ConfigError: a certificate or key cannot be read.
        """
        context = verifying_context()
        try:
            if ca_file := get(self.tls, "ca_file", str):
                context.load_verify_locations(ca_file)
            if cert_file := get(self.tls, "cert_file", str):
                context.load_cert_chain(cert_file, get(self.tls, "key_file", str) or None, password="")
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            raise ConfigError(f"the certificates configured for {self.host}: {error}") from error
        if self.tls.get("insecure_skip_verify") is True:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


@dataclass(frozen=True, slots=True)
class _Mirror:
    urls: tuple[URL, ...] = ()
    has_fallback: bool = True
    rewrites: _Rewrites = ()


@dataclass(frozen=True, slots=True)
class Registries:
    """The parsed settings."""

    mirrors: Mapping[str, _Mirror] = field(default_factory=dict)
    configs: Mapping[str, Any] = field(default_factory=dict, repr=False)

    def endpoints(self, host: str) -> Sequence[Endpoint]:
        """Return the endpoints of a registry, in the order in which they are tried. Empty if the settings forbid
        requests to this registry.

        Raises:
            ConfigError: ``host`` is not a valid address.
        """
        mirror = self.mirrors.get(host.lower()) or self.mirrors.get(_EVERY) or _Mirror()
        places = {(url.origin(), api): mirror.rewrites for url in mirror.urls for api in _apis(url)}
        for url in _own_urls(host) if mirror.has_fallback else ():
            places.setdefault((url, _API), ())
        return [self._endpoint(url, api, host, rewrites) for (url, api), rewrites in places.items()]

    def _endpoint(self, url: URL, api: str, registry: str, rewrites: _Rewrites) -> Endpoint:
        host = _host_of(url)
        names = (url.authority, url.host or "", host, _EVERY)
        config = next((self.configs[name] for name in names if name in self.configs), None)
        mirrored = "" if registry.lower() in (host, url.authority) else registry
        return Endpoint(url, get(config, "auth", dict), get(config, "tls", dict), api, mirrored, rewrites)


def _host_of(url: URL) -> str:
    return HUB if url.host == HUB_HOST else url.host_port_subcomponent or ""


def _apis(url: URL) -> list[str]:
    """Return the paths below which an endpoint may have its repositories.

    For k3s, the path of an endpoint replaces ``/v2``. For containerd and our earlier releases, it comes before ``/v2``.
    """
    path = url.raw_path.rstrip("/")
    if not path:
        return [_API]
    return [path] if f"{_API}/" in f"{path}/" else [path + _API, path]


def _rewritten(path: str, pattern: re.Pattern[str], replacement: str) -> str:
    def replace(found: re.Match[str]) -> str:
        groups = {str(number): text for number, text in enumerate((found[0], *found.groups()))} | found.groupdict()
        return _GROUP.sub(lambda one: "$" if one[0] == "$$" else groups.get(one[1] or one[2]) or "", replacement)

    # Go skips an empty match that follows another match, as the second one of `(.*)`.
    return pattern.sub(lambda found: replace(found) if found[0] or not found.start() else "", path)


def _own_urls(host: str) -> list[URL]:
    """Return the addresses of the registry itself. A registry on this machine may use plain HTTP, as for Docker.

    Raises:
        ConfigError: ``host`` is not a valid address.
    """
    if host == HUB:
        return [URL(f"https://{HUB_HOST}")]
    try:
        urls = [URL(f"https://{host}")]
    except ValueError as error:
        raise ConfigError(f"{host} is not the address of a registry: {error}") from error
    return [*urls, URL(f"http://{host}")] if is_loopback(urls[0].host or "") else urls


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def load(file: Path | None) -> Registries:
    """Read the settings from the first file that exists: ``file``, the file in ``QD_REGISTRIES``, or the default file.

    Raises:
        ConfigError: the file cannot be read, or its content is invalid.
    """
    places = (file, Path(os.environ[VARIABLE]) if os.environ.get(VARIABLE) else None, DEFAULT_FILE)
    try:
        path = next((one for one in places if one is not None and exists(one)), None)
    except OSError as error:  # the agent may not read the folder
        raise ConfigError(f"{error.filename}: {error.strerror}") from error
    if path is None:
        return Registries()
    # Unknown keys are errors, because a mistyped key may be meant to stop requests to a registry.
    top = read_settings(path, has_secrets=True).only("mirrors", "configs")
    return Registries(_by_host(top.section("mirrors"), _mirror), _by_host(top.section("configs"), _config))


def _by_host[T](section: Section, read: Callable[[Section], T]) -> dict[str, T]:
    """Read the entries of a section. People also write hosts as URLs; such an entry must not be without effect."""
    found: dict[str, T] = {}
    for name, entry in section.entries().items():
        host = name.strip().lower().removeprefix("https://").removeprefix("http://").rstrip("/")
        if host in found:
            raise entry.invalid("an earlier entry is for the same registry; join the two entries")
        found[host] = read(entry)
    return found


def _mirror(entry: Section) -> _Mirror:
    entry.only("endpoint", "fallback", "rewrite")
    urls = []
    for number, text in enumerate(entry.texts("endpoint")):
        if (url := _url(text.strip())) is None:
            raise entry.invalid("want a list of URLs, as https://HOST:PORT", "endpoint", number)
        urls.append(url)
    rewrite = entry.section("rewrite")
    try:
        rewrites = tuple((re.compile(pattern), rewrite.text(pattern)) for pattern in rewrite)
    except re.error, OverflowError, RecursionError:
        raise rewrite.invalid("its keys must be regular expressions") from None
    return _Mirror(tuple(urls), entry.flag("fallback", True), rewrites)


def _config(entry: Section) -> dict[str, Any]:
    entry.only("auth", "tls")
    auth, tls = entry.section("auth").only(*_AUTH_KEYS), entry.section("tls").only(*_TLS_FILES, "insecure_skip_verify")
    return {
        "auth": {key.replace("_", ""): auth.text(key) for key in auth.values},
        "tls": {**{key: tls.text(key) for key in _TLS_FILES}, "insecure_skip_verify": tls.flag("insecure_skip_verify")},
    }


def _url(text: str) -> URL | None:
    """Parse an endpoint; None if it is invalid. Without a scheme it has TLS, unless it is a port of this machine."""
    try:
        url = URL(text if "://" in text else f"https://{text}")
        if "://" not in text and is_loopback(url.host or "") and url.port != 443:
            url = url.with_scheme("http")
        if url.scheme not in ("http", "https") or not url.host or url.query_string or "@" in text or " " in text:
            return None
        return url.with_host(HUB_HOST) if url.host == HUB else url
    except ValueError:
        return None
