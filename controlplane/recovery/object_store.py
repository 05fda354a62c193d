"""Storage for backups: named objects in a directory or behind an fsspec URL.

An object is stored completely or not at all, and is durable once the call has returned. Every call blocks, so call
these functions outside the event loop. Errors of the underlying store become a StorageError.

- Directory: the object is written to a temporary file, which is synced and renamed. Then the directory is synced.
- Other stores: the object is collected in a local file and then sent in one upload. Such stores make an object visible
  when its upload ends.

Credentials never appear in a URL. They come from the environment: either in the store's own variables
(``AWS_ACCESS_KEY_ID`` and so on) or as fsspec options in :data:`OPTIONS_VARIABLE`, a JSON object. Other options
(``endpoint_url``, ``region``) may follow the URL as a query.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol
from urllib.parse import parse_qsl, urlsplit, urlunsplit

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.files.atomic_files import TEMPORARY_PREFIX, make_folder, replacing
from controlplane.base.limits import MIB
from controlplane.recovery import bucket

log = logging.getLogger("quarterdeck.backup")

OPTIONS_VARIABLE: Final = bucket.OPTIONS_VARIABLE
#: Maximum size of an object that is read into memory: a manifest, a segment or a pack of segments.
_READ_BYTES_MAX: Final = 96 * MIB
#: Temporary files older than this were left by a writer that was killed.
_TEMP_AGE_S: Final = 3_600.0
_SECRETS: Final = ("key", "secret", "token", "password", "credential", "sas")
_COPY_BYTES: Final = 1 << 20
#: An upload to S3 holds this many parts of this size in memory.
_PART_BYTES: Final = 16 * MIB
_PARTS_AT_ONCE: Final = 2
#: S3 deletes at most this many objects in one request.
_DELETED_AT_ONCE: Final = 1_000
#: Parts of a store's error messages, and the remedy for each.
_ADVICE: Final = {
    "CERTIFICATE_VERIFY_FAILED": "if the store has a private CA, name its file in AWS_CA_BUNDLE",
    "token has expired": "set new credentials, and for a backup location repeat `qd backup enable`",
}


class BackupStorage(Protocol):
    """Storage for objects. Names are relative paths with ``/``. All methods raise StorageError if the store reports an
    error."""

    @property
    def url(self) -> str:
        """Location of the store, for messages."""
        ...

    def listing(self, folder: str, after: str = "") -> list[StoredObject]:
        """List the published objects directly in a folder whose names sort after ``after``, sorted by name. The list is
        empty if the folder does not exist, but a missing bucket is an error."""
        ...

    def listing_below(self, folder: str) -> list[StoredObject]:
        """List the published objects in all subfolders of a folder, in any order. Their names lack the subfolder."""
        ...

    def folders(self) -> list[str]:
        """List the names of the top-level folders."""
        ...

    def read(self, name: str) -> bytes:
        """Read a whole object, which must be small and is never empty."""
        ...

    def read_part(self, name: str, offset: int, length: int) -> bytes:
        """Read a part of an object. The result is shorter if the object ends earlier."""
        ...

    def fetch(self, name: str, target: Path) -> None:
        """Copy an object into a local file."""
        ...

    def writing(self, name: str) -> AbstractContextManager[BinaryIO]:
        """Open a file for writing an object. The object is published when the block ends without an exception, and is
        discarded otherwise."""
        ...

    def remove(self, *names: str) -> None:
        """Remove objects, in any order. It is no error if an object does not exist."""
        ...

    def locate(self, name: str) -> str:
        """Return the path or URL of an object, for messages."""
        ...


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An object in a listing. ``name`` is relative to the listed folder. ``size`` is in bytes. ``modified_ns`` is by
    the store's clock, and 0 if it is unknown."""

    name: str
    size: int
    modified_ns: int = 0


def is_url(location: str) -> bool:
    """Return whether a location is a URL with a scheme. Every other location is a path."""
    return "://" in location


