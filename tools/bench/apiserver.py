"""The API servers for the benchmark of Kubernetes' API: our replicas, and a kube-apiserver that uses the peer's etcd.

Both have certificates of their cluster's authority, authenticate clients by certificate, and authorize them with RBAC.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import ssl
import time
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import psutil
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from controlplane.base.errors import ConfigError
from controlplane.base.security import identity
from controlplane.qd.local_cluster import etcd
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of, save
from controlplane.transport.tls import TlsFiles, client_context
from tools.bench.peers import BenchCluster

__all__ = [
    "ACCOUNTS_KEY",
    "PROGRAM",
    "ApiFront",
    "find_program",
    "kube_apiserver",
    "of_replicas",
    "server_flags",
    "serving",
    "working",
    "write_accounts_key",
]

PROGRAM: Final = "kube-apiserver"
#: The file with the key that signs the tokens of service accounts, in the folder of kube-apiserver.
ACCOUNTS_KEY: Final = "accounts.key"
_ACCOUNTS_PUBLIC_KEY: Final = "accounts.pub"
_SERVING_S: Final = 120.0


@dataclass(frozen=True, slots=True)
class ApiFront:
    """The endpoints at which one of the two systems serves Kubernetes' API."""

    peer: BenchCluster
    endpoints: tuple[str, ...]
    tls: ssl.SSLContext | None = None
    #: Name of the API server's own process, if it is separate from the members of the store.
    process: str = ""

    @property
    def urls(self) -> list[str]:
        """The URL of each server."""
        return [etcd.client_url(endpoint, tls=self.tls is not None) for endpoint in self.endpoints]

    def only(self, url: str) -> ApiFront:
        """Return the server at a URL."""
        return replace(self, endpoints=(self.endpoints[self.urls.index(url)],))

    def without(self, url: str) -> ApiFront:
        """Return the servers at other URLs, or the only server."""
        others = tuple(endpoint for endpoint, own in zip(self.endpoints, self.urls, strict=True) if own != url)
        return replace(self, endpoints=others or self.endpoints)

    async def follower_url(self) -> str:
        """Return the URL of a server that is not the leader of the store."""
        leader = self.peer.endpoints[await self.peer.leader()]
        return next(url for url, endpoint in zip(self.urls, self.endpoints, strict=True) if endpoint != leader)

    def kubeconfig(self, url: str) -> Path:
        """Write a kubeconfig for the administrator and the server at ``url``, and return its path."""
        cluster = self.peer.cluster
        path = cluster.root.resolve() / "kubeconfig"
        save(path, kubeconfig_of("admin", cluster.pki.admin.absolute(), {"bench": {"server": url}}, current="bench"))
        return path

    async def read(self, path: str) -> Any:
        """Read a path and return the decoded JSON."""

        def ask() -> Any:
            with urllib.request.urlopen(self.urls[0] + path, timeout=30, context=self.tls) as answer:  # noqa: S310
                return json.load(answer)

        return await asyncio.to_thread(ask)

    def cpu_s(self) -> float:
        """Return the total processor time of all processes that serve the API."""
        spent = self.peer.cpu_s()
        if self.process and (pid := self.peer.pid(self.process)):
            times = psutil.Process(pid).cpu_times()
            spent += times.user + times.system
        return spent


def of_replicas(ours: BenchCluster) -> ApiFront:
    """Return the endpoints of our replicas. Each replica serves the API on its client port."""
    credentials = ours.cluster.credentials()
    return ApiFront(ours, tuple(ours.clients), None if credentials is None else credentials.client)


def find_program(asked: str | None) -> str | None:
    """Return the path of kube-apiserver: the requested program, the one on PATH, or None.

    Raises:
        ConfigError: the requested program does not exist.
    """
    found = shutil.which(asked or PROGRAM)
    if found is None and asked:
        raise ConfigError(f"--kube-apiserver: {asked} is not a program")
    return found and str(Path(found).absolute())


@asynccontextmanager
async def kube_apiserver(program: str, store: BenchCluster, port: int) -> AsyncIterator[ApiFront]:
    """Run one kube-apiserver on an etcd cluster with TLS, and stop it at the end.

    Raises:
        RuntimeError: it does not serve; the message has the end of its log.
    """
    folder = (store.cluster.root / PROGRAM).resolve()
    folder.mkdir()
    write_accounts_key(folder)
    own = store.cluster.pki.ensure(identity.member(PROGRAM), ["127.0.0.1"]).absolute()
    members = [etcd.client_url(endpoint, tls=True) for endpoint in store.clients]
    argv = [program, *server_flags(folder, own, members, "127.0.0.1", port)]
    try:
        store.cluster.processes.start(PROGRAM, argv, env=etcd.environment(), cwd=store.cluster.root)
        front = ApiFront(store, (f"127.0.0.1:{port}",), client_context(store.cluster.pki.admin), PROGRAM)
        await serving(front, "/api/v1/namespaces/default")
        yield front
    finally:
        await asyncio.to_thread(store.cluster.processes.stop, [PROGRAM], signum=signal.SIGKILL)


def write_accounts_key(folder: Path) -> None:
    """Create the key pair for the tokens of service accounts."""
    key = ec.generate_private_key(ec.SECP256R1())
    private, public = folder / ACCOUNTS_KEY, folder / _ACCOUNTS_PUBLIC_KEY
    private.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
    )
    public.write_bytes(
        key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )


def server_flags(folder: Path, own: TlsFiles, etcd_urls: list[str], address: str, port: int) -> list[str]:
    """Return the flags of a kube-apiserver. ``folder`` is that of :func:`write_accounts_key`."""
    return [
        "--etcd-servers", ",".join(etcd_urls),
        "--etcd-cafile", str(own.ca), "--etcd-certfile", str(own.cert), "--etcd-keyfile", str(own.key),
        "--client-ca-file", str(own.ca), "--tls-cert-file", str(own.cert), "--tls-private-key-file", str(own.key),
        "--bind-address", address,
        "--advertise-address", address,
        # The Service `kubernetes` may have no endpoint on loopback, and newer releases refuse to start with one.
        "--endpoint-reconciler-type", "none" if ip_address(address).is_loopback else "lease",
        "--secure-port", str(port),
        "--service-account-issuer", "https://benchmark.invalid",
        "--service-account-key-file", str(folder / _ACCOUNTS_PUBLIC_KEY),
        "--service-account-signing-key-file", str(folder / ACCOUNTS_KEY),
        "--service-cluster-ip-range", "10.96.0.0/16",
        "--authorization-mode", "RBAC",
    ]  # fmt: skip


async def working(front: ApiFront, namespace: str = "default") -> None:
    """Wait until the controllers have created the service account of a namespace, and every server returns it.

    Raises:
        RuntimeError: that takes too long; the message has the end of a log.
        ProcessError: a process of the cluster has ended.
    """
    await serving(front, f"/api/v1/namespaces/{namespace}/serviceaccounts/default")


async def serving(front: ApiFront, path: str) -> None:
    """Wait until every server returns a path. Raises like :func:`working`."""
    name = front.process or next(iter(front.peer.endpoints))
    end = time.monotonic() + _SERVING_S
    while time.monotonic() < end:
        front.peer.cluster.check_alive(front.peer.cluster.processes.names())
        with suppress(OSError):  # urllib's errors are subclasses of OSError
            for endpoint in front.endpoints:
                await replace(front, endpoints=(endpoint,)).read(path)
            return
        await asyncio.sleep(0.2)
    said = front.peer.cluster.processes.log_tail(name)
    raise RuntimeError(f"{name} does not serve {path} after {_SERVING_S:g} s; its last output:\n{said}")
