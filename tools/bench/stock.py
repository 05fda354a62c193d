"""Starts either of two whole control planes with TLS: our three replicas, or Kubernetes' own programs.

The stock control plane has three etcd members and one each of kube-apiserver, kube-controller-manager and
kube-scheduler. Their client limits are so high that they never wait for them. :func:`replicated_stock` instead
starts three of each program, with their defaults.
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from controlplane.base.security import identity
from controlplane.qd.local_cluster import etcd
from controlplane.transport.tls import client_context
from tools.bench.apiserver import (
    ACCOUNTS_KEY,
    PROGRAM,
    ApiFront,
    kube_apiserver,
    of_replicas,
    server_flags,
    working,
    write_accounts_key,
)
from tools.bench.context import BenchContext
from tools.bench.peers import PEER, BenchCluster

__all__ = ["control_plane", "control_planes", "replicated_stock", "stock_on"]

_MANAGER: Final = "kube-controller-manager"
_SCHEDULER: Final = "kube-scheduler"
_FLAGS: Final = ("--kube-api-qps=5000", "--kube-api-burst=10000", "--leader-elect=false", "--secure-port=0")
#: Offset of the kube-apiserver's port from the base port.
_PORT: Final = 900
#: Offset of the first of three kube-apiservers from the base port of their etcd.
_REPLICATED_PORT: Final = 400


def control_planes(context: BenchContext) -> list[str]:
    """Return the kinds of control planes that this machine can run. The context records a missing program."""
    missing = [name for name in (PROGRAM, _MANAGER, _SCHEDULER) if _program(context.kube_apiserver, name) is None]
    if not missing or PEER not in context.settings.sides:
        return list(context.settings.sides)
    context.skipped = (
        f"the stock control plane needs {', '.join(missing)} on PATH, or in the folder of --kube-apiserver"
    )
    return context.settings.own_sides


@asynccontextmanager
async def control_plane(context: BenchContext, kind: str, *, on_etcd: bool = False) -> AsyncIterator[ApiFront]:
    """Start a new control plane, wait until its controllers work, and delete it at the end."""
    async with context.store(kind, tls=True, on_etcd=on_etcd and kind != PEER) as peer:
        if kind != PEER:
            await working(front := of_replicas(peer))
            yield front
            return
        assert context.kube_apiserver is not None
        async with stock_on(peer, context.kube_apiserver, context.port_base) as front:
            yield front


@asynccontextmanager
async def stock_on(store: BenchCluster, apiserver: str, port_base: int) -> AsyncIterator[ApiFront]:
    """Start Kubernetes' programs on an etcd cluster, and wait until its controllers work. They end with the cluster."""
    async with kube_apiserver(apiserver, store, port_base + _PORT) as front:
        root, kubeconfig = store.cluster.root.resolve(), front.kubeconfig(front.urls[0])
        key = f"--service-account-private-key-file={root / PROGRAM / ACCOUNTS_KEY}"
        for name, flags in ((_MANAGER, [key]), (_SCHEDULER, [])):
            argv = [_program(apiserver, name) or name, f"--kubeconfig={kubeconfig}", *_FLAGS, *flags]
            store.cluster.processes.start(name, argv, env=etcd.environment(), cwd=root)
        await working(front)
        yield front


async def replicated_stock(store: BenchCluster, apiserver: str) -> tuple[ApiFront, dict[str, list[str]]]:
    """Start Kubernetes' programs beside each member of etcd, and wait until the controllers work. As with kubeadm,
    each program uses only the server of its own machine. The programs end with the cluster.

    Returns:
        the API servers, and for each member the names of the processes on its machine.
    """
    cluster = store.cluster
    folder = (cluster.root / PROGRAM).resolve()
    folder.mkdir()
    write_accounts_key(folder)
    certificate = cluster.pki.ensure(identity.member(PROGRAM), ["127.0.0.1"]).absolute()
    ports = [cluster.spec.port_base + _REPLICATED_PORT + number for number in range(len(store.endpoints))]
    front = ApiFront(store, tuple(f"127.0.0.1:{port}" for port in ports), client_context(cluster.pki.admin))
    machines = {}
    for (member, endpoint), port, url in zip(store.endpoints.items(), ports, front.urls, strict=True):
        client = [f"--kubeconfig={front.kubeconfig(url).rename(folder / member)}", "--secure-port=0"]
        flags = {
            PROGRAM: server_flags(folder, certificate, [etcd.client_url(endpoint, tls=True)], "127.0.0.1", port),
            _MANAGER: [*client, f"--service-account-private-key-file={folder / ACCOUNTS_KEY}"],
            _SCHEDULER: client,
        }
        commands = {f"{name}-of-{member}": [_program(apiserver, name) or name, *own] for name, own in flags.items()}
        store.commands |= commands
        machines[member] = [member, *commands]
    for name in store.commands:
        store.launch(name)
    await working(front)
    return front, machines


def _program(apiserver: str | None, name: str) -> str | None:
    if apiserver is None or name == PROGRAM:
        return apiserver
    return shutil.which(name, path=Path(apiserver).parent) or shutil.which(name)
