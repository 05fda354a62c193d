"""Builds the root directory of a container, with its volumes.

Without an image, the root is a small tmpfs that shows the host's files at their usual paths. If the path of a volume
does not exist on the host, another tmpfs covers its parent directory and shows the files of that directory. So nothing
on the host is created or changed.

With an image, the root is the directory tree of the image, below an overlay for the container's own writes. If the
kernel cannot mount this overlay, the root is a copy of the tree. The directories for volumes are created in the root.

As with runc, links on the way to a mount point are followed inside the root, with the volumes that it has by then.
Without an image, a link in a volume must stay in that volume, because the other files are the host's.
"""

from __future__ import annotations

import errno
import os
import stat

from node.runtime.helper.linux import (
    BIND,
    NODEV,
    NOSUID,
    PATH,
    RDONLY,
    REC,
    at,
    bind,
    mount,
    restrict,
    restrict_tree,
    touch,
)
from node.runtime.helper.paths import is_within, resolve_inside
from node.runtime.helper.spec import StartSpec

__all__ = ["OverlayRoot", "Root"]

#: The space that must stay free on the disk after an image is copied.
_FREE_BYTES_MIN = 256 << 20
_PRIVATE_BYTES = "16m"


class Root:
    """Builds a root directory with the host's files at ``top``. ``name`` is its source in the list of mounts."""

    def __init__(self, top: str, name: str) -> None:
        self.top = top
        #: Directories in which new files are visible only to the container.
        self._ours = {"/"}
        self._volumes: list[str] = []
        #: Mounts that become read-only after all volumes are mounted.
        self._unfinished: list[str] = []
        source = os.open("/", PATH)
        mount(name, top, "tmpfs", NOSUID | NODEV, f"mode=755,size={_PRIVATE_BYTES}")
        self._show(source, os.open(top, PATH))

    def _show(self, source: int, target: int) -> None:
        """Show all entries of a directory in another directory, which must be empty."""
        for entry in os.scandir(at(source)):
            shown, name = at(target, entry.name), at(source, entry.name)
            try:
                if entry.is_symlink():
                    os.symlink(os.readlink(name), shown)
                    continue
                if entry.is_dir(follow_symlinks=False):
                    os.mkdir(shown)
                else:
                    touch(shown)
                mount(name, shown, "", BIND | REC)
            except OSError as error:
                # The entry was deleted meanwhile, or cannot be mounted, such as a stale network file system.
                if error.errno not in (errno.ENOENT, errno.ESTALE, errno.EACCES, errno.ENOTCONN):
                    raise

    def resolve(self, path: str) -> str:
        """Return the path of a mount point without links. Raises OSError."""
        place = resolve_inside(self.top, path).removeprefix(self.top) or "/"
        if not self._may_lead_to(path, place):
            raise OSError(errno.EXDEV, f"a link leads out of its volume, to {place}", path)
        return place

    def _may_lead_to(self, path: str, place: str) -> bool:
        on_host = os.path.realpath(path)
        around = (one for one in self._volumes if is_within(path, one) or is_within(on_host, one))
        return place == on_host or any(is_within(place, one) for one in around)

    def add(self, path: str, source: int, *, read_only: bool = False, own: bool = False, flags: int = 0) -> None:
        """Mount a directory or file at an absolute path without links, with ``flags`` for all mounts in it.

        ``own`` says whether the source belongs to the pod. In this case, directories for further volumes can be created
        in it, even if the mount is read-only for the container.
        """
        place = "/" + "/".join(filter(None, path.split("/")))
        earlier = _mount_ids() if self._is_in_volume(place) else None
        bind(source, at(self.open(place, is_dir=stat.S_ISDIR(os.fstat(source).st_mode))))
        self._ours.discard(place)
        self._volumes.append(place)
        if not (flags or read_only):
            return
        descriptor = os.open(self.top + place, PATH | os.O_NOFOLLOW)
        # Another container can rename the directories of a volume, so that the path leads to another mount.
        if earlier is not None and (not os.path.sameopenfile(descriptor, source) or _mount_id(descriptor) in earlier):
            raise OSError(errno.ESTALE, "the path has changed while the volume was mounted", place)
        mounted = at(descriptor)
        if flags:
            restrict_tree(mounted, flags)
        if read_only and own:
            self._unfinished.append(mounted)
        elif read_only:
            restrict(mounted, RDONLY)

    def _is_in_volume(self, place: str) -> bool:
        return any(is_within(place, one) for one in self._volumes)

    def open(self, path: str, *, is_dir: bool = True) -> int:
        """Open a mount point at an absolute path without links. Create the path if it does not exist."""
        parts = [part for part in path.split("/") if part]
        if not parts:
            raise OSError(errno.EINVAL, "a volume cannot replace the root directory", path)
        place, descriptor = "", os.open(self.top, PATH)
        for index, part in enumerate(parts):
            wants_dir, parent = is_dir or index < len(parts) - 1, descriptor
            descriptor = self._step(parent, place or "/", part, wants_dir=wants_dir)
            os.close(parent)
            if stat.S_ISDIR(os.fstat(descriptor).st_mode) != wants_dir:
                raise OSError(
                    errno.ENOTDIR if wants_dir else errno.EISDIR,
                    "a directory cannot be mounted on a file, nor a file on a directory",
                    path,
                )
            place += "/" + part
        return descriptor

    def finish(self) -> None:
        """Make mounts read-only. Call this after all volumes are added."""
        for mounted in self._unfinished:
            restrict(mounted, RDONLY)

    def _step(self, parent: int, place: str, part: str, *, wants_dir: bool) -> int:
        """Open ``part`` in the directory ``place``. Create it if it does not exist."""
        try:
            descriptor = os.open(part, PATH | os.O_NOFOLLOW, dir_fd=parent)
        except FileNotFoundError:
            return self._make(parent, place, part, wants_dir=wants_dir)
        if stat.S_ISLNK(os.fstat(descriptor).st_mode):  # the kernel would follow it in the host's root
            raise OSError(errno.ELOOP, "a link is in the way", f"{place.rstrip('/')}/{part}")
        return descriptor

    def _make(self, parent: int, place: str, part: str, *, wants_dir: bool) -> int:
        in_volume = self._is_in_volume(place)
        if place not in self._ours and not in_volume:
            parent = self._cover(parent, place)
        if wants_dir:
            os.mkdir(part, 0o755, dir_fd=parent)
        else:
            os.close(os.open(part, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o644, dir_fd=parent))
        if not in_volume:
            self._ours.add(f"{place.rstrip('/')}/{part}")
        return os.open(part, PATH | os.O_NOFOLLOW, dir_fd=parent)

    def _cover(self, host: int, place: str) -> int:
        """Mount a private directory over a directory of the host, and show all entries of the host's directory in
        it."""
        mode = stat.S_IMODE(os.fstat(host).st_mode)
        mount("tmpfs", at(host), "tmpfs", NOSUID | NODEV, f"mode={mode:o},size={_PRIVATE_BYTES}")
        covered = os.open(self.top + place, PATH)
        self._show(host, covered)
        self._ours.add(place)
        return covered


