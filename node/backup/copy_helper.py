"""Copies volumes while their pods write, in a separate process, which may be root of a user namespace::

    python -IS copy_helper.py VOLUMES WORK RESERVE_BYTES HANDLE…

Each line of the input is a JSON array with the name and the arguments of a method of :class:`Copier`. The output has
one line for each result, and lines about the progress. ``node.backup.copying`` explains the method.

The helper only reads the volumes, and follows no symbolic link in them.
"""

import contextlib
import ctypes
import errno
import fcntl
import hashlib
import json
import os
import stat
import struct
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

#: A write sets a file's times before it changes the data, and the times are coarse. So unchanged times prove unchanged
#: data only if they were this old when the data was read.
_SETTLED_NS = 10**9
#: A file that has changed this recently will probably change again during the backup.
_BUSY_NS = 60 * 10**9
#: restic alters times outside the years 0 to 9999, and then reads such a file in every backup.
_USUAL_TIMES_NS = range(-(2**63), 2**63)
#: Files are cloned in parts, because writers wait while the kernel clones.
_PART_BYTES = 16 << 20
_BLOCK_BYTES = 32 << 10
_ZEROS = bytes(_BLOCK_BYTES)
_THREADS_MAX = 8
_PROGRESS_S = 0.5
#: See ``files_helper``, which reads these files after a restore.
_LINKS = ".quarterdeck-link-targets"
_XATTRS = ".quarterdeck-xattr-names"

_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
_REPLACED = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_CANNOT_CLONE = (errno.EOPNOTSUPP, errno.ENOTTY, errno.ENOSYS, errno.EXDEV, errno.EINVAL, errno.EAGAIN, errno.EPERM)
_FICLONERANGE, _GETFLAGS, _SETFLAGS, _NOCOW = 0x4020940D, 0x80086601, 0x40086602, 0x800000
_FIEMAP, _EXTENTS_MAX, _EXTENT = 0xC020660B, _PART_BYTES // 4096 + 2, struct.Struct("QQQ16xI12x")
#: With any other flag than "last", "unwritten" and "shared", the address of an extent does not identify its data.
_PLAIN_EXTENT = 0x1 | 0x800 | 0x2000
_START_WRITING, _WRITE_AND_WAIT = 2, 7
_libc = ctypes.CDLL(None, use_errno=True)
_answering = threading.Lock()

#: The inode, the change time, the size and the modification time of a file.
_Version = tuple[int, ...]
_Inode = tuple[int, int]


class _Entry(NamedTuple):
    """Everything about a file except its data."""

    facts: os.stat_result
    xattrs: dict[str, bytes]
    link_target: str


class _Saved(NamedTuple):
    """A file in the parent snapshot. ``version`` is empty if the snapshot may lack a write to that version."""

    version: _Version
    size: int
    mtime_ns: int


def _version(facts: os.stat_result) -> _Version:
    return facts.st_ino, facts.st_ctime_ns, facts.st_size, facts.st_mtime_ns


def _inode(facts: os.stat_result) -> _Inode:
    return facts.st_dev, facts.st_ino


