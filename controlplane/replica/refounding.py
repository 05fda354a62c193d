"""Keeps replicas that have lost their data from founding an empty cluster with their old flags.

Invariant: if anything shows that this cluster has served, a replica without data takes part only while the other
replicas have a leader. So empty replicas never form a majority among themselves.

The signs are the cluster's backups in ``--archive``, and a file beside the replica's certificate. A cluster with a new
``--cluster-token`` has another id, so neither sign concerns it.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.files.atomic_files import write_public
from controlplane.base.files.presence import exists
from controlplane.raft.config import cluster_id_of
from controlplane.replica.config import ReplicaConfig

__all__ = ["flags_id", "note_served", "refusal", "signs_of_service"]

log = logging.getLogger("quarterdeck.joining")

#: Appended to the name of the certificate. The file has the result of :func:`flags_id`.
_SERVED_SUFFIX: Final = ".served"


def flags_id(config: ReplicaConfig) -> int:
    """Return the id of the cluster that the replica's flags would found."""
    return cluster_id_of(config.cluster_token, (one.name for one in config.initial_cluster))


def note_served(config: ReplicaConfig) -> None:
    """Record beside the certificate that the cluster has served. Blocks. That folder may be read-only, so a failure is
    only logged."""
    if (path := _served_file(config)) is None:
        return
    try:
        if not _has_served(config, path):
            write_public(path, _served_text(config))
    except (ConfigError, OSError) as error:
        log.warning("event=serving_not_recorded reason=%r", str(error))


def signs_of_service(config: ReplicaConfig, cluster_id: int) -> list[str]:
    """Return the files and folders which show that the cluster with this id has served. Blocks.

    Raises:
        ConfigError: a sign cannot be read, so the answer is unknown.
    """
    signs = []
    try:
        if (path := _served_file(config)) is not None and _has_served(config, path):
            signs.append(str(path))
        if config.backup is not None:
            from controlplane.recovery.repository import clusters_at  # a slow import that only a first start needs

            location = config.backup.url.partition("?")[0].rstrip("/")
            signs += [f"{location}/{one}" for one in clusters_at(config.backup.url) if one.cluster_id == cluster_id]
    except (StorageError, OSError) as error:
        raise ConfigError(f"no cluster was founded, because it is unknown whether one has served: {error}") from error
    return signs


def refusal(config: ReplicaConfig, sign: str) -> ConfigError:
    """Return the error for a replica without data whose peers have no leader."""
    return ConfigError(
        f"{config.data_dir} has no data, but {sign} shows that this cluster has served, so no empty cluster was "
        "founded. Is its disk mounted? If other replicas have their data, start them first. If all data is lost, "
        "restore a backup: see `qd snapshot restore --help`. For a new and empty cluster, give all replicas another "
        "--cluster-token"
    )


def _served_file(config: ReplicaConfig) -> Path | None:
    return None if config.tls is None else config.tls.cert.with_name(config.tls.cert.name + _SERVED_SUFFIX)


def _served_text(config: ReplicaConfig) -> bytes:
    return f"{flags_id(config):016x}\n".encode()


def _has_served(config: ReplicaConfig, path: Path) -> bool:
    return exists(path) and path.read_bytes() == _served_text(config)
