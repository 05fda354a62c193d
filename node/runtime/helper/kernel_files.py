"""Mounts ``/proc``, ``/sys`` and ``/dev`` of a container with an image, as the OCI runtime specification lists them.

Without root, a file system of the kernel can be mounted only for a namespace of the pod. For a namespace of the host,
the container gets the host's mount.
"""

from __future__ import annotations

import errno
import os
import stat

from node.runtime.helper import linux
from node.runtime.helper.linux import BIND, NODEV, NOEXEC, NOSUID, PATH, RDONLY, REC, at, mount
from node.runtime.helper.root import Root
from node.runtime.helper.spec import IPC, PIDS, SHARED_MEMORY, StartSpec

__all__ = ["DEVICES", "mount_kernel_files", "show_usual_devices"]

#: The devices of every container, with their major and minor numbers.
DEVICES = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0)}
_LINKS = {
    "fd": "/proc/self/fd",
    "stdin": "/proc/self/fd/0",
    "stdout": "/proc/self/fd/1",
    "stderr": "/proc/self/fd/2",
    "ptmx": "pts/ptmx",
}
_INERT = NOSUID | NODEV | NOEXEC
_TERMINAL_GROUP = 5


def mount_kernel_files(root: Root, spec: StartSpec, name: str, shared_memory: int) -> None:
    """Mount all these file systems. This process must be in the container's namespaces.

    Args:
        name: the source that the list of mounts shows for /dev.
        shared_memory: a detached mount for /dev/shm; -1: there is none.
    """
    privileged = "privileged" in spec.flags
    if spec.options.get(PIDS):
        mount("proc", at(root.open("/proc")), "proc", _INERT)
    else:
        root.add("/proc", os.open("/proc", PATH))
    _mount_sys(root, 0 if privileged else RDONLY)
    mount(name, at(root.open("/dev")), "tmpfs", NOSUID, "mode=755,size=64m")
    _fill_dev(root, spec, shared_memory)
    if privileged:
        _show_all_devices(root)
    else:  # the usual devices are mounts of their own, and stay usable
        linux.restrict(f"{root.top}/dev", NODEV)
    for path in spec.read_only_paths:
        if os.path.exists(root.top + path):
            mount(root.top + path, root.top + path, "", BIND | REC)
            linux.restrict(root.top + path, RDONLY)
    for path in spec.masked_paths:
        if os.path.isdir(root.top + path):
            mount("tmpfs", root.top + path, "tmpfs", RDONLY)
        elif os.path.exists(root.top + path):
            mount(f"{root.top}/dev/null", root.top + path, "", BIND)


def _try_mount(source: str, target: str, kind: str, flags: int, data: str = "") -> bool:
    """Mount a file system. Return False if the kernel lacks it, or does not allow it in this user namespace."""
    try:
        mount(source, target, kind, flags, data)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.ENODEV):
            raise
        return False
    return True


def _mount_sys(root: Root, flags: int) -> None:
    """Mount a /sys with the pod's network interfaces, and with the container's control groups at the top."""
    if not _try_mount("sysfs", at(root.open("/sys")), "sysfs", _INERT | flags):
        root.add("/sys", os.open("/sys", PATH))
        if flags:
            linux.restrict_tree(f"{root.top}/sys", flags)
    place = f"{root.top}/sys/fs/cgroup"
    if not os.path.isdir(place):
        return
    with open("/proc/self/cgroup") as file:
        hierarchies = [names for line in file if (names := line.split(":")[1])]
    if not hierarchies or os.path.exists("/sys/fs/cgroup/cgroup.controllers"):
        _try_mount("cgroup", place, "cgroup2", _INERT | flags)
        return
    mount("tmpfs", place, "tmpfs", _INERT, "mode=755")
    for controllers in hierarchies:
        directory = controllers.removeprefix("name=")
        if os.path.isdir(f"/sys/fs/cgroup/{directory}"):
            os.mkdir(f"{place}/{directory}")
            _try_mount("cgroup", f"{place}/{directory}", "cgroup", _INERT | flags, controllers)
            for controller in directory.split(",") if "," in directory else ():
                os.symlink(directory, f"{place}/{controller}")
    linux.restrict(place, flags)


def _device_file(root: Root, name: str) -> str:
    """Create a device file for the container, because its root could change the owner and mode of the host's file.
    Return its path, or the host's if this process may not create devices."""
    own = f"{root.top}/dev/{name}"
    try:
        os.mknod(own, stat.S_IFCHR, os.makedev(*DEVICES[name]))
    except PermissionError:
        return f"/dev/{name}"
    os.chmod(own, 0o666)  # noqa: S103 - as everywhere
    return own


def _fill_dev(root: Root, spec: StartSpec, shared_memory: int) -> None:
    for name in DEVICES:
        if os.path.exists(source := _device_file(root, name)):
            root.add(f"/dev/{name}", os.open(source, PATH))
    for name, target in _LINKS.items():
        os.symlink(target, f"{root.top}/dev/{name}")
    if os.path.exists("/proc/kcore"):
        os.symlink("/proc/kcore", f"{root.top}/dev/core")
    group = "" if spec.kind == "user" else f",gid={_TERMINAL_GROUP}"
    mount("devpts", at(root.open("/dev/pts")), "devpts", NOSUID | NOEXEC, f"newinstance,ptmxmode=0666,mode=0620{group}")
    place = "/dev/shm"  # noqa: S108 - of containers
    if shared_memory >= 0:
        linux.attach(shared_memory, root.open(place))
    elif spec.options.get(SHARED_MEMORY) == "host" and os.path.isdir(place):
        root.add(place, os.open(place, PATH), flags=NODEV)
    else:
        mount("shm", at(root.open(place)), "tmpfs", _INERT, "mode=1777,size=64m")
    mounted = _try_mount("mqueue", at(root.open("/dev/mqueue")), "mqueue", _INERT)
    if not mounted and not spec.options.get(IPC) and os.path.isdir("/dev/mqueue"):
        root.add("/dev/mqueue", os.open("/dev/mqueue", PATH))


def show_usual_devices(root: Root) -> None:
    """Make the devices of every container usable in a volume at /dev, which has the flag ``nodev``."""
    for path in (f"/dev/{name}" for name in DEVICES):
        if os.path.exists(root.top + path):
            root.add(path, os.open(path, PATH))


def _show_all_devices(root: Root) -> None:
    for directory, inner, names in os.walk("/dev"):
        inner[:] = [name for name in inner if directory != "/dev" or name not in ("pts", "shm", "mqueue")]
        for path in (f"{directory}/{name}" for name in names):
            try:
                device = os.open(path, PATH | os.O_NOFOLLOW)
            except FileNotFoundError, PermissionError:
                continue
            is_device = stat.S_IFMT(os.fstat(device).st_mode) in (stat.S_IFCHR, stat.S_IFBLK)
            if is_device and path != "/dev/console" and not os.path.lexists(root.top + path):
                mount(at(device), at(place := root.open(path, is_dir=False)), "", BIND)
                os.close(place)
            os.close(device)
