"""A clean machine for Kubernetes' kubeadm and kubelet: a test host with its own files, processes and containerd.

``QD_STOCK_BIN`` names the directory with the programs, if they are not on the PATH.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from controlplane.local import containerd
from controlplane.local.containerd_image import PAUSE, find_busybox, write_archive
from controlplane.local.hosts import Hosts
from tests.e2e.machines import PATIENCE_S
from tests.e2e.support import wait_until

_PATH = f"{os.environ.get('QD_STOCK_BIN', '/usr/local/bin')}:{os.environ['PATH']}:/usr/sbin:/sbin"
_PROGRAMS = ("kubeadm", "kubelet", "kube-proxy", "kubectl", "coredns")
_CGROUPS = Path("/sys/fs/cgroup")
#: The group of the kubelet's process, by which a packet filter recognizes its connections.
KUBELET_GROUP = 4242

#: Process 1 of the machine. Everything that the programs write ends up in the machine's folder. The kubelet also sets
#: kernel parameters that no namespace has its own copy of, so files take their place.
_BOOT = """\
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
echo 1 > /proc/sys/net/ipv4/ip_forward
containerd --config containerd.toml > containerd.log 2>&1 &
touch booted
while :; do sleep 86400 & wait; done
"""

#: The part of systemd that kubeadm uses, with the command line of its unit for the kubelet.
_SYSTEMCTL = f"""\
#!/bin/sh
[ "$1" = restart ] || exit 0
. /var/lib/kubelet/kubeadm-flags.env
setsid setpriv --regid={KUBELET_GROUP} --keep-groups kubelet \\
    --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \\
    --kubeconfig=/etc/kubernetes/kubelet.conf --node-ip="$ADDRESS" \\
    --config=/var/lib/kubelet/config.yaml --config-dir="$MACHINE/kubelet.d" $KUBELET_KUBEADM_ARGS \\
    >> "$MACHINE/kubelet.log" 2>&1 &
echo $! > /run/kubelet.pid
"""

_CONTAINERD = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_template = "{folder}/cni.template"
"""
#: containerd fills in the range that the kubelet reads from its Node.
_CNI = {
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


def missing() -> str | None:
    """Return why this machine cannot run a kubelet, or None if it can."""
    absent = [name for name in _PROGRAMS if not shutil.which(name, path=_PATH)]
    packages = "conda-forge: kubernetes-node, kubernetes-server, coredns"
    return f"not installed: {', '.join(absent)} ({packages})" if absent else containerd.missing()


class KubeletMachine:
    """A running machine. Its kubelet starts with ``kubeadm join``."""

    def __init__(self, folder: Path, init_pid: int, environment: dict[str, str]) -> None:
        self.folder = folder
        self._enter = ["nsenter", "--target", str(init_pid), "--net", "--mount", "--uts", "--pid", "--ipc"]
        self._environment = environment

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command on the machine to its end."""
        return subprocess.run(
            [*self._enter, "sh", "-c", script], env=self._environment, stdin=subprocess.DEVNULL, capture_output=True,
            text=True, timeout=3 * PATIENCE_S, check=False,
        )  # fmt: skip

    def ok(self, script: str) -> str:
        """Run a shell command that must succeed, and return its output."""
        done = self.run(script)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@contextmanager
def kubelet_machine(folder: Path, hosts: Hosts, name: str) -> Iterator[KubeletMachine]:
    """Boot a machine on a host. At the end, its processes, mounts and control groups are removed."""
    namespace = hosts.enter(name)[-1]
    _write_files(folder, cgroup=namespace)
    environment = {"PATH": f"{folder}/bin:{_PATH}", "MACHINE": str(folder), "ADDRESS": hosts.address(name)}
    unshare = ["unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = ["nsenter", f"--net=/run/netns/{namespace}", *unshare, "sh", "-c", _BOOT, "boot", name]
    with _cgroup(namespace), subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL) as boot:
        try:
            wait_until(lambda: (folder / "booted").exists() or boot.poll() is not None, PATIENCE_S)
            machine = KubeletMachine(folder, psutil.Process(boot.pid).children()[0].pid, environment)
            images = f"ctr --namespace k8s.io images import {folder}/images.tar"
            wait_until(lambda: machine.run(images).returncode == 0, PATIENCE_S)
            yield machine
        finally:
            # The end of process 1 ends all other processes of the machine, and then unshare exits.
            for init in psutil.Process(boot.pid).children() if boot.poll() is None else ():
                init.send_signal(signal.SIGKILL)


def _write_files(folder: Path, *, cgroup: str) -> None:
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": f"/{cgroup}",
        "failCgroupV1": False,
        "failSwapOn": False,
        # The disk belongs to the host, and may be nearly full.
        "evictionHard": {"memory.available": "1Mi"},
        "imageGCHighThresholdPercent": 100,
    }
    for path, text in {
        "bin/systemctl": _SYSTEMCTL,
        "cni.template": json.dumps(_CNI),
        "containerd.toml": _CONTAINERD.format(pause=PAUSE, folder=folder),
        "kubelet.d/machine.conf": json.dumps(settings),
    }.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)
    (folder / "bin/systemctl").chmod(0o755)
    busybox = find_busybox()
    assert busybox is not None
    write_archive(folder / "images.tar", busybox)


@contextmanager
def _cgroup(name: str) -> Iterator[None]:
    """A control group for the machine's pods, in every hierarchy."""
    tops = [_CGROUPS] if (_CGROUPS / "cgroup.procs").exists() else [p for p in _CGROUPS.iterdir() if not p.is_symlink()]
    for top in tops:
        (top / name).mkdir(exist_ok=True)
    try:
        yield
    finally:
        for top in tops:
            for path, _, _ in os.walk(top / name, topdown=False):
                with suppress(FileNotFoundError):
                    os.rmdir(path)
