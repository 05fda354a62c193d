"""Handles the folder of a machine whose cluster has lost its data.

Invariant: no empty cluster is founded while anything shows that one has lived here, unless the owner asks for it. Old
data is moved aside, and never deleted.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.agent_state.lineage import agent_trace, release_agent
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, CorruptStateError, StatusError
from controlplane.base.files.presence import glob
from controlplane.client import OperatorClient
from controlplane.qd.machine.backups import KEYS_FILE, archive_of
from controlplane.qd.machine.flags import merge_flags
from controlplane.qd.machine.removed import is_removed, return_advice
from controlplane.qd.machine.running import REPLICA, has_lost_store
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.recovery.repository import clusters_at
from controlplane.transport.tls import Reloader

__all__ = ["begin_empty", "begin_restore", "has_unusable_store", "refuse_founding", "refuse_second_cluster"]

#: A first start saves ``machine.json`` before it writes any of these.
_TRACES: Final = (
    "replica/wal",
    "replica/etcd-revision",
    "pki/members/*.crt",
    "pki/nodes/*.crt",
    f"backups/{KEYS_FILE}",
)


def refuse_founding(folder: Path, machine: MachineSettings) -> None:
    """Raise ConfigError if a cluster has lived in this folder, or has written to the machine's archive. Blocks."""
    archive = archive_of(machine, folder)
    has_backups = bool(clusters_at(archive))
    paths = (path for pattern in _TRACES for path in glob(folder, pattern))
    if not (trace := archive if has_backups else next(paths, None) or agent_trace(folder / "node")):
        return
    source = shlex.quote(archive) if has_backups else "LOCATION"
    raise ConfigError(
        f"{folder} has no machine, but {trace} shows that a cluster has lived here, so no empty cluster was founded. "
        "If other machines still run that cluster, use `qd join`. If all its data is lost, run "
        f"`qd server --restore {source}`. Only if you want a new and empty cluster, add --new-cluster"
    )


def begin_empty(folder: Path, say: Callable[[str], None]) -> None:
    """Move an earlier cluster's data and certificates aside. Its volumes and backups stay. Raises ConfigError."""
    _set_aside(folder, (REPLICA, "pki"), "before-new-cluster", say)
    try:
        release_agent(folder / "node")
    except OSError as error:
        raise ConfigError(f"cannot change {folder / 'node'}: {error.strerror}") from error


def has_unusable_store(folder: Path, machine: MachineSettings) -> bool:
    """Whether the data of the machine's replica is missing or damaged. Blocks."""
    from controlplane.recovery.lost_quorum import inspect  # a slow import

    if not machine.replica or is_removed(folder):
        return False
    if has_lost_store(folder, machine):
        return True
    try:
        inspect(folder / REPLICA)
    except CorruptStateError:
        return True
    except ConfigError:  # the replica runs, has never started, or uses etcd
        return False
    return False


async def refuse_second_cluster(folder: Path, machine: MachineSettings) -> None:
    """Raise ConfigError if a replica of the machine's cluster answers. After a restore here, two clusters would command
    the same agents."""
    for endpoint in machine.replicas:
        async with OperatorClient(endpoint, credentials=Reloader(pki_of(folder).admin)) as client:
            try:
                name = (await client.status()).name
            except StatusError:
                continue
        raise ConfigError(
            f"the replica {name} at {endpoint} still has the cluster's data, so nothing was restored. To add this "
            f"machine to it again, {return_advice(replica=True)}. If it has no majority, see `qd status` there"
        )


def begin_restore(folder: Path, machine: MachineSettings, say: Callable[[str], None]) -> MachineSettings:
    """Move the remains of the machine's replica aside. Return its settings as the first machine of the restored
    cluster. Raises ConfigError."""
    _set_aside(folder, (REPLICA,), "before-restore", say)
    flags = merge_flags(machine.cluster_flags, machine.replica_args)
    return replace(machine, endpoints=(), started=False, non_voting=False, cluster_flags=(), replica_args=flags)


def _set_aside(folder: Path, parts: tuple[str, ...], prefix: str, say: Callable[[str], None]) -> None:
    """Move the entries of some subfolders, which may be disks of their own."""
    kept = folder / f"{prefix}-{SystemClock().wall_ms()}"
    try:
        for part in parts:
            for path in [one for one in glob(folder / part, "*") if one.name != "lost+found"]:
                (kept / part).mkdir(mode=0o700, parents=True, exist_ok=True)
                shutil.move(path, kept / part)
    except OSError as error:
        raise ConfigError(f"cannot set the old data aside: {error}; then run this command again") from error
    if kept.exists():
        say(f"the earlier data stays in {kept} until you delete it")