def open_objects(
    location: str, *, scratch: Path | None = None, environment: Mapping[str, str] = os.environ
) -> BackupStorage:
    """Open the store at a path or URL. Creates nothing and sends no request yet.

    Args:
        scratch: folder for the local files of uploads. The default is the system's folder for temporary files.

    Raises:
        ConfigError: the URL contains credentials, or the package for its scheme is not installed.
    """
    if not is_url(location):
        return _Folder(Path(location))
    parts = urlsplit(location)
    if parts.scheme == "file":
        return _Folder(Path(parts.path))
    return (_Bucket if parts.scheme in ("s3", "s3a") else _Remote)(location, scratch, environment)


# -- a directory -----------------------------------------------------------------------------------------------------


class _Folder:
    """Objects as files. The directory is created at the first write, readable only by its owner, because backups
    contain secrets."""

    def __init__(self, root: Path) -> None:
        self._root = root

    @property
    def url(self) -> str:
        return str(self._root)

    def listing(self, folder: str, after: str = "") -> list[StoredObject]:
        where = self._root / folder
        found = []
        with _refusals("list", str(where)):
            try:
                with os.scandir(where) as entries:
                    for entry in entries:
                        # Ignore a file that is removed meanwhile, as when segments are merged or old ones are deleted.
                        with contextlib.suppress(FileNotFoundError):
                            if entry.name > after and entry.is_file() and not entry.name.startswith("."):
                                found.append(StoredObject(entry.name, entry.stat().st_size, entry.stat().st_mtime_ns))
            except FileNotFoundError:
                return []
        return sorted(found, key=lambda stored: stored.name)

    def listing_below(self, folder: str) -> list[StoredObject]:
        return [one for name in _Folder(self._root / folder).folders() for one in self.listing(f"{folder}/{name}")]

    def folders(self) -> list[str]:
        with _refusals("list", self.url):
            try:
                with os.scandir(self._root) as entries:
                    return sorted(entry.name for entry in entries if entry.is_dir())
            except FileNotFoundError:
                return []

    def read(self, name: str) -> bytes:
        return _bounded(self.read_part(name, 0, _READ_BYTES_MAX + 1), self.locate(name))

    def read_part(self, name: str, offset: int, length: int) -> bytes:
        with _refusals("read", self.locate(name)), (self._root / name).open("rb") as file:
            file.seek(offset)
            return file.read(length)

    def fetch(self, name: str, target: Path) -> None:
        with _refusals("copy", self.locate(name)), (self._root / name).open("rb") as source, target.open("wb") as out:
            shutil.copyfileobj(source, out, _COPY_BYTES)

    @contextmanager
    def writing(self, name: str) -> Iterator[BinaryIO]:
        path = self._root / name
        with _refusals("write", str(path)):
            make_folder(path.parent)
            check_reserve(path.parent)
            _sweep(path.parent)
            with replacing(path) as file:
                yield file

    def remove(self, *names: str) -> None:
        for name in names:
            with _refusals("remove", self.locate(name)):
                (self._root / name).unlink(missing_ok=True)

    def locate(self, name: str) -> str:
        return str(self._root / name)


def _bounded(data: bytes, where: str) -> bytes:
    if len(data) > _READ_BYTES_MAX:
        raise StorageError(f"{where} exceeds {_READ_BYTES_MAX} bytes, the limit for files that are read into memory")
    return data


def _sweep(folder: Path) -> None:
    """Remove temporary files of writers that were killed long ago."""
    for path in folder.glob(f"{TEMPORARY_PREFIX}*"):
        try:
            if SystemClock().wall_ms() / 1000 - path.stat().st_mtime > _TEMP_AGE_S:
                path.unlink(missing_ok=True)
        except FileNotFoundError:
            continue  # its writer has just published it


