"""Builds etcd, KWOK and Kubernetes from their Go modules, because distributions have old versions or none.

The programs are built once, into the virtual environment.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from tools.bench.kwok import STAGES

__all__ = [
    "CONTROL_PLANE",
    "KUBERNETES",
    "KUBERNETES_RELEASE",
    "KUBERNETES_VERSION",
    "NODE_PROGRAMS",
    "current_apiserver",
    "current_etcd",
    "current_kubernetes",
    "current_kwok",
    "put_on_path",
    "version_of",
]

_FOLDER: Final = Path(sys.prefix) / "bench"
_ETCD_RELEASE: Final = "3.7"
_ETCD_MODULE, _ETCD_VERSION = "go.etcd.io/etcd/server/v3", "v3.7.4"
_ETCD_MAIN: Final = """\
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
"""
_ETCDUTL_MODULE: Final = "go.etcd.io/etcd/etcdutl/v3"
_KWOK_MODULE, _KWOK_VERSION = "sigs.k8s.io/kwok", "v0.8.0"
#: The folders in KWOK's module whose stages make up the file that its releases contain.
_KWOK_STAGES: Final = ("node/fast", "node/heartbeat-with-lease", "pod/fast")
KUBERNETES_VERSION: Final = "v1.37.2"
KUBERNETES_RELEASE: Final = KUBERNETES_VERSION[1:].rpartition(".")[0]
#: The folder with the programs of :func:`current_kubernetes`.
KUBERNETES: Final = _FOLDER / f"kubernetes-{KUBERNETES_VERSION}"
CONTROL_PLANE: Final = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
NODE_PROGRAMS: Final = ("kubelet", "kube-proxy")
_KUBERNETES_MODULE: Final = "k8s.io/kubernetes"
#: The packages of the programs that are not in the module's folder ``cmd``. Its go.mod chooses their versions.
_KUBERNETES_PACKAGES: Final = {
    "consume-cpu": f"{_KUBERNETES_MODULE}/test/images/resource-consumer/consume-cpu",
    "e2e.test": f"{_KUBERNETES_MODULE}/test/e2e",
    "etcd": _ETCD_MODULE,
    "ginkgo": "github.com/onsi/ginkgo/v2/ginkgo",
    "sample-apiserver": "k8s.io/sample-apiserver",
    **{
        name: f"{_KUBERNETES_MODULE}/test/images/{name}"
        for name in ("agnhost", "nonewprivs", "regression-issue-74839", "resource-consumer")
    },
}
#: The programs are static, because some run in containers. The other settings shorten the build.
_KUBERNETES_BUILD: Final = {
    "CGO_ENABLED": "0",
    "GOGC": "400",
    "GOFLAGS": "-mod=mod -buildvcs=false -gcflags=all=-dwarf=false",
}

_Say = Callable[[str], None]


def current_etcd(asked: str | None, say: _Say) -> str:
    """Return the path of the requested etcd, or else of etcd 3.7: the one on PATH, or one that is built here.

    Raises:
        ConfigError: there is no such program, and it cannot be built.
    """
    found = shutil.which(asked or "etcd")
    if found and (asked or version_of(found).startswith(f"{_ETCD_RELEASE}.")):
        return str(Path(found).absolute())
    if asked:
        raise ConfigError(f"--etcd: {asked} is not a program")
    program = _FOLDER / f"etcd-{_ETCD_VERSION}" / "etcd"
    if not program.with_name("etcdutl").is_file():
        _build(program, _build_etcd, say, f"a release {_ETCD_RELEASE} of github.com/etcd-io/etcd with --etcd PATH")
    return str(program)


def put_on_path(etcd: str, folder: Path) -> None:
    """Make this program the ``etcd`` on PATH, where local clusters look for it."""
    folder.mkdir()
    (folder / "etcd").symlink_to(etcd)
    os.environ["PATH"] = f"{folder}{os.pathsep}{os.environ['PATH']}"


def current_kwok(say: _Say) -> str:
    """Return the path of KWOK: the one on PATH, or one that is built here. Raises ConfigError if that fails."""
    if found := shutil.which("kwok"):
        return found
    program = _FOLDER / f"kwok-{_KWOK_VERSION}" / "kwok"
    if not program.is_file():
        _build(program, _build_kwok, say, "a release of github.com/kubernetes-sigs/kwok with --kwok PATH")
    return str(program)


def current_kubernetes(names: Iterable[str], say: _Say) -> Path:
    """Return the folder with these unchanged programs of Kubernetes, after building those that it lacks. An
    interrupted build continues from Go's cache. Raises ConfigError."""
    for name in names:
        if (KUBERNETES / name).is_file():
            continue
        if shutil.which("go") is None:
            raise ConfigError(f"{name} is built with Go, which is not on PATH: install it from https://go.dev/dl/")
        say(f"building {KUBERNETES / name}, once; the first programs of Kubernetes take up to 15 minutes each")
        KUBERNETES.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=KUBERNETES) as temporary:
            try:
                _build_kubernetes(Path(temporary), name)
            except subprocess.CalledProcessError as error:
                raise ConfigError(f"the build of {name} has failed: {error.stderr[-1000:].strip()}") from error
            Path(temporary, name).replace(KUBERNETES / name)
    return KUBERNETES


