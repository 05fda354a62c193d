"""A clean machine for Kubernetes' kubeadm and kubelet: a test host with its own files, processes and containerd.

The machine's state is in its folder, so any process can use and halt it. ``QD_STOCK_BIN`` names the directory with
Kubernetes' programs, if they are not on the PATH.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from chaos.cluster.undo import FaultError
from controlplane.local.procfs import stat_of
from controlplane.qd.local_cluster import containerd
from controlplane.qd.local_cluster.containerd_image import PAUSE, find_busybox, write_archive
from controlplane.qd.local_cluster.faults.hosts import Hosts

__all__ = ["CUT_OFF", "KILL", "RECONNECT", "RESTART", "TEST_SETTINGS", "KubeletMachine", "missing", "remove_cgroup"]

_PATH: Final = (
    f"{os.environ.get('QD_STOCK_BIN', '/usr/local/bin')}:{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
)
_CGROUPS: Final = Path("/sys/fs/cgroup")
#: The machine has its own view of these directories, so its folder must be elsewhere.
_REPLACED: Final = ("/etc", "/opt", "/run", "/usr", "/var")
#: The group of the kubelet's process, by which a packet filter recognizes its connections.
_KUBELET_GROUP: Final = 4242
#: A generous limit for each step, because the host may be busy.
_STEP_S: Final = 360.0
#: The settings that a kubelet needs on a test machine.
TEST_SETTINGS: Final = {
    "cgroupDriver": "cgroupfs",
    "failCgroupV1": False,
    "failSwapOn": False,
    # The disk belongs to the host, and may be nearly full.
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
}

#: Commands for :meth:`KubeletMachine.run`. Other programs of the machine keep their connections.
KILL: Final = "kill -9 $(cat /run/kubelet.pid) && rm /run/kubelet.pid"
RESTART: Final = "[ -e /run/kubelet.pid ] || systemctl restart kubelet"
CUT_OFF: Final = (
    f"nft 'table ip cut {{ chain out {{ type filter hook output priority 0; meta skgid {_KUBELET_GROUP} drop; }}; }}'"
)
RECONNECT: Final = "nft 'add table ip cut; delete table ip cut'"

#: Process 1 of the machine. Everything that the programs write ends up in the machine's folder. The kubelet also sets
#: kernel parameters that no namespace has its own copy of, so files take their place.
_BOOT: Final = """\
set -e
cd "$MACHINE"
hostname "$1"
for top in etc opt usr var; do
    mkdir -p "$top.upper" "$top.work"
    mount -t overlay overlay -o "lowerdir=/$top,upperdir=$PWD/$top.upper,workdir=$PWD/$top.work" "/$top"
done
for own in /var/lib /var/log; do mkdir -p ".$own"; mount --bind ".$own" "$own"; done
mount -t tmpfs tmpfs /run
for key in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys \\
        kernel/keys/root_maxbytes; do
    cat "/proc/sys/$key" > "/run/${key##*/}"
    mount --bind "/run/${key##*/}" "/proc/sys/$key"
done
mkdir -p /etc/kubernetes/manifests
mount --make-rshared /
echo "$2" > /proc/sys/net/ipv4/ip_forward
containerd --config containerd.toml > containerd.log 2>&1 &
touch booted
while :; do sleep 86400 & wait; done
"""

#: The part of systemd that kubeadm uses, with the command line of its unit for the kubelet.
_SYSTEMCTL: Final = f"""\
#!/bin/sh
[ "$1" = restart ] || exit 0
. /var/lib/kubelet/kubeadm-flags.env
setsid setpriv --regid={_KUBELET_GROUP} --keep-groups kubelet \\
    --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \\
    --kubeconfig=/etc/kubernetes/kubelet.conf --node-ip="$ADDRESS" \\
    --config=/var/lib/kubelet/config.yaml --config-dir="$MACHINE/kubelet.d" $KUBELET_KUBEADM_ARGS \\
    >> "$MACHINE/kubelet.log" 2>&1 &
echo $! > /run/kubelet.pid
"""

_CONTAINERD: Final = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_template = "{template}"
"""
#: containerd fills in the range that the kubelet reads from its Node.
_CNI: Final = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "cni0",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "ranges": [[{"subnet": "{{.PodCIDR}}"}]]},
        }
    ],
}


def missing(folder: Path, *more: str) -> str | None:
    """Return why no machine can run in this folder, or None if it can. ``more`` are further programs to look for."""
    if any(map(folder.resolve().is_relative_to, _REPLACED)):
        return f"the folder of a kubelet's machine must be outside {', '.join(_REPLACED)}"
    absent = [name for name in ("kubeadm", "kubelet", *more) if not shutil.which(name, path=_PATH)]
    return f"not on the PATH or in QD_STOCK_BIN: {', '.join(absent)}" if absent else containerd.missing()


