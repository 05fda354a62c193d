"""Prepares the file systems of a container, and then becomes the container's program.

The agent runs this helper in place of the program. For a command in a container with an image, the helper instead joins
the namespaces of the container.

``python -IS mount_helper.py SPEC STATUS``: both arguments are inherited descriptors. SPEC contains a ``ProcessStart``
in the format of ``mounts.packed``. It is not in the command line, because other users could read it there. The helper
writes errors to STATUS, which closes when the program runs.

The new root is a small tmpfs that shows the host's files at their usual paths. If the path of a volume does not exist
on the host, another tmpfs covers its parent directory and shows the files of that directory. So nothing on the host is
created or changed, and processes outside of the container do not see these mounts.

The root of a container with an image is the directory tree of the image, below an overlay for the container's own
writes. If the kernel cannot mount this overlay, the root is a copy of the tree. The directories for volumes are created
in the root. ``image_users`` describes the kinds of namespaces.

The helper imports as few modules as possible, because imports delay the start of each container.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import resource
import stat
import sys
from collections.abc import Iterator

_NEWNS, _NEWUTS, _NEWUSER = 0x00020000, 0x04000000, 0x10000000
_RDONLY, _NOSUID, _NODEV, _REMOUNT, _BIND, _MOVE, _REC, _SLAVE = 1, 2, 4, 32, 4096, 8192, 16384, 1 << 19
#: Flags that a mount must keep when it becomes read-only. Each pair has the flag's value in statvfs and in mount.
_KEPT = ((2, 2), (4, 4), (8, 8), (1024, 1024), (2048, 2048), (4096, 1 << 21))
_OPENAT2 = 437
_CAPBSET_READ, _CAPBSET_DROP, _SET_NO_NEW_PRIVS = 23, 24, 38
#: The ioctl that opens the user namespace to which another namespace belongs.
_GET_USERNS = 0xB701
#: The flag of openat2 that refuses paths which lead out of the start directory.
_BENEATH = 0x08
_PATH = getattr(os, "O_PATH", 0) | os.O_CLOEXEC
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
#: The size of /dev, which includes the shared memory.
_DEVICES_BYTES = "64m"
#: The space that must stay free on the disk after an image is copied.
_FREE_BYTES_MIN = 256 << 20
#: The prefix of the environment variables by which the agent finds the processes of a container or command.
_MARKS = "QD_"
_CONTAINER = "QD_CONTAINER_ID"
_PRIVATE_BYTES = "16m"
#: SIGPIPE and SIGXFSZ. Python ignores these signals, and the program would inherit this.
_IGNORED = (13, 25)
#: Maps an architecture to its ID in seccomp filters, and to its system calls that change users, groups or owners.
_SWITCHING_CALLS = {
    "x86_64": (0xC000003E, (92, 93, 94, 260, 105, 106, 113, 114, 116, 117, 119)),
    "aarch64": (0xC00000B7, (54, 55, 143, 144, 145, 146, 147, 149, 159)),
}
_SET_SECCOMP, _FILTER = 22, 2
#: The instructions and results of a seccomp filter. With ``_SUCCEED``, the kernel skips a call and returns 0.
_LOAD, _IF_EQUAL, _RETURN, _SUCCEED, _ALLOW = 0x20, 0x15, 0x06, 0x00050000, 0x7FFF0000

_libc = ctypes.CDLL(None, use_errno=True)


class _How(ctypes.Structure):
    _fields_ = (("flags", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("resolve", ctypes.c_uint64))


class _Instruction(ctypes.Structure):
    _fields_ = (
        ("code", ctypes.c_uint16),
        ("skip_if_true", ctypes.c_uint8),
        ("skip_if_false", ctypes.c_uint8),
        ("value", ctypes.c_uint32),
    )


class _Filter(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.POINTER(_Instruction)))


def _check(result: int, what: str) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), what)
    return result


def _mount(source: str, target: str, kind: str, flags: int, data: str = "") -> None:
    arguments = (source.encode(), target.encode(), kind.encode(), ctypes.c_ulong(flags), data.encode() or None)
    _check(_libc.mount(*arguments), target)


def _at(descriptor: int, name: str = "") -> str:
    return f"/proc/self/fd/{descriptor}{'/' + name if name else ''}"


def open_beneath(root: str, inside: str) -> int:
    """Open a volume, or the path ``inside`` of it. Links cannot lead out of the volume."""
    descriptor = os.open(root, _PATH)
    if not inside:
        return descriptor
    how = _How(_PATH, 0, _BENEATH)
    try:
        found = _libc.syscall(_OPENAT2, descriptor, os.fsencode(inside), ctypes.byref(how), ctypes.sizeof(how))
        return _check(found, f"{root}/{inside}")
    finally:
        os.close(descriptor)


def mount_memory(target: str, bytes_max: int) -> None:
    """Mount an empty file system in memory on a directory. All users can write to it. Raises OSError."""
    _mount("tmpfs", target, "tmpfs", 0, f"size={bytes_max},mode=0777")


def bind(source: int, target: str, *, alone: bool = False) -> None:
    """Bind-mount an open directory or file at another path. If ``alone`` is true, leave out the mounts inside of it."""
    _mount(_at(source), target, "", _BIND if alone else _BIND | _REC)


class _Root:
    """Builds the new root directory at ``top``."""

    def __init__(self, top: str) -> None:
        self._top = top
        #: Directories in which new files are visible only to the container.
        self._ours = {"/"}
        self._volumes: list[str] = []
        #: Mounts that become read-only after all volumes are mounted.
        self._unfinished: list[int] = []
        source = os.open("/", _PATH)
        _mount("tmpfs", top, "tmpfs", _NOSUID | _NODEV, f"mode=755,size={_PRIVATE_BYTES}")
        self._show(source, os.open(top, _PATH))

    def _show(self, source: int, target: int) -> None:
        """Show all entries of a directory in another directory, which must be empty."""
        for entry in os.scandir(_at(source)):
            shown, name = _at(target, entry.name), _at(source, entry.name)
            try:
                if entry.is_symlink():
                    os.symlink(os.readlink(name), shown)
                    continue
                if entry.is_dir(follow_symlinks=False):
                    os.mkdir(shown)
                else:
                    os.close(os.open(shown, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC))
                _mount(name, shown, "", _BIND | _REC)
            except OSError as error:
                # The entry was deleted meanwhile, or cannot be mounted, such as a stale network file system.
                if error.errno not in (errno.ENOENT, errno.ESTALE, errno.EACCES, errno.ENOTCONN):
                    raise

    def add(self, path: str, source: int, *, read_only: bool, own: bool) -> None:
        """Mount a directory or file at an absolute path without links. Create the path if it does not exist.

        ``own`` says whether the source belongs to the pod. In this case, directories for further volumes can be created
        in it, even if the mount is read-only for the container.
        """
        is_dir = stat.S_ISDIR(os.fstat(source).st_mode)
        parts = [part for part in path.split("/") if part]
        place, parent = "", os.open(self._top, _PATH)
        for index, part in enumerate(parts):
            wants_dir = is_dir or index < len(parts) - 1
            descriptor = self._step(parent, place or "/", part, wants_dir=wants_dir)
            if stat.S_ISDIR(os.fstat(descriptor).st_mode) != wants_dir:
                raise OSError(errno.ENOTDIR if wants_dir else errno.EISDIR, "the volume does not fit there", path)
            place += "/" + part
            if index < len(parts) - 1:
                os.close(parent)
                parent = descriptor
        bind(source, _at(descriptor))
        self._ours.discard(place)
        self._volumes.append(place)
        if read_only:
            mounted = os.open(self._top + place, _PATH | os.O_NOFOLLOW)
            if own:
                self._unfinished.append(mounted)
            else:
                _make_read_only(mounted)

    def finish(self) -> None:
        """Make mounts read-only. Call this after all volumes are added."""
        for mounted in self._unfinished:
            _make_read_only(mounted)

    def _step(self, parent: int, place: str, part: str, *, wants_dir: bool) -> int:
        """Open ``part`` in the directory ``place``. Create it if it does not exist."""
        try:
            descriptor = os.open(part, _PATH | os.O_NOFOLLOW, dir_fd=parent)
        except FileNotFoundError:
            return self._make(parent, place, part, wants_dir=wants_dir)
        if stat.S_ISLNK(os.fstat(descriptor).st_mode):  # the link could lead to a path on the host
            raise OSError(errno.ELOOP, "a link in a volume is in the way", f"{place}/{part}")
        return descriptor

    def _make(self, parent: int, place: str, part: str, *, wants_dir: bool) -> int:
        in_volume = any(place == one or place.startswith(one + "/") for one in self._volumes)
        if place not in self._ours and not in_volume:
            parent = self._cover(parent, place)
        if wants_dir:
            os.mkdir(part, 0o755, dir_fd=parent)
        else:
            os.close(os.open(part, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o644, dir_fd=parent))
        if not in_volume:
            self._ours.add(f"{place.rstrip('/')}/{part}")
        return os.open(part, _PATH | os.O_NOFOLLOW, dir_fd=parent)

    def _cover(self, host: int, place: str) -> int:
        """Mount a private directory over a directory of the host, and show all entries of the host's directory in
        it."""
        mode = stat.S_IMODE(os.fstat(host).st_mode)
        _mount("tmpfs", _at(host), "tmpfs", _NOSUID | _NODEV, f"mode={mode:o},size={_PRIVATE_BYTES}")
        covered = os.open(self._top + place, _PATH)
        self._show(host, covered)
        self._ours.add(place)
        return covered


class _ImageRoot(_Root):
    """The root of a container that has an image.

    Args:
        image: the directory with the image's files.
        written, work: empty directories that belong to the container.
        owners: the list of files that get another owner. Empty: there is none.
    """

    def __init__(self, top: str, image: str, written: str, work: str, *, user: bool, owners: str) -> None:
        self._top = top
        self._ours, self._volumes, self._unfinished = {"/"}, [], []
        layers = [os.open(path, _PATH) for path in (image, written, work)]
        lower, upper, free = map(_at, layers)  # paths could contain characters with a special meaning in mount options
        options = f"lowerdir={lower},upperdir={upper},workdir={free}{',userxattr' if user else ''}"
        try:
            _mount("overlay", top, "overlay", 0, options)
        except OSError:  # the kernel is too old, or a file system does not support overlays
            _copy(image, written)
            bind(layers[1], top)
        for descriptor in layers:
            os.close(descriptor)
        if owners:
            _set_owners(top, owners)
        for place in ("/proc", "/sys", "/dev"):
            self.add(place, os.open(place, _PATH), read_only=False, own=False)
        self._make_devices(f"{top}/dev")

    def _cover(self, host: int, place: str) -> int:
        return host  # the whole root belongs to the container

    def _make_devices(self, place: str) -> None:
        """Replace the host's /dev with a directory that has only the devices which every program may use."""
        # The agent cannot read the environment of other users' processes, so it finds them by the name of this mount.
        name = f"{_CONTAINER}={os.environ.get(_CONTAINER, '')}"
        _mount(name, place, "tmpfs", _NOSUID | _NODEV, f"mode=755,size={_DEVICES_BYTES}")
        for name in (*_DEVICES, "ptmx", "pts"):
            source, shown = f"/dev/{name}", f"{place}/{name}"
            if not os.path.exists(source):
                continue
            if os.path.islink(source):
                os.symlink(os.readlink(source), shown)
                continue
            if os.path.isdir(source):
                os.mkdir(shown)
            else:
                os.close(os.open(shown, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC))
            _mount(source, shown, "", _BIND | _REC)
        os.mkdir(f"{place}/shm")
        os.chmod(f"{place}/shm", 0o1777)  # noqa: S103 - as everywhere
        for name, target in (("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")):
            os.symlink(f"/proc/self/fd{target}", f"{place}/{name}")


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


