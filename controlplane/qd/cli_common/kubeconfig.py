"""Finds the replicas, the identity and the namespace in the files of ``KUBECONFIG``.

No error quotes a value, because a damaged file can have a secret in any field.
"""

from __future__ import annotations

import base64
import http.client
import os
import re
import sys
import tempfile
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import click

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.host.kernel import memfd_create
from controlplane.base.processes.options import split_address
from controlplane.base.security.pki import read_certificate, split_certificates
from controlplane.kube.encoding.config_file import Section, read_settings
from controlplane.transport.tls import Reloader, TlsFiles, client_context

__all__ = ["CurrentContext", "KubeconfigCluster", "current_context", "read_kubeconfig"]

_AUTHORITY: Final = "certificate-authority"
_ADVICE: Final = "Use kubectl, or a kubeconfig from `qd certs issue user NAME --kubeconfig FILE`"
_PROBE_S: Final = 3.0
_BYTES_MAX: Final = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class KubeconfigCluster:
    """The current context of a kubeconfig."""

    endpoints: tuple[str, ...]
    tls: TlsFiles | None
    namespace: str
    context: str


class _NamedEntry(NamedTuple):
    """A cluster, user or context, with the file that defines it."""

    file: Path
    fields: Section

    def pem(self, key: str) -> bytes:
        """Return the embedded data of a key, or the content of its file, or nothing. Raises ConfigError."""
        data, name = self.fields.text(f"{key}-data"), self.fields.text(key)
        try:
            if data or not name:
                return base64.b64decode("".join(data.split()), validate=True)
            with (self.file.parent / name).open("rb") as file:
                return file.read(_BYTES_MAX)
        except OSError as error:
            raise self.fields.invalid(f"cannot read this file: {error.strerror}", key) from None
        except ValueError:
            raise self.fields.invalid("must be base64", f"{key}-data") from None

    def pem_file(self, key: str) -> Path:
        if not (data := self.pem(key)):
            raise self.fields.invalid(f"{key} is missing; qd supports no tokens, passwords or exec plugins. {_ADVICE}")
        return _private_file(data) if self.fields.text(f"{key}-data") else self.file.parent / self.fields.text(key)

    def server(self) -> tuple[str, str]:
        """Return the scheme and the endpoint of a cluster. Raises ConfigError."""
        with suppress(ValueError):
            url = urlsplit(self.fields.text("server").strip())
            if url.scheme in ("http", "https") and url.hostname and not url.path.strip("/") and "@" not in url.netloc:
                return url.scheme, url.netloc if url.port else f"{url.netloc}:{80 if url.scheme == 'http' else 443}"
        raise self.fields.invalid("must be https://HOST:PORT of a Quarterdeck replica", "server")


@dataclass(frozen=True, slots=True)
class CurrentContext:
    """The current context of a kubeconfig, which may name any Kubernetes. The methods raise ConfigError."""

    name: str
    entry: _NamedEntry
    entries: dict[tuple[str, str], _NamedEntry]

    @property
    def namespace(self) -> str:
        return self.entry.fields.text("namespace")

    @property
    def cluster(self) -> _NamedEntry:
        return self.named("cluster")

    def named(self, kind: str) -> _NamedEntry:
        """Return the context's cluster or user."""
        if (entry := self.entries.get((kind, self.entry.fields.text(kind)))) is None:
            raise self.entry.fields.invalid(f"no {kind} has this name", kind)
        # Without these, requests would take another way, or have more permissions than the user expects.
        for key in ("proxy-url", "as", "as-groups"):
            if entry.fields.values.get(key):
                raise entry.fields.invalid(f"is not supported. {_ADVICE}", key)
        return entry

    def authorities(self) -> set[bytes]:
        """Return the CA certificates of the cluster, which may be none."""
        return set(split_certificates(pem)) if (pem := self.cluster.pem(_AUTHORITY)) else set()

    def user_files(self, ca: Path) -> TlsFiles:
        """Return the user's certificate and key, together with this CA."""
        user = self.named("user")
        return TlsFiles(ca, user.pem_file("client-certificate"), user.pem_file("client-key"))


def current_context(files: str) -> CurrentContext | None:
    """Read the current context from a list of files. Return None if the files define nothing, as /dev/null does.

    Raises:
        ConfigError: no file exists, a file is damaged, or the current context is not defined.
    """
    current, entries = _merged(files)
    if not (current or entries):
        return None
    if (entry := entries.get(("context", current))) is None:
        raise ConfigError(f"{files}: current-context names no context; choose one with `kubectl config use-context`")
    return CurrentContext(current, entry, entries)


