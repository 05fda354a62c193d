"""Uses control groups to limit the memory and the processor time of containers.

The agent can use control groups if it may create its own. This is the case if no other program manages them, as in a
container, or if systemd has delegated the agent's group: a scope or a system service with ``Delegate=yes``. A user's
service also needs ``DelegateSubgroup=agent``. Otherwise the agent measures memory itself (``memory``), and processor
time is not limited.

The pods of a service NAME run in the scope ``NAME-pods.scope``. Newer versions of systemd cannot start a process in a
service whose group has controllers enabled, so pods in that group would prevent the service's restart.

The groups of an agent's containers are inside one group for all its pods. That group has a low weight and a memory
limit, which leave processor time and memory for the rest of the machine. A pod with ``spec.resources`` can have a group
between the two, which exists while it has containers.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import logging
import os
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from controlplane.base.host.mount_table import MountEntry, read_mounts
from node.runtime.keeper import oom_kills

__all__ = [
    "PODS_SHARES",
    "ControlGroups",
    "hierarchies",
    "join",
    "leave",
    "own_groups",
    "pods_group_of",
    "was_out_of_memory",
]

log = logging.getLogger("quarterdeck.runtime")

#: The period of the CPU quota, and the smallest quota that the kernel accepts.
_CPU_PERIOD_US, _CPU_QUOTA_US_MIN = 100_000, 1_000

#: The weight of all pods of an agent together. A session, a service and a thread each have 1024.
PODS_SHARES = 512
_PODS = "quarterdeck-pods-"
_POD = "quarterdeck-pod-"
#: The range of weights in version 1, and in version 2, where 100 corresponds to 1024.
_SHARES_MIN, _SHARES_MAX, _WEIGHT_MAX = 2, 262_144, 10_000

#: The group for the processes that were in the parent, with version 2. Docker in Docker and k3s use the same name.
_LEAF = "init"
#: How often processes are moved to the leaf, because they may fork meanwhile.
_MOVES_MAX = 10
_SYSTEMD_S = 30.0


class ControlGroups:
    """The parent of the containers' control groups. ``unified``: the group has version 2."""

    def __init__(self, parent: Path, *, unified: bool) -> None:
        self._parent = parent
        self._unified = unified
        self._lock = -1

    @classmethod
    def find(cls, proc: Path = Path("/proc/self"), controller: str = "memory") -> ControlGroups | None:
        """Return the group in which this process can create groups that limit ``controller``. None if there is none.

        With version 2, this enables the controller, and may move the processes of the group to a group inside of it.
        In a service, it starts the scope for pods.
        """
        try:
            for unified, mount, root in hierarchies(read_mounts(proc), controller):
                own = _own_path((proc / "cgroup").read_text(), controller, unified=unified)
                if own is None:
                    continue
                group = mount / os.path.relpath(own, root)
                if not unified and own == root and os.access(group, os.W_OK):
                    return cls(group, unified=False)
                parent = _unified_parent(group, mount) if unified else None
                if parent is not None and _may_limit(parent, controller):
                    return cls(parent, unified=True)
        except OSError:
            pass  # the machine has no control groups, or this process may not use them
        return None

    def for_pods(self, state_dir: Path, controller: str) -> ControlGroups:
        """Create the group for all pods of the agent with this state directory, and return it as the new parent. The
        caller must :meth:`close` it. Call this in a thread. Raises OSError.

        A lock on the group shows that its agent runs. The empty groups of agents that were killed are removed.
        """
        pods = ControlGroups(self.pods_group(state_dir), unified=self._unified)
        turn = os.open(self._parent, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(turn, fcntl.LOCK_EX)  # otherwise another agent could remove the group before it is locked
            pods._parent.mkdir(exist_ok=True)
            pods._lock = os.open(pods._parent, os.O_RDONLY | os.O_CLOEXEC)
            fcntl.flock(pods._lock, fcntl.LOCK_SH)
            if self._unified:
                (pods._parent / "cgroup.subtree_control").write_text(f"+{controller}")
            for other in self._parent.glob(f"{_PODS}*"):
                _remove_abandoned(other)
        except OSError:
            pods.close()
            raise
        finally:
            os.close(turn)
        return pods

    def pods_group(self, state_dir: Path) -> Path:
        """Return the path of the group of :meth:`for_pods`."""
        return self._parent / f"{_PODS}{hashlib.sha256(os.fsencode(state_dir)).hexdigest()[:12]}"

    def for_pod(self, uid: str) -> ControlGroups:
        """Create the group of one pod unless it exists, and return it as the new parent. Raises OSError."""
        group = self._parent / f"{_POD}{uid}"
        group.mkdir(exist_ok=True)
        if self._unified:
            controllers = (group / "cgroup.controllers").read_text().split()
            (group / "cgroup.subtree_control").write_text(" ".join(f"+{one}" for one in controllers))
        return ControlGroups(group, unified=self._unified)

    def hold_pod(self, uid: str, bytes_max: int) -> None:
        """Limit the memory of a pod, if it has a group. Raises OSError, also if the pod needs more memory now."""
        group = self._parent / f"{_POD}{uid}"
        if not bytes_max or not group.exists():
            return
        if self._unified:  # version 1 refuses such a limit, but version 2 would kill a container
            used = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
            if int(used["anon"]) + int(used["shmem"]) > bytes_max:
                raise OSError(errno.EBUSY, f"cannot set the pod's memory limit ({bytes_max}) below current usage")
        ControlGroups(group, unified=self._unified).limit_all(bytes_max)

    def slow_down_pod(self, uid: str, cpu_millis_max: int, shares: int) -> None:
        """Set the CPU limit and the weight of a pod, if it has a group. Raises OSError.

        Version 1 refuses a limit below that of a container. So call this before and after each container's change.
        """
        group = self._parent / f"{_POD}{uid}"
        if group.exists():
            self.weigh(shares, group)
            try:
                self._set_quota(group, cpu_millis_max)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise

    def close(self) -> None:
        """Release the group of :meth:`for_pods`, and remove it if no container is left."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
            leave(self._parent)

    def beside(self, group: str, other_controller: str) -> ControlGroups:
        """Return the parent of a container that has this group, or this group of the other controller. An earlier agent
        may have chosen another parent. Empty: the container has no such group."""
        known = group or (other_controller if self._unified else "")
        return ControlGroups(Path(known).parent, unified=self._unified) if known else self

    def limit_all(self, bytes_max: int) -> None:
        """Limit the memory of all containers together. Raises OSError."""
        (self._parent / ("memory.max" if self._unified else "memory.limit_in_bytes")).write_text(str(bytes_max))

    def weigh(self, shares: int, group: Path | None = None) -> None:
        """Set the weight of a container's group, or of all containers together. Raises OSError."""
        if self._unified:
            name, weight = "cpu.weight", min(max(round(shares * 100 / 1024), 1), _WEIGHT_MAX)
        else:
            name, weight = "cpu.shares", min(max(shares, _SHARES_MIN), _SHARES_MAX)
        ((group or self._parent) / name).write_text(str(weight))

    def hold(self, container_id: str, pid: int, bytes_max: int) -> Path:
        """Set or change the memory limit of a process and its descendants. 0 removes the limit. Return their group.
        Raises OSError."""
        group = self._parent / f"quarterdeck-{container_id}"
        is_new = not group.exists()
        group.mkdir(exist_ok=True)
        limit = str(bytes_max or self._no_limit())
        try:
            if not is_new and not self._unified:
                with contextlib.suppress(OSError):  # the kernel refuses a memory limit above the limit with swap
                    (group / "memory.memsw.limit_in_bytes").write_text("-1")
            (group / ("memory.max" if self._unified else "memory.limit_in_bytes")).write_text(limit)
            with contextlib.suppress(OSError):  # some kernels do not account for swap
                if self._unified:
                    (group / "memory.swap.max").write_text("0")
                else:
                    (group / "memory.memsw.limit_in_bytes").write_text(limit)
            if self._unified:
                (group / "memory.oom.group").write_text("1")
            if is_new:
                join(group, pid)
        except OSError:
            if is_new:
                group.rmdir()
            raise
        return group

    def slow_down(self, container_id: str, pid: int, cpu_millis_max: int) -> Path:
        """Limit the processor time of a process and its descendants, in thousandths of a processor. With version 2,
        this uses the same group as :meth:`hold`. 0 removes the limit. Raises OSError."""
        group = self._parent / f"quarterdeck-{container_id}"
        is_new = not group.exists()
        group.mkdir(exist_ok=True)
        try:
            self._set_quota(group, cpu_millis_max)
            if is_new:
                join(group, pid)
        except OSError:
            if is_new:
                group.rmdir()
            raise
        return group

    def _set_quota(self, group: Path, millis_max: int) -> None:
        quota_us = max(millis_max * _CPU_PERIOD_US // 1000, _CPU_QUOTA_US_MIN) if millis_max else self._no_limit()
        if self._unified:
            (group / "cpu.max").write_text(f"{quota_us} {_CPU_PERIOD_US}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(_CPU_PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))

    def _no_limit(self) -> str:
        return "max" if self._unified else "-1"


def own_groups(controller: str, proc: Path = Path("/proc/self")) -> list[Path]:
    """Return the group of this process and the visible groups above it. Empty if there are none."""
    with contextlib.suppress(OSError):
        for unified, mount, root in hierarchies(read_mounts(proc), controller):
            if (own := _own_path((proc / "cgroup").read_text(), controller, unified=unified)) is not None:
                inside = Path(os.path.relpath(own, root))
                return [mount / one for one in (inside, *inside.parents)]
    return []


def pods_group_of(state_dir: Path, proc: Path = Path("/proc/self")) -> list[Path]:
    """Return the memory group of all pods of an agent, if it has one."""
    own = own_groups("memory", proc)
    parents = [*own, *(_scope_of(group) for group in own if group.suffix == ".service")]
    places = (ControlGroups(group, unified=False).pods_group(state_dir) for group in parents)
    return [place for place in places if place.exists()]


def _remove_abandoned(pods: Path) -> None:
    with contextlib.suppress(OSError):  # its agent runs, or another agent has removed it
        descriptor = os.open(pods, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for group in (*pods.glob(f"{_POD}*/quarterdeck-*"), *pods.glob("quarterdeck-*"), pods):
                leave(group)
        finally:
            os.close(descriptor)


def leave(group: Path) -> None:
    """Remove the empty group of a container, and that of its pod if it is then empty."""
    with contextlib.suppress(OSError):  # already removed, or a killed process still in it: an empty group is harmless
        group.rmdir()
        if group.parent.name.startswith(_POD):
            group.parent.rmdir()


def join(group: Path, pid: int) -> None:
    """Move a process and its descendants into a container's group. Raises OSError."""
    for member in _family(pid):
        with contextlib.suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(member))


def hierarchies(mounts: Iterable[MountEntry], controller: str) -> Iterator[tuple[bool, Path, str]]:
    """Yield the mounted hierarchies that may have a controller: whether it has version 2, its mount point, and the
    group that is mounted there. Version 1 comes first, because it has the controllers if both are mounted."""
    found = []
    for mount in mounts:
        unified = mount.file_system == "cgroup2"
        if unified or (mount.file_system == "cgroup" and controller in mount.options):
            found.append((unified, Path(mount.mount_point), mount.root))
    yield from sorted(found)


def _own_path(cgroup: str, controller: str, *, unified: bool) -> str | None:
    for line in cgroup.splitlines():
        _, controllers, path = line.split(":", 2)
        if (not controllers) if unified else (controller in controllers.split(",")):
            return path
    return None


def _unified_parent(own: Path, top: Path) -> Path | None:
    """Return the group of version 2 that an agent in the group ``own`` may divide. ``top`` is the highest group that it
    sees."""
    if own == top or (own.suffix == ".scope" and _is_delegated(own)):
        return own
    if _is_system_service(own) and _is_delegated(own):  # systemd knows DelegateSubgroup= only since version 254
        return _scope_of(own) if _start_scope(own) else None
    unit = own.parent
    if own != top / _LEAF and not _is_delegated(unit):
        return None
    return _scope_of(unit) if _is_system_service(unit) and _start_scope(unit) else unit


def _is_system_service(group: Path) -> bool:
    return group.suffix == ".service" and not any(above.suffix == ".service" for above in group.parents)


def _scope_of(service: Path) -> Path:
    return service.with_name(f"{service.stem.replace('@', '-')}-pods.scope")


def _start_scope(service: Path) -> bool:
    """Start the scope for the pods of a service, unless it runs. Return whether it runs then.

    A sleeping process keeps the scope while it has no pods. At a shutdown, systemd stops the service before the scope,
    so the agent can end its pods in order.
    """
    scope = _scope_of(service)
    if scope.exists():
        return True
    properties = (
        "Delegate=yes", "TasksMax=infinity", f"CPUWeight={PODS_SHARES * 100 // 1024}", f"Before={service.name}",
        "TimeoutStopSec=10",
    )  # fmt: skip
    command = [
        "systemd-run", "--scope", "--collect", "--no-ask-password", f"--unit={scope.name}",
        f"--slice={service.parent.name}", f"--description=Pods of {service.name}",
        *(f"--property={one}" for one in properties), "sh", "-c", "sleep infinity >/dev/null 2>&1 &",
    ]  # fmt: skip
    try:
        subprocess.run(command, cwd="/", capture_output=True, timeout=_SYSTEMD_S, check=True, start_new_session=True)
    except (OSError, subprocess.SubprocessError) as error:
        log.warning("event=no_scope_for_pods reason=%r", getattr(error, "stderr", None) or error)
    return scope.exists()


def _is_delegated(group: Path) -> bool:
    for name in ("trusted.delegate", "user.delegate"):
        with contextlib.suppress(OSError):
            if os.getxattr(group, name) == b"1":
                return True
    return False


def _may_limit(parent: Path, controller: str) -> bool:
    """Return whether groups of version 2 below ``parent`` have a controller. Enable the controller if necessary.

    Only the machine's highest group, which has no type, can have both processes and controllers for the groups below.
    So the processes of any other group are moved to a leaf first. Raises OSError.
    """
    if controller not in (parent / "cgroup.controllers").read_text().split():
        return False
    if (parent / "cgroup.type").exists() and not _move_to_leaf(parent):
        return False
    control = parent / "cgroup.subtree_control"
    if controller not in control.read_text().split():
        control.write_text(f"+{controller}")
    return True


def _move_to_leaf(parent: Path) -> bool:
    """Move all processes of a group to a group inside of it. Return whether none is left. Raises OSError."""
    for _ in range(_MOVES_MAX):
        pids = (parent / "cgroup.procs").read_text().split()
        if not pids:
            return True
        (parent / _LEAF).mkdir(exist_ok=True)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                (parent / _LEAF / "cgroup.procs").write_text(pid)
    return False


def was_out_of_memory(group: Path) -> bool:
    """Return whether the kernel has killed a process in a container's group because of its memory limit. Remove the
    group, which must be empty."""
    killed = oom_kills(str(group)) > 0
    leave(group)
    return killed


def _family(pid: int) -> Iterable[int]:
    """Return a process and its descendants."""
    found = [pid]
    for member in found:
        with contextlib.suppress(OSError):  # the process has ended
            for thread in Path(f"/proc/{member}/task").iterdir():
                found += map(int, (thread / "children").read_text().split())
    return found
