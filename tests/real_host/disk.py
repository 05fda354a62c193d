"""Builds a disk with Debian testing and Quarterdeck. The slow steps run in a chroot, because emulation is slower."""

from __future__ import annotations

import lzma
import os
import re
import shutil
import ssl
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from controlplane.qd.local_cluster.containerd_image import find_busybox
from tests.e2e.support import REPOSITORY
from tools.debian import add_files

ENVIRONMENT = "/opt/quarterdeck"
#: The Python after Debian's default one. A test switches to it, as an upgrade of the distribution does.
OTHER_PYTHON = "python3.15"
_AUTHORITIES = "etc/ssl/certs/ca-certificates.crt"
_PACKAGES = (
    "systemd-sysv", "udev", "dbus", "kmod", "linux-image-amd64", "e2fsprogs", "ufw", "nftables", "iproute2",
    "procps", "python3-venv", f"{OTHER_PYTHON}-venv", "restic", "openssh-server", "ca-certificates",
)  # fmt: skip
#: An emulated switch between processes is expensive, so the time slices are made longer.
_INIT = """#!/busybox sh
/busybox mkdir /debug && /busybox mount -t debugfs none /debug
echo 5000000 >/debug/sched/base_slice_ns
for feature in NO_HRTICK NO_WAKEUP_PREEMPTION; do echo $feature >/debug/sched/features; done
for module in /*.ko; do /busybox insmod $module; done
/busybox mount -t devtmpfs none /dev && /busybox mount -t ext4 /dev/vda /root
exec /busybox switch_root /root /sbin/init
"""
#: Units that only take time.
_MASKED = (
    "ldconfig",
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
    "e2scrub_reap",
    "getty.target",
    "systemd-hwdb-update",
)


def _run(*command: str | Path, cwd: Path | None = None) -> None:
    subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, check=True)


def mirrors() -> list[str]:
    """Return the mirrors of Debian that apt uses."""
    command = ["apt-get", "indextargets", "--format=$(REPO_URI)", "Label: Debian"]
    return subprocess.check_output(command, text=True).split()


def build_wheel(folder: Path) -> Path:
    """Build a wheel of this working tree."""
    _run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=REPOSITORY)
    return next(folder.glob("quarterdeck-*.whl"))


def debian(cache: Path) -> Path:
    """Return a folder with Debian, from the mirror that apt uses. ``pytest --cache-clear`` gets a newer one."""
    root, new = cache / "debian", cache / "new"
    if not root.exists():
        shutil.rmtree(new, ignore_errors=True)
        options = ("--force-check-gpg", "--variant=minbase", f"--include={','.join(_PACKAGES)}")
        _run("unshare", "--mount", "debootstrap", *options, "testing", new, *mirrors()[:1])
        shutil.rmtree(new / "var/cache/apt/archives")
        new.rename(root)
    return root


def build(base: Path, folder: Path, *, name: str, address: str, gateway: str) -> None:
    """Write the files ``disk``, ``vmlinuz``, ``initrd.img``, and the ``key`` for SSH, into a folder."""
    root = folder / "root"
    _run("cp", "--archive", "--reflink=auto", base, root)
    try:
        _install(root)
        configure(root, folder, name=name, address=address, gateway=gateway)
        _run("chroot", root, "systemctl", "enable", "systemd-networkd")
        _run("chroot", root, "systemctl", "mask", *_MASKED)
        pack(root, folder, busybox=Path(str(find_busybox())), modprobe=("chroot", root, "modprobe"))
    finally:
        shutil.rmtree(root)


def configure(root: Path, folder: Path, *, name: str, address: str, gateway: str) -> None:
    """Give a system its name and its network, and write the ``key`` for SSH into a folder."""
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
    files = {
        "etc/hostname": name,
        "etc/hosts": f"127.0.0.1 localhost {name}",
        "etc/resolv.conf": "",
        "etc/systemd/network/lan.network": f"[Match]\nName=en*\n[Network]\nAddress={address}/24\nGateway={gateway}",
        "etc/ssh/sshd_config.d/fast.conf": "UsePAM no\nKexAlgorithms curve25519-sha256",
        "root/.ssh/authorized_keys": (folder / "key.pub").read_text(),
    }
    add_files(root, {path: f"{text}\n" for path, text in files.items()}, {})


def pack(root: Path, folder: Path, *, busybox: Path, modprobe: Sequence[str | Path]) -> None:
    """Write the disk, the kernel, and an initrd that only mounts the disk. Debian's takes minutes under emulation."""
    _run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", root, folder / "disk", "16G")
    (kernel,) = root.glob("lib/modules/*/vmlinuz")
    shutil.copy(kernel, folder / "vmlinuz")
    (files := folder / "initrd").mkdir()
    options = ("--show-depends", "--all", f"--set-version={kernel.parent.name}")
    needed = subprocess.check_output([*modprobe, *options, "virtio_pci", "virtio_blk", "ext4"], text=True)
    for number, module in enumerate(dict.fromkeys(re.findall(r"insmod \S*/(lib/modules/\S+)", needed))):
        (files / f"{number:02}.ko").write_bytes(lzma.decompress((root / module).read_bytes()))
    shutil.copy(busybox, files / "busybox")
    (files / "init").write_text(_INIT)
    _run("sh", "-c", "chmod +x init && ls | busybox cpio -o -H newc >../initrd.img", cwd=files)


def _install(root: Path) -> None:
    """Follow the install page, with a wheel of this working tree. pip reaches its index as it does outside."""
    build_wheel(root / "srv")
    for file in ("etc/hosts", "etc/resolv.conf"):
        shutil.copy(f"/{file}", root / file)
    shutil.copy(os.environ.get("PIP_CERT") or ssl.get_default_verify_paths().cafile, root / _AUTHORITIES)
    script = f"python3 -m venv {ENVIRONMENT} && . {ENVIRONMENT}/bin/activate && pip install --quiet /srv/*.whl"
    _run("chroot", root, "env", f"PIP_CERT=/{_AUTHORITIES}", "PATH=/usr/bin", "sh", "-c", script)
