"""The file ``store.json`` in a replica's data directory: which store the replica uses, and its part in a move."""

from __future__ import annotations

import logging
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Final

from google.protobuf import json_format

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import write_private
from controlplane.base.files.presence import exists
from controlplane.base.host.system import sync_directory
from controlplane.external_etcd.config import INSTALLATION_FILE, REVISION_FILE, StoreConfig
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess, PendingMove, SavedStore
from controlplane.raft.log import WAL_DIR
from controlplane.raft.membership import FOUNDING_FILE, FOUNDING_ON_ETCD
from controlplane.raft.snapshots import SNAPSHOT_DIR
from controlplane.replica.config import ReplicaConfig

log = logging.getLogger("quarterdeck.store")

STORE_FILE: Final = "store.json"
_FORMAT: Final = 1


def seed_folder(data_dir: Path, move_id: str) -> Path:
    return data_dir / f"move-{move_id}.tmp"


def load_store(data_dir: Path) -> SavedStore:
    """Raises ConfigError."""
    path = data_dir / STORE_FILE
    try:
        saved = json_format.Parse(path.read_bytes(), SavedStore(), ignore_unknown_fields=True)
    except FileNotFoundError, NotADirectoryError:
        return SavedStore()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except json_format.ParseError, ValueError:  # its text may quote the password
        raise ConfigError(f"{path} is damaged: remove this member, and add it again") from None
    if saved.version > _FORMAT:
        raise ConfigError(f"{path} has format {saved.version}, but this program reads up to {_FORMAT}: use a newer one")
    return saved


def save_store(data_dir: Path, saved: SavedStore) -> None:
    """Replace the file durably. Raises ConfigError."""
    saved.version = _FORMAT
    write_private(data_dir / STORE_FILE, json_format.MessageToJson(saved).encode())


def save_access(data_dir: Path, access: EtcdAccess) -> None:
    """Set how the replica reaches its etcd. Raises ConfigError."""
    saved = load_store(data_dir)
    saved.etcd.CopyFrom(access)
    save_store(data_dir, saved)


def with_saved_store(config: ReplicaConfig) -> ReplicaConfig:
    """Finish a committed move, and return the settings for the store to open. Raises ConfigError."""
    if config.own_dir is None:
        return config
    saved = load_store(config.data_dir)
    if (move := saved.move).is_committed:
        try:
            _switch_files(config.data_dir, move)
        except OSError as error:
            raise ConfigError(f"cannot finish the move in {config.data_dir}: {error}; start again") from error
        saved = SavedStore(etcd=move.etcd) if move.HasField("etcd") else SavedStore(built_in=True)
        save_store(config.data_dir, saved)
    if not saved.HasField("move"):
        for unused in config.data_dir.glob(seed_folder(config.data_dir, "*").name):
            shutil.rmtree(unused, ignore_errors=True)
    if saved.HasField("etcd") and not exists(config.data_dir / FOUNDING_FILE):
        write_private(config.data_dir / FOUNDING_FILE, FOUNDING_ON_ETCD)
    if saved.WhichOneof("choice") is None:
        return config
    if config.store is not None:
        log.warning("event=store_flags_ignored reason=the cluster has moved; see %s", config.data_dir / STORE_FILE)
    store = StoreConfig.of_access(saved.etcd, config.store_lease_s) if saved.HasField("etcd") else None
    return replace(config, store=store, data_dir=config.data_dir.absolute())


def _switch_files(data_dir: Path, move: PendingMove) -> None:
    """Set the built-in store's files aside, and put seeded ones in their place. This only renames, and can be repeated
    after a crash at any step."""
    kept, seeded = data_dir / f"before-move-{move.id}", seed_folder(data_dir, move.id)
    for name in (WAL_DIR, SNAPSHOT_DIR, FOUNDING_FILE):
        if exists(data_dir / name) and (move.HasField("etcd") or exists(seeded / name)):
            kept.mkdir(mode=0o700, exist_ok=True)
            (data_dir / name).rename(kept / name)
            sync_directory(kept)
        if exists(seeded / name):
            (seeded / name).rename(data_dir / name)
            sync_directory(seeded)
    for name in (REVISION_FILE, INSTALLATION_FILE):
        (data_dir / name).unlink(missing_ok=True)
    sync_directory(data_dir)
