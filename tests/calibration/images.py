"""The servers, and an image for each. Every node of every run unpacks its image, so the images have few files."""

from __future__ import annotations

import hashlib
import os
import shutil
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

from controlplane.qd.local_cluster.containerd_image import write_images
from tools.debian import DebianPackages, account_files, add_files, run_step


@dataclass(frozen=True)
class Server:
    """A command that listens on port 8080, and its Debian packages."""

    command: str
    packages: tuple[str, ...] = ()


SERVERS = {
    "nginx": Server("nginx -c /srv/nginx.conf", ("nginx",)),
    "gunicorn": Server("gunicorn -b :8080 web:wsgi", ("gunicorn",)),
    "gevent": Server("gunicorn -b :8080 -k gevent web:wsgi", ("gunicorn", "python3-gevent")),
    "uvicorn": Server("python3 -m uvicorn --host 0.0.0.0 --port 8080 web:asgi", ("python3-uvicorn",)),
    "node": Server("node web.js", ("nodejs",)),
    "go": Server("./web"),
    "grpc": Server("python3 health.py", ("python3-grpcio",)),
}
_PROGRAMS = sorted(Path(__file__).with_name("programs").glob("[a-z]*.*"))
_LEFT_OUT = (
    "debconf", "dpkg", "iproute2", "libdb5.3", "libjs-sphinxdoc", "libncursesw6", "libnsl2", "libreadline8",
    "libsqlite3-0", "libtirpc3", "python3-setuptools",
)  # fmt: skip
_UNUSED = ("usr/share/doc", "usr/include", "usr/lib/*/gconv", "usr/lib/python3/**/tests", "usr/lib/python3*/test")
#: Compiles the modules, as an installation would, and moves the standard library into the archive that Python searches.
_COMPILE = """
import compileall, pathlib, sys, zipfile
library = pathlib.Path(pathlib.__file__).parent
for folder in (library, pathlib.Path("/usr/lib/python3")):
    compileall.compile_dir(folder, quiet=1, legacy=True)
with zipfile.ZipFile("/usr/lib/python%d%d.zip" % sys.version_info[:2], "w") as archive:
    for path in library.rglob("*.pyc"):
        archive.write(path, path.relative_to(library))
for path in [*library.parent.glob("python3*/**/*.py"), *library.rglob("*.pyc")]:
    if path != library / "os.py":
        path.unlink()
"""


def image_folder(server: str, cache: Path) -> Path:
    """Return a folder with the image ``localhost/SERVER:1``, and build it if necessary. Raises BuildError."""
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in (Path(__file__), *_PROGRAMS))).hexdigest()
    archive = cache / f"{server}-{digest[:12]}" / "image.tar"
    if not archive.exists():
        print(f"building the image of {server}", flush=True)
        archive.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as made, tempfile.TemporaryFile() as layer:
            _fill(Path(made, "root"), server, cache)
            with tarfile.open(fileobj=layer, mode="w", format=tarfile.GNU_FORMAT) as written:
                written.add(Path(made, "root"), ".")
            settings = {"Env": ["PATH=/usr/sbin:/usr/bin"], "WorkingDir": "/srv"}
            write_images(Path(made, "image.tar"), layer, {f"localhost/{server}:1": settings})
            Path(made, "image.tar").rename(archive)
    return archive.parent


def _fill(root: Path, server: str, cache: Path) -> None:
    DebianPackages(("base-passwd", "busybox", *SERVERS[server].packages), _LEFT_OUT, cache).unpack(root)
    files = account_files(root) | {f"srv/{path.name}": path.read_text() for path in _PROGRAMS}
    add_files(root, files, {f"usr/bin/{name}": "busybox" for name in ("sh", "sleep", "true")})
    for name in ("tmp", "run"):
        (root / name).mkdir(exist_ok=True)
    for path in [path for pattern in _UNUSED for path in root.glob(pattern)]:
        shutil.rmtree(path)
    if (root / "usr/bin/python3").exists():
        run_step("chroot", root, "/usr/bin/python3", "-Bc", _COMPILE)
    if server == "go":
        run_step("go", "build", "-ldflags=-s", "web.go", cwd=root / "srv", env={**os.environ, "CGO_ENABLED": "0"})
