"""The disk interface of Raft's storage: named files in one data directory, with explicit syncs.

A write is durable only after :meth:`DiskFile.sync`. A created, renamed or removed name is durable only after
:meth:`Disk.fsync_dir` of its directory. The simulator's disk (``tests/sim/disk.py``) loses exactly the effects that
these two calls have not covered. So code that uses this protocol is tested against power loss.

Names are relative to the data directory and use ``/``. All calls block. The replica runs the slow ones (``sync``,
``fsync_dir``) outside its event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import fcntl
import os
import platform
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Protocol

from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.files.whole_writes import write_at
from controlplane.base.host.system import FULL_SYNC, is_linux, sync_to_disk

LOCK_NAME = "LOCK"
#: Errors of the disk itself, which may go away. Any other error means a wrong setting.
_DISK_REFUSED = frozenset({errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS})


class DiskFile(Protocol):
    """One file open for appending."""

    @property
    def size(self) -> int:
        """Bytes written so far, synced or not."""
        ...

    def append(self, data: bytes) -> None:
        """Write all of ``data`` at the end. If this raises StorageError, any part of the data may have been written."""
        ...

    def truncate(self, size: int) -> None:
        """Cut the file to ``size`` bytes."""
        ...

    def sync(self) -> None:
        """Sync the file. When this returns, the data and the size survive power loss.

        If this raises StorageError, none of the unsynced bytes may be trusted, even if a later sync succeeds: the
        kernel may have dropped the dirty pages.
        """
        ...

    @property
    def syncs_beside(self) -> bool:
        """Whether :meth:`begin_sync` is available."""
        ...

    def begin_sync(self, done: Callable[[StorageError | None], None]) -> None:
        """Start a :meth:`sync` without blocking the event loop. ``done`` is called with the result on the loop, or at
        once. Only one such sync may run on a disk at a time."""
        ...

    def close(self) -> None: ...


class Disk(Protocol):
    """One data directory."""

    def locate(self, name: str) -> str:
        """The file's full path, for use in messages only."""
        ...

    def open_append(self, name: str) -> DiskFile:
        """Open a file for appending, and create it if it is missing. A new file's name is durable after
        ``fsync_dir``."""
        ...

    def read(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Read up to ``length`` bytes from ``offset``, or the rest of the file if ``length`` is None. The result is
        shorter at the end of the file."""
        ...

    def size(self, name: str) -> int: ...

    def exists(self, name: str) -> bool: ...

    def list(self, directory: str) -> list[str]:
        """Names of the files in the directory, sorted, without the directory. Empty if the directory does not exist."""
        ...

    def make_dir(self, directory: str) -> None:
        """Create a directory and make its name durable. An existing directory is not an error."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file. This is atomic within one directory, and durable after ``fsync_dir``."""
        ...

    def remove(self, name: str) -> None: ...

    def fsync_dir(self, directory: str) -> None: ...

    def free_bytes(self) -> int:
        """Number of bytes that an unprivileged process may still write."""
        ...


class OpenDisk(Disk, Protocol):
    """A data directory that is locked until it is closed."""

    def close(self) -> None: ...


def read_all(disk: Disk, name: str, *, step_bytes: int = 1 << 20) -> bytes:
    """Read the whole file, in steps so that no single read is large."""
    parts: list[bytes] = []
    offset = 0
    while part := disk.read(name, offset, step_bytes):
        parts.append(part)
        offset += len(part)
    return b"".join(parts)


_ADVICE = {
    errno.ENOSPC: "free some space; the replica then continues automatically",
    errno.EDQUOT: "raise the quota or free some space; the replica then continues automatically",
    errno.EROFS: "remount the file system writable; the replica then continues automatically",
    errno.EIO: "check the device (dmesg, SMART); if it is failing, replace this member",
    errno.EACCES: "make it readable and writable for the user that runs this replica",
    errno.EPERM: "make it readable and writable for the user that runs this replica",
    errno.EMFILE: "raise the limit of open files (ulimit -n)",
    errno.ENOENT: "another process removed the file",
}


def _storage_error(doing: str, path: str, error: OSError) -> StorageError:
    advice = _ADVICE.get(error.errno or 0, "see the system's log for the cause")
    return StorageError(f"cannot {doing} {path}: {error.strerror or error}; {advice}", errno=error.errno or 0)


#: Numbers of the system calls io_setup, io_destroy, io_getevents and io_submit, by machine type.
_AIO_CALLS: Final = {"x86_64": (206, 207, 208, 209), "aarch64": (0, 1, 4, 2)}
_FDSYNC: Final = 3
_TELL_EVENTFD: Final = 1
_ONE: Final = ctypes.c_long(1)


class _AioRequest(ctypes.Structure):
    """The kernel's struct iocb, from linux/aio_abi.h."""

    _fields_ = (
        ("data", ctypes.c_uint64),
        ("key", ctypes.c_uint32),
        ("rw_flags", ctypes.c_uint32),
        ("opcode", ctypes.c_uint16),
        ("priority", ctypes.c_int16),
        ("fd", ctypes.c_uint32),
        ("buffer", ctypes.c_uint64),
        ("size", ctypes.c_uint64),
        ("offset", ctypes.c_int64),
        ("reserved", ctypes.c_uint64),
        ("flags", ctypes.c_uint32),
        ("eventfd", ctypes.c_uint32),
    )


class _KernelSync:
    """Runs fdatasync in a kernel thread (io_submit(2)), one call at a time.

    Passing the call to a Python thread and back takes three times the processor time of the sync itself. That was a
    third of the cost of a write on each replica.

    Raises:
        OSError: this system does not support it.
    """

    def __init__(self) -> None:
        calls = _AIO_CALLS.get(platform.machine())
        if not is_linux() or not hasattr(os, "eventfd") or calls is None or ctypes.sizeof(ctypes.c_void_p) != 8:
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        setup, self._destroy, self._get_events, self._submit = map(ctypes.c_long, calls)
        # PyDLL keeps the interpreter lock during a call, which is fine because none of these calls waits for the disk.
        self._libc = ctypes.PyDLL(None, use_errno=True)
        self._context = ctypes.c_ulong()
        self._call(setup, _ONE, ctypes.byref(self._context))
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._request = _AioRequest(opcode=_FDSYNC, flags=_TELL_EVENTFD, eventfd=self._eventfd)
        self._requests = (ctypes.POINTER(_AioRequest) * 1)(ctypes.pointer(self._request))
        #: The kernel's struct io_event: data, request, result, result 2.
        self._event = (ctypes.c_int64 * 4)()
        self._done: Callable[[int], None] | None = None
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._eventfd, self._ended)

    def begin(self, fd: int, done: Callable[[int], None]) -> None:
        """Start a sync. ``done`` is called with the errno, or with 0 for success. Raises OSError if the sync could not
        be started."""
        self._request.fd = fd
        self._call(self._submit, self._context, _ONE, self._requests)
        self._done = done

    def _ended(self) -> None:
        os.eventfd_read(self._eventfd)
        try:
            self._call(self._get_events, self._context, _ONE, _ONE, self._event, None)
            code = -self._event[2]
        except OSError as error:  # the result is unknown, so the sync counts as failed
            code = error.errno or errno.EIO
        done, self._done = self._done, None
        if done is not None:
            done(code)

    def close(self) -> None:
        """Wait for a running sync, and close. The callback of that sync is not called."""
        if not self._loop.is_closed():
            self._loop.remove_reader(self._eventfd)
        self._call(self._destroy, self._context)
        os.close(self._eventfd)

    def _call(self, *arguments: Any) -> None:
        if self._libc.syscall(*arguments) < 0:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code))


