"""The registry of a run. It has stand-ins for the suite's images, or copies of the real ones.

A stand-in has the program that Kubernetes' source builds for the image, and Debian's packages instead of Alpine's.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import socket
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests.ports import free_port
from tools.bench.go_programs import KUBERNETES, current_kubernetes
from tools.debian import BuildError, DebianPackages, account_files, add_files, run_step
from tools.oci import write_oci_archive

__all__ = ["PAUSE", "REGISTRY", "filled_registry", "serving"]

REGISTRY: Final = "registry.k8s.io"
PAUSE: Final = f"{REGISTRY}/pause:3.10.2"
_PROGRAMS: Final = (
    "agnhost",
    "consume-cpu",
    "etcd",
    "nonewprivs",
    "regression-issue-74839",
    "resource-consumer",
    "sample-apiserver",
)
_PATH: Final = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_LEFT_OUT: Final = ("adduser", "debconf", "dpkg", "init-system-helpers", "perl-base", "python3", "awk")
#: Debian's busybox lacks this command.
_PRINTENV: Final = """#!/bin/sh
[ $# != 0 ] || exec env
exec awk 'BEGIN { for (i = 1; i < ARGC; i++) if (ARGV[i] in ENVIRON) print ENVIRON[ARGV[i]]; else code = 1
                  exit code }' "$@"