def _make_read_only(mounted: int) -> None:
    place = _at(mounted)
    now = os.statvfs(place).f_flag
    kept = sum(flag for known, flag in _KEPT if now & known)
    _mount("", place, "", _REMOUNT | _BIND | _RDONLY | kept)


def _own_namespace(*, user: bool, hostname: str, ids: list[int]) -> None:
    """Create new namespaces for this process. ``ids`` are the user ID and group ID that this process has in a new user
    namespace."""
    uid, gid = os.geteuid(), os.getegid()
    seen = ids or [uid, gid]
    _check(_libc.unshare(_NEWNS | (_NEWUTS if hostname else 0) | (_NEWUSER if user else 0)), "unshare")
    if user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"{seen[0]} {uid} 1"), ("gid_map", f"{seen[1]} {gid} 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)
    _mount("", "/", "", _REC | _SLAVE)
    if hostname:
        own = hostname.encode()
        _check(_libc.sethostname(own, ctypes.c_size_t(len(own))), "sethostname")


def _join_network(path: str) -> None:
    """Join the network namespace of a pod, and before that the user namespace to which it belongs. If the pod has an
    IPC namespace for its sysctls, join that too."""
    network = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    if os.fstat(network).st_ino != os.stat("/proc/self/ns/net").st_ino:
        owner = fcntl.ioctl(network, _GET_USERNS)
        if os.fstat(owner).st_ino != os.stat("/proc/self/ns/user").st_ino:
            _check(_libc.setns(owner, 0), "setns")
        os.close(owner)
        _check(_libc.setns(network, 0), "setns")
        ipc = os.open(f"{os.path.dirname(path)}/ipc", os.O_RDONLY | os.O_CLOEXEC)
        if os.fstat(ipc).st_ino != os.stat("/proc/self/ns/ipc").st_ino:
            _check(_libc.setns(ipc, 0), "setns")
        os.close(ipc)
    os.close(network)


def _prepare(
    *,
    kind: str,
    hostname: str,
    top: str,
    cwd: str,
    run_as: list[int],
    mounts: list[str],
    image: list[str],
    network: str,
    restrictions: list[str],
    capabilities: list[str],
) -> None:
    """Create the namespaces and the root directory of a container, and enter them.

    Args:
        image: the three directories for :class:`_ImageRoot`, and then the IDs for :func:`_own_namespace` (kind
            ``user``) or the list of owners (kind ``subordinate``). Empty: the container has the host's files.
        network: the network namespace to join. Empty: the container uses the host's network.
        restrictions: the names of the restrictions of ``mounts.ImageRoot`` that apply.
        capabilities: the bit mask of the allowed capabilities. Empty: they are not limited.
    """
    if network:
        _join_network(network)
    _own_namespace(user=kind == "user", hostname=hostname, ids=list(map(int, image[3:])) if kind == "user" else [])
    found, of_pod = [], os.path.dirname(top) + "/"
    for path, volume, inside, read_only in zip(*(iter(mounts),) * 4, strict=True):
        try:
            # Open all sources before a mount covers them. A source from another mount namespace cannot be mounted.
            source = open_beneath(volume, inside)
        except FileNotFoundError:
            if image and not inside:
                raise  # without the volume, the container's data would be lost at the end of the run
            continue  # a hostPath or a key that does not exist
        # Resolve links of the host: /var/run may be /run. For an image, the agent has already resolved the links.
        place = path if image else os.path.realpath(path)
        found.append((place, source, bool(read_only), volume.startswith(of_pod)))
    owners = image[3] if kind == "subordinate" else ""
    root = _ImageRoot(top, *image[:3], user=kind != "mount", owners=owners) if image else _Root(top)
    for place, source, closed, own in sorted(found, key=lambda one: one[0].count("/")):
        root.add(place, source, read_only=closed, own=own)
    root.finish()
    if image and kind == "user":
        _pretend_to_switch_users()
    os.chdir(top)
    _mount(".", "/", "", _MOVE)
    os.chroot(".")
    if image:
        cwd = _own_place(cwd)
        os.makedirs(cwd, exist_ok=True)
    if "read_only" in restrictions:
        _make_read_only(os.open("/", _PATH))
    if "no_new_privileges" in restrictions:
        _forbid_new_privileges()
    if capabilities:
        _limit_capabilities(int(capabilities[0]))
    os.chdir(cwd)
    _switch(run_as)


def _join(pid: int, *, cwd: str, run_as: list[int]) -> None:
    """Join the namespaces of another process, and change to the directory ``cwd``."""
    theirs = [os.open(f"/proc/{pid}/ns/{name}", os.O_RDONLY | os.O_CLOEXEC) for name in ("user", "mnt", "uts")]
    with open(f"/proc/{pid}/status", "rb") as file:
        status = file.read()
    if b"\nNoNewPrivs:\t1" in status:
        _forbid_new_privileges()
    _join_network(f"/proc/{pid}/ns/net")
    ours = [os.stat(f"/proc/self/ns/{name}").st_ino for name in ("user", "mnt", "uts")]
    for descriptor, own in zip(theirs, ours, strict=True):
        if os.fstat(descriptor).st_ino != own:
            _check(_libc.setns(descriptor, 0), "setns")
    _limit_capabilities(int(status.rpartition(b"\nCapBnd:")[2].split()[0], 16))
    if not run_as:
        _pretend_to_switch_users()
    os.chdir(_own_place(cwd))
    _switch(run_as)


def _pretend_to_switch_users() -> None:
    """If root is the only user of the namespace, let calls that switch users or change owners succeed without an
    effect. They would all fail, and servers such as nginx would end."""
    with open("/proc/self/uid_map") as file:
        is_only_root = file.read().split()[::2] == ["0", "1"]
    machine, calls = _SWITCHING_CALLS.get(os.uname().machine, (0, ()))
    if not is_only_root or not calls:
        return
    steps = [
        (_LOAD, 0, 0, 4),  # the architecture
        (_IF_EQUAL, 0, len(calls) + 1, machine),
        (_LOAD, 0, 0, 0),  # the number of the call
        *((_IF_EQUAL, len(calls) - index, 0, call) for index, call in enumerate(calls)),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _SUCCEED),
    ]
    program = _Filter(len(steps), (_Instruction * len(steps))(*(_Instruction(*step) for step in steps)))
    # If the kernel has no seccomp, this call fails. The container still runs, and gets the errors of its own calls.
    _libc.prctl(_SET_SECCOMP, ctypes.c_ulong(_FILTER), ctypes.byref(program))


