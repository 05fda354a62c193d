"""The default backups of a machine, in its folder ``backups``.

Each replica saves snapshots and archives its log there, so every machine with a replica has the last second. They alone
do not restore a cluster, so the folder also has the cluster's settings and keys, in ``cluster-keys.json``.

A machine with a replica keeps an encrypted copy in ``outbox``, which the machines without a replica fetch. They must
not read Secrets or the authority's key, so they never get the key of the copy, ``pki/backup.key``.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import io
import json
import logging
import os
import re
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Self

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.base.files.atomic_files import TEMPORARY_PREFIX, make_folder, replacing, write_private
from controlplane.base.files.presence import exists, glob
from controlplane.base.security.revocations import Revocations
from controlplane.base.timing.witnessed_time import known_ms
from controlplane.kube.backups import BackupSettings
from controlplane.qd.machine.rotation import RETIRED_FILE
from controlplane.qd.machine.settings import MachineSettings, backups_of, flag_value, pki_of
from controlplane.qd.machine.shared_flags import shared_flags
from controlplane.recovery import encryption
from controlplane.recovery.config import BackupConfig, KeepRules, require_local
from controlplane.recovery.names import AGE_SUFFIX, LOG, ClusterName, SegmentName, SnapshotName
from controlplane.recovery.object_store import check_reserve, open_objects
from controlplane.recovery.place import BackupPlace
from controlplane.recovery.pruning import prune
from controlplane.recovery.repository import BackupKeys, Repository, clusters

__all__ = [
    "BACKUP_KEY",
    "KEYS_FILE",
    "REVOKED_FILE",
    "ClusterKeys",
    "archive_of",
    "backup_flags",
    "fetch_copy",
    "fill_outbox",
    "is_outbox_wanted",
    "limit_log",
    "read_outbox",
    "save_keys",
    "save_keys_in",
    "without_default_backups",
]

log = logging.getLogger("quarterdeck.machine")

KEYS_FILE: Final = "cluster-keys.json"
#: The key of the copies on machines without a replica, in the folder ``pki``.
BACKUP_KEY: Final = "backup.key"
REVOKED_FILE: Final = "ca.crt.revoked"
_FORMAT: Final = 1
_OUTBOX: Final = "outbox"
_PKI_FILES: Final = ("ca.crt", "ca.key", "ca.crt.crl", REVOKED_FILE, RETIRED_FILE, BACKUP_KEY)
_COPIES_KEPT: Final = KeepRules(last=2)
#: The share of the disk that the log of a default archive may use. The replica and the pods need the same disk.
_LOG_SHARE: Final = 0.05
_CHUNK_BYTES: Final = 512 * 1024
#: The paths of all files in an outbox.
_COPIED: Final = re.compile(
    r"cluster-keys\.json\.age|[-0-9a-f]+/(snapshots/[-0-9a-f]+\.qdsnap\.age(\.json)?|log/[-0-9a-f]+\.(qdlog\.age|qdpack))"
)
#: The folders whose copy a machine has asked for since it was last brought up to date. A file would wear the disk.
_WANTED: Final[set[Path]] = set()


def backup_flags(machine: MachineSettings, folder: Path) -> list[str]:
    """Return the replica's flags for the default backups. There are none if the user has chosen an archive, or if an
    etcd cluster holds the state."""
    if machine.replica_flag("--archive") is not None or machine.replica_flag("--store") is not None:
        return []
    return list(_default_backups(folder).flags())


def archive_of(machine: MachineSettings, folder: Path) -> str:
    """Return the path or URL of the archive that the machine's replica writes."""
    given = machine.replica_flag("--archive")
    if given and "://" in given:
        return given
    return str(folder / given if given else backups_of(folder))


def refuse_plain_archive(machine: MachineSettings, remedy: str) -> None:
    """Raise ConfigError if the replica would not start, because its archive needs a key."""
    if machine.replica and machine.replica_flag("--archive-recipients") is None:
        require_local(machine.replica_flag("--archive") or "", f"{remedy}. Nothing was changed")


def _default_backups(folder: Path) -> BackupConfig:
    return BackupConfig(
        str(backups_of(folder)), snapshot_every_s=3600, keep=KeepRules(last=6, daily=3), is_shared=False
    )