class OverlayRoot(Root):
    """Builds the root directory of a container that has an image."""

    def __init__(self, spec: StartSpec) -> None:
        self.top = spec.top
        self._ours, self._volumes, self._unfinished = {"/"}, [], []
        layers = [os.open(path, PATH) for path in spec.image]
        lower, upper, free = map(at, layers)  # paths could contain characters with a special meaning in mount options
        options = f"lowerdir={lower},upperdir={upper},workdir={free}{'' if spec.kind == 'mount' else ',userxattr'}"
        try:
            mount("overlay", self.top, "overlay", 0, options)
        except OSError:  # the kernel is too old, or a file system does not support overlays
            _copy(*spec.image[:2])
            bind(layers[1], self.top)
        for descriptor in layers:
            os.close(descriptor)
        if "privileged" not in spec.flags:  # root may create device files, but they give it no access
            restrict(self.top, NODEV)
        if spec.owners:
            _set_owners(self.top, spec.owners)
        for path in spec.image_volumes:  # as mounts of their own, they stay writable if the root becomes read-only
            bind(place := self.open(path), at(place))

    def _may_lead_to(self, path: str, place: str) -> bool:
        return is_within(path, "/proc") or not is_within(place, "/proc")  # the last steps of the start rely on /proc

    def _cover(self, host: int, place: str) -> int:
        return host  # the whole root belongs to the container


def _mount_ids() -> set[bytes]:
    with open("/proc/self/mountinfo", "rb") as file:
        return {line.split()[0] for line in file}


def _mount_id(descriptor: int) -> bytes:
    with open(f"/proc/self/fdinfo/{descriptor}", "rb") as file:
        return file.read().partition(b"mnt_id:")[2].split()[0]


def _set_owners(top: str, owners: str) -> None:
    """Give files the owners that an agent without root could not set in the shared image. The overlay copies these
    files."""
    with open(owners, "rb") as file:
        entries = file.read().split(b"\0")[:-1]
    for entry in entries:
        uid, gid, mode, path = os.fsdecode(entry).split(" ", 3)
        try:
            os.lchown(f"{top}/{path}", int(uid), int(gid))
        except OverflowError:
            continue  # the number is no ID
        except OSError as error:
            if error.errno != errno.EINVAL:  # IDs beyond the subordinate IDs are left out
                raise
        if not os.path.islink(f"{top}/{path}"):
            os.chmod(f"{top}/{path}", int(mode))


def _copy(tree: str, target: str) -> None:
    import subprocess

    size = sum(os.lstat(f"{place}/{name}").st_blocks * 512 for place, _, names in os.walk(tree) for name in names)
    room = os.statvfs(target)
    if room.f_bavail * room.f_frsize < size + _FREE_BYTES_MIN:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "a copy of the image")
    done = subprocess.run(["cp", "-a", f"{tree}/.", target], stdout=2, stderr=subprocess.PIPE, check=False)  # noqa: S607
    if done.returncode != 0:
        raise OSError(errno.EIO, done.stderr.decode(errors="replace").strip()[:500], "a copy of the image")