def _forbid_new_privileges() -> None:
    _check(_libc.prctl(_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))), "prctl")


def _limit_capabilities(allowed: int) -> None:
    """Remove all other capabilities from the bounding set, so that no later program gets them."""
    for number in range(64):
        if not allowed >> number & 1 and _libc.prctl(_CAPBSET_READ, ctypes.c_ulong(number)) == 1:
            _check(_libc.prctl(_CAPBSET_DROP, ctypes.c_ulong(number)), "dropping capabilities")


def _own_place(path: str) -> str:
    """Resolve the links of a path by their text. If the kernel followed links in /proc, they could lead to directories
    of other processes, or to files that this process has open."""
    return os.path.realpath(path)


def _switch(run_as: list[int]) -> None:
    if run_as:
        uid, gid, *further = run_as
        os.setgroups(further)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)


def _groups(descriptor: int) -> Iterator[list[str]]:
    """Read the groups of texts that ``mounts.packed`` has written."""
    with open(descriptor, encoding="utf-8", errors="surrogateescape", newline="") as file:
        texts = iter(file.read().split("\0"))
    for count in texts:
        yield [next(texts) for _ in range(int(count))]


def main() -> None:
    if sys.argv[2] == "--":
        _run_beside(int(sys.argv[1]), sys.argv[3:])
    status = int(sys.argv[2])
    os.set_inheritable(status, False)
    # The files of a running agent can be replaced by a newer release. An older agent sends no image and no network.
    (kind, hostname, top, cwd, open_files), users, mounts, argv, env, *more = _groups(int(sys.argv[1]))
    run_as, image = list(map(int, users)), more[0] if more else []
    network = more[1][0] if len(more) > 1 else ""
    try:
        _prepare(
            kind=kind,
            hostname=hostname,
            top=top,
            cwd=cwd,
            run_as=run_as,
            mounts=mounts,
            image=image,
            network=network,
            restrictions=more[2] if len(more) > 2 else [],
            capabilities=more[3] if len(more) > 3 else [],
        )
    except OSError as error:
        _fail(status, f"{error.filename}: {error.strerror}")
    if open_files != "0":  # set the limit now, because the mounts above need many descriptors
        resource.setrlimit(resource.RLIMIT_NOFILE, (int(open_files), int(open_files)))
    for number in _IGNORED:
        _libc.signal(number, None)
    try:
        _become(argv, dict(zip(env[::2], env[1::2], strict=True)))
    except OSError as error:
        _fail(status, f"cannot run {argv[0]!r}: {error.strerror}")