def current_apiserver(others: Iterable[str], say: _Say) -> Path:
    """Return a kube-apiserver of the release that we serve, with these other programs in its folder: the one on PATH,
    or one that is built here. Raises ConfigError."""
    names = ("kube-apiserver", *others)
    if (found := shutil.which(names[0])) and version_of(found).startswith(f"{KUBERNETES_RELEASE}."):
        program = Path(found).absolute()
        if all(program.with_name(name).is_file() for name in names):
            return program
    return current_kubernetes(names, say) / names[0]


def version_of(program: str) -> str:
    """Return the version of etcd, KWOK, keepalived or a program of Kubernetes."""
    done = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    words = (done.stdout or done.stderr).split()
    return next((word.removeprefix("v") for word in words if word.removeprefix("v")[:1].isdigit()), "unknown")


def _build(program: Path, build: Callable[[Path], None], say: _Say, otherwise: str) -> None:
    """Build in a temporary folder and rename it, so that an interrupted build leaves nothing."""
    if shutil.which("go") is None:
        raise ConfigError(f"{program.name} is built with Go, which is not on PATH: install Go, or name {otherwise}")
    say(f"building {program}; this takes a few minutes, once")
    _FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=_FOLDER) as temporary:
        (folder := Path(temporary) / "build").mkdir()
        try:
            build(folder)
        except subprocess.CalledProcessError as error:
            raise ConfigError(
                f"`{' '.join(error.cmd)}` has failed: {error.stderr[-500:].strip()}\nWithout Go, name {otherwise}"
            ) from error
        if program.parent.exists():  # an earlier build that lacks a program
            program.parent.replace(Path(temporary) / "earlier")
        folder.replace(program.parent)


def _build_etcd(folder: Path) -> None:
    (folder / "main.go").write_text(_ETCD_MAIN)
    _go(folder, "mod", "init", "etcd")
    _go(folder, "get", f"{_ETCD_MODULE}@{_ETCD_VERSION}", f"{_ETCDUTL_MODULE}@{_ETCD_VERSION}")
    _go(folder, "build", "-mod=mod", "-buildvcs=false", "-o", "etcd", ".")
    _go(folder, "build", "-mod=mod", "-buildvcs=false", "-o", "etcdutl", _ETCDUTL_MODULE)


def _build_kwok(folder: Path) -> None:
    _go(folder, "install", f"{_KWOK_MODULE}/cmd/kwok@{_KWOK_VERSION}")
    source = Path(json.loads(_go(folder, "mod", "download", "-json", f"{_KWOK_MODULE}@{_KWOK_VERSION}"))["Dir"])
    files = (file for part in _KWOK_STAGES for file in sorted((source / "kustomize" / "stage" / part).glob("*.yaml")))
    (folder / STAGES).write_text("\n---\n".join(file.read_text() for file in files if file.stem != "kustomization"))


def _build_kubernetes(folder: Path, name: str) -> None:
    """Kubernetes takes its libraries from folders that its module lacks, so their published modules replace them."""
    module, (major, minor, patch) = f"{_KUBERNETES_MODULE}@{KUBERNETES_VERSION}", KUBERNETES_VERSION[1:].split(".")
    _go(folder, "mod", "init", "build")
    own_file = json.loads(_go(folder, "mod", "download", "-json", module))["GoMod"]
    libraries = [one["Old"]["Path"] for one in json.loads(_go(folder, "mod", "edit", "-json", own_file))["Replace"]]
    _go(folder, "mod", "edit", f"-require={module}", *(f"-replace={one}={one}@v0.{minor}.{patch}" for one in libraries))
    versions = " ".join(
        f"-X k8s.io/{package}/version.{variable}={value}"
        for package in ("component-base", "client-go/pkg")
        for variable, value in (("gitVersion", KUBERNETES_VERSION), ("gitMajor", major), ("gitMinor", minor))
    )
    command = ("test", "-c", "-vet=off") if name.endswith(".test") else ("build",)
    package = _KUBERNETES_PACKAGES.get(name, f"{_KUBERNETES_MODULE}/cmd/{name}")
    _go(folder, *command, f"-ldflags=-s -w {versions}", "-o", name, package, **_KUBERNETES_BUILD)


def _go(folder: Path, *arguments: str, **variables: str) -> str:
    environment = {**os.environ, "GOBIN": str(folder), "GOWORK": "off", **variables}
    command = ["go", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=True).stdout
