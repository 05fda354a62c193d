"""The machines of a run. Each has its own files, processes and control groups, and none has a route out."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from chaos.cluster.kubelet_machine import remove_cgroup
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.machines import Machines
from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from tests.upstream.images import PAUSE, REGISTRY, serving
from tests.upstream.kubelets import KUBELET, join_kubelet
from tools.debian import add_files

__all__ = ["NODES", "SPARED", "run_isolated", "running_cluster", "whole_machines"]

NODES: Final = ("m1", "m2", "m3")
#: A further machine, with a replica that does not vote, and without a node.
SPARED: Final = "m4"
_REGISTRY_PORT: Final = 5000
_CGROUPS: Final = Path("/sys/fs/cgroup")
_NAMESPACES: Final = ("unshare", "--mount", "--uts", "--ipc", "--pid", "--kill-child", "--mount-proc")
_ISOLATED: Final = 'mount --mkdir -t tmpfs tmpfs /run/netns && ip link set lo up && "$@"; exit'
_CONTAINERD: Final = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
registry.mirrors."{registry}".endpoint = ["{mirror}"]
"""


def run_isolated(command: Sequence[str]) -> int:
    """Run a command in new namespaces that have no network, and return its exit code. Its last argument is a temporary
    folder. All its processes, mounts and links end with it, even if this process is killed."""
    with tempfile.TemporaryDirectory(prefix="qd-e2e-") as folder:
        Path(folder).chmod(0o711)  # pods run as other users, too
        isolated = ["setpriv", "--pdeathsig=KILL", *_NAMESPACES, "--net", "bash", "-c", _ISOLATED, "init"]
        process = subprocess.Popen([*isolated, *command, folder], process_group=0, stdin=subprocess.DEVNULL)
        try:
            return process.wait()
        except KeyboardInterrupt:
            os.killpg(process.pid, signal.SIGINT)
            process.wait()  # it writes its reports, unless a second Ctrl-C comes
            raise
        finally:
            process.kill()
            process.wait()
            _remove_groups(Path(folder).name)


def _parent_groups() -> Iterator[tuple[Path, Path]]:
    """Yield each hierarchy of control groups, with the group below which this process creates others."""
    if (_CGROUPS / "cgroup.procs").exists():  # in version 2, only the root can have both processes and limited groups
        yield _CGROUPS, _CGROUPS
        return
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        if (top := _CGROUPS / (controllers.removeprefix("name=") or "unified")).is_dir():
            yield top, group if (group := top / own.lstrip("/")).is_dir() else top


def _create_groups(name: str) -> Iterator[str]:
    for top, parent in _parent_groups():
        (group := parent / name).mkdir()
        for file in ("cpuset.cpus", "cpuset.mems") if top.name == "cpuset" else ():
            (group / file).write_text((parent / file).read_text())
        yield f"{top} {group}"


def _remove_groups(run: str) -> None:
    deadline_s = time.monotonic() + 60
    while left := [one for _, parent in _parent_groups() for one in parent.glob(f"{run}-*") if not remove_cgroup(one)]:
        if time.monotonic() > deadline_s:
            raise ConfigError(f"the processes in {left[0]} do not end; remove that control group when they have")
        time.sleep(0.1)


class _WholeMachines(Machines):
    """Machines whose command starts through ``boot.sh``."""

    def start(self, name: str, command: Sequence[str]) -> subprocess.Popen[bytes]:
        groups = _create_groups(f"{self.folder.parent.name}-{name}")
        programs = {str(Path(__file__).resolve().parents[2]), sys.prefix, sys.base_prefix}
        variables = ["MACHINE_GROUPS=" + "\n".join(groups), "MACHINE_PROGRAMS=" + "\n".join(sorted(programs))]
        boot = ["bash", str(Path(__file__).with_name("boot.sh")), name, str(self.folder / f"{name}-system")]
        return super().start(name, ["env", *variables, *_NAMESPACES, *boot, *command])


@contextmanager
def running_cluster(
    folder: Path, images: Path, logs: Path, *options: str, runtime: str, store: str, has_spared: bool
) -> Iterator[MachineCluster]:
    """Set up a cluster as the manual says, with further options for its machines. See :func:`whole_machines`."""
    cluster = MachineCluster(folder, len(NODES) + (has_spared or runtime == KUBELET), store=store)
    with whole_machines(cluster, dict.fromkeys(cluster.names, runtime), images, logs):
        if runtime == KUBELET:
            _start_with_kubelets(cluster)
        else:
            _start_with_agents(
                cluster, f"--node-arg=--runtime={runtime}", "--node-arg=--format-blank-devices", *options
            )
        yield cluster


@contextmanager
def whole_machines(cluster: MachineCluster, runtimes: Mapping[str, str], images: Path, logs: Path) -> Iterator[None]:
    """Create a cluster's machines and their registry. Call this inside :func:`run_isolated`, which removes them.

    Args:
        runtimes: the runtime of each machine.
        images: the data of the registry.
        logs: receives the logs of the machines at the end.
    """
    cluster.machines = machines = _WholeMachines(
        cluster.machines.folder, cluster.machines.hosts, cluster.machines.store
    )
    machines.shares_mounts = True
    cluster.build(disks_in_memory=False)
    gateway = machines.hosts.address(OUTSIDE)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")  # the gateway then answers that it has no route
    for name, runtime in runtimes.items():
        machines.run(name, "ip", "route", "add", "default", "via", gateway)
        add_files(machines.folder / f"{name}-system/files", _settings(name, gateway, runtime), {})
    try:
        with serving(images, gateway, _REGISTRY_PORT):
            yield
    finally:
        logs.mkdir()
        for pattern in ("*.out", "*.log", "*/log/*", "*-system/var/log/*.log"):
            for log in machines.folder.glob(pattern):
                shutil.copyfile(log, logs / "-".join(log.relative_to(machines.folder).parts))


def _start_with_agents(cluster: MachineCluster, *options: str) -> None:
    machines, (first, *others) = cluster.machines, NODES
    machines.found(first, *options)
    for name in others:
        machines.join(name, first, *options)
    if SPARED in cluster.names:
        machines.type(SPARED, *machines.replica_command(first), "--no-node", "--non-voting")
        machines.wait_said(SPARED, "runs")
    machines.qd(first, "address", "api", cluster.address)


def _start_with_kubelets(cluster: MachineCluster) -> None:
    """Start the only replica on the first machine, and kubelets on the others."""
    first, *others = cluster.names
    cluster.machines.found(first, "--no-node")
    for name in others:
        join_kubelet(cluster, name, first)


def _settings(name: str, gateway: str, runtime: str) -> dict[str, str]:
    """Return the files that a machine has instead of the host's."""
    mirror = f"http://{gateway}:{_REGISTRY_PORT}"
    files = {
        "etc/hosts": f"127.0.0.1 localhost\n::1 localhost\n127.0.1.1 {name}\n",
        "etc/machine-id": f"{secrets.token_hex(16)}\n",
        "etc/resolv.conf": f"nameserver {gateway}\n",
        "etc/quarterdeck/registries.yaml": json.dumps(
            {"mirrors": {REGISTRY: {"endpoint": [mirror], "fallback": False}}}
        ),
    }
    if runtime != "process":
        files["etc/containerd/config.toml"] = _CONTAINERD.format(pause=PAUSE, registry=REGISTRY, mirror=mirror)
    return files