@contextmanager
def _refusals(verb: str, where: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageError(f"cannot {verb} {where}: {error.strerror or error}", errno=error.errno or 0) from error


# -- other stores ----------------------------------------------------------------------------------------------------


class _Remote:
    """Objects behind fsspec."""

    def __init__(self, url: str, scratch: Path | None, environment: Mapping[str, str]) -> None:
        self._scratch = scratch
        bare, options = _split_query(url)
        self._url = bare
        try:
            from fsspec.core import url_to_fs

            options = _options(url, options, environment)
            self._fs, root = url_to_fs(bare, **options)
        except ImportError as error:
            scheme = urlsplit(url).scheme
            hint = " (pip install 'quarterdeck[s3]')" if scheme in ("s3", "s3a") else ""
            raise ConfigError(f"{bare}: the Python package for {scheme} is not installed{hint}: {error}") from error
        except (ValueError, TypeError) as error:
            raise ConfigError(f"{bare}: {error}") from error
        self._root = str(root).rstrip("/")
        self._upload = {"chunksize": options["default_block_size"]} if "default_block_size" in options else {}

    @property
    def url(self) -> str:
        return self._url

    def listing(self, folder: str, after: str = "") -> list[StoredObject]:
        found = [_stored_object(entry) for entry in self._entries(folder, after) if entry["type"] == "file"]
        return sorted((stored for stored in found if stored.name > after), key=lambda stored: stored.name)

    def listing_below(self, folder: str) -> list[StoredObject]:
        with _remote_refusals("list", self.locate(folder)):
            self._fs.invalidate_cache()
            return list(map(_stored_object, self._fs.find(f"{self._root}/{folder}", detail=True).values()))

    def folders(self) -> list[str]:
        entries = self._entries("")
        return sorted(str(e["name"]).rstrip("/").rsplit("/", 1)[-1] for e in entries if e["type"] == "directory")

    def _entries(self, folder: str, after: str = "") -> list[dict[str, Any]]:
        """Return fsspec's entries of a folder. Those up to the name ``after`` may be missing."""
        path = f"{self._root}/{folder}".rstrip("/")
        with _remote_refusals("list", path):
            try:
                self._fs.invalidate_cache()
                entries: list[dict[str, Any]] = self._fs.ls(path, detail=True)
            except FileNotFoundError as error:
                if "NoSuchBucket" in str(error.__cause__):
                    raise StorageError(
                        f"cannot list {self._url}: the bucket does not exist; check its name and the endpoint"
                    ) from error
                return []
        return [entry for entry in entries if str(entry["name"]).rstrip("/") != path]

    def read(self, name: str) -> bytes:
        return _bounded(self.read_part(name, 0, _READ_BYTES_MAX + 1), self.locate(name))

    def read_part(self, name: str, offset: int, length: int) -> bytes:
        with _remote_refusals("read", self.locate(name)):
            try:
                data: bytes = self._fs.cat_file(f"{self._root}/{name}", start=offset, end=offset + length)
            except OSError as error:
                if "InvalidRange" not in str(error.__cause__):
                    raise
                return b""  # the object ends before the offset
        return data

    def fetch(self, name: str, target: Path) -> None:
        with _remote_refusals("download", self.locate(name)):
            self._fs.get_file(f"{self._root}/{name}", str(target))

    @contextmanager
    def writing(self, name: str) -> Iterator[BinaryIO]:
        if self._scratch is not None:
            with _refusals("make", str(self._scratch)):
                self._scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        with (
            _refusals("buffer an upload in", str(self._scratch or tempfile.gettempdir())),
            tempfile.NamedTemporaryFile(dir=self._scratch, prefix="qd-upload-") as file,
        ):
            yield file  # type: ignore[misc]
            file.flush()
            with _remote_refusals("upload", self.locate(name)):
                self._fs.put_file(file.name, f"{self._root}/{name}", **self._upload)

    def remove(self, *names: str) -> None:
        for name in names:
            with _remote_refusals("remove", self.locate(name)), contextlib.suppress(FileNotFoundError):
                self._fs.rm_file(f"{self._root}/{name}")

    def locate(self, name: str) -> str:
        return f"{self._url.rstrip('/')}/{name}"


def _stored_object(entry: Mapping[str, Any]) -> StoredObject:
    modified = entry.get("LastModified")
    modified_ns = round(modified.timestamp() * 1e9) if modified else 0
    return StoredObject(str(entry["name"]).rsplit("/", 1)[-1], int(entry["size"] or 0), modified_ns)


class _Bucket(_Remote):
    """Objects in S3. Every request may take 200 ms, so this class needs fewer requests than fsspec's interface."""

    def __init__(self, url: str, scratch: Path | None, environment: Mapping[str, str]) -> None:
        super().__init__(url, scratch, environment)
        self._fs.close_session = partial(_close_in_own_loop, self._fs.close_session)
        self._bucket = self._fs.split_path(self._root)[0]

    def _key(self, name: str) -> str:
        return str(self._fs.split_path(f"{self._root}/{name}")[1])

    def _entries(self, folder: str, after: str = "") -> list[dict[str, Any]]:
        if not after:
            return super()._entries(folder)
        prefix = self._key(folder) + "/"
        request = {"Bucket": self._bucket, "Prefix": prefix, "Delimiter": "/", "StartAfter": prefix + after}
        found = []
        with _remote_refusals("list", self.locate(folder)):
            while True:
                page = self._fs.call_s3("list_objects_v2", **request)
                found += [{"type": "file", "name": one["Key"], "size": one["Size"]} for one in page.get("Contents", ())]
                if not page.get("IsTruncated"):
                    return found
                request["ContinuationToken"] = page["NextContinuationToken"]

    def fetch(self, name: str, target: Path) -> None:
        with _remote_refusals("download", self.locate(name)):
            # s3fs resumes a broken download only if it uses one connection.
            self._fs.get_file(f"{self._root}/{name}", str(target), max_concurrency=1)

    def remove(self, *names: str) -> None:
        for start in range(0, len(names), _DELETED_AT_ONCE):
            batch = names[start : start + _DELETED_AT_ONCE]
            if len(batch) == 1 or not self._remove_together(batch):
                super().remove(*batch)  # raises the store's reason, if it also refuses single deletions

    def _remove_together(self, names: Sequence[str]) -> bool:
        """Return whether one request has removed all objects. s3fs's own ``rm`` hides the refusal of single objects,
        and takes names as patterns."""
        wanted = {"Objects": [{"Key": self._key(name)} for name in names], "Quiet": True}
        try:
            with _remote_refusals("remove objects in", self._url):
                return not self._fs.call_s3("delete_objects", Bucket=self._bucket, Delete=wanted).get("Errors")
        except StorageError as error:  # some stores lack this request
            log.info("event=batch_deletion_refused error=%r", str(error))
            return False


def _close_in_own_loop(close: Callable[..., None], loop: asyncio.AbstractEventLoop, client: object) -> None:
    """Close a dropped client in the event loop that opened it. s3fs would use the running loop, which fails."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        close(loop, client)
    else:
        loop.call_soon_threadsafe(close, loop, client)


@contextmanager
def _remote_refusals(verb: str, where: str) -> Iterator[None]:
    try:
        yield
    except StorageError:
        raise
    except Exception as error:  # every store has its own exceptions, without a common base class
        advice = next((f"; {text}" for sign, text in _ADVICE.items() if sign in str(error)), "")
        raise StorageError(f"cannot {verb} {where}: {type(error).__name__}: {error}{advice}") from error


def _split_query(url: str) -> tuple[str, dict[str, Any]]:
    """Return the URL without its query, and the fsspec options in the query."""
    parts = urlsplit(url)
    if parts.password or (parts.username and parts.scheme in ("s3", "s3a")):
        raise ConfigError(
            f"{parts.scheme}://…: do not put credentials into a URL, where every user of this machine can see them; "
            f"use the environment (AWS_ACCESS_KEY_ID, … or {OPTIONS_VARIABLE})"
        )
    options: dict[str, Any] = {}
    for name, value in parse_qsl(parts.query, keep_blank_values=True):
        if any(word in name.lower() for word in _SECRETS):
            raise ConfigError(
                f"{parts.scheme}://…?{name}=…: do not put credentials into a URL, where every user of this machine "
                f"can see them; use the environment (AWS_ACCESS_KEY_ID, … or {OPTIONS_VARIABLE})"
            )
        options[name] = value
    return urlunsplit((parts.scheme, parts.netloc, parts.path, "", "")), options


def _options(url: str, query: Mapping[str, Any], environment: Mapping[str, str]) -> dict[str, Any]:
    """Return all fsspec options. Those of the environment take precedence."""
    options, given = {**query, "skip_instance_cache": True}, bucket.options_in(environment)
    if urlsplit(url).scheme not in ("s3", "s3a"):
        return _merged(options, given)
    options.pop("region", None)
    options |= {"use_listings_cache": False, "default_block_size": _PART_BYTES, "max_concurrency": _PARTS_AT_ONCE}
    return bucket.with_content_md5(_merged(options | bucket.s3_defaults(url, environment), given))


def _merged(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two nested dicts. If both have an option, the user's value takes precedence."""
    both = {name: _merged(ours[name], value) for name, value in theirs.items()
            if isinstance(value, dict) and isinstance(ours.get(name), dict)}  # fmt: skip
    return {**ours, **theirs, **both}


# -- checks before a write: the cluster id and the free space --------------------------------------------------------


#: Backups leave this much of the disk free, because the replicas may use the same disk.
RESERVE_BYTES: Final = 128 * MIB
#: Extra free space for other programs that write to the disk at the same time.
_SPARE_BYTES: Final = 16 * MIB


def check_cluster(found_id: int, expected_id: int, *, force: bool, what: str = "the snapshot") -> None:
    """Refuse the state of another cluster, unless ``force`` is set.

    Raises:
        ConfigError: names both ids and the option that forces the operation.
    """
    if found_id != expected_id and not force:
        raise ConfigError(
            f"{what} belongs to cluster {found_id:x}, and this is cluster {expected_id:x}; to restore it here "
            "nevertheless, add --allow-other-cluster"
        )


def check_room(folder: Path, need_bytes: int, *, what: str) -> None:
    """Refuse to start an operation that the disk has no room for.

    Args:
        folder: a folder on that disk. It need not exist yet.

    Raises:
        StorageError: names the free and the needed number of bytes.
    """
    there = next(path for path in (folder.absolute(), *folder.absolute().parents) if path.exists())
    free_bytes = _free_bytes(there)
    if free_bytes < need_bytes + _SPARE_BYTES:
        raise StorageError(
            f"{what} needs {need_bytes} bytes on the disk of {folder}, which has {free_bytes} free bytes "
            f"({_SPARE_BYTES} of them must stay free). Free some space, or choose another folder",
            errno=errno.ENOSPC,
        )


def check_reserve(folder: Path) -> None:
    """Refuse to write if little disk space is left, because a backup must not stop a replica.

    Raises:
        StorageError: less than :data:`RESERVE_BYTES` are free.
    """
    free_bytes = _free_bytes(folder)
    if free_bytes < RESERVE_BYTES:
        raise StorageError(
            f"{folder} cannot be written: its disk has {free_bytes} free bytes, and {RESERVE_BYTES} are reserved "
            "for the replicas",
            errno=errno.ENOSPC,
        )


def _free_bytes(folder: Path) -> int:
    try:
        return shutil.disk_usage(folder).free
    except OSError as error:
        raise StorageError(
            f"cannot read the free space of {folder}: {error.strerror}", errno=error.errno or 0
        ) from error
