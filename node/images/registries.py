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
import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from yarl import URL

from controlplane.base.errors import ConfigError
from controlplane.base.secret_files import syntax_error, unknown_key
from controlplane.kube.encoding.documents import DocumentError, load_yaml_documents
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
#: The keys in the entries of each section.
_SECTIONS: Final[Mapping[str, Mapping[str, type]]] = {
    "mirrors": {"endpoint": list, "fallback": bool},
    "configs": {"auth": dict, "tls": dict},
}
_WANTED: Final[Mapping[type, str]] = {
    bool: "true or false",
    dict: "a mapping",
    list: "a list of URLs, as https://HOST:PORT",
    str: "text; put numbers in quotes",
}
#: Names of entries that errors may show.
_REGISTRY: Final = re.compile(r"\*|(localhost|[a-z0-9-]+(\.[a-z0-9-]+)+)(:\d+)?")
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
        if path is None:
            return Registries()
        with open(path, "rb") as opened:
            text = opened.read(_BYTES_MAX + 1)
    except OSError as error:  # exists() also raises this error, if the agent may not read the folder
        raise ConfigError(f"{error.filename}: {error.strerror}") from error
    if len(text) > _BYTES_MAX:
        raise ConfigError(f"{path}: has more than {_BYTES_MAX >> 20} MiB")
    try:
        documents = load_yaml_documents(text)
    except DocumentError as error:
        raise ConfigError(f"{path}: {syntax_error(error.message)}") from None
    if len(documents) > 1:
        raise ConfigError(f"{path}: has {len(documents)} documents; want one")
    return _checked(path, documents[0] if documents else {})


def _checked(path: Path, value: Any) -> Registries:
    """Validate the settings. Unknown keys are errors, because a mistyped key may be meant to stop requests to a
    registry. A key without a value counts as empty."""
    if not isinstance(value, dict) or not value.keys() <= _SECTIONS.keys():
        raise ConfigError(f"{path}: want a mapping with the keys `mirrors` and `configs`")
    for section, keys in _SECTIONS.items():
        entries = value.get(section) or {}
        if not isinstance(entries, dict) or not all(isinstance(one, dict | None) for one in entries.values()):
            raise ConfigError(f"{path}: {section}: want a mapping from registries to their settings")
        for number, (name, entry) in enumerate(entries.items(), start=1):
            where = f"{path}: {section}: {name if _REGISTRY.fullmatch(name) else f'entry {number}'}"
            _check_values(where, entry or {}, keys)
            if not all(map(_is_url, get(entry, "endpoint", list))):
                raise ConfigError(f"{where}: endpoint: want {_WANTED[list]}")
            for part, types in _CONFIG_KEYS.items():
                _check_values(f"{where}: {part}", get(entry, part, dict), types)
    return Registries(value.get("mirrors") or {}, value.get("configs") or {})


def _check_values(where: str, values: dict[str, Any], types: Mapping[str, type]) -> None:
    """Raise ConfigError for unknown keys and for values of another type, and remove the keys without a value."""
    for key, value in list(values.items()):
        if key not in types:
            raise ConfigError(f"{where}: {unknown_key(key, types)}")
        if value is None:
            del values[key]
        elif not isinstance(value, types[key]):
            raise ConfigError(f"{where}: {key}: want {_WANTED[types[key]]}")


def _is_url(text: object) -> bool:
    try:
        url = URL(text) if isinstance(text, str) else URL()
        return url.scheme in ("http", "https") and bool(url.host) and not url.query_string and url.user is None
    except ValueError:
        return False
