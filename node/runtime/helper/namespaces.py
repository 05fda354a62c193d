"""Creates and joins namespaces.

Without root, a pod has one user namespace, to which all its other namespaces belong. So the helper of each container
can join them, and mount their file systems. A container with a single user that differs from the pod's gets a further
user namespace inside the pod's, as the last step.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the module ``signal`` takes much longer to import
import ctypes
import fcntl
import os
import select

from node.runtime.helper import linux, privileges
from node.runtime.helper.spec import IPC, NEW, NEW_SHARED, PIDS, SHARED_MEMORY, AgentSocket, StartSpec

__all__ = ["enter_container", "enter_pod", "join_network", "narrow_users", "own_mounts", "shared_memory"]

#: The ioctl that opens the user namespace to which another namespace belongs.
_GET_USERNS = 0xB701
_SET_NAME = 15
_SHM = "/dev/shm"  # noqa: S108 - of containers
_SHM_OPTIONS = "mode=1777,size=64m"
#: The interval at which process 1 of a pod checks for other processes, once the agent has released it.
_ALONE_MS = 500


def _open(path: str) -> int:
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def _is_current(descriptor: int, name: str) -> bool:
    return os.fstat(descriptor).st_ino == os.stat(f"/proc/self/ns/{name}").st_ino


def _is_owned_by_current(descriptor: int) -> bool:
    """Return whether a namespace belongs to the user namespace of this process."""
    try:
        owner = fcntl.ioctl(descriptor, _GET_USERNS)
    except PermissionError:  # the owner is neither this user namespace nor inside of it
        return False
    try:
        return _is_current(owner, "user")
    finally:
        os.close(owner)


def _join(descriptor: int, name: str) -> None:
    """Join a namespace, and before that the user namespace to which it belongs. Close the descriptor."""
    if not _is_current(descriptor, name):
        if name != "user" and not _is_owned_by_current(descriptor):
            _join(fcntl.ioctl(descriptor, _GET_USERNS), "user")
        linux.setns(descriptor)
    os.close(descriptor)


def join_network(path: str) -> None:
    """Join the network namespace at a path."""
    _join(_open(path), "net")


def enter_container(pid: int) -> None:
    """Join all namespaces of a process. Only children of this process will be in its PID namespace."""
    names = ("net", "ipc", "pid", "cgroup", "user", "uts", "mnt")  # the pod's first; /proc/self is lost with the last
    for name, descriptor in [(name, _open(f"/proc/{pid}/ns/{name}")) for name in names]:
        _join(descriptor, name)


def enter_pod(spec: StartSpec, agent: AgentSocket) -> None:
    """Join the user, network, IPC and PID namespaces of the pod, and create the missing ones. Only children of this
    process will be in the PID namespace."""
    if spec.network:
        join_network(spec.network)
        for name, anew in ((IPC, NEW), (PIDS, NEW_SHARED)):
            held = spec.options.get(name, "")
            if held.isdigit() and not _is_owned_by_current(int(held)):  # a new network has a new user namespace
                os.close(int(held))
                spec.options[name] = anew
    ipc, pids = spec.options.get(IPC, ""), spec.options.get(PIDS, "")
    for name, given in (("ipc", ipc), ("pid", pids)):
        if given.isdigit():
            _join(int(given), name)
    if spec.kind == "user" and not (spec.network or ipc.isdigit() or pids.isdigit()):
        _own_users(0, [0, 0] if spec.options.get("pod_users") == "root" else spec.ids)
    if ipc == NEW:
        linux.unshare(linux.NEWIPC)
        _set_sysctls(spec.sysctls)
        agent.tell(IPC, descriptors=(_open("/proc/self/ns/ipc"),))
    if pids in (NEW, NEW_SHARED):
        linux.unshare(linux.NEWPID)
    if pids == NEW_SHARED:
        _start_pause(spec.top, agent)


def _own_users(flags: int, ids: list[int]) -> None:
    """Create a user namespace with one user and one group, and the namespaces in ``flags``. ``ids`` are the IDs of this
    process in it; empty: they do not change."""
    uid, gid = os.geteuid(), os.getegid()
    seen = ids or [uid, gid]
    linux.unshare(linux.NEWUSER | flags)
    for name, text in (("setgroups", "deny"), ("uid_map", f"{seen[0]} {uid} 1"), ("gid_map", f"{seen[1]} {gid} 1")):
        with open(f"/proc/self/{name}", "w") as file:
            file.write(text)


def narrow_users(ids: list[int], *, has_hostname: bool) -> None:
    """Make ``ids`` the only user and group of this process' user namespace, unless they already are."""
    for name, wanted in zip(("uid_map", "gid_map"), ids, strict=True):
        with open(f"/proc/self/{name}") as file:
            if file.read().split()[::2] != [str(wanted), "1"]:
                _own_users(linux.NEWNS | (linux.NEWUTS if has_hostname else 0), ids)
                return