class _RealFile:
    def __init__(self, path: str, disk: RealDisk) -> None:
        self._path = path
        self._disk = disk
        try:
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            self._size = os.fstat(self._fd).st_size
        except OSError as error:
            raise _storage_error("open", path, error) from error

    @property
    def size(self) -> int:
        return self._size

    def append(self, data: bytes) -> None:
        view = memoryview(data)
        try:
            while view:
                written = os.write(self._fd, view)
                self._size += written
                view = view[written:]
        except OSError as error:
            raise _storage_error("write", self._path, error) from error

    def truncate(self, size: int) -> None:
        try:
            os.ftruncate(self._fd, size)
        except OSError as error:
            raise _storage_error("truncate", self._path, error) from error
        self._size = size

    def sync(self) -> None:
        try:
            if FULL_SYNC is None and hasattr(os, "fdatasync"):
                os.fdatasync(self._fd)
            else:
                sync_to_disk(self._fd)
        except OSError as error:
            raise _storage_error("sync", self._path, error) from error

    @property
    def syncs_beside(self) -> bool:
        return self._disk.kernel_sync() is not None

    def begin_sync(self, done: Callable[[StorageError | None], None]) -> None:
        def ended(code: int) -> None:
            done(_storage_error("sync", self._path, OSError(code, os.strerror(code))) if code else None)

        kernel = self._disk.kernel_sync()
        assert kernel is not None
        try:
            kernel.begin(self._fd, ended)
        except OSError:
            # Kernels before 4.18 have the system call but do not support this request. Sync here this time, and in a
            # thread from now on.
            self._disk.sync_in_threads()
            try:
                self.sync()
            except StorageError as error:
                done(error)
            else:
                done(None)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class RealDisk:
    """The machine's file system under ``root``, with an exclusive lock until :meth:`close`.

    Raises:
        ConfigError: ``root`` is missing (and ``create`` is false), is not a directory, cannot be written, or is locked
            by another process.
    """

    def __init__(self, root: str | os.PathLike[str], *, create: bool = False) -> None:
        self._root = Path(root).absolute()
        self._lock_fd = -1
        self._kernel_sync: _KernelSync | None = None
        self._asked_for_kernel_sync = False
        if create:
            try:
                self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                reason = error.strerror or error
                raise ConfigError(f"data directory {self._root} cannot be created: {reason}") from error
        if not self._root.exists():
            raise ConfigError(
                f"data directory {self._root} does not exist; create it, or check the path (if a replica has lost its "
                "disk, replace it as a member, and never restart it with an empty directory)"
            )
        if not self._root.is_dir():
            raise ConfigError(f"data directory {self._root} is not a directory")
        self._take_lock()

    def _take_lock(self) -> None:
        path = self._root / LOCK_NAME
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            if error.errno in _DISK_REFUSED:
                raise _storage_error("lock", str(path), error) from error
            raise ConfigError(
                f"data directory {self._root} is not writable: {error.strerror or error}; "
                "give it to the user that runs this replica"
            ) from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.read(fd, 32).decode("ascii", "replace").strip()
            os.close(fd)
            raise ConfigError(
                f"data directory {self._root} is in use by another process"
                f"{f' (pid {holder})' if holder else ''}; two replicas cannot share one directory"
            ) from error
        # The pid only helps people who find the directory locked. The lock itself ends with the process.
        try:
            os.ftruncate(fd, write_at(fd, str(os.getpid()).encode("ascii")))  # in this order, it works on a full disk
        except OSError as error:
            os.close(fd)
            raise _storage_error("write", str(path), error) from error
        self._lock_fd = fd

    def close(self) -> None:
        """Release the lock. Close all files that were opened through this object first."""
        self.sync_in_threads()
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def kernel_sync(self) -> _KernelSync | None:
        """The object that syncs files in a kernel thread, or None if this system does not support it."""
        if not self._asked_for_kernel_sync:
            self._asked_for_kernel_sync = True
            with contextlib.suppress(OSError):
                self._kernel_sync = _KernelSync()
        return self._kernel_sync

    def sync_in_threads(self) -> None:
        """Stop using :meth:`kernel_sync`."""
        if self._kernel_sync is not None:
            self._kernel_sync.close()
            self._kernel_sync = None

    def locate(self, name: str) -> str:
        return str(self._root / name)

    def open_append(self, name: str) -> _RealFile:
        return _RealFile(self.locate(name), self)

    def read(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        path = self.locate(name)
        try:
            with open(path, "rb") as file:
                file.seek(offset)
                return file.read(-1 if length is None else length)
        except OSError as error:
            raise _storage_error("read", path, error) from error

    def size(self, name: str) -> int:
        path = self.locate(name)
        try:
            return os.stat(path).st_size
        except OSError as error:
            raise _storage_error("read", path, error) from error

    def exists(self, name: str) -> bool:
        return os.path.exists(self.locate(name))

    def list(self, directory: str) -> list[str]:
        path = self.locate(directory)
        try:
            with os.scandir(path) as entries:
                return sorted(entry.name for entry in entries if entry.is_file())
        except FileNotFoundError:
            return []
        except OSError as error:
            raise _storage_error("list", path, error) from error

    def make_dir(self, directory: str) -> None:
        path = self.locate(directory)
        try:
            os.makedirs(path, mode=0o700, exist_ok=True)
        except OSError as error:
            raise _storage_error("create", path, error) from error
        self.fsync_dir("")

    def rename(self, old: str, new: str) -> None:
        path = self.locate(old)
        try:
            os.rename(path, self.locate(new))
        except OSError as error:
            raise _storage_error("rename", path, error) from error

    def remove(self, name: str) -> None:
        path = self.locate(name)
        try:
            os.unlink(path)
        except OSError as error:
            raise _storage_error("remove", path, error) from error

    def fsync_dir(self, directory: str) -> None:
        path = self.locate(directory)
        try:
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                sync_to_disk(fd)
            finally:
                os.close(fd)
        except OSError as error:
            raise _storage_error("sync", path, error) from error

    def free_bytes(self) -> int:
        try:
            return shutil.disk_usage(self._root).free
        except OSError as error:
            raise _storage_error("measure", str(self._root), error) from error