def without_default_backups(flags: Sequence[str], folder: Path) -> list[str]:
    """Remove the default backups from the flags that a replica reports for new replicas, because each machine has its
    own folder. Values that the user has changed stay."""
    defaults = list(_default_backups(folder).flags())
    if flag_value(flags, "--archive") != flag_value(defaults, "--archive"):
        return list(flags)
    pairs = set(zip(defaults[::2], defaults[1::2], strict=True))
    dropped = {index + step for index, pair in enumerate(pairwise(flags)) if pair in pairs for step in (0, 1)}
    return [flag for index, flag in enumerate(flags) if index not in dropped]


@dataclass(frozen=True, slots=True)
class ClusterKeys:
    """Everything that a restore needs besides a snapshot.

    Attributes:
        options: the cluster's settings, as options of ``qd server``.
        files: the contents of the shared files in ``pki``, by name.
        replica_flags: the flags that all replicas share. None: unknown, as in the backups of release 0.10.0.
    """

    options: Mapping[str, Any]
    files: Mapping[str, str]
    replica_flags: tuple[str, ...] | None = None

    @classmethod
    def of(cls, machine: MachineSettings, folder: Path) -> Self:
        """Collect the settings and keys of a machine with a replica."""
        options = {"cluster_cidr": machine.cluster_cidr, "service_cidr": machine.service_cidr}
        paths = (pki_of(folder).folder / name for name in _PKI_FILES)
        files = {path.name: path.read_text() for path in paths if exists(path)}
        return cls(options | machine.cluster.encode(), files, shared_flags(machine))

    @property
    def revocations(self) -> Revocations:
        """Raises ConfigError."""
        text = self.files.get(REVOKED_FILE)
        return Revocations.decode(text.encode(), KEYS_FILE) if text else Revocations()

    def without_authority(self) -> Self:
        """Retire the CA, as a rotation does, so that no later restore trusts it. Keep the revocations, because a new CA
        does not end the tokens in the restored state."""
        files = {REVOKED_FILE: self.files.get(REVOKED_FILE, ""), RETIRED_FILE: self.authorities}
        return type(self)(self.options, {name: text for name, text in files.items() if text})

    @property
    def authorities(self) -> str:
        """The certificates of the retired CAs and of the present ones, as PEM."""
        texts = (self.files.get(name, "").strip() for name in (RETIRED_FILE, "ca.crt"))
        return "".join(f"{text}\n" for text in texts if text)

    def encode(self) -> bytes:
        values = {"version": _FORMAT, "options": self.options, "files": self.files}
        if self.replica_flags is not None:
            values["replica_flags"] = self.replica_flags
        return json.dumps(values, indent=1).encode()

    @classmethod
    def read(cls, path: Path, key_file: Path | None) -> Self:
        """Read a file of :meth:`encode`, which may be encrypted. Raises ConfigError or CorruptStateError."""
        try:
            data = path.read_bytes()
            if encryption.is_encrypted(data):
                if key_file is None:
                    raise ConfigError(f"{path} is encrypted: give the replica's pki/{BACKUP_KEY} with --key-file")
                plain = io.BytesIO()
                encryption.decrypt(io.BytesIO(data), plain, encryption.read_identities(key_file), str(path))
                data = plain.getvalue()
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}") from error
        return cls.decode(data, str(path))

    @classmethod
    def decode(cls, data: bytes, where: str) -> Self:
        """Parse the result of :meth:`encode`. Raises ConfigError."""
        try:
            raw = json.loads(data)
            if raw["version"] > _FORMAT:
                raise ConfigError(f"{where} has format version {raw['version']}; use the newer program that wrote it")
            files = {name: str(raw["files"][name]) for name in _PKI_FILES if name in raw["files"]}
            flags = tuple(map(str, raw["replica_flags"])) if "replica_flags" in raw else None
            return cls(dict(raw["options"]), files, flags)
        except (ValueError, TypeError, KeyError) as error:
            raise ConfigError(f"{where} is damaged: {error!r}") from error