def _run_beside(spec: int, argv: list[str]) -> None:
    """Run a command in the namespaces of a container: ``mount_helper.py SPEC -- COMMAND…``. Errors are printed."""
    (pid, cwd), run_as, env = _groups(spec)
    marks = {name: value for name, value in os.environ.items() if name.startswith(_MARKS)}
    try:
        _join(int(pid), cwd=cwd, run_as=list(map(int, run_as)))
        for number in _IGNORED:
            _libc.signal(number, None)
        _become(argv, {**dict(zip(env[::2], env[1::2], strict=True)), **marks})
    except OSError as error:
        _fail(2, f"cannot run {argv[0]!r}: {error.strerror}\n")


def _become(argv: list[str], env: dict[str, str]) -> None:
    """Replace this process with a program, as ``os.execvpe`` does. That function imports a module, which the user of
    the container may not be allowed to read. Raises OSError."""
    places = [""] if "/" in argv[0] else [f"{place or '.'}/" for place in env.get("PATH", os.defpath).split(":")]
    found: OSError = FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    for place in places:
        try:
            os.execve(place + argv[0], argv, env)  # noqa: S606 - the container's program
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            found = error
    raise found


def _fail(status: int, why: str) -> None:
    os.write(status, why.encode(errors="replace"))
    os._exit(1)


if __name__ == "__main__":
    main()
