"""Writes kubeconfigs for a local cluster and its users.

A context has only one server. The first context uses the address that every agent serves and that leads to all
replicas. Each other context leads to a single replica, and works when no agent runs.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import StatusError
from controlplane.base.files.atomic_files import replace_file
from controlplane.client import GrpcClient
from controlplane.kube.api_service import NAME, NAMESPACE, api_address
from controlplane.kube.encoding.documents import dump_yaml
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.qd.local_cluster.cluster import EVERY_NAME, LocalCluster
from controlplane.qd.local_cluster.spec import EDGE
from controlplane.transport.tls import TlsFiles

__all__ = ["SHARED", "kubeconfig_of", "save", "servers_of", "shared_address", "write_kubeconfig"]

#: The context of the shared address, which works as long as any replica runs.
SHARED: Final = "quarterdeck"
_USER: Final = "admin"
_POLL_S: Final = 0.1
_ANSWER_S: Final = 1.0


def write_kubeconfig(cluster: LocalCluster, shared: str | None) -> Path:
    """Write the cluster's kubeconfig into its folder, for the current replicas, and return its path. A context that the
    user chose (``kubectl config use-context r2``) stays current if it still exists. Otherwise the first context is the
    current one.

    Args:
        shared: the shared address of all replicas, ``host:port``, or None if there is none.
    """
    files = cluster.pki.admin if cluster.spec.tls else None
    servers = servers_of(cluster, shared)
    path = cluster.root.absolute() / "kubeconfig"
    save(path, kubeconfig_of(_USER, files, servers, current=_chosen(path, list(servers))))
    return path


def servers_of(cluster: LocalCluster, shared: str | None) -> dict[str, dict[str, str]]:
    """Return the server of each context of a local cluster. The shared address comes first, if there is one."""
    scheme = "https" if cluster.spec.tls else "http"
    servers: dict[str, dict[str, str]] = {}
    if shared is not None:
        # The certificates contain the addresses of their replicas, but not the shared address.
        name = {"tls-server-name": EVERY_NAME} if cluster.spec.tls else {}
        servers[SHARED] = {"server": f"{scheme}://{shared}", **name}
    return servers | {replica.name: {"server": f"{scheme}://{replica.client}"} for replica in cluster.spec.replicas}


def kubeconfig_of(
    user: str,
    files: TlsFiles | None,
    servers: Mapping[str, Mapping[str, str]],
    *,
    current: str,
    embed: bool = False,
    namespace: str = "",
) -> str:
    """Return a kubeconfig with a context for each server.

    Args:
        files: the user's certificate. None: the servers do not require one.
        embed: include the certificates themselves instead of their paths.
        namespace: the default namespace of every context.
    """

    def told(name: str, file: Path) -> dict[str, str]:
        if embed:
            return {f"{name}-data": base64.b64encode(file.read_bytes()).decode()}
        return {name: str(file.absolute())}

    authority = {} if files is None else told("certificate-authority", files.ca)
    shown = {} if files is None else told("client-certificate", files.cert) | told("client-key", files.key)
    context = {"user": user} | ({"namespace": namespace} if namespace else {})
    return dump_yaml(
        {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": {**server, **authority}} for name, server in servers.items()],
            "users": [{"name": user, "user": shown}],
            "contexts": [{"name": name, "context": {"cluster": name, **context}} for name in servers],
            "current-context": current,
        }
    )


def save(path: Path, text: str) -> None:
    """Write a kubeconfig that only its owner can read."""
    replace_file(path.resolve(), text.encode())


def _chosen(path: Path, names: Sequence[str]) -> str:
    try:
        lines = [line.strip(" -") for line in path.read_text().splitlines()]
    except OSError:
        return names[0]
    before = next((line.split(":", 1)[1].strip() for line in lines if line.startswith("current-context:")), "")
    # If the old file had no shared address, its current context was not the user's choice.
    return before if before in names and f"name: {names[0]}" in lines else names[0]


async def shared_address(cluster: LocalCluster, *, timeout_s: float) -> str | None:
    """Return the shared address of all replicas once it answers, or None if it does not answer within ``timeout_s``."""
    if not cluster.spec.nodes and EDGE not in cluster.spec.fixtures:
        return None  # no process serves the address
    try:
        async with (
            asyncio.timeout(timeout_s),
            GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials()) as client,
        ):
            while True:
                try:
                    address = api_address(await client.get(Service, NAME, namespace=NAMESPACE))
                except StatusError:  # a new leader creates the Service first
                    pass
                else:
                    if address is None:
                        return None
                    # Agents on hosts of their own serve only the second address.
                    for found in (cluster.spec.api_address, f"{address[0]}:{address[1]}"):
                        if await _answers(cluster, found):
                            return found
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        return None


async def _answers(cluster: LocalCluster, address: str) -> bool:
    import aiohttp  # a slow import

    credentials = cluster.credentials()
    scheme = "https" if credentials is not None else "http"
    tls: dict[str, Any] = {"ssl": credentials.client, "server_hostname": EVERY_NAME} if credentials is not None else {}
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ANSWER_S)) as http,
            http.get(f"{scheme}://{address}/version", allow_redirects=False, **tls) as answer,
        ):
            return answer.status == HTTPStatus.OK
    except aiohttp.ClientError, TimeoutError:
        return False
