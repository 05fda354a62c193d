"""The API servers for the benchmark of Kubernetes' API: our replicas, and a kube-apiserver that uses the peer's etcd.

kube-apiserver only serves HTTPS, while our cluster runs without TLS. The comparison is still fair: the handshakes are
finished before the measurement starts, and the encryption of a 2 KB request costs kube-apiserver only a few
microseconds.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import ssl
import time
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import psutil
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from chaos.bench.peers import BenchCluster
from controlplane.base.errors import ConfigError
from controlplane.local import etcd
from controlplane.local.kubeconfig import kubeconfig_of, save

__all__ = ["PROGRAM", "ApiFront", "find_program", "kube_apiserver", "of_replicas", "serving"]

PROGRAM: Final = "kube-apiserver"
_TOKEN: Final = "benchmark"  # noqa: S105 - token of a temporary server on loopback
_SERVING_S: Final = 120.0


@dataclass(frozen=True, slots=True)
class ApiFront:
    """The endpoints at which one of the two systems serves Kubernetes' API."""

    peer: BenchCluster
    endpoints: tuple[str, ...]
    tls: ssl.SSLContext | None = None
    #: Header lines of every request.
    fields: str = ""
    #: Name of the API server's own process, if it is separate from the members of the store.
    process: str = ""

    @property
    def urls(self) -> list[str]:
        """The URL of each server."""
        return [etcd.client_url(endpoint, tls=self.tls is not None) for endpoint in self.endpoints]

    async def follower_url(self) -> str:
        """Return the URL of a server that is not the leader of the store."""
        leader = self.peer.endpoints[await self.peer.leader()]
        return next(url for url, endpoint in zip(self.urls, self.endpoints, strict=True) if endpoint != leader)

    def kubeconfig(self, url: str) -> Path:
        """Write a kubeconfig for the administrator and the server at ``url``, and return its path."""
        cluster = self.peer.cluster
        path = cluster.root.resolve() / "kubeconfig"
        files = cluster.pki.admin if cluster.spec.tls else None
        save(path, kubeconfig_of("admin", files, {"bench": {"server": url}}, current="bench"))
        return path

    async def read(self, path: str) -> Any:
        """Read a path and return the decoded JSON."""

        def ask() -> Any:
            request = urllib.request.Request(self.urls[0] + path)  # noqa: S310 - on loopback
            for line in self.fields.splitlines():
                request.add_header(*line.split(": ", 1))
            with urllib.request.urlopen(request, timeout=30, context=self.tls) as answer:  # noqa: S310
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
    return found


@asynccontextmanager
async def kube_apiserver(program: str, store: BenchCluster, port: int) -> AsyncIterator[ApiFront]:
    """Run one kube-apiserver on an etcd cluster, and stop it at the end.

    Raises:
        RuntimeError: it does not serve; the message has the end of its log.
    """
    folder = (store.cluster.root / PROGRAM).resolve()
    folder.mkdir()
    endpoint = f"127.0.0.1:{port}"
    argv = [program, *_flags(folder, store, port)]
    try:
        store.cluster.processes.start(PROGRAM, argv, env=etcd.environment(), cwd=store.cluster.root)
        tls = ssl.create_default_context()
        # The server has just created a self-signed certificate.
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        front = ApiFront(store, (endpoint,), tls, f"Authorization: Bearer {_TOKEN}\r\n", PROGRAM)
        await serving(front)
        yield front
    finally:
        await asyncio.to_thread(store.cluster.processes.stop, [PROGRAM])


def _flags(folder: Path, store: BenchCluster, port: int) -> list[str]:
    key = ec.generate_private_key(ec.SECP256R1())
    private, public = folder / "accounts.key", folder / "accounts.pub"
    private.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
    )
    public.write_bytes(
        key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )
    tokens = folder / "tokens.csv"
    tokens.write_text(f'{_TOKEN},benchmark,1,"system:masters"\n')
    return [
        "--etcd-servers", ",".join(etcd.client_url(endpoint, tls=False) for endpoint in store.clients),
        "--bind-address", "127.0.0.1",
        "--advertise-address", "127.0.0.1",
        "--secure-port", str(port),
        "--cert-dir", str(folder),
        "--service-account-issuer", "https://benchmark.invalid",
        "--service-account-key-file", str(public),
        "--service-account-signing-key-file", str(private),
        "--service-cluster-ip-range", "10.96.0.0/16",
        "--token-auth-file", str(tokens),
        "--authorization-mode", "RBAC",
        # This plugin requires a service account and a token for every pod, and no component creates them here.
        "--disable-admission-plugins", "ServiceAccount",
    ]  # fmt: skip


async def serving(front: ApiFront) -> None:
    """Wait until every server knows the default namespace.

    Raises:
        RuntimeError: that takes too long; the message has the end of a log.
    """
    names = [front.process] if front.process else list(front.peer.endpoints)
    end = time.monotonic() + _SERVING_S
    while time.monotonic() < end:
        front.peer.cluster.check_alive(names)
        with suppress(OSError):  # urllib's errors are subclasses of OSError
            for endpoint in front.endpoints:
                await replace(front, endpoints=(endpoint,)).read("/api/v1/namespaces/default")
            return
        await asyncio.sleep(0.2)
    said = front.peer.cluster.processes.log_tail(names[0])
    raise RuntimeError(f"{names[0]} does not serve after {_SERVING_S:g} s; its last output:\n{said}")