"""
_PAUSE_SOURCE: Final = """\
#include <signal.h>
#include <unistd.h>
static void end(int number) { _exit(0); }
int main(void) { signal(SIGTERM, end); signal(SIGINT, end); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
"""
#: Tests expect the messages of busybox's shell, but Debian's build of it drops variables with unusual names.
_SHELL_SOURCE: Final = """\
#include <ctype.h>
#include <unistd.h>
int main(int count, char **words, char **variables) {
    for (; *variables; variables++)
        for (char *at = *variables; *at && *at != '='; at++)
            if (*at != '_' && !(at == *variables ? isalpha(*at) : isalnum(*at))) return execv("/bin/bash", words);
    return execv("/bin/busybox", words);
}
"""
_NGINX: Final = """\
pid /tmp/nginx.pid; error_log stderr; events {}
http { access_log off; server { listen 80; root /usr/share/nginx/html; } }
"""
_PAUSE_CONFIG: Final = {"Entrypoint": ["/pause"], "User": "65535:65535"}


def _compile(source: str, root: Path, path: str) -> None:
    root.with_suffix(".c").write_text(source)
    run_step("cc", "-static", "-s", "-o", root / path, root.with_suffix(".c"))


def _debian(root: Path, *packages: str) -> None:
    """Unpack packages, and let busybox provide all other commands. In Debian's build, wget and nc lack options."""
    always = ("base-passwd", "bash", "busybox", "netcat-openbsd", "wget")
    DebianPackages((*always, *packages), _LEFT_OUT, KUBERNETES / "apt").unpack(root)
    add_files(root, {**account_files(root), "bin/printenv": _PRINTENV}, {"bin/nc": "nc.openbsd"})
    _compile(_SHELL_SOURCE, root, "bin/sh")
    for command in run_step(root / "bin/busybox", "--list").split():
        if not (path := root / "bin" / command).is_symlink() and not path.exists():
            path.symlink_to("busybox")
    for folder in ("home", "mnt", "root", "tmp", "var/log", "var/run"):
        (root / folder).mkdir(parents=True, exist_ok=True)
    (root / "tmp").chmod(0o1777)


def _tools(root: Path, more: Sequence[str] = ()) -> None:
    _debian(root, "bind9-dnsutils", "curl", "iproute2", "libc-bin", "socat", "util-linux", *more)
    accounts = account_files(root)
    accounts["etc/passwd"] += "user-defined-in-image:x:1000:1000::/home:/bin/sh\n"
    accounts["etc/group"] += "user-defined-in-image:x:1000:\ngroup-defined-in-image:x:50000:user-defined-in-image\n"
    add_files(root, accounts, {})


def _nginx(root: Path) -> None:
    _debian(root, "curl", "nginx")
    add_files(root, {"etc/nginx/nginx.conf": _NGINX}, {})


def _program(name: str, path: str, root: Path, mode: int = 0o755) -> None:
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(KUBERNETES / name, root / path)
    (root / path).chmod(mode)


def _pause(root: Path) -> None:
    root.mkdir()
    _compile(_PAUSE_SOURCE, root, "pause")


def _agnhost(root: Path) -> None:
    _program("agnhost", "agnhost", root)
    (root / "agnhost-2").symlink_to("agnhost")
    (root / "uploads").mkdir()
    files = ("-keyout", root / "localhost.key", "-out", root / "localhost.crt")
    run_step("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost", *files)
    (root / "localhost.key").chmod(0o644)


def _consumer(root: Path) -> None:
    _debian(root, "stress")
    _program("resource-consumer", "consumer", root)
    _program("consume-cpu", "consume-cpu/consume-cpu", root)


def _served_image(root: Path) -> None:
    """Add the image that ``agnhost fake-registry-server`` serves, in the layout that it reads."""
    layer, archive, served = root.with_suffix(".layer"), root.with_suffix(".tar"), root / "var/registry/pause"
    _pause(layer)
    write_oci_archive(archive, PAUSE, [layer], _PAUSE_CONFIG)
    with tarfile.open(archive) as opened:
        files = {Path(one.name).name: opened.extractfile(one).read() for one in opened if one.isfile()}
    digest = json.loads(files["index.json"])["manifests"][0]["digest"]
    for name, content in files.items():
        path = served / ("manifests" if name in digest else "blobs") / "sha256" / name[:2] / name / "data"
        path.parent.mkdir(parents=True)
        path.write_bytes(content)
    (served / "manifests/testing").write_text(digest)


def _coredns(root: Path) -> None:
    conda = root.with_suffix(".conda-prefix")
    run_step("micromamba", "create", "--yes", "--prefix", conda, "--channel=conda-forge", "--no-deps", "coredns")
    root.mkdir()
    shutil.copy(conda / "bin/coredns", root)


def _picture(name: str, root: Path) -> None:
    add_files(
        root,
        {"data.json": json.dumps({"image": f"{name}.jpg"}), "etc/os-release": 'NAME="A stand-in for Alpine Linux"\n'},
        {},
    )


_Layer = Callable[[Path], None]
#: The layers and the settings of each stand-in, by the last part of its name.
_STAND_INS: Final[Mapping[str, tuple[Sequence[_Layer], Mapping[str, Any]]]] = {
    "agnhost": ((_tools, _agnhost, _served_image, _coredns), {"Entrypoint": ["/agnhost"], "Cmd": ["pause"]}),
    "busybox": ((_debian,), {"Cmd": ["sh"]}),
    "distroless-iptables": ((_debian,), {}),
    "etcd": ((partial(_program, "etcd", "usr/local/bin/etcd"),), {}),
    "glibc-dns-testing": ((partial(_tools, more=["coreutils"]),), {"Cmd": ["bash"]}),
    "ipc-utils": ((_tools,), {"Cmd": ["sh"]}),
    "nginx": ((_nginx,), {"Cmd": ["nginx", "-g", "daemon off;"], "StopSignal": "SIGQUIT"}),
    "nonewprivs": ((partial(_program, "nonewprivs", "usr/local/bin/nnp", mode=0o6755),), {"Cmd": ["nnp"]}),
    "nonroot": ((_debian,), {"Cmd": ["sh"], "User": "1234"}),
    "pause": ((_pause,), _PAUSE_CONFIG),
    "resource-consumer": ((_consumer,), {"Entrypoint": ["/consumer"]}),
    **{
        name: ((_agnhost, partial(_picture, name)), {"Entrypoint": ["/agnhost"], "Cmd": ["test-webserver"]})
        for name in ("kitten", "nautilus")
    },
    **{
        name: ((partial(_program, name, name),), {"Entrypoint": [f"/{name}"]})
        for name in ("regression-issue-74839", "sample-apiserver")
    },
}


def filled_registry(source: str, say: Callable[[str], None]) -> Path:
    """Return the data of a registry with the images. It is kept for later runs.

    Args:
        source: the registry from which the real images are copied. Empty: stand-ins are built.

    Raises:
        BuildError, ConfigError
    """
    data = KUBERNETES / f"images-{hashlib.sha256(source.encode() + Path(__file__).read_bytes()).hexdigest()[:12]}"
    if data.is_dir():
        return data
    current_kubernetes(() if source else _PROGRAMS, say)
    layers: dict[_Layer, Path] = {}
    with tempfile.TemporaryDirectory(dir=KUBERNETES) as temporary:
        work, port = Path(temporary), free_port()
        with serving(work / "data", "127.0.0.1", port):
            for image in sorted(set(run_step(KUBERNETES / "e2e.test", "--list-images").split())):
                registry, _, name = image.partition("/")
                if registry == REGISTRY and _kind_of(image) in _STAND_INS:
                    say(f"copying {source}/{name}" if source else f"building a stand-in for {image}")
                    origin = f"docker://{source}/{name}" if source else f"oci-archive:{_build(image, work, layers)}"
                    run_step("skopeo", "copy", "--dest-tls-verify=false", origin, f"docker://127.0.0.1:{port}/{name}")
        (work / "data").rename(data)
    return data


def _kind_of(image: str) -> str:
    return image.rpartition("/")[2].partition(":")[0]


def _build(image: str, work: Path, built: dict[_Layer, Path]) -> Path:
    """Write the archive of a stand-in. Its label gives each tag another id."""
    layers, config = _STAND_INS[_kind_of(image)]
    for layer in layers:
        if layer not in built:
            layer(built.setdefault(layer, work / f"layer-{len(built)}"))
    settings = {"Env": [_PATH], "Labels": {"stand-in-for": image}, **config}
    write_oci_archive(work / "image.tar", image, [built[layer] for layer in layers], settings)
    return work / "image.tar"


@contextmanager
def serving(data: Path, host: str, port: int) -> Iterator[None]:
    """Run a registry during a ``with`` block. Raises BuildError if it does not start."""
    settings = {
        "version": "0.1",
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(data)}},
        "http": {"addr": f"{host}:{port}"},
    }
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        Path(folder, "config.yml").write_text(json.dumps(settings))
        process = subprocess.Popen(["docker-registry", "serve", f"{folder}/config.yml"], stdout=log, stderr=log)
        try:
            while process.poll() is None:
                with suppress(ConnectionRefusedError), socket.create_connection((host, port)):
                    break
                time.sleep(0.1)
            else:
                raise BuildError(f"the registry did not start: {Path(log.name).read_text()}")
            yield
        finally:
            process.kill()
            process.wait()
