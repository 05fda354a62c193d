"""Read the buckets of a bbolt database, which is the format of etcd's snapshots. ``etcd.database`` writes this format.

Source: go.etcd.io/bbolt page.go, bucket.go, db.go (version 2, little endian).
"""

from __future__ import annotations

import hashlib
import mmap
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from struct import Struct
from typing import Final

from controlplane.base.errors import CorruptStateError

__all__ = ["BoltReader", "is_bolt_file", "open_bolt_file"]

_PAGE_HEAD: Final = Struct("<QHHI")  # id, flags, count, overflow
_LEAF_ENTRY: Final = Struct("<IIII")  # flags, offset from here, key bytes, value bytes
_BRANCH_ENTRY: Final = Struct("<IIQ")  # offset from here, key bytes, page id
_BUCKET: Final = Struct("<QQ")  # root page id (0: the page follows), sequence
_META: Final = Struct("<8sIIQQQQQ")  # magic and version, page bytes, flags, root bucket, freelist, pages, transaction
_MAGIC: Final = struct.pack("<II", 0xED0CDAED, 2)
_BRANCH, _LEAF = 0x01, 0x02
_DEPTH_MAX: Final = 64
#: ``etcdctl snapshot save`` appends a SHA-256 to the pages, whose size is a multiple of this.
_SECTOR_BYTES: Final = 512
_DIGEST_BYTES: Final = 32


def is_bolt_file(path: Path) -> bool:
    """Whether the file exists and begins like a bbolt database."""
    try:
        with path.open("rb") as file:
            return file.read(_PAGE_HEAD.size + len(_MAGIC))[_PAGE_HEAD.size :] == _MAGIC
    except OSError:
        return False


@contextmanager
def open_bolt_file(path: Path) -> Iterator[BoltReader]:
    """Open a database for the duration of the block.

    Raises:
        CorruptStateError: the file is damaged. Reading a bucket can raise this, too.
    """
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        try:
            yield BoltReader(data)
        except (ValueError, OverflowError, struct.error) as error:
            raise CorruptStateError(f"the etcd snapshot {path} is damaged: {error}; take a new one") from error


class BoltReader:
    """The newest state of a database. Methods raise ValueError or struct.error for damaged data."""

    def __init__(self, data: mmap.mmap) -> None:
        self._data = data
        #: A file that was copied from etcd's data directory has no checksum.
        self.has_checksum = bool(len(data) % _SECTOR_BYTES)
        if self.has_checksum:
            with memoryview(data) as view:
                digest = hashlib.sha256(view[:-_DIGEST_BYTES]).digest()
            if digest != data[-_DIGEST_BYTES:]:
                raise ValueError("its checksum does not match")
        self._page_bytes: int = _META.unpack_from(data, _PAGE_HEAD.size)[1]
        # There are two meta pages, and the one with the later transaction counts.
        metas = (_META.unpack_from(data, page * self._page_bytes + _PAGE_HEAD.size) for page in (0, 1))
        _, _, _, self._root, _, _, pages, _ = max(metas, key=lambda meta: (meta[0] == _MAGIC, meta[-1]))
        if pages * self._page_bytes > len(data):
            raise ValueError("it is truncated")

    def bucket(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The keys and values of a bucket at the top level, in the order of the keys."""
        for key, value in self._limited(self._tree(self._root, set(), 0)):
            if key == name:
                root, _ = _BUCKET.unpack_from(value)
                return self._limited(self._tree(root, set(), 0) if root else _leaf(value, _BUCKET.size))
        raise ValueError(f"it has no bucket {name.decode()!r}")

    def _limited(self, entries: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Refuse more bytes than the file has. Entries that overlap could cost any amount of time and memory."""
        left = len(self._data)
        for key, value in entries:
            left -= _LEAF_ENTRY.size + len(key) + len(value)
            if left < 0:
                raise ValueError("its entries overlap")
            yield key, value

    def _tree(self, page: int, visited: set[int], depth: int) -> Iterator[tuple[bytes, bytes]]:
        at = page * self._page_bytes
        number, flags, count, _ = _PAGE_HEAD.unpack_from(self._data, at)
        if number != page or flags not in (_BRANCH, _LEAF) or page in visited or depth > _DEPTH_MAX:
            raise ValueError(f"page {page} is not part of a tree")
        visited.add(page)
        if flags == _LEAF:
            yield from _leaf(self._data, at)
            return
        for index in range(count):
            _, _, child = _BRANCH_ENTRY.unpack_from(self._data, at + _PAGE_HEAD.size + index * _BRANCH_ENTRY.size)
            yield from self._tree(child, visited, depth + 1)


def _leaf(data: bytes | mmap.mmap, at: int) -> Iterator[tuple[bytes, bytes]]:
    _, _, count, _ = _PAGE_HEAD.unpack_from(data, at)
    for index in range(count):
        entry = at + _PAGE_HEAD.size + index * _LEAF_ENTRY.size
        _, offset, key_bytes, value_bytes = _LEAF_ENTRY.unpack_from(data, entry)
        value_at = entry + offset + key_bytes
        if value_at + value_bytes > len(data):
            raise ValueError("a value ends outside the file")
        yield data[entry + offset : value_at], data[value_at : value_at + value_bytes]
