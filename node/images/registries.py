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

The file is read at each pull. So it can be created or changed without a restart of the agent.
"""

from __future__ import annotations

import ipaddress
import os
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import yaml
from yarl import URL

from controlplane.base.errors import ConfigError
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
_BYTES_MAX: Final = 1 << 20
#: The keys in ``auth`` and ``tls``, and the types of their values.
_CONFIG_KEYS: Final[Mapping[str, Mapping[str, type]]] = {
    "auth": dict.fromkeys(("username", "password", "auth", "identitytoken"), str),
    "tls": {**dict.fromkeys(("ca_file", "cert_file", "key_file"), str), "insecure_skip_verify": bool},
}


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address that serves the images of a registry.

    Attributes:
        url: the scheme and the host, and the path before ``/v2/`` if there is one.
        auth: the credentials, in the format of an entry in a Docker configuration. Empty if none are configured.
        tls: the paths ``ca_file``, ``cert_file`` and ``key_file``, and the flag ``insecure_skip_verify``.
    """

    url: URL
    auth: Mapping[str, Any] = field(default_factory=dict)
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
    configs: Mapping[str, Any] = field(default_factory=dict)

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
        if path is None:
            return Registries()
        with open(path, "rb") as opened:
            text = opened.read(_BYTES_MAX + 1)
    except OSError as error:  # exists() also raises this error, if the agent may not read the folder
        raise ConfigError(f"{error.filename}: {error.strerror}") from error
    if len(text) > _BYTES_MAX:
        raise ConfigError(f"{path}: has more than {_BYTES_MAX >> 20} MiB")
    try:
        value = yaml.safe_load(text) or {}
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: is no YAML: {error}") from error
    return _checked(path, value)


def _checked(path: Path, value: Any) -> Registries:
    """Validate the settings. Unknown keys are errors, because a mistyped key may be meant to stop requests to a
    registry."""
    if not isinstance(value, dict) or not value.keys() <= {"mirrors", "configs"}:
        raise ConfigError(f"{path}: want a mapping with the keys `mirrors` and `configs`")
    for key in ("mirrors", "configs"):
        entries = value.get(key) or {}
        allowed = {"endpoint", "fallback"} if key == "mirrors" else {"auth", "tls"}
        if not isinstance(entries, dict) or not all(isinstance(one, dict) for one in entries.values()):
            raise ConfigError(f"{path}: {key}: want a mapping from registries to their settings")
        for name, entry in entries.items():
            if unknown := sorted(map(str, entry.keys() - allowed)):
                raise ConfigError(
                    f"{path}: {key}: {name}: unknown key {unknown[0]!r}; want {', '.join(sorted(allowed))}"
                )
            if not isinstance(entry.get("fallback", True), bool):
                raise ConfigError(f"{path}: {key}: {name}: fallback: want true or false")
            if not isinstance(entry.get("endpoint", []), list) or not all(map(_is_url, entry.get("endpoint", []))):
                raise ConfigError(f"{path}: {key}: {name}: endpoint: want a list of URLs, as https://HOST:PORT")
            if not all(isinstance(entry.get(one, {}), dict) for one in ("auth", "tls")):
                raise ConfigError(f"{path}: {key}: {name}: want mappings for auth and tls")
            for part, types in _CONFIG_KEYS.items():
                _check_values(f"{path}: {key}: {name}: {part}", entry.get(part, {}), types)
    return Registries(value.get("mirrors") or {}, value.get("configs") or {})


def _check_values(where: str, values: Mapping[str, Any], types: Mapping[str, type]) -> None:
    """Raise ConfigError for unknown keys and for values of another type. The message does not contain the value, which
    may be a password."""
    for key, value in values.items():
        if key not in types:
            raise ConfigError(f"{where}: unknown key {key!r}; want {', '.join(sorted(types))}")
        if not isinstance(value, types[key]):
            want = "true or false" if types[key] is bool else "text; put numbers in quotes"
            raise ConfigError(f"{where}: {key}: want {want}")


def _is_url(text: object) -> bool:
    try:
        url = URL(text) if isinstance(text, str) else URL()
        return url.scheme in ("http", "https") and bool(url.host) and not url.query_string and url.user is None
    except ValueError:
        return False
