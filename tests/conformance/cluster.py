"""Starts a local cluster that has the images of the conformance tests."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from controlplane.qd.local_cluster.containerd_image import find_busybox, write_archive
from tests.apps.images import Image, build_images, import_images
from tests.conformance.support import IMAGE, IMAGE_ENTRYPOINT, IMAGE_NONROOT, PATIENCE
from tests.e2e.support import REPOSITORY, Qd

__all__ = ["running_cluster"]

_PACKAGES: Final = ("bind9-dnsutils", "curl", "iproute2", "libc-bin", "netcat-openbsd", "python3")
_IDLE: Final = ("sleep", "infinity")
_IMAGES: Final = (
    Image(IMAGE, _PACKAGES, 'exec "$@"', _IDLE, files={"mnt/empty": ""}, links={"usr/bin/nc": "nc.openbsd"}),
    Image(IMAGE_NONROOT, (), 'exec "$@"', _IDLE, user="1234"),
    Image(IMAGE_ENTRYPOINT, (), 'exec echo entrypoint "$@"', ("default", "arguments")),
)
_CACHE: Final = REPOSITORY / ".pytest_cache" / "d" / "images"


@contextmanager
def running_cluster(runtime: str, replicas: int, port_base: int, logs: Path) -> Iterator[Path]:
    """Run a cluster with two nodes during a ``with`` block, and yield its kubeconfig.

    Args:
        logs: receives the logs of replicas and agents before the cluster is destroyed.
    """
    archive = build_images(_IMAGES, _CACHE)
    with tempfile.TemporaryDirectory(prefix="qd-") as folder:  # the path of a socket must be short
        Path(folder).chmod(0o755)  # pods run as other users, too
        qd = Qd(Path(folder))
        qd.environment["QD_REGISTRIES"] = str(Path(__file__).with_name("registries.yaml"))
        shape = (f"--replicas={replicas}", "--nodes=2", f"--port-base={port_base}", f"--runtime={runtime}")
        try:
            qd.ok("local", "up", *shape, f"--timeout={120 * PATIENCE}", timeout_s=150 * PATIENCE)
            if runtime == "cri":
                import_images(_IMAGES, archive, cluster=qd.root)
            else:
                _offer_images(archive, qd.root / "images")
            yield qd.root / "kubeconfig"
        finally:
            if (qd.root / "logs").is_dir():
                shutil.copytree(qd.root / "logs", logs, dirs_exist_ok=True)
            qd.clean_up()


def _offer_images(archive: Path, folder: Path) -> None:
    """Put the images into the folder where agents without containers look for them."""
    busybox = find_busybox()
    assert busybox is not None, "a static busybox is missing (apt-get install busybox-static)"
    folder.mkdir(exist_ok=True)
    shutil.copyfile(archive, folder / "tools.tar")
    write_archive(folder / "busybox.tar", busybox)