@contextlib.contextmanager
def _opened(path: str, flags: int, directory: int | None = None) -> Iterator[int]:
    descriptor = os.open(path, flags, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _xattrs(path: str) -> dict[str, bytes]:
    try:
        names = os.listxattr(path, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return {}
    return {name: os.getxattr(path, name, follow_symlinks=False) for name in names}


def _is_odd(text: str) -> bool:
    return "\ufffd" in os.fsencode(text).decode(errors="replace")


def _write_back(file: int, offset: int, length: int, flags: int) -> None:
    if _libc.sync_file_range(file, ctypes.c_int64(offset), ctypes.c_int64(length), flags) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _clone(source: int, target: int, offset: int, length: int) -> bool:
    """Clone a range, or with the length 0 the rest of the file. Return False if the file system refuses."""
    try:
        fcntl.ioctl(target, _FICLONERANGE, struct.pack("qQQQ", source, offset, length, offset))
    except OSError as error:
        if error.errno not in _CANNOT_CLONE:
            raise
        return False
    return True


def _extents(file: int, start: int, length: int) -> set[tuple[int, ...]]:
    """Return the offset, address, length and flags of the extents in a part. The first part flushes the file."""
    request = bytearray(32 + _EXTENTS_MAX * _EXTENT.size)
    struct.pack_into("QQIII", request, 0, start, length, start == 0, 0, _EXTENTS_MAX)
    fcntl.ioctl(file, _FIEMAP, request)
    (count,) = struct.unpack_from("I", request, 20)
    return set(_EXTENT.iter_unpack(request[32 : 32 + count * _EXTENT.size]))


def _unshared(source: int, target: int, start: int, end: int) -> list[list[int]]:
    """Return the ranges of a part in which two files may not share their blocks."""
    ours, theirs = _extents(source, start, end - start), _extents(target, start, end - start)
    ranges: list[list[int]] = []
    for offset, _, length, _ in sorted((ours ^ theirs) | {one for one in ours if one[3] & ~_PLAIN_EXTENT}):
        first, last = max(start, offset), min(end, offset + length)
        if ranges and first <= ranges[-1][1]:
            ranges[-1][1] = max(ranges[-1][1], last)
        elif first < last:
            ranges.append([first, last])
    return ranges


def _is_btrfs(file: int) -> bool:
    facts = ctypes.create_string_buffer(256)
    return _libc.fstatfs(file, facts) == 0 and struct.unpack_from("I", facts) == (0x9123683E,)


def _match_nocow(source: int, target: int) -> None:
    """Btrfs clones a file with ``chattr +C``, which is usual for databases, only into another such file."""
    with contextlib.suppress(OSError):  # without the flag, the file is copied instead
        if struct.unpack_from("i", fcntl.ioctl(source, _GETFLAGS, bytes(8)))[0] & _NOCOW:
            fcntl.ioctl(target, _SETFLAGS, struct.pack("l", _NOCOW))


def _is_hole(file: int, offset: int) -> bool:
    try:
        return os.lseek(file, offset, os.SEEK_DATA) >= offset + _PART_BYTES
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return True


class _FileCopy:
    """The data of one file. ``version`` is empty if the copy may lack a write. ``advance`` receives the bytes of each
    part before it is copied, and may raise."""

    def __init__(self, path: str, advance: Callable[[int], None], *, clones: bool) -> None:
        self.path = path
        self.version: _Version = ()
        self._advance = advance
        self._clones = clones
        #: For each part, the hashes of the blocks that were written. So an update need not read the copy.
        self._hashes: dict[int, dict[int, bytes]] = defaultdict(dict)

    def update(self, source: int, size: int, threads: ThreadPoolExecutor, *, paused: bool) -> None:
        offsets = range(0, size, _PART_BYTES)
        with _opened(self.path, os.O_WRONLY | os.O_CREAT) as target:
            if self._clones:
                if self._clone_parts(source, target, size) or os.fstat(source).st_size != size:
                    return  # a file that was truncated meanwhile has a new version, so the next round repeats it
                self._clones = False
                os.ftruncate(target, 0)
            each = threads.map if len(offsets) > 1 else map
            list(each(lambda offset: self._copy_part(source, target, offset, size, paused=paused), offsets))

    def _clone_parts(self, source: int, target: int, size: int) -> bool:
        is_new, is_btrfs = not os.fstat(target).st_size, _is_btrfs(source)
        if is_new and is_btrfs:
            _match_nocow(source, target)
        # XFS skips the extents that are already shared. Btrfs clones them again, which is slower than finding them.
        compares = is_btrfs and not is_new and size > _PART_BYTES
        os.ftruncate(target, size)
        _write_back(source, 0, 0, _START_WRITING)  # a clone would write the dirty pages while it locks the file
        for start in range(0, size, _PART_BYTES):
            end = min(start + _PART_BYTES, size)
            self._advance(end - start)
            ranges = _unshared(source, target, start, end) if compares else [[start, end]]
            if not all(_clone(source, target, first, last - first if last < size else 0) for first, last in ranges):
                return False
        return True

    def _copy_part(self, source: int, target: int, start: int, size: int, *, paused: bool) -> None:
        length, hashes = min(_PART_BYTES, size - start), self._hashes[start]
        self._advance(length)
        is_new = not hashes
        if is_new and _is_hole(source, start):
            return
        for offset in range(start, start + length, _BLOCK_BYTES):
            block = os.pread(source, _BLOCK_BYTES, offset)
            if offset not in hashes and block == _ZEROS:
                continue
            if (digest := hashlib.sha256(block).digest()) != hashes.get(offset):
                if os.pwrite(target, block, offset) != len(block):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                hashes[offset] = digest
        if is_new and length == _PART_BYTES and not paused:
            # Gigabytes of dirty pages would delay the fsync of a replica, and displace the cache of the database.
            _write_back(target, start, length, _WRITE_AND_WAIT)
            os.posix_fadvise(target, start, length, os.POSIX_FADV_DONTNEED)


class Copier:
    """Keeps a list of the files of volumes, and a copy of the data that the parent snapshot lacks.

    ``VolumeCopy`` in ``node.backup.copying`` documents the public methods.
    """

    def __init__(self, volumes: str, work: str, reserve_bytes: int, handles: list[str]) -> None:
        self._volumes = os.open(volumes, os.O_RDONLY | os.O_DIRECTORY)
        self._work = work
        self._reserve_bytes = reserve_bytes
        self._handles = handles
        #: The keys are paths. A directory comes before its files.
        self._entries: dict[str, _Entry] = {}
        self._saved: dict[str, _Saved] = {}
        self._copies: dict[_Inode, _FileCopy] = {}
        self._mapped: set[int] = set()
        self._draft_ended_ns = 0
        self._is_built = False
        self._threads = ThreadPoolExecutor(min(_THREADS_MAX, len(os.sched_getaffinity(0))))
        with tempfile.TemporaryFile(dir=work) as source, tempfile.TemporaryFile(dir=work) as target:
            self._clones = _clone(source.fileno(), target.fileno(), 0, 0)
        self.done_files = self.done_bytes = 0

    def _list(self, visit: Callable[[str, os.stat_result, str], None] | None = None) -> bool:
        """Renew the entries, and return whether any has changed. ``visit`` receives the path and the status of each
        regular file, and a second path to it that no pod can redirect."""
        entries: dict[str, _Entry] = {}
        has_changed = False
        settled_ns = time.time_ns() - _SETTLED_NS
        stack = [(os.dup(self._volumes), "", list(self._handles))]
        while stack:
            directory, prefix, names = stack[-1]
            if not names:
                os.close(stack.pop()[0])
                continue
            name = names.pop()
            path, pinned = prefix + name, f"/proc/self/fd/{directory}/{name}"
            self.done_files += 1
            try:
                facts, entry = os.lstat(name, dir_fd=directory), self._entries.get(path)
                is_same = entry is not None and _version(entry.facts) == _version(facts)
                if entry is None or not is_same or facts.st_ctime_ns > settled_ns:
                    entry = _Entry(facts, _xattrs(pinned), os.readlink(pinned) if stat.S_ISLNK(facts.st_mode) else "")
                has_changed = has_changed or not is_same
                if stat.S_ISDIR(facts.st_mode):
                    inner = os.open(pinned, _READ | os.O_DIRECTORY)
                    stack.append((inner, f"{path}/", os.listdir(inner)))
                elif visit is not None and stat.S_ISREG(facts.st_mode):
                    visit(path, facts, pinned)
                entries[path] = entry
            except OSError as error:
                if not prefix or error.errno not in (*_REPLACED, errno.ENODATA):
                    raise OSError(error.errno, error.strerror, path) from error
                has_changed = True
        has_changed = has_changed or len(entries) != len(self._entries)
        self._entries = entries
        return has_changed

    def _files(self) -> Iterator[tuple[str, os.stat_result]]:
        return ((path, one.facts) for path, one in self._entries.items() if stat.S_ISREG(one.facts.st_mode))

    def _is_saved(self, path: str, facts: os.stat_result) -> bool:
        saved = self._saved.get(path)
        is_plain = facts.st_ino not in self._mapped and facts.st_mtime_ns in _USUAL_TIMES_NS
        return is_plain and saved is not None and saved.version == _version(facts) and not self._has_twin_xattrs(path)

    def _has_twin_xattrs(self, path: str) -> bool:
        """restic may store two odd names as one. Then it does not count the file as skipped, even if it skips it."""
        entry = self._entries.get(path)
        return entry is not None and len(entry.xattrs) > 1 and sum(map(_is_odd, entry.xattrs)) > 1

    def _looks_saved(self, path: str, size: int, mtime_ns: int) -> bool:
        """Whether ``restic backup --ignore-inode`` takes a file's data from the parent snapshot."""
        return path in self._saved and self._saved[path][1:] == (size, mtime_ns)

    def _advance(self, size: int) -> None:
        disk = os.statvfs(self._work)
        if disk.f_bavail * disk.f_frsize < self._reserve_bytes + size or disk.f_favail < disk.f_files // 20:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.done_bytes += size

    def load(self, index: str, parent: str) -> bool:
        try:
            with open(index, encoding="ascii") as file:
                snapshot, is_built = json.loads(file.readline())
                if snapshot[:8] != parent[:8]:
                    return False
                rows = map(json.loads, file)
                self._saved = {path: _Saved(tuple(version), size, mtime_ns) for path, version, size, mtime_ns in rows}
        except FileNotFoundError, ValueError, TypeError:  # without the index, all files are read
            return False
        return bool(is_built)

    def store(self, index: str, snapshot: str) -> None:
        with open(f"{self._work}/index", "w", encoding="ascii") as file:
            print(json.dumps([snapshot, self._is_built]), file=file)
            file.writelines(json.dumps([path, *saved]) + "\n" for path, saved in self._saved.items())
            file.flush()
            os.fsync(file.fileno())
        os.rename(file.name, index)

    def survey(self, mapped: list[int]) -> dict[str, int]:
        self._mapped.update(mapped)
        has_changed = self._list()
        now_ns = time.time_ns()
        unsaved, busy, disguised = {}, {}, {}
        for path, facts in self._files():
            if not self._is_saved(path, facts):
                size = unsaved[_inode(facts)] = max(1, min(facts.st_size, facts.st_blocks * 512))
                if facts.st_ino in self._mapped or now_ns - facts.st_ctime_ns < _BUSY_NS:
                    busy[_inode(facts)] = size
                if self._looks_saved(path, facts.st_size, facts.st_mtime_ns):
                    disguised[_inode(facts)] = size
        return {
            "has_changed": has_changed,
            "clones": self._clones,
            "has_odd_names": bool(self._odd_links() or self._odd_xattrs()),
            "unsaved_bytes": sum(unsaved.values()),
            "busy_bytes": sum(busy.values()),
            "disguised_bytes": sum(disguised.values()),
        }

    def settle(self) -> None:
        newest_ns = max(one.facts.st_ctime_ns for one in self._entries.values())
        time.sleep(max(0, _SETTLED_NS - abs(time.time_ns() - newest_ns)) / 1e9)

    def adopt_draft(self, ignored_inodes: bool) -> None:
        def saved(path: str, facts: os.stat_result) -> _Saved:
            was_skipped = ignored_inodes and self._looks_saved(path, facts.st_size, facts.st_mtime_ns)
            is_stale = was_skipped and not self._is_saved(path, facts)
            return _Saved(() if is_stale else _version(facts), facts.st_size, facts.st_mtime_ns)

        self._saved = {path: saved(path, facts) for path, facts in self._files()}
        self._draft_ended_ns = time.time_ns()

    def catch_up(self, mapped: list[int], paused: bool) -> bool:
        self._mapped.update(mapped)
        needed: set[_Inode] = set()
        is_exact = True

        def visit(path: str, facts: os.stat_result, pinned: str) -> None:
            nonlocal is_exact
            if (inode := _inode(facts)) in needed or (inode not in self._copies and self._is_saved(path, facts)):
                return
            name = f"{self._work}/{facts.st_dev}-{facts.st_ino}"
            copy = self._copies.get(inode) or _FileCopy(name, self._advance, clones=self._clones)
            if copy.version != _version(facts) or facts.st_ino in self._mapped:
                is_exact = False
                self._update(copy, facts, pinned, paused=paused)
            self._copies[inode] = copy
            needed.add(inode)

        has_changed = self._list(visit)
        if paused:
            return not self._list()
        for inode in self._copies.keys() - needed:
            os.unlink(self._copies.pop(inode).path)
        return is_exact and not has_changed

    def _update(self, copy: _FileCopy, facts: os.stat_result, pinned: str, *, paused: bool) -> None:
        is_settled = abs(time.time_ns() - facts.st_ctime_ns) >= _SETTLED_NS and facts.st_ino not in self._mapped
        with _opened(pinned, _READ) as source:
            now = os.fstat(source)
            if _inode(now) != _inode(facts) or not stat.S_ISREG(now.st_mode):
                raise OSError(errno.ENOENT, "the file was replaced")
            if is_settled and not paused:
                _write_back(source, 0, 0, _START_WRITING)  # a write to a clean mapped page sets the file's times
            copy.update(source, facts.st_size, self._threads, paused=paused)
        copy.version = _version(facts) if is_settled else ()

    def build(self, tree: str) -> int:
        names = defaultdict(list)
        os.mkdir(tree)
        for path, entry in self._entries.items():
            self._count_new_file()
            mode = entry.facts.st_mode
            if stat.S_ISDIR(mode):
                os.mkdir(f"{tree}/{path}")
            elif stat.S_ISREG(mode):
                names[_inode(entry.facts)].append(path)
            elif stat.S_ISLNK(mode):
                os.symlink(entry.link_target, f"{tree}/{path}")
            else:
                os.mknod(f"{tree}/{path}", mode, entry.facts.st_rdev)
        saved: dict[str, _Saved] = {}
        for paths in names.values():
            self._count_new_file()
            saved |= dict.fromkeys(paths, self._build_file(tree, paths))
        for handle, targets in self._odd_links().items():
            self._write_list(tree, f"{handle}/{_LINKS}", targets)
        for handle, xattrs in self._odd_xattrs().items():
            self._write_list(tree, f"{handle}/{_XATTRS}", xattrs)
        for path, entry in reversed(self._entries.items()):
            self.done_files += 1
            _set_metadata(f"{tree}/{path}", entry, saved[path].mtime_ns if path in saved else entry.facts.st_mtime_ns)
        self._saved, self._is_built = saved, True
        return sum(len(paths) for inode, paths in names.items() if inode not in self._copies)

    def _write_list(self, tree: str, path: str, content: object) -> None:
        if path in self._entries:
            raise OSError(errno.EEXIST, "backups need this name, so delete the file", path)
        with open(f"{tree}/{path}", "x", encoding="ascii") as file:
            json.dump(content, file)

    def _count_new_file(self) -> None:
        self.done_files += 1
        if self.done_files % 100 == 0:
            self._advance(0)

    def _build_file(self, tree: str, paths: list[str]) -> _Saved:
        """Create a file with all its names, from its copy or as a placeholder."""
        facts, first = self._entries[paths[0]].facts, f"{tree}/{paths[0]}"
        if (copy := self._copies.get(_inode(facts))) is not None:
            os.rename(copy.path, first)
        with _opened(first, os.O_WRONLY | os.O_CREAT) as file:
            os.ftruncate(file, facts.st_size)
        for path in paths[1:]:
            os.link(first, f"{tree}/{path}")
        if copy is None:
            return self._saved[paths[0]]
        # restic reads the copy only if its size or time differs from the parent's. A draft may have any earlier time.
        mtime_ns = facts.st_mtime_ns
        step_ns = 1 if facts.st_ctime_ns % 10**9 else 10**9  # some file systems store only seconds
        if self._draft_ended_ns and not self._draft_ended_ns < mtime_ns <= facts.st_ctime_ns:
            mtime_ns += step_ns
        while any(self._looks_saved(path, facts.st_size, mtime_ns) for path in paths):
            mtime_ns += step_ns
        return _Saved(copy.version, facts.st_size, mtime_ns)

    def _odd_links(self) -> dict[str, dict[str, str]]:
        """Return the link targets that are not UTF-8, by volume and path. restic before 0.16 damages them."""
        found: dict[str, dict[str, str]] = defaultdict(dict)
        for path, entry in self._entries.items():
            if entry.link_target and _is_odd(entry.link_target):
                handle, _, inside = path.partition("/")
                found[handle][os.fsencode(inside).hex()] = os.fsencode(entry.link_target).hex()
        return found

    def _odd_xattrs(self) -> dict[str, dict[str, dict[str, str]]]:
        """Return the extended attributes whose names are not UTF-8, by volume and path. restic damages these names."""
        found: dict[str, dict[str, dict[str, str]]] = defaultdict(dict)
        for path, entry in self._entries.items():
            if odd := {os.fsencode(name).hex(): value.hex() for name, value in entry.xattrs.items() if _is_odd(name)}:
                handle, _, inside = path.partition("/")
                found[handle][os.fsencode(inside or ".").hex()] = odd
        return found

    def describe(self) -> dict[str, dict[str, int]]:
        volumes = {handle: {"size_bytes": 0, "files": 0, "sparse": False} for handle in self._handles}
        for path, facts in self._files():
            volume = volumes[path.partition("/")[0]]
            volume["size_bytes"] += facts.st_size
            volume["files"] += 1
            volume["sparse"] |= facts.st_blocks * 512 + 4096 <= facts.st_size
        return volumes


def _set_metadata(path: str, entry: _Entry, mtime_ns: int) -> None:
    """Set the owner first, because that clears capabilities and the set-user-ID bit."""
    facts = entry.facts
    try:
        os.lchown(path, facts.st_uid, facts.st_gid)
    except PermissionError:
        if os.geteuid() == 0:  # any other agent cannot restore owners either
            raise
    inherited = _xattrs(path)
    for name in inherited.keys() - entry.xattrs.keys():
        if name.startswith("system.posix_acl"):
            os.removexattr(path, name, follow_symlinks=False)
    for name, value in sorted(entry.xattrs.items() - inherited.items(), reverse=True):  # an ACL may forbid "user.*"
        os.setxattr(path, name, value, follow_symlinks=False)
    if not stat.S_ISLNK(facts.st_mode):
        os.chmod(path, stat.S_IMODE(facts.st_mode))
    os.utime(path, ns=(facts.st_atime_ns, mtime_ns), follow_symlinks=False)


def _answer(**message: object) -> None:
    try:
        with _answering, open(1, "wb", closefd=False) as output:
            output.write(json.dumps(message).encode() + b"\n")
    except ConnectionError:  # the agent has ended
        os._exit(1)


def _report_progress(copier: Copier) -> None:
    reported = (0, 0)
    while True:
        time.sleep(_PROGRESS_S)
        if (done := (copier.done_files, copier.done_bytes)) != reported:
            _answer(progress=done)
            reported = done


def main() -> None:
    volumes, work, reserve_bytes, *handles = sys.argv[1:]
    try:
        copier = Copier(volumes, work, int(reserve_bytes), handles)
        threading.Thread(target=_report_progress, args=(copier,), daemon=True).start()
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            _answer(result=getattr(copier, method)(*arguments))
    except OSError as error:
        _answer(error=[error.errno, error.strerror, error.filename])
        os._exit(1)


if __name__ == "__main__":
    main()
