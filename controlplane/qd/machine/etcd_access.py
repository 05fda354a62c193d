"""How a machine's replica reaches an existing etcd. The machine passes this on to the replicas that join."""

from __future__ import annotations

from pathlib import Path

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.rand import SystemRand
from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.keys import OWN_RANGES, check_permissions, count_keys
from controlplane.external_etcd.kv import RemoteKV
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess
from controlplane.replica.moving.saved import STORE_FILE, load_store, save_access

__all__ = ["choose_store", "etcd_of"]


def etcd_of(folder: Path) -> EtcdAccess | None:
    """Return None for a machine with the built-in store, or without a replica. Raises ConfigError."""
    saved = load_store(folder / "replica")
    return saved.etcd if saved.HasField("etcd") else None


async def choose_store(folder: Path, access: EtcdAccess | None, *, is_new_cluster: bool) -> None:
    """Check that a new machine can use its store, and save the choice. Raises ConfigError."""
    if access is None:
        (folder / "replica" / STORE_FILE).unlink(missing_ok=True)  # a first start with an etcd may have failed
        return
    connection = EtcdConnection(StoreConfig.of_access(access), clock=SystemClock(), rand=SystemRand())
    where = f"the etcd at {', '.join(access.endpoints)}"
    try:
        etcd = RemoteKV(connection, clock=SystemClock(), rand=SystemRand())
        count = await count_keys(etcd, OWN_RANGES)
        await check_permissions(etcd)
    except StatusError as error:
        raise ConfigError(
            f"this machine cannot use {where}: {error.message}. Check the addresses and the credentials; "
            "etcd's user needs readwrite on /registry/ and /quarterdeck/"
        ) from error
    finally:
        connection.disconnect()
    if count and is_new_cluster:
        raise ConfigError(
            f"{where} already has a cluster, with {count} keys: add this machine to it with `qd join`. If all its "
            "machines are lost, give a file of `etcdctl snapshot save` to `qd server --restore`"
        )
    if not count and not is_new_cluster:
        raise ConfigError(f"from this machine, {where} is not the cluster's etcd: `qd store move` sets other addresses")
    save_access(folder / "replica", access)
