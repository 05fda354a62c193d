"""Builds a disk with Debian testing and Quarterdeck. The slow steps run in a chroot, because emulation is slower."""

from __future__ import annotations

import lzma
import os
import re
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

from controlplane.local.containerd_image import find_busybox
from tests.e2e.support import REPOSITORY

ENVIRONMENT = "/opt/quarterdeck"
#: A second Python of the distribution, to which a test switches.
OTHER_PYTHON = "python3.13"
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


def debian(cache: Path) -> Path:
    """Return a folder with Debian, from the mirror that apt uses. ``pytest --cache-clear`` gets a newer one."""
    root, new = cache / "debian", cache / "new"
    if not root.exists():
        mirrors = subprocess.check_output(
            ["apt-get", "indextargets", "--format=$(REPO_URI)", "Label: Debian"], text=True
        )
        shutil.rmtree(new, ignore_errors=True)
        options = ("--force-check-gpg", "--variant=minbase", f"--include={','.join(_PACKAGES)}")
        _run("unshare", "--mount", "debootstrap", *options, "testing", new, *mirrors.split()[:1])
        shutil.rmtree(new / "var/cache/apt/archives")
        new.rename(root)
    return root


def build(base: Path, folder: Path, *, name: str, address: str, gateway: str) -> None:
    """Write the files ``disk``, ``vmlinuz``, ``initrd.img``, and the ``key`` for SSH, into a folder."""
    root = folder / "root"
    _run("cp", "--archive", "--reflink=auto", base, root)
    try:
        _install(root)
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
        files = {
            "etc/hostname": name,
            "etc/hosts": f"127.0.0.1 localhost {name}",
            "etc/resolv.conf": "",
            "etc/systemd/network/lan.network": f"[Match]\nName=en*\n[Network]\nAddress={address}/24\nGateway={gateway}",
            "etc/ssh/sshd_config.d/fast.conf": "UsePAM no\nKexAlgorithms curve25519-sha256",
            "root/.ssh/authorized_keys": (folder / "key.pub").read_text(),
        }
        for path, text in files.items():
            (root / path).parent.mkdir(exist_ok=True)
            (root / path).write_text(f"{text}\n")
        _run("chroot", root, "systemctl", "enable", "systemd-networkd")
        _run("chroot", root, "systemctl", "mask", *_MASKED)
        _write_boot_files(root, folder)
        _run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", root, folder / "disk", "16G")
    finally:
        shutil.rmtree(root)


def _write_boot_files(root: Path, folder: Path) -> None:
    """Copy the kernel, and write an initrd that only mounts the disk. Debian's own takes minutes under emulation."""
    (kernel,) = root.glob("boot/vmlinuz-*")
    shutil.copy(kernel, folder / "vmlinuz")
    (files := folder / "initrd").mkdir()
    modprobe = ("modprobe", "--show-depends", "--all", f"--set-version={kernel.name.removeprefix('vmlinuz-')}")
    needed = subprocess.check_output(["chroot", root, *modprobe, "virtio_pci", "virtio_blk", "ext4"], text=True)
    for number, module in enumerate(dict.fromkeys(re.findall(r"insmod /(\S+)", needed))):
        (files / f"{number:02}.ko").write_bytes(lzma.decompress((root / module).read_bytes()))
    shutil.copy(str(find_busybox()), files / "busybox")
    (files / "init").write_text(_INIT)
    _run("sh", "-c", "chmod +x init && ls | ./busybox cpio -o -H newc >../initrd.img", cwd=files)


def _install(root: Path) -> None:
    """Follow the install page, with a wheel of this working tree. pip reaches its index as it does outside."""
    _run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", root / "srv", cwd=REPOSITORY)
    for file in ("etc/hosts", "etc/resolv.conf"):
        shutil.copy(f"/{file}", root / file)
    shutil.copy(os.environ.get("PIP_CERT") or ssl.get_default_verify_paths().cafile, root / _AUTHORITIES)
    script = f"python3 -m venv {ENVIRONMENT} && . {ENVIRONMENT}/bin/activate && pip install --quiet /srv/*.whl"
    _run("chroot", root, "env", f"PIP_CERT=/{_AUTHORITIES}", "PATH=/usr/bin", "sh", "-c", script)