def save_keys(machine: MachineSettings, folder: Path) -> None:
    """Write the cluster's keys into the backups, unless they are unchanged. If an operator has moved the authority's
    key off this machine, it disappears here too. The keys of another authority are kept under another name, because the
    backups of an earlier cluster need them."""
    if not exists(key := pki_of(folder).folder / BACKUP_KEY):
        encryption.generate_key_file(key)
    path, keys = backups_of(folder) / KEYS_FILE, ClusterKeys.of(machine, folder)
    stored = path.read_bytes() if exists(path) else b""
    if stored != keys.encode():
        if stored and json.dumps(keys.files.get("ca.crt", "")).encode() not in stored:
            write_private(path.with_name(f"{KEYS_FILE}.{sha256(stored).hexdigest()[:8]}"), stored)
        write_private(path, keys.encode())
        (folder / _OUTBOX / (KEYS_FILE + AGE_SUFFIX)).unlink(missing_ok=True)


def save_keys_in(
    settings: BackupSettings, machine: MachineSettings, folder: Path, *, keeps_flags: bool = False
) -> None:
    """Write the keys of the cluster that the settings name into their place, unless they are unchanged. A machine
    without the authority's key replaces only the flags. With ``keeps_flags``, the flags of another machine stay, so
    that machines whose flags differ do not replace each other's again and again. Blocks."""
    place, keys = BackupPlace(settings), ClusterKeys.of(machine, folder)
    try:
        stored = place.cluster_keys()
    except CorruptStateError as error:
        log.warning("event=cluster_keys_replaced reason=%r", str(error))
        stored = None
    if stored is not None:
        earlier = ClusterKeys.decode(stored, settings.place)
        if keeps_flags and earlier.replica_flags is not None:
            keys = replace(keys, replica_flags=earlier.replica_flags)
        if "ca.key" not in keys.files or _is_retired(keys, stored):
            keys = replace(earlier, replica_flags=keys.replica_flags)
    if stored != keys.encode():
        place.save_cluster_keys(keys.encode())


def _is_retired(keys: ClusterKeys, stored: bytes) -> bool:
    """Whether this machine has missed the replacement of its authority."""
    newest = keys.files["ca.crt"].partition("-----END")[0]
    return RETIRED_FILE.encode() in stored and newest in json.loads(stored)["files"][RETIRED_FILE]


def _last_saved(saved: Sequence[tuple[SnapshotName, ClusterName]]) -> tuple[SnapshotName, ClusterName]:
    """Return the newest snapshot. Only times can order clusters, but the log orders the snapshots of one cluster."""
    now_ms = SystemClock().wall_ms()
    _, cluster = max(saved, key=lambda one: (known_ms(one[0].created_at_ms, now_ms), one[0]))
    return max(name for name, owner in saved if owner == cluster), cluster


def limit_log(folder: Path) -> None:
    """Remove the oldest snapshots with their log while the log is too large for the disk. The newest snapshot and the
    log after it always stay, and so do the backups of earlier clusters. Blocks. Raises StorageError or OSError."""
    own = open_objects(str(backups_of(folder)))
    saved = [(name, one) for one in clusters(own) for name in Repository(own, one).snapshots()]
    if not saved:
        return
    newest, cluster = _last_saved(saved)
    repository, bytes_max = Repository(own, cluster), _LOG_SHARE * shutil.disk_usage(backups_of(folder)).total
    for count in range(len(repository.snapshots()) - 1, 0, -1):
        if (log_bytes := sum(one.size for one in own.listing(f"{cluster}/{LOG}"))) <= bytes_max:
            return
        log.warning("event=archive_shortened log_bytes=%d snapshots=%d", log_bytes, count)
        prune(repository, KeepRules(last=count), newest.created_at_ms)


def fill_outbox(folder: Path) -> None:
    """Put encrypted copies of the newest snapshot, of the log after it and of the keys into the outbox. Call
    :func:`save_keys` first. This reads a whole snapshot, so call it in a thread."""
    _WANTED.discard(folder)
    own = open_objects(str(backups_of(folder)))
    saved = [(name, cluster) for cluster in clusters(own) for name in Repository(own, cluster).snapshots()]
    plain = [(name, cluster) for name, cluster in saved if not name.encrypted]
    if not plain:
        return
    newest, cluster = _last_saved(plain)
    recipients = encryption.read_recipients(pki_of(folder).folder / BACKUP_KEY)
    objects = open_objects(str(folder / _OUTBOX))
    outbox = Repository(objects, cluster, BackupKeys(recipients))
    if all(name < newest for name in outbox.snapshots()):
        outbox.save(Path(Repository(own, cluster).locate(newest)), saved_by="qd server")
        prune(outbox, _COPIES_KEPT, newest.created_at_ms)
    outbox.mirror_log(Repository(own, cluster), after=min(name.index for name in outbox.snapshots()))
    if not (folder / _OUTBOX / (KEYS_FILE + AGE_SUFFIX)).exists():
        with objects.writing(KEYS_FILE + AGE_SUFFIX) as target:
            encryption.encrypt(io.BytesIO((backups_of(folder) / KEYS_FILE).read_bytes()), target, recipients)


