"""Select the credentials for a registry and the pull policy of an image, by the rules of Kubernetes."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from controlplane.base.formats.json_limits import parse_json
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.names import HUB, repository_of

__all__ = ["auth_of", "credentials_for", "credentials_for_repository", "policy_of"]


def policy_of(image: str, asked: str) -> str:
    """Return the pull policy that applies: ``asked``, or the default for the image's tag."""
    if asked:
        return asked
    _, _, tag = image.rpartition("/")[2].partition(":")
    return "Always" if "@" not in image and tag in ("", "latest") else "IfNotPresent"


def credentials_for(image: str, secrets: Sequence[bytes]) -> list[cri.AuthConfig]:
    """Return the credentials for an image from Docker configurations. See :func:`credentials_for_repository`."""
    return credentials_for_repository(repository_of(image), secrets)


def credentials_for_repository(repository: str, secrets: Sequence[bytes]) -> list[cri.AuthConfig]:
    """Return the credentials for a repository from Docker configurations. Credentials for a longer path come first.

    Args:
        repository: the repository with the host of its registry.
        secrets: configurations in the format ``.dockerconfigjson``, or in the older format ``.dockercfg``.
    """
    found = []
    for secret in secrets:
        try:
            value = parse_json(secret)
        except ValueError:
            continue  # invalid configuration; the error of the pull reports that credentials are missing
        entries = value.get("auths", value) if isinstance(value, dict) else None
        for address, entry in (entries if isinstance(entries, dict) else {}).items():
            place = _place(address)
            if isinstance(entry, dict) and _covers(place, repository):
                auth = auth_of(entry)
                if auth is not None:
                    found.append((place, auth))
    found.sort(key=lambda one: one[0], reverse=True)
    return [auth for _, auth in found]


def _place(address: str) -> str:
    """Return the registry, or the path in a registry, that the key of an entry names. The key may be a URL of the
    registry's API."""
    host, _, path = address.removeprefix("https://").removeprefix("http://").partition("/")
    first, _, rest = path.partition("/")
    path = rest if first in ("v1", "v2") else path
    host = HUB if host in ("index.docker.io", "registry-1.docker.io") else host
    return f"{host}/{path}".rstrip("/")


def _covers(place: str, repository: str) -> bool:
    """Return whether credentials for ``place`` apply to a repository, by the documented rules of Kubernetes.

    A ``*`` in the host name matches characters within one label of the name. The ports must be equal. The path of the
    repository must start with the path of ``place``.
    """
    (pattern, _, prefix), (host, _, path) = place.partition("/"), repository.partition("/")
    (pattern, _, pattern_port), (host, _, port) = pattern.partition(":"), host.partition(":")
    parts, wanted = host.split("."), pattern.split(".")
    is_host = len(parts) == len(wanted) and all(map(fnmatchcase, parts, wanted, strict=False))
    return is_host and port == pattern_port and path.startswith(prefix)


def auth_of(entry: Mapping[str, Any]) -> cri.AuthConfig | None:
    """Return the credentials in an entry of a Docker configuration. None if the entry has no readable credentials."""
    username, password = entry.get("username", ""), entry.get("password", "")
    if isinstance(encoded := entry.get("auth"), str) and encoded:  # it overrides the other two, as for the kubelet
        try:
            username, _, password = base64.b64decode(f"{encoded}==").decode().partition(":")  # padding is optional
        except binascii.Error, ValueError:
            if not username:
                return None
    token = entry.get("identitytoken", "")
    if not all(isinstance(one, str) for one in (username, password, token)):
        return None
    try:
        return cri.AuthConfig(username=username, password=password, identity_token=token)
    except UnicodeEncodeError:  # JSON strings can contain lone surrogates
        return None
