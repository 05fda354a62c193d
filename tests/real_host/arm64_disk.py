"""Builds a disk with Debian testing for arm64. It only unpacks the packages, because the host cannot run them."""

from __future__ import annotations

import os
import shutil
import sys
import uuid
from pathlib import Path
from unittest.mock import patch

from tests.e2e.support import REPOSITORY
from tests.real_host import disk
from tools.debian import DebianPackages, account_files, add_files, run_step

BUSYBOX = "usr/bin/busybox"
_GLIBC_MINOR = 43
_PACKAGES = (
    "?essential", "systemd-sysv", "udev", "dbus", "kmod", "linux-image-arm64-16k", "nftables", "iproute2", "procps",
    "mount", "python3-venv", "restic", "openssh-server", "busybox-static",
)  # fmt: skip
#: The other drivers only take time.
_DRIVERS = {"block", "char", "net", "virtio"}
#: Units that only take time.
_MASKED = ("getty.target", "systemd-hwdb-update.service")
_APT = """
APT::Architecture "arm64"; APT::Architectures "arm64"; APT::Sandbox::User "root";
Dir::State "{0}"; Dir::Cache "{0}"; Dir::Etc::SourceList "{0}/sources.list"; Dir::Etc::SourceParts "-";
"""
#: The guest reaches no index. It compiles only the modules that it imports.
_PIP = "[install]\nno-index = yes\nfind-links = /srv/wheels\ncompile = no\n"


def debian(cache: Path) -> Path:
    """Return a folder with Debian. ``pytest --cache-clear`` gets a newer one."""
    root, apt = cache / "debian-arm64", cache / "apt-arm64"
    if not root.exists():
        shutil.rmtree(apt, ignore_errors=True)
        source = f"deb [target=Packages] {disk.mirrors()[0]} testing main\n"
        add_files(apt, {"apt.conf": _APT.format(apt), "sources.list": source}, {})
        with patch.dict(os.environ, APT_CONFIG=str(apt / "apt.conf")):
            run_step("apt-get", "update", "--error-on=any")
            DebianPackages(_PACKAGES, ("initramfs-tools",), apt).unpack(apt / "root")
        _set_up(apt / "root")
        (apt / "root").rename(root)
        shutil.rmtree(apt)
    return root


def _set_up(root: Path) -> None:
    """Do the work of the packages' scripts. systemd adds its own users when it boots."""
    (modules,) = root.glob("lib/modules/*")
    for drivers in modules.glob("kernel/drivers/*"):
        if drivers.name not in _DRIVERS:
            shutil.rmtree(drivers)
    run_step("depmod", "--basedir", root, modules.name)
    run_step(sys.executable, "-m", "compileall", "-q", *root.glob("usr/lib/python3.*"))
    run_step("ssh-keygen", "-t", "ed25519", "-N", "", "-f", root / "etc/ssh/ssh_host_ed25519_key")
    shutil.copy(root / "usr/share/openssh/sshd_config", root / "etc/ssh")
    files = {**account_files(root, ["sshd"]), "etc/machine-id": f"{uuid.uuid4().hex}\n", "etc/pip.conf": _PIP}
    certificates = sorted(root.glob("usr/share/ca-certificates/mozilla/*"))
    files["etc/ssl/certs/ca-certificates.crt"] = "".join(one.read_text() for one in certificates)
    units = ("ssh.service", "systemd-networkd.service")
    links = {f"etc/systemd/system/multi-user.target.wants/{one}": f"/lib/systemd/system/{one}" for one in units}
    add_files(root, files, links | {f"etc/systemd/system/{one}": "/dev/null" for one in _MASKED})


def build(base: Path, folder: Path, media: Path, *, name: str, address: str, gateway: str) -> None:
    """Write the files of ``disk.build``. The disk has the wheels in ``/srv/wheels``, and a copy of ``media``."""
    root = folder / "root"
    run_step("cp", "--archive", "--reflink=auto", base, root)
    try:
        shutil.copytree(media, root / "media", dirs_exist_ok=True)
        _download_wheels(root / "srv/wheels", python=(root / "usr/bin/python3").readlink().name.removeprefix("python"))
        disk.configure(root, folder, name=name, address=address, gateway=gateway)
        disk.pack(root, folder, busybox=root / BUSYBOX, modprobe=("modprobe", "--dirname", root))
    finally:
        shutil.rmtree(root)


def _download_wheels(folder: Path, *, python: str) -> None:
    """Get the files of the lock file for arm64. Only pysyncobj, which is pure Python, may lack a wheel."""
    pip = (sys.executable, "-m", "pip")
    platforms = [f"--platform=manylinux_2_{minor}_aarch64" for minor in range(_GLIBC_MINOR, 16, -1)]
    target = (*platforms, "--platform=manylinux2014_aarch64", f"--python-version={python}")
    run_step(*pip, "download", "--no-deps", *target, "--dest", folder, "-r", REPOSITORY / "requirements/runtime.txt")
    (source,) = folder.glob("*.tar.gz")
    run_step(*pip, "wheel", "--no-deps", "--use-pep517", "--wheel-dir", folder, source)
    disk.build_wheel(folder)
