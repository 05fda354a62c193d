"""The command lines of the programs in a local cluster: replica, agent, edge and relay."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from controlplane.qd.local_cluster.spec import ClusterSpec, NodeSpec, ReplicaSpec
from controlplane.transport.tls import TlsFiles

__all__ = ["edge_argv", "node_argv", "relay_argv", "replica_argv"]

#: Two hours of snapshots, and of the log behind them. More would take too much space on a developer's disk.
_ARCHIVE_KEEP: Final = "last=8"


def replica_argv(
    python: str, me: ReplicaSpec, spec: ClusterSpec, *, data_dir: Path, archive: str, tls: TlsFiles | None
) -> list[str]:
    """Return the command line of a replica.

    Args:
        data_dir: directory of its log and snapshots, if the replicas hold the state.
        archive: path or URL of its backups. Empty: there are no backups.
        tls: its certificate, if the cluster uses TLS. An external store accepts the same certificate.
    """
    return [
        python, "-m", "controlplane",
        "--name", me.name,
        "--data-dir", str(data_dir),
        *(_store_flags(spec, tls) if spec.store else []),
        "--initial-cluster", spec.initial_cluster,
        *(["--initial-cluster-state", "existing"] if me.name in spec.joined else []),
        "--cluster-token", spec.token,
        "--service-cidr", spec.service_cidr,
        "--cluster-cidr", spec.cluster_cidr,
        *_tls_flags(tls),
        *(["--accept-tokens"] if tls is not None and "--accept-tokens" not in spec.extra_replica_args else []),
        *(f"--dial={target}={relay}" for (source, _), (relay, target) in spec.relayed.items() if source == me.name),
        *(["--archive", archive, "--archive-keep", _ARCHIVE_KEEP] if archive else []),
        *spec.extra_replica_args,
    ]  # fmt: skip


def node_argv(
    python: str,
    me: NodeSpec,
    spec: ClusterSpec,
    *,
    state_dir: Path,
    tls: TlsFiles | None,
    cri_socket: str = "",
    images: Path | None = None,
    registries: Path | None = None,
    api_listen: str = "",
) -> list[str]:
    """Return the command line of an agent.

    Args:
        state_dir: directory of its state and of its pods' directories.
        cri_socket: socket of the container runtime, if nodes run images through CRI.
        images: a folder of image archives, for an agent that runs images itself.
        registries: its file with the settings of registries.
        api_listen: address on which the agent also serves the API.
    """
    there = {replica.name for replica in spec.replicas}
    relayed = [relay for (source, to), (relay, _) in spec.relayed.items() if source == me.name and to in there]
    return [
        python, "-m", "node",
        "--name", me.name,
        "--endpoints", ",".join(relayed or spec.endpoints),
        *(["--no-discover"] if relayed else []),
        *(["--pod-routes"] if spec.hosts == "netns" else []),
        *(["--runtime", "cri", "--cri-socket", cri_socket] if cri_socket else []),
        *(["--dns-address", spec.dns_address(me)] if cri_socket else []),
        "--state-dir", str(state_dir),
        "--listen", me.listen,
        "--metrics-listen", me.metrics,
        *(["--api-listen", api_listen] if api_listen else []),
        *(["--images", str(images)] if images is not None and not cri_socket else []),
        *(["--registries", str(registries)] if registries is not None and not cri_socket else []),
        *_tls_flags(tls),
    ]  # fmt: skip


def edge_argv(python: str, spec: ClusterSpec, *, tls: TlsFiles | None) -> list[str]:
    """Return the command line of the proxy for clients outside the network namespaces."""
    return [python, "-m", "node.edge", "--endpoints", ",".join(spec.endpoints), "--api-listen", spec.api_address,
            *_tls_flags(tls)]  # fmt: skip


def relay_argv(python: str, folder: Path) -> list[str]:
    """Return the command line of the relay of the links. The folder contains its configuration."""
    return [python, "-m", "controlplane.qd.local_cluster.faults.relay", str(folder)]


def _store_flags(spec: ClusterSpec, tls: TlsFiles | None) -> list[str]:
    found = ["--store", f"etcd://{','.join(spec.kv_endpoints)}"]
    if tls is not None:
        found += ["--store-ca", str(tls.ca), "--store-cert", str(tls.cert), "--store-key", str(tls.key)]
    return found


def _tls_flags(tls: TlsFiles | None) -> list[str]:
    return [] if tls is None else ["--tls-ca", str(tls.ca), "--tls-cert", str(tls.cert), "--tls-key", str(tls.key)]
