"""Creates the first machine of a cluster from backups, and says what it has restored."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.rand import SystemRand
from controlplane.base.security.pki import split_certificates
from controlplane.client.restic.command import INSTALL_HINT, Restic
from controlplane.diagnosis.timeline import note_offline
from controlplane.kube.backups import BackupSettings, moment_text
from controlplane.qd.cli_common.common import err
from controlplane.qd.machine.admin import login_name
from controlplane.qd.machine.backups import KEYS_FILE, ClusterKeys, save_keys_in
from controlplane.qd.machine.flags import merge_flags, names_of, remove_flags
from controlplane.qd.machine.founding import choose_settings, restore
from controlplane.qd.machine.requirements import HostFacts
from controlplane.qd.machine.restored import VolumeRecovery, plan_recovery
from controlplane.qd.machine.saved_keys import KeyEvidence, choose_keys, keys_of_successor, newest_keys
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.qd.machine.shared_flags import restorable_flags
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.granting import save_grants
from controlplane.qd.procedures.backups.location import given_secret, warn_about_token
from controlplane.qd.procedures.old_access import decide_for_snapshot
from controlplane.qd.procedures.snapshots.source import Source, snapshot_file
from controlplane.raft.config import cluster_id_of
from controlplane.recovery.lineage import other_writer
from controlplane.recovery.object_store import is_url
from controlplane.recovery.place import BackupPlace
from controlplane.recovery.snapshot_file import describe_file
from controlplane.recovery.succession import location_at

__all__ = ["check_source", "restore_cluster"]

_VALID_CERTIFICATES: Final = "its certificates stay valid"
_NEW_CERTIFICATES: Final = "machines and users need new certificates"


def check_source(source: str, folder: Path, *, new_authority: bool) -> None:
    """Raise ConfigError if a restore cannot begin."""
    if not is_url(source) and not Path(source).exists():
        raise ConfigError(f"{source} does not exist: give --restore a folder of backups, a snapshot or a URL")
    if new_authority and (pki := pki_of(folder)).exists:
        raise ConfigError(f"{pki.folder} has a CA: move it away, or use another --data-dir")


async def restore_cluster(
    source: Source,
    keys_file: Path | None,
    options: dict[str, Any],
    folder: Path,
    *,
    new_authority: bool,
    survivors: Collection[str] = (),
    in_place: MachineSettings | None = None,
    on_missing: Callable[[str], None] = lambda _: None,
    with_settings: bool = False,
    allow_unreadable: bool = False,
    old_access: OldAccess | None = None,
) -> MachineSettings:
    """Create the first machine of a cluster from backups. ``survivors`` are nodes that still have their volumes.
    ``on_missing`` receives each printed line about data that does not come back. The installation is the newest
    one in the backups; ``with_settings`` and ``allow_unreadable`` are those of ``RestoreChoices``.

    ``in_place`` is a machine that has lost only its replica's data. It keeps its settings, and all nodes count as
    survivors unless some are named.

    Raises ConfigError, or an error of ``snapshot_file``.
    """
    check_source(source.url, folder, new_authority=new_authority)
    # These imports are slow.
    from controlplane.qd.machine.restore_steps import returning_bindings
    from controlplane.qd.procedures.whole_restore.newest import newest_installation, settle_installation
    from controlplane.recovery.restore import RestoreChoices

    recovery, writer, present = VolumeRecovery(SystemRand().token(4).hex()), None, None
    with tempfile.NamedTemporaryFile("w") as key_file:
        if (settings := await asyncio.to_thread(location_at, source.url)) is not None:
            settings = replace(settings, key=given_secret(source.key_file, source.url))
            key_file.write(settings.key)
            key_file.flush()
            source = replace(source, key_file=Path(key_file.name))
            await asyncio.to_thread(BackupPlace(settings).check_secret)
            if (writer := await other_writer(BackupPlace(settings), None, SystemClock())) is None:
                recovery = replace(recovery, place=settings.place, environment=settings.environment)
            present = await asyncio.to_thread(BackupPlace(settings).volume_snapshots)
        async with snapshot_file(source, is_strict=True) as snapshot:
            header = describe_file(snapshot)[0].header
            recovery = replace(recovery, predecessor=f"{header.cluster_id:016x}")
            place = BackupPlace(replace(settings, cluster_id=recovery.predecessor)) if settings else None
            keys, certificates = await asyncio.to_thread(_find_keys, source, place, keys_file, snapshot, options)
            own_authority = keys.files.get("ca.crt", "")
            flags = keys.replica_flags
            newest = await asyncio.to_thread(newest_installation, source)
            if place is not None:
                if newest is not None and newest.cluster_id != header.cluster_id:
                    theirs = await asyncio.to_thread(place.cluster_keys, f"{newest.cluster_id:016x}")
                    if theirs:
                        successor = ClusterKeys.decode(theirs, source.url)
                        keys = keys_of_successor(keys, successor)
                        flags = successor.replica_flags
                keys = newest_keys(
                    keys,
                    (ClusterKeys.decode(one, source.url) for one in await asyncio.to_thread(place.all_cluster_keys)),
                )
            if "ca.key" in keys.files and own_authority not in ("", keys.files.get("ca.crt")):
                certificates = "its CA was replaced after that state, and only certificates of the newest CA are valid"
            if new_authority:
                keys, certificates = keys.without_authority(), _NEW_CERTIFICATES
            if in_place is None:
                options = _with_saved_flags(options, flags, folder, on_missing)
            machine = in_place or choose_settings({**keys.options, **options}, HostFacts.inspect())
            encryption = machine.replica_flag("--encryption-provider-config")
            choices = RestoreChoices(with_settings, allow_unreadable, folder / encryption if encryption else None)
            kept, differences = await asyncio.to_thread(settle_installation, snapshot, newest, settings, choices)
            grants = await decide_for_snapshot(
                snapshot, pki_of(folder), old_access, local_folder=None, encryption=choices.encryption_config
            )
            planned, lines = await asyncio.to_thread(
                plan_recovery, snapshot, folder, machine, None if in_place and not survivors else survivors, recovery,
                present, settings.place_id if settings else "",
            )  # fmt: skip
            lines += [f"the restore {line}" for line in await returning_bindings(snapshot, None)]
            machine = restore(machine, folder, snapshot, keys, rand=SystemRand(), recovery=planned, installation=kept)
            save_grants(folder, grants)
    action = f"{login_name()}@{machine.name} restored the state of {moment_text(header.created_at_ms)} on a new machine"
    for text in (action, *(f"the restore {line}" for line in differences)):
        note_offline(folder / "replica", text, SystemClock().wall_ms())
    err.print(f"restored the cluster from {source.url}; {certificates}")
    if "ca.key" in keys.files:
        names = len({name.rpartition(":")[2] for name in pki_of(folder).revocations().of_certificates})
        err.print(
            f"revoked names: {names}, see `qd certs revoked`. Repeat the revocations that are newer than this backup"
        )
    if len(split_certificates(pki_of(folder).ca.read_bytes())) > 1:
        err.print("the backup was made during a rotation, so an old CA is still valid: run `qd certs rotate`")
    err.print(f"objects: revision {header.revision}, as of {moment_text(header.created_at_ms)}")
    for line in differences:
        err.print(f"the restore {line}")
    if planned is not None and planned.backups and machine.node and not Restic.is_installed():
        lines.append(f"! the volumes wait, because {INSTALL_HINT}")
    if planned is not None and planned.backups and settings is None:
        lines.append(
            "the files of these volumes are not back yet: they need their backup location, which this restore has not "
            "read. See `qd backup status`"
        )
    for line in lines:
        err.print(line)
        if line.startswith("!"):
            on_missing(line)
    if writer is not None:
        err.print(
            f"! the cluster {writer.shown} still writes to {source.url}, so this copy makes no backups. To replace "
            "that cluster, stop it, and run `qd backup enable` here"
        )
    elif settings is not None:
        warn_about_token(settings)
        await asyncio.to_thread(_save_keys, settings, machine, folder)
    return machine


def _with_saved_flags(
    options: dict[str, Any], saved: Sequence[str] | None, folder: Path, on_missing: Callable[[str], None]
) -> dict[str, Any]:
    """Add the old replicas' flags to the owner's options. This prints at once, because a missing file of encryption
    keys can end the restore."""
    if saved is None:
        err.print(
            "these backups do not have the replicas' flags, such as those of the audit log and the quota, so only "
            "the flags of --replica-arg apply"
        )
        return options
    given = options.get("replica_args", ())
    flags, lines = restorable_flags(remove_flags(saved, options.get("remove_replica_args", ())), given, folder)
    for line in lines:
        err.print(line)
        on_missing(line)
    if not flags:
        return options
    err.print(f"the replica gets its earlier flags again: {', '.join(names_of(flags))}")
    return options | {"replica_args": merge_flags(flags, given)}


def _find_keys(
    source: Source, place: BackupPlace | None, keys_file: Path | None, snapshot: Path, options: Mapping[str, Any]
) -> tuple[ClusterKeys, str]:
    """Return the keys of the snapshot's cluster, and say whether its certificates stay valid with them. Blocks."""
    evidence = KeyEvidence.of(snapshot)
    if keys_file is not None:
        keys = ClusterKeys.read(keys_file, source.key_file)
    elif place is not None and (own := place.cluster_keys()):
        keys = ClusterKeys.decode(own, source.url)
        if "ca.key" in keys.files:
            return keys, _VALID_CERTIFICATES
        # The authority's key may have left the machines since release 0.5.0 saved it.
        same = (one for one in _shared_keys(source, place) if one.files.get("ca.crt") == keys.files.get("ca.crt"))
        keys = replace(keys, files={**next(same, keys).files, **keys.files})
    else:
        keys = choose_keys(_shared_keys(source, place), evidence, options, source.url)
    if "ca.key" not in keys.files or evidence.contradicts_authority(keys):
        return keys, f"{_NEW_CERTIFICATES}, because {keys_file or source.url} lacks this cluster's CA"
    return keys, _VALID_CERTIFICATES if evidence.authorities else "the certificates of the saved CA stay valid"


def _shared_keys(source: Source, place: BackupPlace | None) -> Iterator[ClusterKeys]:
    """Yield the saved keys that do not name their cluster."""
    if place is not None and (shared := place.cluster_keys("")):
        yield ClusterKeys.decode(shared, source.url)
    elif not is_url(source.url):
        for path in sorted(Path(source.url).glob(f"{KEYS_FILE}*")):
            yield ClusterKeys.read(path, source.key_file)


def _save_keys(settings: BackupSettings, machine: MachineSettings, folder: Path) -> None:
    """Save the new cluster's keys before its first backup, which could not be restored without them."""
    cluster_id = cluster_id_of(machine.cluster_token, [machine.name])
    try:
        save_keys_in(replace(settings, cluster_id=f"{cluster_id:016x}"), machine, folder)
    except StorageError as error:
        err.print(f"! the new cluster cannot make backups yet: {error}")
