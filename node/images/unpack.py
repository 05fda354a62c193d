"""Unpacks the layers of an image into one directory tree.

A layer is a tar. A file ``.wh.NAME`` in a layer removes the file NAME of lower layers. A file ``.wh..wh..opq`` removes
everything that lower layers have in its directory. Layers are not trusted: all paths are resolved inside the tree, even
if they contain links or ``..``, so nothing outside of the tree is read or written. Nothing else may change the tree
meanwhile.

If the agent runs as root, files get their owners, modes and capabilities. Otherwise the agent's user owns all files,
and the caller gets a list of the intended owners. Device files are not created, because an image could give any user
access to a disk of the host. Containers get the devices that every program may use.
"""

from __future__ import annotations

import errno
import hashlib
import os
import stat
import tarfile
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from typing import BinaryIO, Final

from controlplane.base.files.directories import remove_tree
from node.images.archive import BROKEN, ArchiveError, DiskRoom, decompressed
from node.runtime.helper.paths import resolve_inside

__all__ = ["make_volumes", "unpack"]

_ENTRIES_MAX: Final = 2_000_000
#: The maximum size of all paths that are kept in memory while an image is unpacked.
_NAMES_BYTES_MAX: Final = 512 << 20
_HEADER_BYTES_MAX: Final = 1 << 20
_CHUNK_BYTES: Final = 1 << 20
_VOLUMES_MAX: Final = 100
_NO_PLACE: Final = (errno.ELOOP, errno.ENAMETOOLONG, errno.ENOTDIR)
_WHITEOUT: Final = ".wh."
_OPAQUE: Final = ".wh..wh..opq"
#: The only extended attribute that is set, because programs need it. Attributes of overlay file systems could redirect
#: paths.
_CAPABILITY: Final = "security.capability"
_TIME_MAX: Final = 1 << 33


def unpack(layers: Iterable[tuple[Callable[[], BinaryIO], str]], root: Path, room: DiskRoom) -> bytes:
    """Unpack layers into an empty directory. Return the owners that could not be set.

    The result has an entry ``UID GID MODE PATH`` for each file that should not belong to root, with decimal numbers. A
    NUL character ends each entry. The paths are relative to ``root``, and do not lead through links.

    Args:
        layers: for each layer a function that opens it, and the digest of its uncompressed tar. The lowest layer comes
            first.

    Raises:
        ArchiveError: a layer is damaged, or the image is too large.
        OSError: a file cannot be written.
    """
    tree = _Tree(root)
    for number, (open_layer, digest) in enumerate(layers, 1):
        try:
            with open_layer() as file, closing(_Layer(file, room)) as layer:
                tree.add(layer)
                layer.finish(digest)
        except BROKEN as error:
            why = f"its layer {number} is damaged or still being written: {error}"
            raise ArchiveError(why) from error
    tree.set_times()
    return tree.missing_owners()


def make_volumes(root: Path, paths: Collection[str]) -> None:
    """Create the missing directories that an image declares with ``VOLUME``. Skip invalid paths, such as paths below a
    file.

    Raises:
        ArchiveError: there are too many volumes.
        OSError: a directory cannot be created.
    """
    if len(paths) > _VOLUMES_MAX:
        raise ArchiveError(f"it has more than {_VOLUMES_MAX} volumes")
    for path in paths:
        try:
            place = Path(resolve_inside(str(root), path))
            missing = [one for one in (place, *place.parents) if not os.path.lexists(one)]
            for directory in reversed(missing):
                directory.mkdir()
                directory.chmod(0o755)
        except ValueError:
            continue
        except OSError as error:
            if error.errno not in _NO_PLACE:
                raise


