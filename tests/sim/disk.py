"""A disk in memory that loses unsynced data, and fails on request.

This module simulates the effect of power loss, full disks and failing devices on files, whatever they contain.

A file has the bytes that readers see and the bytes that survive; ``sync`` makes them equal. A directory has the names
that readers see and the names that survive; ``fsync_dir`` makes them equal. :meth:`SimDisk.power_loss` keeps the
durable part and a random share of the rest: new bytes of a file may be missing, cut at any byte, or contain sectors
that were never written (zeros). Each operation on a directory survives or not, independently of their order.
:meth:`SimDisk.process_died` loses nothing, because the page cache outlives a process; unsynced data stays unsynced.

All random choices come from the given source, so the same seed causes the same losses.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from controlplane.base.errors import StorageError
from controlplane.base.rand import Rand, SeededRand

__all__ = ["PowerLoss", "SimDisk"]

_SECTOR_BYTES = 512


class PowerLoss(BaseException):
    """The machine stops at this operation. This is not an ``Exception``, so that no code handles it and continues."""


@dataclass(slots=True)
class _Inode:
    seen: bytearray = field(default_factory=bytearray)
    durable: bytes = b""
    #: Ranges that a failed sync dropped. Later syncs report success without writing them.
    dropped: list[tuple[int, int]] = field(default_factory=list)


_Names = dict[str, _Inode]
#: A change of a directory that is applied to the surviving names. It has no effect if the entries that it needs did not
#: survive.
_Change = Callable[[_Names], None]


@dataclass(slots=True)
class _Directory:
    seen: _Names = field(default_factory=dict)
    durable: _Names = field(default_factory=dict)
    since_sync: list[_Change] = field(default_factory=list)

    def change(self, change: _Change) -> None:
        change(self.seen)
        self.since_sync.append(change)

    def sync(self) -> None:
        self.durable = dict(self.seen)
        self.since_sync.clear()


def _create(name: str, inode: _Inode) -> _Change:
    return lambda names: names.update({name: inode})


def _remove(name: str) -> _Change:
    def change(names: _Names) -> None:
        names.pop(name, None)

    return change


def _rename(old: str, new: str) -> _Change:
    def change(names: _Names) -> None:
        if old in names:
            names[new] = names.pop(old)

    return change


class _SimFile:
    def __init__(self, disk: SimDisk, inode: _Inode, name: str) -> None:
        self._disk = disk
        self._inode = inode
        self._name = name
        self._boot = disk.boots

    @property
    def size(self) -> int:
        return len(self._inode.seen)

    def append(self, data: bytes) -> None:
        self._step(f"append {self._name}", lambda: self._inode.seen.extend(data[: len(data) // 2]))
        room = self._disk.free_bytes()
        if len(data) > room:
            self._disk.refused += 1
            self._inode.seen.extend(data[:room])
            raise StorageError(f"cannot write {self._name}: No space left on device")
        self._inode.seen.extend(data)

    @property
    def syncs_beside(self) -> bool:
        return False

    def begin_sync(self, done: Callable[[StorageError | None], None]) -> None:
        raise NotImplementedError

    def truncate(self, size: int) -> None:
        self._step(f"truncate {self._name}")
        del self._inode.seen[size:]

    def sync(self) -> None:
        self._step(f"sync {self._name}")
        inode = self._inode
        if self._disk.sync_failures > 0:
            self._disk.sync_failures -= 1
            self._disk.refused += 1
            inode.dropped.append((len(inode.durable), len(inode.seen)))
            if self._disk.hides_failures:
                return
            raise StorageError(f"cannot sync {self._name}: Input/output error")
        if self._disk.loses_syncs:
            return
        if self._disk.sync_later is not None:
            boot = self._disk.boots
            self._disk.sync_later(lambda: self._make_durable() if boot == self._disk.boots else None)
        else:
            self._make_durable()

    def _make_durable(self) -> None:
        inode = self._inode
        durable = bytearray(inode.seen)
        for start, end in inode.dropped:
            durable[start:end] = bytes(len(durable[start:end]))
        inode.durable = bytes(durable)
        self._disk.syncs += 1

    def close(self) -> None:
        pass

    def _step(self, what: str, halfway: object = None) -> None:
        if self._boot != self._disk.boots:
            raise AssertionError(f"{what}: the handle is of a process that is dead")
        try:
            self._disk.step(what)
        except PowerLoss, StorageError:
            if callable(halfway):
                halfway()
            raise


class SimDisk:
    """One data directory on a simulated disk.

    Attributes:
        stop_at: number of the operation before which the machine stops (an append stops in its middle); None: never.
        operations: the operations so far, as text.
        syncs: number of file syncs that made data durable.
        sync_failures: number of coming file syncs that fail with EIO.
        fails_at: number of the operation that fails with EIO: a write in its middle, any other as a whole; None: none.
        loses_syncs: file syncs report success and do nothing.
        hides_failures: a sync that fails reports success.
        sync_later: file syncs report success at once; this function decides when they happen.
        capacity_bytes: size of the disk.
    """

    def __init__(self, rand: Rand | int = 0, *, capacity_bytes: int = 1 << 40) -> None:
        self._rand = SeededRand(rand) if isinstance(rand, int) else rand
        self._directories: dict[str, _Directory] = {"": _Directory()}
        self.capacity_bytes = capacity_bytes
        self.stop_at: int | None = None
        self.operations: list[str] = []
        self.syncs = 0
        self.sync_failures = 0
        self.fails_at: int | None = None
        self.loses_syncs = False
        self.hides_failures = False
        self.sync_later: Callable[[Callable[[], None]], None] | None = None
        self.boots = 0
        #: The number of refused operations.
        self.refused = 0
        #: Whether a bit has flipped, so that synced data may be lost.
        self.is_damaged = False

    # -- faults -----------------------------------------------------------------------------------------------------

    def step(self, what: str) -> None:
        """Count one operation. Stop the machine or fail if this operation is the chosen one."""
        if self.stop_at is not None and len(self.operations) >= self.stop_at:
            raise PowerLoss(what)
        self.operations.append(what)
        if self.fails_at is not None and len(self.operations) > self.fails_at:
            self.fails_at = None
            if what.startswith("sync "):
                self.sync_failures += 1
                return
            self.refused += 1
            raise StorageError(f"cannot {what}: Input/output error")

    def process_died(self) -> None:
        """Simulate kill -9: open files are closed, and the page cache survives."""
        self.boots += 1
        self.stop_at = None

    def power_loss(self) -> None:
        """Simulate a power loss: a random share of the unsynced data is lost."""
        self.process_died()
        self.sync_failures, self.fails_at = 0, None
        inodes: dict[int, _Inode] = {}
        for directory in self._directories.values():
            directory.seen = dict(directory.durable)
            for change in directory.since_sync:
                if self._rand.randint(0, 1):
                    change(directory.seen)
            directory.sync()
            inodes.update((id(inode), inode) for inode in directory.seen.values())
        for inode in inodes.values():
            inode.seen = bytearray(self._what_survives(inode))
            inode.durable = bytes(inode.seen)
            inode.dropped.clear()

    def _what_survives(self, inode: _Inode) -> bytes:
        durable, seen = inode.durable, bytes(inode.seen)
        if seen == durable or inode.dropped:
            return durable
        if len(seen) <= len(durable):
            return durable if self._rand.randint(0, 1) else seen
        survivor = bytearray(seen)
        match self._rand.randint(0, 3):
            case 0:
                return durable
            case 1:
                return seen
            case 2:
                return seen[: self._rand.randint(len(durable), len(seen))]
            case _:
                for start in range(len(durable) // _SECTOR_BYTES * _SECTOR_BYTES, len(seen), _SECTOR_BYTES):
                    if self._rand.randint(0, 1):
                        lost_from, lost_to = max(start, len(durable)), min(start + _SECTOR_BYTES, len(seen))
                        survivor[lost_from:lost_to] = bytes(lost_to - lost_from)
                return bytes(survivor)

    def flip_bit(self, name: str, offset: int, bit: int = 0) -> None:
        """Simulate bit rot: one bit changes, both on the disk and for readers."""
        inode = self._inode(name)
        self.is_damaged = True
        inode.seen[offset] ^= 1 << bit
        if offset < len(inode.durable):
            durable = bytearray(inode.durable)
            durable[offset] ^= 1 << bit
            inode.durable = bytes(durable)

    def replace(self, name: str, data: bytes) -> None:
        """Set a file's durable content. Tests use this to prepare damage."""
        inode = self._inode(name)
        inode.seen = bytearray(data)
        inode.durable = data

    def copy(self) -> SimDisk:
        """An independent disk with the same durable content and no unsynced data."""
        twin = SimDisk(0, capacity_bytes=self.capacity_bytes)
        for path, directory in self._directories.items():
            names = {name: _Inode(bytearray(i.seen), bytes(i.seen)) for name, i in directory.seen.items()}
            twin._directories[path] = _Directory(names, dict(names))
        return twin

    def close(self) -> None:
        """Do nothing, because no other process uses the disk."""

    def durable_copy(self) -> SimDisk:
        """The disk's content if the machine stopped now and had written only synced data."""
        twin = SimDisk(0)
        for path, directory in self._directories.items():
            names = {name: _Inode(bytearray(i.durable), i.durable) for name, i in directory.durable.items()}
            twin._directories[path] = _Directory(names, dict(names))
        return twin

    def synced_files(self, directory: str, suffix: str) -> dict[str, bytes]:
        """Return the synced content of the files whose names are synced and have this suffix, sorted by name."""
        names = self._directories[directory].durable if directory in self._directories else {}
        return {name: names[name].durable for name in sorted(names) if name.endswith(suffix)}

    # -- the Disk protocol ------------------------------------------------------------------------------------------

    def locate(self, name: str) -> str:
        return f"sim:{name}"

    def open_append(self, name: str) -> _SimFile:
        directory, base = self._split(name)
        if base not in directory.seen:
            self.step(f"create {name}")
            directory.change(_create(base, _Inode()))
        return _SimFile(self, directory.seen[base], name)

    def read(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        seen = self._inode(name).seen
        return bytes(seen[offset:] if length is None else seen[offset : offset + length])

    def size(self, name: str) -> int:
        return len(self._inode(name).seen)

    def exists(self, name: str) -> bool:
        path, _, base = name.rpartition("/")
        return path in self._directories and base in self._directories[path].seen

    def list(self, directory: str) -> list[str]:
        return sorted(self._directories[directory].seen) if directory in self._directories else []

    def make_dir(self, directory: str) -> None:
        if directory not in self._directories:
            self.step(f"make_dir {directory}")
            self._directories[directory] = _Directory()

    def rename(self, old: str, new: str) -> None:
        self.step(f"rename {old} {new}")
        directory, base = self._split(old)
        target, new_base = self._split(new)
        assert directory is target, "atomic within one directory only"
        self._inode(old)
        directory.change(_rename(base, new_base))

    def remove(self, name: str) -> None:
        self.step(f"remove {name}")
        self._inode(name)
        directory, base = self._split(name)
        directory.change(_remove(base))

    def fsync_dir(self, directory: str) -> None:
        self.step(f"fsync_dir {directory}")
        self._directories[directory].sync()

    @property
    def used_bytes(self) -> int:
        """The total size of all files."""
        return sum(len(inode.seen) for d in self._directories.values() for inode in d.seen.values())

    def free_bytes(self) -> int:
        return max(0, self.capacity_bytes - self.used_bytes)

    def _split(self, name: str) -> tuple[_Directory, str]:
        path, _, base = name.rpartition("/")
        if path not in self._directories:
            raise StorageError(f"cannot open {name}: no directory {path}")
        return self._directories[path], base

    def _inode(self, name: str) -> _Inode:
        directory, base = self._split(name)
        if base not in directory.seen:
            raise StorageError(f"cannot read {name}: No such file or directory")
        return directory.seen[base]