def _set_sysctls(sysctls: dict[str, str]) -> None:
    for name, value in sysctls.items():
        try:
            with open(f"/proc/sys/{name.replace('.', '/')}", "w") as file:
                file.write(value)
        except OSError as error:
            raise OSError(error.errno, error.strerror, f"cannot set the sysctl {name}") from error


def own_mounts(hostname: str) -> None:
    """Create a mount namespace whose mounts the host does not see. Set the host name, unless it is empty."""
    linux.unshare(linux.NEWNS | (linux.NEWUTS if hostname else 0))
    linux.mount("", "/", "", linux.REC | linux.SLAVE)
    if hostname:
        own = hostname.encode()
        linux.check(linux.libc.sethostname(own, ctypes.c_size_t(len(own))), "sethostname")


def shared_memory(spec: StartSpec, agent: AgentSocket) -> int:
    """Return a detached mount of the pod's /dev/shm. -1: the container has none of the pod.

    An agent without root cannot mount anything on the host. So it holds a mount namespace with this file system.
    """
    given = spec.options.get(SHARED_MEMORY, "")
    if not given.isdigit() and given != NEW:
        return -1
    own = _open("/proc/self/ns/mnt")
    if given != NEW:
        os.set_inheritable(int(given), False)
    if given == NEW or spec.options.get(IPC) == NEW:
        linux.unshare(linux.NEWNS)
        linux.mount("tmpfs", "/dev", "tmpfs", 0)
        os.mkdir(_SHM)
        linux.mount("shm", _SHM, "tmpfs", linux.NOSUID | linux.NODEV | linux.NOEXEC, _SHM_OPTIONS)
        agent.tell(SHARED_MEMORY, descriptors=(_open("/proc/self/ns/mnt"),))
    else:
        linux.setns(int(given))
    copy = linux.detached_copy(_SHM)
    linux.setns(own)
    return copy


def _start_pause(empty: str, agent: AgentSocket) -> None:
    """Start process 1 of a PID namespace that containers share, with an empty root directory at ``empty``."""
    held, holder = os.pipe()
    ready, preparing = os.pipe()
    if os.fork() == 0:
        try:
            _pause(empty, held)
        finally:
            os._exit(0)
    os.close(preparing)
    os.read(ready, 1)  # no container may see the process before it has closed the host's files
    agent.tell(PIDS, descriptors=(_open("/proc/self/ns/pid_for_children"), holder))


def _pause(empty: str, held: int) -> None:
    """Reap orphans until the agent has closed the pipe ``held``, and no other process is left in the namespace.

    A container with SYS_PTRACE can control this process, so it keeps no capability and no file of the host.
    """
    os.setsid()
    _signal.signal(_signal.SIGCHLD, _signal.SIG_IGN)
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    _set_title(b"/pause")
    last = linux.last_descriptor()
    own_mounts("")
    linux.mount("pause", empty, "tmpfs", linux.RDONLY)
    linux.change_root(empty, drop_old=True)
    privileges.drop_capabilities()
    linux.hide_from_container()
    linux.close_range(0, last, kept=held)
    os.read(held, 1)
    while True:
        try:
            os.kill(-1, 0)
        except ProcessLookupError:
            return
        select.poll().poll(_ALONE_MS)


def _set_title(title: bytes) -> None:
    """Replace the command line that ``ps`` shows. Erase the environment, which marks this process as a container's."""
    with open("/proc/self/stat", "rb") as file:
        # These are the fields 48 (arg_start) and 51 (env_end) of proc_pid_stat(5).
        fields = file.read().rpartition(b")")[2].split()
    start, end = int(fields[45]), int(fields[48])
    ctypes.memset(start, 0, end - start)
    ctypes.memmove(start, title, len(title))
    linux.libc.prctl(_SET_NAME, os.path.basename(title))
