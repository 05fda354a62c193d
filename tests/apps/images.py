"""Builds container images from Debian packages, under the names of public images. They are for machines that cannot
pull images.

A manifest with ``image: redis:7`` then runs unchanged on ``make cluster RUNTIME=cri``::

    REDIS = Image("docker.io/library/redis:7", ["redis-server"], entrypoint='exec "$@"', command=["redis-server"])
    archive = build_images([REDIS], cache=Path("/var/tmp/images"))
    import_images([REDIS], archive, cluster=Path(".quarterdeck"))

Images that are built together share one layer, so each of them contains the packages of all. That takes a third of the
time. apt selects the packages with their dependencies and downloads them. Nothing is installed, and no maintainer
scripts run. The image definition must therefore list what such a script would create: users, links and directories.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import subprocess
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from controlplane.local.containerd_image import write_images
from controlplane.local.spec import CONTAINERD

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
#: Some packages have files in /bin and others in /usr/bin, which are the same directory. tar follows the link, but
#: ``dpkg-deb -x`` would replace it. Files that no program reads are omitted.
_UNPACK: Final = """
set -eo pipefail
root="$1"; shift
for package; do
  dpkg-deb --fsys-tarfile "$package" |
    tar --extract --directory "$root" --keep-directory-symlink --exclude=./usr/share/{doc,info,lintian,locale,man}
done
"""
_INSTALLED: Final = """\
Package: {}
Status: install ok installed
Architecture: all
Multi-Arch: allowed
Version: 99:0
Maintainer: nobody
Description: left out

"""
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: The ID of the image's first user. The next ones have the IDs below, as in most public images.
_FIRST_USER: Final = 999
_COMMAND_S: Final = 300.0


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
    _run(*ctr, "import", str(archive))
    for image in images:  # agents never remove images with such a name, even if the disk is full
        _run(*ctr, "tag", image.name, f"localhost/{image.name}")


def build_images(images: Sequence[Image], cache: Path, left_out: Sequence[str] = ()) -> Path:
    """Return an archive with these images from the cache, and build it if necessary.

    The archive's name depends on its contents: the packages with their versions, and the definitions of the images. Any
    number of processes may share the cache. ``left_out`` names further dependencies that the images do not need."""
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        wanted = (*_BASE, *(package for image in images for package in image.packages))
        # There is one line for each package that the folder lacks, with its URL, its file name, which contains the
        # version, and more.
        lines = _apt(cache, left_out, "none", "--print-uris", "install", *wanted).splitlines()
        files = [line.split()[1] for line in lines]
        content = json.dumps([[asdict(image) for image in images], sorted(files)], sort_keys=True, default=list)
        code = Path(__file__).read_bytes()
        archive = cache / f"{hashlib.sha256(content.encode() + code).hexdigest()}.tar"
        if not archive.exists():
            _apt(cache, left_out, "packages", "--download-only", "install", *wanted)
            with tempfile.TemporaryDirectory(dir=cache) as made:
                _write(images, [cache / "packages" / file for file in files], Path(made))
                (Path(made) / "image.tar").rename(archive)
        return archive


def _apt(cache: Path, left_out: Sequence[str], packages: str, *words: str) -> str:
    """Run apt-get. It treats only the omitted packages as installed, and stores its packages in this folder of the
    cache."""
    (cache / packages / "partial").mkdir(parents=True, exist_ok=True)
    installed = cache / "installed"
    stanzas = "".join(_INSTALLED.format(name) for name in (*_LEFT_OUT, *left_out))
    # this check keeps the file's time, by which apt decides whether its cache is still valid
    if not installed.exists() or installed.read_text() != stanzas:
        installed.write_text(stanzas)
    options = {
        "Dir::State::status": installed,
        "Dir::Cache::archives": cache / packages,
        "Dir::Cache::pkgcache": cache / "pkgcache.bin",
        "Dir::Cache::srcpkgcache": cache / "srcpkgcache.bin",
        "APT::Sandbox::User": "root",
        "Acquire::Retries": "5",
        "Debug::NoLocking": "true",
    }
    settings = [word for name, value in options.items() for word in ("-o", f"{name}={value}")]
    return _run("apt-get", *settings, "--quiet=2", "--yes", "--no-install-recommends", *words)


def _write(images: Sequence[Image], packages: Sequence[Path], folder: Path) -> None:
    """Unpack the packages in the folder, and create ``image.tar`` there."""
    root = folder / "root"
    for name in ("bin", "lib", "lib64", "sbin"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    _run("bash", "-c", _UNPACK, "unpack", str(root), *map(str, packages))
    files = _accounts(root, [user for image in images for user in image.users])
    links = dict(_LINKS)
    for image in images:
        files.update(image.files)
        links.update(image.links)
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
        (root / path).chmod(0o755 if text.startswith("#!") else 0o644)
    for path, target in links.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).symlink_to(target)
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


def _accounts(root: Path, users: Sequence[str]) -> dict[str, str]:
    """The files for looking up users and hosts that the packages' scripts would create."""
    masters = root / "usr" / "share" / "base-passwd"
    numbered = [(name, _FIRST_USER - index) for index, name in enumerate(users)]
    people = [f"{name}:x:{number}:{number}::/nonexistent:/usr/sbin/nologin\n" for name, number in numbered]
    groups = [f"{name}:x:{number}:\n" for name, number in numbered]
    return {
        "etc/passwd": (masters / "passwd.master").read_text().replace(":*:", ":x:") + "".join(people),
        "etc/group": (masters / "group.master").read_text().replace(":*:", ":x:") + "".join(groups),
        "etc/nsswitch.conf": "hosts: files dns\n",
    }


def _run(*command: str) -> str:
    """Run a command, and return its output.

    Raises AssertionError with the error output if the command fails. apt fails if it does not know a package, or if a
    package's version no longer exists; then run ``apt-get update``."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_COMMAND_S)
    assert done.returncode == 0, f"{' '.join(command)[:300]} ended {done.returncode}: {done.stderr.strip()}"
    return done.stdout
