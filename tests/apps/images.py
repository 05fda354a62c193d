"""Builds container images from Debian packages, under the names of public images. They are for machines that cannot
pull images.

A manifest with ``image: redis:7`` then runs unchanged on ``make cluster RUNTIME=cri``::

    REDIS = Image("docker.io/library/redis:7", ["redis-server"], entrypoint='exec "$@"', command=["redis-server"])
    archive = build_images([REDIS], cache=Path("/var/tmp/images"))
    import_images([REDIS], archive, cluster=Path(".quarterdeck"))

Images that are built together share one layer, so each of them contains the packages of all. That takes a third of the
time. No maintainer scripts run (``tools.debian``), so the image definition must list what such a script would create:
users, links and directories.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from controlplane.qd.local_cluster.containerd_image import write_images
from controlplane.qd.local_cluster.spec import CONTAINERD
from tools import debian
from tools.debian import DebianPackages, account_files, add_files, run_step

__all__ = ["Image", "build_images", "import_images"]

#: The packages of every Debian image, or those with the programs that entrypoints and probes use. The last one keeps
#: apt from choosing a package that needs all of perl.
_BASE: Final = (
    "base-files", "base-passwd", "bash", "coreutils", "dash", "findutils", "grep", "hostname", "mawk", "sed",
    "usr-is-merged",
)  # fmt: skip
#: Dependencies that nothing here uses. They would be half of WordPress' image.
_LEFT_OUT: Final = (
    "adduser", "debconf", "default-mysql-client", "dpkg", "libperl5.36", "mariadb-client", "passwd", "perl",
    "perl-base", "php-gd", "procps", "tar",
)  # fmt: skip
_LINKS: Final = {"usr/bin/awk": "mawk"}
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True)
class Image:
    """The contents of an image. Paths in it have no leading slash.

    Attributes:
        name: the full name, with the registry and a tag.
        packages: Debian packages; their dependencies are included, but not their recommendations.
        entrypoint: a script for ``/bin/sh -e``; its arguments are a container's ``args``, or ``command``.
        command: the image's default arguments.
        environment: variables for every process in the image.
        files: maps paths to texts; a text that starts with ``#!`` becomes a program.
        links: maps paths to link targets, such as those that ``update-alternatives`` would create.
        users: additional users for ``/etc/passwd``, each with a group of the same name.
        user: the user of the image's processes; root if it is empty.
    """

    name: str
    packages: Sequence[str]
    entrypoint: str
    command: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    links: Mapping[str, str] = field(default_factory=dict)
    users: Sequence[str] = ()
    user: str = ""


def import_images(images: Sequence[Image], archive: Path, *, cluster: Path) -> None:
    """Import the archive's images into the containerd of a running cluster.

    Args:
        cluster: the folder of ``qd local up --runtime cri``, usually ``.quarterdeck``.
    """
    ctr = ("ctr", "--address", str(cluster.resolve() / CONTAINERD / "cri.sock"), "--namespace", "k8s.io", "images")
    run_step(*ctr, "import", str(archive))
    for image in images:  # agents never remove images with such a name, even if the disk is full
        run_step(*ctr, "tag", image.name, f"localhost/{image.name}")


def build_images(images: Sequence[Image], cache: Path, left_out: Sequence[str] = ()) -> Path:
    """Return an archive with these images from the cache, and build it if necessary.

    The archive's name depends on its contents: the packages with their versions, and the definitions of the images. Any
    number of processes may share the cache. ``left_out`` names further dependencies that the images do not need."""
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        wanted = (*_BASE, *(package for image in images for package in image.packages))
        packages = DebianPackages(wanted, (*_LEFT_OUT, *left_out), cache)
        content = json.dumps(
            [[asdict(image) for image in images], sorted(packages.files())], sort_keys=True, default=list
        )
        code = Path(__file__).read_bytes() + Path(debian.__file__).read_bytes()
        archive = cache / f"{hashlib.sha256(content.encode() + code).hexdigest()}.tar"
        if not archive.exists():
            with tempfile.TemporaryDirectory(dir=cache) as made:
                _write(images, packages, Path(made))
                (Path(made) / "image.tar").rename(archive)
        return archive


def _write(images: Sequence[Image], packages: DebianPackages, folder: Path) -> None:
    """Unpack the packages in the folder, and create ``image.tar`` there."""
    root = folder / "root"
    packages.unpack(root)
    files = account_files(root, [user for image in images for user in image.users])
    links = dict(_LINKS)
    for image in images:
        files.update(image.files)
        links.update(image.links)
    add_files(root, files, links)
    with (folder / "layer.tar").open("w+b") as layer:
        with tarfile.open(fileobj=layer, mode="w", format=tarfile.GNU_FORMAT) as written:
            written.add(root, ".")
        write_images(folder / "image.tar", layer, {image.name: _config(image) for image in images})


def _config(image: Image) -> dict[str, str | list[str]]:
    return {
        "User": image.user,
        "Entrypoint": ["/bin/sh", "-ec", image.entrypoint, "entrypoint"],
        "Cmd": list(image.command),
        "Env": [f"{name}={value}" for name, value in {"PATH": _PATH, **image.environment}.items()],
    }