class _Layer:
    """The tar of a layer. It is read once from its beginning to its end."""

    def __init__(self, file: BinaryIO, room: DiskRoom) -> None:
        self._file = decompressed(file)
        self.room = room
        self._hash = hashlib.sha256()
        self._at = 0
        #: The bytes that ``tarfile`` may still read for the headers of an entry. None while it reads a file's content.
        self._header_bytes_left: int | None = None

    @contextmanager
    def limiting_headers(self) -> Iterator[None]:
        """Limit the reads in this block together, because ``tarfile`` reads a long header in pieces."""
        self._header_bytes_left = _HEADER_BYTES_MAX
        try:
            yield
        finally:
            self._header_bytes_left = None

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int) -> None:
        if offset < self._at:
            raise ValueError("an entry points to an earlier position")
        while self._at < offset and self._read_blocks(min(offset - self._at, _CHUNK_BYTES)):
            pass

    def read(self, size: int) -> bytes:
        if self._header_bytes_left is not None:
            if not 0 <= size <= self._header_bytes_left:
                raise ValueError("the headers of a file have more than 1 MiB")
            self._header_bytes_left -= size
        return self._read_blocks(size)

    def _read_blocks(self, size: int) -> bytes:
        data = self.read_content(size)
        if not data:  # umoci writes tars that end within a block, which ``tarfile`` does not accept
            data = bytes(min(size, -self._at % tarfile.BLOCKSIZE))
            self._at += len(data)
        return data

    def read_content(self, size: int) -> bytes:
        """Read a file's content. Unlike :meth:`read`, this does not complete a tar that ends within a block."""
        data = self._file.read(size)
        self.room.take(len(data))
        self._hash.update(data)
        self._at += len(data)
        return data

    def finish(self, digest: str) -> None:
        """Read the rest of the tar, and verify the digest. Raises ArchiveError."""
        while self.read(_CHUNK_BYTES):
            pass
        if f"sha256:{self._hash.hexdigest()}" != digest:
            raise ArchiveError(f"a layer does not match the digest {digest}: it is damaged, or still being written")

    def close(self) -> None:
        self._file.close()


