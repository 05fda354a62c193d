"""Reads the settings of image registries: mirrors, credentials and certificates.

The settings are in a file with the format of k3s' ``registries.yaml``::

    mirrors:
      docker.io:                          # a registry, or "*" for all others
        endpoint: [http://192.0.2.7:5000] # asked in this order, before the registry itself
        fallback: false                   # never ask the registry itself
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
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from yarl import URL

from controlplane.base.errors import ConfigError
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
_AUTH_KEYS: Final = ("username", "password", "auth", "identity_token", "identitytoken")
_TLS_FILES: Final = ("ca_file", "cert_file", "key_file")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address that serves the images of a registry.

    Attributes:
        url: the scheme and the host, and the path before ``/v2/`` if there is one.
        auth: the credentials, in the format of an entry in a Docker configuration. Empty if none are configured.
        tls: the paths ``ca_file``, ``cert_file`` and ``key_file``, and the flag ``insecure_skip_verify``.
    """

    url: URL
    auth: Mapping[str, Any] = field(default_factory=dict, repr=False)
    tls: Mapping[str, Any] = field(default_factory=dict)

    def ssl_context(self) -> ssl.SSLContext:
        """Return the TLS settings for connections to this endpoint.

        Raises:
            ConfigError: a certificate or key cannot be read.
        """
        context = ssl.create_default_context()
        try:
            if ca_file := get(self.tls, "ca_file", str):
                context.load_verify_locations(ca_file)
            if cert_file := get(self.tls, "cert_file", str):
                context.load_cert_chain(cert_file, get(self.tls, "key_file", str) or None)
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            raise ConfigError(f"the certificates configured for {self.url.authority}: {error}") from error
        if self.tls.get("insecure_skip_verify") is True:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


@dataclass(frozen=True, slots=True)
class Registries:
    """The parsed settings."""

    mirrors: Mapping[str, Any] = field(default_factory=dict)
    configs: Mapping[str, Any] = field(default_factory=dict, repr=False)

    def endpoints(self, host: str) -> Sequence[Endpoint]:
        """Return the endpoints of a registry, in the order in which they are tried. Empty if the settings forbid
        requests to this registry.

        Raises:
            ConfigError: ``host`` is not a valid address.
        """
        mirror = self.mirrors[host] if host in self.mirrors else self.mirrors.get(_EVERY)
        urls = [URL(one) for one in get(mirror, "endpoint", list)]
        if not isinstance(mirror, dict) or mirror.get("fallback") is not False:
            urls += [url for url in _own_urls(host) if url not in urls]
        return [self._endpoint(url) for url in urls]

    def _endpoint(self, url: URL) -> Endpoint:
        names = (url.authority, url.host or "", *([HUB] if url.host == HUB_HOST else []), _EVERY)
        config = next((self.configs[name] for name in names if name in self.configs), None)
        return Endpoint(url, get(config, "auth", dict), get(config, "tls", dict))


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
        path = next((one for one in places if one is not None and one.exists()), None)
    except OSError as error:  # the agent may not read the folder
        raise ConfigError(f"{error.filename}: {error.strerror}") from error
    if path is None:
        return Registries()
    # Unknown keys are errors, because a mistyped key may be meant to stop requests to a registry.
    top = read_settings(path, has_secrets=True).only("mirrors", "configs")
    return Registries(
        {name: _mirror(entry) for name, entry in top.section("mirrors").entries().items()},
        {name: _config(entry) for name, entry in top.section("configs").entries().items()},
    )


def _mirror(entry: Section) -> dict[str, Any]:
    entry.only("endpoint", "fallback")
    if not all(map(_is_url, entry.texts("endpoint"))):
        raise entry.invalid("want a list of URLs, as https://HOST:PORT", "endpoint")
    return {"endpoint": entry.texts("endpoint"), "fallback": entry.flag("fallback", True)}


def _config(entry: Section) -> dict[str, Any]:
    entry.only("auth", "tls")
    auth, tls = entry.section("auth").only(*_AUTH_KEYS), entry.section("tls").only(*_TLS_FILES, "insecure_skip_verify")
    return {
        "auth": {key.replace("_", ""): auth.text(key) for key in auth.values},
        "tls": {**{key: tls.text(key) for key in _TLS_FILES}, "insecure_skip_verify": tls.flag("insecure_skip_verify")},
    }


def _is_url(text: object) -> bool:
    try:
        url = URL(text) if isinstance(text, str) else URL()
        return url.scheme in ("http", "https") and bool(url.host) and not url.query_string and url.user is None
    except ValueError:
        return False
