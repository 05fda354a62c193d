"""Checks what pods and replicas need from the kernel and the disk."""

from __future__ import annotations

import os
import resource
import shlex
import shutil
import tempfile
from pathlib import Path
from statistics import median
from typing import Final

import psutil

from controlplane.base.agent_state.kubelet_files import KUBELET_LOGS, default_pod_logs
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.host import subordinate_ids
from controlplane.base.host.mount_table import MountEntry, read_mounts
from controlplane.base.host.user_namespaces import find_obstacle
from controlplane.base.limits import MIB
from controlplane.network.commands import NetworkError
from controlplane.qd.doctor.check import CheckReport, Defect, Host, MachineRole, install_command
from controlplane.qd.machine.settings import flag_value

__all__ = [
    "control_groups",
    "disk",
    "kernel_control_groups",
    "open_files",
    "pod_logs",
    "sync_times_s",
    "tun_device",
    "uidmap",
    "user_namespaces",
]

_OPEN_FILES_MIN: Final = 16_384
_FIRST_SUBORDINATE_ID: Final = 100_000
_CONTROLLERS: Final = ("memory", "cpu")
#: etcd's advice for the duration of a sync.
_SYNC_S_MAX: Final = 0.010
_SYNCS_MAX, _SYNCS_S_MAX = 25, 0.5
_FREE_BYTES_MIN: Final = 1024 * MIB


def user_namespaces(role: MachineRole, host: Host) -> CheckReport:
    """Check that the agent can give containers their own mounts."""
    if host.is_root:
        try:
            host.run("unshare", "--mount", "--propagation=slave", "true")
            return CheckReport("root does not need them")
        except NetworkError:  # for example, in a container without privileges
            pass
    if (obstacle := find_obstacle()) is None:
        return CheckReport("allowed, also by AppArmor" if host.read("/sys/module/apparmor/parameters/enabled") == "Y"
                       else "allowed; AppArmor is off")  # fmt: skip
    return CheckReport.bad(f"{obstacle.cause}, so pods with images or volumes cannot start", obstacle.remedy)


def uidmap(role: MachineRole, host: Host) -> CheckReport:
    """Check that containers of a plain user can have several users."""
    if host.is_root:
        return CheckReport("root does not need it")
    if not (why := subordinate_ids.find().why_none):
        return CheckReport("containers can have several users")
    effect = "containers have only one user, so images such as postgres and programs such as apt fail"
    if not (host.which("newuidmap") and host.which("newgidmap")):
        return CheckReport.bad(f"the program newuidmap is missing: {effect}", install_command("uidmap", host))
    if "/etc/sub" not in why:
        return CheckReport.bad(f"{effect} ({why})", "fix the user namespaces first, or run the agent as root")
    ranges = [line.split(":")[1:] for file in ("uid", "gid") for line in host.read(f"/etc/sub{file}").splitlines()]
    ends = [sum(map(int, numbers)) for numbers in ranges if numbers and all(map(str.isdecimal, numbers))]
    first = max([_FIRST_SUBORDINATE_ID, *ends])
    span = f"{first}-{first + subordinate_ids.ID_MAX}"
    fix = f'sudo usermod --add-subuids {span} --add-subgids {span} "$(id -un)"'
    return CheckReport.bad(f"this user has no subordinate IDs: {effect}", fix)


def tun_device(role: MachineRole, host: Host) -> CheckReport:
    """Check that the agent can open the device through which a helper carries the connections of a pod."""
    device, effect = host.files / "dev/net/tun", "pods with images get no network, and do not start"
    if os.access(device, os.R_OK | os.W_OK):
        return CheckReport("each pod with images can have its own ports")
    if device.exists():
        return CheckReport.bad(f"this user may not open /dev/net/tun, so {effect}", "sudo chmod 666 /dev/net/tun")
    fix = "sudo modprobe tun; in a container, start it with `docker run --device /dev/net/tun`"
    return CheckReport.bad(f"/dev/net/tun is missing, so {effect}", fix)


def pod_logs(role: MachineRole, host: Host) -> CheckReport:
    """Check that no kubelet shares the directory of container logs. Its socket shows it even inside k3s."""
    directory = Path(flag_value(role.node_args, "--pod-logs-dir") or default_pod_logs(host.files))
    if directory == KUBELET_LOGS and "/device-plugins/kubelet.sock" in host.read("/proc/net/unix"):
        return CheckReport.bad(
            f"a kubelet runs on this machine, and deletes the logs of this cluster's pods in {directory}",
            "add --node-arg=--pod-logs-dir=/var/log/quarterdeck/pods to `qd server` or `qd join`, or stop that kubelet",
        )
    return CheckReport("no kubelet deletes them")