class _Tree:
    def __init__(self, root: Path) -> None:
        self._root = os.path.realpath(root)
        self._is_root = os.geteuid() == 0
        self._entries = self._names_bytes = 0
        #: Paths of the files and directories in the current layer.
        self._new: set[str] = set()
        #: Resolved paths by the directory's path in a layer. Cleared when a link may have been added or removed.
        self._places: dict[str, str] = {}
        #: Modification times of directories by path. Some of these directories may have been removed or replaced.
        self._times_s: dict[str, int] = {}
        #: The user, group and mode of files that should not belong to root, by path. Some may have been removed.
        self._owners: dict[str, tuple[int, int, int]] = {}

    def add(self, layer: _Layer) -> None:
        self._new = {self._root}
        try:
            with layer.limiting_headers():
                archive = tarfile.TarFile(fileobj=layer)  # type: ignore[arg-type]
        except tarfile.ReadError:
            if layer.tell():
                raise
            return  # builders write layers of zero bytes for steps that change no file
        with archive:
            while True:
                with layer.limiting_headers():
                    entry = archive.next()
                if entry is None:
                    return
                archive.members.clear()  # type: ignore[attr-defined]
                # Remove global headers, which apply to all later files: layers do not need them, and they would fill
                # the memory.
                archive.pax_headers.clear()  # type: ignore[attr-defined]
                self._entries += 1
                if self._entries > _ENTRIES_MAX:
                    raise ArchiveError(f"it has more than {_ENTRIES_MAX} files")
                self._add(entry, archive, layer)

    def set_times(self) -> None:
        """Set the modification times of directories. Call this at the end, because each new file changes the time of
        its directory. Programs use the time to see whether their cache of a directory is up to date."""
        real = {self._root}
        for place, time_s in self._times_s.items():
            try:
                has_no_link = os.path.dirname(place) in real or os.path.realpath(place, strict=True) == place
            except OSError:  # a later layer has removed the parent directory
                continue
            if has_no_link and stat.S_ISDIR(_mode(place)):
                real.add(place)
                os.utime(place, (time_s, time_s))

    def missing_owners(self) -> bytes:
        """Return the result of :func:`unpack`."""
        resolved = cache(os.path.realpath)
        return b"".join(
            os.fsencode(f"{uid} {gid} {mode} .{place.removeprefix(self._root)}\0")
            for place, (uid, gid, mode) in self._owners.items()
            if resolved(parent := os.path.dirname(place)) == parent and _mode(place)
        )

    def _add(self, entry: tarfile.TarInfo, archive: tarfile.TarFile, layer: _Layer) -> None:
        parts: list[str] = []
        for part in entry.name.split("/"):
            if part == "..":
                del parts[-1:]
            elif part not in ("", "."):
                parts.append(part)
        if not parts:
            if entry.isdir():
                self._own(self._root, entry)
            return
        *above, name = parts
        parent = self._parent("/".join(above))
        if name.startswith(_WHITEOUT):
            self._white_out(parent, name)
            return
        place = f"{parent}/{name}"
        there = _mode(place)
        if entry.isdir():
            if not stat.S_ISDIR(there):
                self._remove(place, there)
                os.mkdir(place)
        elif entry.islnk():
            source = self._linked(entry.linkname)
            if source != place:
                self._remove(place, there)
                os.link(source, place, follow_symlinks=False)
                if source in self._owners:
                    self._owners[place] = self._owners[source]
        else:
            self._remove(place, there)
            if entry.issym():
                os.symlink(entry.linkname, place)
                self._places.clear()
            elif entry.isfile():
                self._write(place, entry, archive, layer)
            elif entry.isfifo():
                os.mkfifo(place)
            else:
                return
        self._note(place)
        if not entry.islnk():
            self._own(place, entry)

    def _parent(self, above: str) -> str:
        """Return the resolved path of a directory. Create the directory if it does not exist."""
        found = self._places.get(above)
        if found is None:
            self._remember(above)
            found = self._places[above] = resolve_inside(self._root, above)
            os.makedirs(found, exist_ok=True)
        return found

    def _linked(self, name: str) -> str:
        """Return the resolved path of a hard link's target. If the target is a symbolic link, do not follow it."""
        above, _, last = os.path.normpath(f"/{name}").rpartition("/")
        return f"{resolve_inside(self._root, above)}/{last}"

    def _note(self, place: str) -> None:
        while place not in self._new:
            self._remember(place)
            self._new.add(place)
            place = os.path.dirname(place)

    def _remember(self, name: str) -> None:
        self._names_bytes += len(name)
        if self._names_bytes > _NAMES_BYTES_MAX:
            raise ArchiveError(f"it has names of more than {_NAMES_BYTES_MAX >> 20} MiB")

    def _white_out(self, parent: str, name: str) -> None:
        if name == _OPAQUE:
            self._remove_old(parent)
            return
        hidden = name.removeprefix(_WHITEOUT)
        if hidden in ("", ".", "..") or hidden.startswith(_WHITEOUT):  # metadata of other file systems
            return
        place = f"{parent}/{hidden}"
        if place not in self._new:
            self._remove(place, _mode(place))

    def _remove_old(self, directory: str) -> None:
        """Remove everything that lower layers have in a directory."""
        waiting = [directory]
        while waiting:
            for entry in list(os.scandir(waiting.pop())):
                if entry.path not in self._new:
                    self._remove(entry.path, _mode(entry.path))
                elif entry.is_dir(follow_symlinks=False):
                    waiting.append(entry.path)

    def _remove(self, place: str, mode: int) -> None:
        self._owners.pop(place, None)
        if stat.S_ISDIR(mode):
            remove_tree(Path(place))
        elif mode:
            os.unlink(place)
        if stat.S_ISDIR(mode) or stat.S_ISLNK(mode):
            self._places.clear()

    def _write(self, place: str, entry: tarfile.TarInfo, archive: tarfile.TarFile, layer: _Layer) -> None:
        with open(os.open(place, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
            if entry.issparse():
                source = archive.extractfile(entry)
                assert source is not None
                while data := source.read(_CHUNK_BYTES):
                    layer.room.take(len(data))
                    file.write(data)
                return
            left = entry.size
            while left > 0:
                data = layer.read_content(min(left, _CHUNK_BYTES))
                if not data:
                    raise EOFError("it ends within a file")
                file.write(data)
                left -= len(data)

    def _own(self, place: str, entry: tarfile.TarInfo) -> None:
        if self._is_root:
            os.chown(place, entry.uid, entry.gid, follow_symlinks=False)
        elif entry.uid or entry.gid:
            self._owners[place] = entry.uid, entry.gid, entry.mode & 0o7777
        else:
            self._owners.pop(place, None)
        if entry.issym():
            return
        mode = entry.mode & 0o7777
        if not self._is_root:  # the owner must be able to read the file, and only root can ignore modes
            mode = mode & 0o1777 | (0o700 if entry.isdir() else 0o400)
        os.chmod(place, mode)
        if self._is_root and (capability := entry.pax_headers.get(f"SCHILY.xattr.{_CAPABILITY}")):
            os.setxattr(place, _CAPABILITY, capability.encode(errors="surrogateescape"))
        time_s = min(max(int(entry.mtime), 0), _TIME_MAX)
        if entry.isdir():
            self._times_s[place] = time_s
        else:
            os.utime(place, (time_s, time_s))


def _mode(place: str) -> int:
    """Return the mode of a file or directory. 0 if it does not exist."""
    try:
        return os.lstat(place).st_mode
    except FileNotFoundError, NotADirectoryError:
        return 0
