"""Limits work with control groups of version 2. QEMU boots Debian's kernel, with this machine's files read-only."""

from __future__ import annotations

import json
import lzma
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from controlplane.qd.local_cluster.containerd_image import find_busybox
from tests.conftest import not_run
from tests.containers.cgroup_guest import ANSWERS
from tests.e2e.support import REPOSITORY

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1500),
    pytest.mark.needs("apt-get", "apt"),
    pytest.mark.needs("cpio", "cpio"),
    pytest.mark.needs("qemu-system-x86_64", "qemu-system-x86"),
]

#: The modules for the host's files and for images. Their order depends on the kernel, so each is tried twice.
MODULES = (
    "virtio", "virtio_ring", "virtio_pci_legacy_dev", "virtio_pci_modern_dev", "virtio_pci", "netfs", "fscache",
    "9pnet", "9pnet_virtio", "9p", "overlay",
)  # fmt: skip
#: The folder of the repository may be below /tmp, so temporary files go to /run.
INIT = f"""#!/busybox sh
for module in {" ".join(MODULES * 2)}; do /busybox insmod /$module.ko 2>/dev/null; done
/busybox mkdir /host
/busybox mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
for pair in proc:proc sysfs:sys cgroup2:sys/fs/cgroup devtmpfs:dev tmpfs:run; do
  /busybox mount -t ${{pair%:*}} none /host/${{pair#*:}}
done
export PATH=/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/run PYTHONPATH={REPOSITORY}
exec /busybox switch_root /host /bin/sh -c '{sys.executable} -m tests.containers.cgroup_guest; sleep 1'
"""


def unpacked_kernel(cache: Path) -> Path:
    """Download the kernel once. Return a folder with the kernel and its modules."""
    folder = cache / "kernel"
    if not folder.exists():
        depends = subprocess.check_output(["apt-cache", "depends", "linux-image-amd64"], text=True)
        subprocess.run(
            ["apt-get", "download", re.findall(r"Depends: (linux-image-\S+)", depends)[0]], cwd=cache, check=True
        )
        (package,) = cache.glob("*.deb")
        subprocess.run(["dpkg-deb", "--extract", package, cache / "all"], check=True)
        (new := cache / "new").mkdir(exist_ok=True)
        shutil.copy(next(cache.glob("all/boot/vmlinuz-*")), new / "vmlinuz")
        for path in cache.glob("all/**/*.ko*"):
            if (name := path.name.partition(".")[0]) in MODULES:
                data = path.read_bytes()
                (new / f"{name}.ko").write_bytes(lzma.decompress(data) if path.suffix == ".xz" else data)
        shutil.rmtree(cache / "all")
        package.unlink()
        new.rename(folder)
    return folder


def test_limits_work_in_a_container_and_in_delegated_groups(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    if (busybox := find_busybox()) is None:
        not_run("no static busybox (package busybox-static)")
    assert pytestconfig.cache is not None
    kernel, files = unpacked_kernel(pytestconfig.cache.mkdir("cgroup-v2")), tmp_path / "files"
    shutil.copytree(kernel, files, ignore=shutil.ignore_patterns("vmlinuz"))
    shutil.copy(str(busybox), files / "busybox")
    (files / "init").write_text(INIT)
    (files / "init").chmod(0o755)
    subprocess.run("ls | cpio --quiet -o -H newc >../initrd", shell=True, cwd=files, check=True)
    machine = [
        "qemu-system-x86_64", "-m", "1024", "-nographic", "-no-reboot", "-nic", "none",
        "-kernel", kernel / "vmlinuz", "-initrd", tmp_path / "initrd",
        "-append", "console=ttyS0 loglevel=1 panic=-1 mitigations=off cryptomgr.notests",
        "-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
    ]  # fmt: skip
    console = subprocess.check_output(machine, stdin=subprocess.DEVNULL, timeout=1200, text=True, errors="replace")
    assert ANSWERS in console, console
    assert json.loads(console.partition(ANSWERS)[2].splitlines()[0]) == {
        "top group": True,
        "login session": False,
        "delegated scope": True,
        "delegated service": False,
        "service with a subgroup": True,
        "limits": "0::/ 50000 100000 33554432",
        "resized by the next agent": "0::/ 10000 100000 67108864",
        "throttled": "yes",
        "hungry child": "137 OOMKilled",
        "groups left": ["init"],
    }