def is_outbox_wanted(folder: Path) -> bool:
    """Whether a machine waits for a newer copy."""
    return folder in _WANTED


def read_outbox(folder: Path, request: Mapping[str, Any]) -> dict[str, Any]:
    """Answer a request of :func:`fetch_copy`: list the files, or return a part of one.

    Raises:
        ValueError, OSError: the request is invalid, or the file no longer exists.
    """
    outbox = folder / _OUTBOX
    if "file" not in request:
        _WANTED.add(folder)
        sizes = {}
        for name in _copied_files(outbox):
            with contextlib.suppress(FileNotFoundError):  # a segment was merged meanwhile
                sizes[name] = (outbox / name).stat().st_size
        return {"files": sizes}
    name, offset = request["file"], request.get("offset")
    if (
        not (isinstance(name, str) and _COPIED.fullmatch(name))
        or not isinstance(offset, int)
        or not 0 <= offset < 1 << 60
    ):
        raise ValueError("no such file or offset")
    with (outbox / name).open("rb") as file:
        file.seek(offset)
        return {"data": base64.b64encode(file.read(_CHUNK_BYTES)).decode()}


def _copied_files(place: Path) -> list[str]:
    """Return the files of a copy. A manifest publishes its snapshot, and sorts after it."""
    return sorted(filter(_COPIED.fullmatch, (str(path.relative_to(place)) for path in glob(place, "**/*"))))


async def fetch_copy(folder: Path, ask: Callable[[Mapping[str, Any]], Awaitable[Any]]) -> None:
    """Make this machine's backups equal to the replica's outbox. Older copies are removed only after the new ones are
    complete, and only if the outbox has a snapshot of their cluster.

    Args:
        ask: sends a request to :func:`read_outbox` on the replica's machine.

    Raises:
        JoinError, StorageError, OSError: the copy is incomplete.
    """
    place = backups_of(folder)
    offered = {name: size for name, size in (await ask({}))["files"].items() if _COPIED.fullmatch(name)}
    if not any(name.endswith(".json") for name in offered):
        return
    missing = sorted(offered.keys() - _copied_files(place))
    has_news = any(name.endswith(".json") for name in missing)
    # This file changes under the same name. Revoking a name or replacing the authority changes its size.
    keys = {KEYS_FILE + AGE_SUFFIX} & (offered.keys() - missing)
    keys = {name for name in keys if has_news or (place / name).stat().st_size != offered[name]}
    for name in sorted({*missing, *keys}):
        await _fetch_file(place / name, name, offered[name], ask)
    present = _copied_files(place)
    for cluster in {name.partition("/")[0] for name in offered if name.endswith(".json")}:
        if _last_index(offered, cluster) >= _last_index(present, cluster):  # otherwise that replica is behind
            for name in sorted(set(present) - offered.keys(), reverse=True):
                if name.startswith(f"{cluster}/"):
                    (place / name).unlink()


def _last_index(names: Iterable[str], cluster: str) -> int:
    """Return the last log entry in the files of a cluster."""
    files = [name.rpartition("/")[2] for name in names if name.startswith(f"{cluster}/")]
    indexes = [one.last for one in map(SegmentName.parse, files) if one is not None]
    return max([*indexes, *(one.index for one in map(SnapshotName.parse, files) if one is not None)], default=0)


async def _fetch_file(path: Path, name: str, size: int, ask: Callable[[Mapping[str, Any]], Awaitable[Any]]) -> None:
    make_folder(path.parent)
    for left in path.parent.glob(f"{TEMPORARY_PREFIX}*"):  # only this command writes here
        left.unlink()
    with replacing(path) as file:
        while file.tell() < size:
            check_reserve(path.parent)
            if not file.write(base64.b64decode((await ask({"file": name, "offset": file.tell()}))["data"])):
                raise StorageError(f"the replica's copy of {name} has changed meanwhile")
        file.flush()
        await asyncio.to_thread(os.fsync, file.fileno())  # so that the final sync does not block the loop for long