class KubeletMachine:
    """A machine on one of the hosts. Its kubelet starts with ``kubeadm join``. The methods raise FaultError."""

    def __init__(self, folder: Path, hosts: Hosts, name: str) -> None:
        self.folder = folder.resolve()
        self._name = name
        self._namespace = hosts.enter(name)[-1]
        self._environment = {
            "PATH": f"{self.folder}/bin:{_PATH}",
            "MACHINE": str(self.folder),
            "ADDRESS": hosts.address(name),
        }

    def boot(self, *, bridge: bool = True) -> None:
        """Start the machine, and return when its containerd has the image ``containerd_image.IMAGE``. Without
        ``bridge``, the machine is fresh: it has no network for pods and forwards no packets, until a program
        changes that."""
        _write_files(self.folder, cgroup=self._namespace, bridge=bridge)
        for top in _hierarchies():
            (top / self._namespace).mkdir(exist_ok=True)
        unshare = ["unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # The shell exits at once, so that the machine is no child of this process.
        detach = ["setsid", "sh", "-c", '"$@" > "$MACHINE/boot.log" 2>&1 & echo $!', "detach"]
        boot = [
            *detach,
            "nsenter",
            f"--net=/run/netns/{self._namespace}",
            *unshare,
            "sh",
            "-c",
            _BOOT,
            "sh",
            self._name,
            "1" if bridge else "0",
        ]
        pid = int(self._execute(boot).stdout)
        stat = stat_of(pid)
        (self.folder / "process.json").write_text(json.dumps([pid, stat and stat.start_ticks]))
        self._wait(lambda: (self.folder / "booted").exists() or not self.is_up, "its start")
        self._wait(lambda: self.run("ctr -n k8s.io images import $MACHINE/images.tar").returncode == 0, "containerd")

    def halt(self) -> None:
        """Kill all processes of the machine, and remove its control groups and its folder. Safe to repeat."""
        if (pid := self._unshare_pid()) is not None:
            os.kill(pid, signal.SIGKILL)  # this kills process 1 of the machine, and with it all others
        self._wait(lambda: all(remove_cgroup(top / self._namespace) for top in _hierarchies()), "the end of its pods")
        shutil.rmtree(self.folder, ignore_errors=True)

    @property
    def is_up(self) -> bool:
        return self._unshare_pid() is not None

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command on the machine to its end."""
        if (pid := self._unshare_pid()) is None:
            raise FaultError(f"machine {self._name} does not run; see {self.folder / 'boot.log'}")
        spaces = ["--net", "--mount", "--uts", "--ipc", f"--pid=/proc/{pid}/ns/pid_for_children"]
        return self._execute(["nsenter", "--target", str(pid), *spaces, "sh", "-c", script])

    def ok(self, script: str) -> str:
        """Run a shell command that must succeed, and return its output."""
        done = self.run(script)
        if done.returncode:
            raise FaultError(f"{script.split()[0]} failed on machine {self._name}: {done.stderr[-2000:]}")
        return done.stdout

    def _execute(self, argv: list[str]) -> subprocess.CompletedProcess[str]:
        try:
            return subprocess.run(
                argv, env=self._environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_STEP_S,
                check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            raise FaultError(f"a command on machine {self._name} did not end within {_STEP_S:g} s") from error

    def _unshare_pid(self) -> int | None:
        """Return the process that holds the machine's namespaces, or None if it has ended."""
        try:
            pid, start_ticks = json.loads((self.folder / "process.json").read_text())
        except FileNotFoundError:
            return None
        stat = stat_of(pid)
        return int(pid) if stat is not None and stat.start_ticks == start_ticks and stat.state != "Z" else None

    def _wait(self, holds: Callable[[], bool], what: str) -> None:
        deadline_s = time.monotonic() + _STEP_S
        while not holds():
            if time.monotonic() > deadline_s:
                raise FaultError(f"machine {self._name} has waited {_STEP_S:g} s for {what}; see {self.folder}")
            time.sleep(0.2)


def _write_files(folder: Path, *, cgroup: str, bridge: bool) -> None:
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupRoot": f"/{cgroup}",
        **TEST_SETTINGS,
    }
    for path, text in {
        "bin/systemctl": _SYSTEMCTL,
        "cni.template": json.dumps(_CNI),
        "containerd.toml": _CONTAINERD.format(pause=PAUSE, template=folder / "cni.template" if bridge else ""),
        "kubelet.d/machine.conf": json.dumps(settings),
    }.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)
    (folder / "bin/systemctl").chmod(0o755)
    busybox = find_busybox()
    assert busybox is not None, "missing() has looked for it"
    write_archive(folder / "images.tar", busybox)


def _hierarchies() -> list[Path]:
    """Return the roots of the control groups. Version 2 has only one."""
    return [_CGROUPS] if (_CGROUPS / "cgroup.procs").exists() else [p for p in _CGROUPS.iterdir() if not p.is_symlink()]


def remove_cgroup(group: Path) -> bool:
    """Remove a control group with those below it. Return False if processes are still in them."""
    try:
        for path, _, _ in os.walk(group, topdown=False):
            Path(path).rmdir()
    except OSError:
        return False
    return True