def read_kubeconfig(files: str, tls: TlsFiles | None = None) -> KubeconfigCluster:
    """Read the Quarterdeck cluster of the current context from a list of files. ``tls`` replaces its user.

    Raises:
        ConfigError: a file is damaged, the cluster is not Quarterdeck, or the user has no client certificate.
    """
    if (current := current_context(files)) is None:
        raise ConfigError(f"{files}: there is no context")
    cluster = current.cluster
    is_ours = False
    with suppress(QuarterdeckError):
        is_ours = read_certificate(cluster.pem(_AUTHORITY)).common_name.startswith("quarterdeck-ca")
    if tls is None and cluster.server()[0] == "https":
        user = current.named("user")
        if not (is_ours or (cluster.pem(_AUTHORITY) and user.pem("client-certificate"))):
            raise cluster.fields.invalid(f"this is not a Quarterdeck cluster with client certificates. {_ADVICE}")
        tls = current.user_files(cluster.pem_file(_AUTHORITY))
        try:
            (Reloader if is_ours else client_context)(tls)
        except QuarterdeckError:
            why = "the certificate has expired, does not match its key, or it or the CA is damaged"
            raise user.fields.invalid(f"{why}. {_ADVICE}") from None
    endpoints = _replicas(current.entry, cluster, current.entries, is_ours=is_ours)
    if not (is_ours or any(_is_quarterdeck(endpoint, tls) for endpoint in endpoints)):
        raise cluster.fields.invalid(f"this is not a Quarterdeck cluster, or it does not answer. {_ADVICE}")
    return KubeconfigCluster(endpoints, tls, current.namespace, current.name)


def _merged(files: str) -> tuple[str, dict[tuple[str, str], _NamedEntry]]:
    """Return the current context, and all entries by kind and name. As in kubectl, missing files are skipped, and the
    first file that has a name wins."""
    if "\n" in files or max(map(len, files.split(os.pathsep))) > 1_000 or '"users"' in files:
        raise ConfigError("the variable must name files, and not contain one")
    paths = [Path(name) for name in files.split(os.pathsep) if name]
    current, entries = "", dict[tuple[str, str], _NamedEntry]()
    for path in list(filter(os.path.exists, paths)) or paths:
        config = read_settings(path, has_secrets=True, bytes_max=_BYTES_MAX)
        current = current or config.text("current-context")
        for kind in ("cluster", "user", "context"):
            for one in config.sections(f"{kind}s"):
                entries.setdefault((kind, one.text("name")), _NamedEntry(path.absolute(), one.section(kind)))
    return current, entries


def _replicas(
    context: _NamedEntry, cluster: _NamedEntry, entries: dict[tuple[str, str], _NamedEntry], *, is_ours: bool
) -> tuple[str, ...]:
    """Return the endpoint of a context, and those of the contexts with the same file, user and authority.

    Only an authority that Quarterdeck has made identifies a cluster. Without one, the entries also need the names that
    `qd local up` gives them.
    """
    found, own = [cluster], (cluster.file, cluster.server()[0], cluster.pem(_AUTHORITY))
    for (kind, _), other in entries.items():
        with suppress(ConfigError):  # a damaged entry of another context does not matter
            names = other.fields.text("cluster"), context.fields.text("cluster")
            if (
                kind == "context"
                and other.fields.text("user") == context.fields.text("user")
                and (is_ours or all(re.fullmatch(r"quarterdeck|r\d+", name) for name in names))
                and (replica := entries.get(("cluster", names[0])))
                and (replica.file, replica.server()[0], replica.pem(_AUTHORITY)) == own
            ):
                found.append(replica)
    # The shared address leads to any replica, but commands such as `qd status` must tell the replicas apart.
    direct = [
        one for one in found if one != entries.get(("cluster", "quarterdeck")) and "tls-server-name" not in one.fields
    ]
    return tuple(dict.fromkeys(one.server()[1] for one in direct or found))


def _is_quarterdeck(endpoint: str, tls: TlsFiles | None) -> bool:
    with suppress(OSError, ValueError, ConfigError, http.client.HTTPException):
        host, port = split_address(endpoint)
        with closing(
            http.client.HTTPSConnection(host, port, timeout=_PROBE_S, context=client_context(tls))
            if tls
            else http.client.HTTPConnection(host, port, timeout=_PROBE_S)
        ) as connection:
            connection.request("GET", "/version")
            return b"+quarterdeck" in connection.getresponse().read(4_096)
    return False


def _private_file(data: bytes) -> Path:
    """Put data into a file, because Python's TLS reads keys only from files. On Linux, the file is in the memory of
    this process. Elsewhere, the end of the command deletes it."""
    if sys.platform == "linux":
        path = Path(f"/proc/self/fd/{memfd_create('kubeconfig')}")
    else:
        path = Path(click.get_current_context().find_root().with_resource(tempfile.TemporaryDirectory()), "pem")
    path.write_bytes(data)
    return path