def kernel_control_groups(role: MachineRole, host: Host) -> CheckReport:
    """Check that the kernel can limit the memory and the processor time of containers."""
    if not host.is_root:
        return CheckReport("only root uses them; the agent measures memory itself, and does not limit processor time")
    try:
        hierarchies = [mount for mount in read_mounts(host.files / "proc/self") if "cgroup" in mount.file_system]
    except FileNotFoundError:  # the system is not Linux
        hierarchies = []
    found: dict[str, MountEntry] = {}
    for mount in hierarchies:
        unified = mount.file_system == "cgroup2"
        controllers = host.read(f"{mount.mount_point}/cgroup.controllers").split() if unified else mount.options
        found |= {name: mount for name in _CONTROLLERS if name in controllers}
    if not hierarchies:
        what = "none are mounted, so the processor time of containers is not limited"
        return CheckReport.bad(what, "sudo mount -t cgroup2 none /sys/fs/cgroup")
    if missing := [name for name in _CONTROLLERS if name not in found]:
        words = " ".join(f"cgroup_enable={name}" for name in missing)
        fix = (
            f"sudo sed -i '1s/$/ {words}/' /boot/firmware/cmdline.txt && sudo reboot"
            if host.read("/boot/firmware/cmdline.txt")
            else f"add `{words}` to the kernel's command line in /etc/default/grub, then: sudo update-grub; sudo reboot"
        )
        return CheckReport.bad(f"the kernel does not limit {' and '.join(missing)} for containers", fix)
    if any("ro" in mount.options for mount in found.values()):
        what = "they are read-only, so the processor time of containers is not limited"
        return CheckReport.bad(what, "start this container with `docker run --privileged`")
    return CheckReport(f"version {2 if found['memory'].file_system == 'cgroup2' else 1}, with memory and cpu")


def control_groups(role: MachineRole, host: Host) -> CheckReport:
    """Check that the running agent has got a control group for its pods."""
    report = kernel_control_groups(role, host)
    if report.defects or not host.is_root:
        return report
    groups = host.run("find", "/sys/fs/cgroup", "-ignore_readdir_race", "-name", "quarterdeck-pods-*", "-prune")
    if any(host.read(f"{group}/cpu.max") or host.read(f"{group}/cpu.cfs_quota_us") for group in groups.splitlines()):
        return report
    return CheckReport.bad(
        "the agent has no control group that it may divide, so the processor time of containers is not limited",
        "stop `qd server`, and run `qd server --install`; systemd must use version 2 of control groups",
    )


def open_files(role: MachineRole, host: Host) -> CheckReport:
    """Check the hard limit of open files. Replicas and agents raise the soft limit themselves."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard == resource.RLIM_INFINITY or hard >= _OPEN_FILES_MIN:
        return CheckReport("no limit" if hard == resource.RLIM_INFINITY else f"up to {hard:,}")
    return CheckReport.bad(
        f"the hard limit of {hard:,} open files (ulimit -Hn) is too low for many watches, connections or pods",
        "sudo prlimit --pid $$ --nofile=524288:524288",
    )


def disk(role: MachineRole, host: Host, clock: Clock | None = None) -> CheckReport:
    """Check that the data directory is writable, durable, large enough and fast."""
    folder = next(one for one in (role.folder.absolute(), *role.folder.absolute().parents) if one.is_dir())
    move = "qd --folder DIR local up" if role.is_local else "qd server --data-dir DIR"
    defects = []
    if (free := shutil.disk_usage(folder).free) < _FREE_BYTES_MIN:
        what = f"only {free // MIB} MiB are free in {folder}; a full disk stops the control-plane replica"
        defects.append(Defect(what, f"delete files there; to find them: du -xh {shlex.quote(str(folder))} | sort -h"))
    if role.replica and not role.is_local and _file_system(folder) in ("tmpfs", "ramfs"):
        defects.append(Defect(f"{folder} is in memory, so a reboot loses the replica's data", f"{move}  # on a disk"))
    try:
        times_s = sync_times_s(folder, clock or SystemClock())
    except OSError as error:
        return CheckReport(defects=[*defects, Defect(f"cannot write to {folder}: {error.strerror}", move)])
    speed = f"a sync in {folder} takes {1000 * median(times_s):.1f} ms"
    if role.replica and median(times_s) > _SYNC_S_MAX:
        what = f"{speed}; every write waits for one, and more than {1000 * _SYNC_S_MAX:g} ms can cause elections"
        defects.append(Defect(what, f"{move}  # on an SSD that nothing else keeps busy"))
    return CheckReport(f"{speed}; {free / 1024 / MIB:.0f} GiB are free", defects)


def sync_times_s(folder: Path, clock: Clock) -> list[float]:
    """Append to a temporary file as the log does, and return the duration of each sync. Raises OSError."""
    times_s: list[float] = []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        while len(times_s) < _SYNCS_MAX and (len(times_s) < 3 or sum(times_s) < _SYNCS_S_MAX):
            file.write(bytes(2_048))
            began_s = clock.monotonic()
            os.fdatasync(file.fileno())
            times_s.append(clock.monotonic() - began_s)
    return times_s


def _file_system(folder: Path) -> str:
    above = [one for one in psutil.disk_partitions(all=True) if folder.resolve().is_relative_to(one.mountpoint)]
    return max(reversed(above), key=lambda one: len(one.mountpoint)).fstype if above else ""
