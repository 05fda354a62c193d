"""Builds the container image: ``make image``. It needs Debian 12 or Ubuntu 24.04, or newer, but no root, no container
daemon and no base image.

The image has three layers: the system's packages with a copy of this Python, the locked libraries, and the wheel. So a
new release usually changes only the last one. ``QD_NATIVE=on`` adds the compiled modules.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import site
import sys
import sysconfig
import tempfile
import zoneinfo
from pathlib import Path
from typing import Final

from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager

from tools.debian import BuildError, DebianPackages, account_files, add_files, run_step
from tools.oci import write_oci_archive

__all__ = ["build_image"]

ROOT: Final = Path(__file__).resolve().parent.parent
#: The version of the wheel without its commit, because the tag of an image may not contain a plus sign.
VERSION: Final = ProjectMetadata(str(ROOT), PluginManager()).version.partition("+")[0]
NAME: Final = f"localhost/quarterdeck:{VERSION}"

_PACKAGES: Final = (
    "base-files", "base-passwd", "ca-certificates", "coreutils", "dash", "iproute2", "libseccomp2", "libstdc++6",
    "mount", "netbase", "nftables", "restic", "tini", "tzdata", "util-linux",
)  # fmt: skip
#: Dependencies that only the packages' scripts need.
_LEFT_OUT: Final = ("debconf", "dpkg", "openssl", "perl-base", "tar", "usrmerge")
_CERTIFICATES: Final = "etc/ssl/certs/ca-certificates.crt"
_DATA: Final = "var/lib/quarterdeck"
_ZONES: Final = "/usr/share/zoneinfo"
#: Parts of the standard library's folder that the image does not need.
_NOT_COPIED: Final = (
    "__pycache__", "*-packages", "config-*", "sitecustomize.py", "test", "_test*", "idlelib", "*tkinter*", "turtle*",
)  # fmt: skip
_QD: Final = "#!/usr/local/bin/python3\nfrom controlplane.qd.cli.main import main\n\nmain()\n"
_CONFIG: Final = {
    # tini passes signals on, and collects the ended processes of pods.
    "Entrypoint": ["tini", "--", "qd"],
    "Cmd": ["server"],
    "StopSignal": "SIGPWR",  # no pod outlives the container, so they must end in order
    "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin", "LANG=C.UTF-8", f"SSL_CERT_FILE=/{_CERTIFICATES}"],
    "Volumes": {f"/{_DATA}": {}},
    "Labels": {"org.opencontainers.image.title": "quarterdeck", "org.opencontainers.image.version": VERSION},
}


def build_image(target: Path, cache: Path, name: str = NAME) -> None:
    """Write the image to ``target``. ``cache`` keeps Debian's packages. Raises BuildError."""
    if shutil.which("apt-get") is None:
        raise BuildError("the image is built from Debian's packages, and this machine has no apt-get")
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        system, libraries, own, wheels = (Path(temporary) / part for part in ("system", "libraries", "own", "wheels"))
        _make_system(system, cache.resolve())
        _add_python(system)
        (requirements := Path(temporary, "requirements.txt")).write_text(_requirements())
        _install(libraries, "--require-hashes", "--requirement", requirements)
        run_step(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", wheels, cwd=ROOT)
        _install(own, *wheels.glob("*.whl"))
        add_files(own, {"usr/local/bin/qd": _QD}, {"usr/local/bin/quarterdeck": "qd"})
        write_oci_archive(target, name, (system, libraries, own), _CONFIG)


def _requirements() -> str:
    """Return the locked libraries, with those of the extra ``s3``, which only the developers' lock file has."""
    chosen, others = _locked("runtime.txt"), _locked("dev.txt")
    needed = {"s3fs"}
    while needed := needed - chosen.keys():
        chosen |= {name: others[name] for name in sorted(needed)}
        needed = {name for name, entry in others.items() if needed & set(entry.partition("# via")[2].split())}
    return "".join(chosen.values())


def _locked(file: str) -> dict[str, str]:
    """Return the lines of a lock file, by package."""
    entries: dict[str, str] = {}
    for entry in re.finditer(r"^([\w.-]+)==.*\n(?: .*\n)*", (ROOT / "requirements" / file).read_text(), re.MULTILINE):
        entries[entry[1]] = entries.get(entry[1], "") + entry[0]
    return entries


def _make_system(root: Path, cache: Path) -> None:
    try:
        DebianPackages(_PACKAGES, _LEFT_OUT, cache).unpack(root)
    except BuildError as error:
        raise BuildError(f"{error}\nIf apt does not find a package, run apt-get update first.") from error
    authorities = "".join(f"{one.read_text()}\n" for one in sorted(root.glob("usr/share/ca-certificates/*/*.crt")))
    add_files(root, {**account_files(root), _CERTIFICATES: authorities}, {})
    (root / _DATA).mkdir(mode=0o700)


def _add_python(root: Path) -> None:
    """Copy this Python to ``/usr/local``, because the distribution's Python may be too old."""
    source = Path(sysconfig.get_path("stdlib"))
    standard, program = root / "usr/local/lib" / source.name, root / "usr/local/bin/python3"
    shutil.copytree(source, standard, ignore=shutil.ignore_patterns(*_NOT_COPIED))
    _compile(root, standard)
    program.parent.mkdir()
    shutil.copy(sys.executable, program)
    modules = [source / module.relative_to(standard) for module in standard.rglob("*.so")]
    _add_shared_libraries(root, [Path(sys.executable).resolve(), *modules])
    links = {"usr/bin/python3": "../local/bin/python3"}
    if _ZONES not in zoneinfo.TZPATH:  # conda's Python looks for time zones only in its own folder
        links[zoneinfo.TZPATH[0].lstrip("/")] = _ZONES
    add_files(root, {}, links)


def _add_shared_libraries(root: Path, files: list[Path]) -> None:
    """Copy the libraries that these files of Python load, if they come with Python or if the image lacks them."""
    bundled = Path(sys.base_prefix, "lib").resolve()
    searched = root / "usr/lib" / str(sysconfig.get_config_var("MULTIARCH"))
    for name, path in dict(re.findall(r"(\S+) => (/.*) \(0x", run_step("ldd", *files))).items():
        is_missing = not (searched / name).exists()
        if is_missing or Path(path).resolve().parent == bundled:
            shutil.copy(path, root / "usr/local/lib" / name)
        if is_missing:
            (searched / name).symlink_to(f"../../local/lib/{name}")


def _install(layer: Path, *what: str | Path) -> None:
    """Install packages without their dependencies into a new layer."""
    packages = Path(site.getsitepackages([f"{layer}/usr/local"])[-1])
    run_step(
        sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--prefer-binary",
        "--target", packages, *what,
    )  # fmt: skip
    # These files contain temporary paths of this build.
    for scripts in packages.glob("bin"):
        shutil.rmtree(scripts)
    for pattern in ("*.dist-info/RECORD", "*.dist-info/direct_url.json"):
        for file in packages.glob(pattern):
            file.unlink()
    _compile(layer, packages)


def _compile(layer: Path, folder: Path) -> None:
    """Store the bytecode of the modules in a folder of a layer. Otherwise every container would compile them."""
    options = ("-q", "-f", "--invalidation-mode", "checked-hash", "-s", layer, "-p", "/")
    run_step(sys.executable, "-m", "compileall", *options, folder)


def main() -> None:
    """Build the image, and print how to load it."""
    parser = argparse.ArgumentParser(description="Build the container image as an OCI archive.")
    parser.add_argument("--output", type=Path, default=ROOT / "dist" / f"quarterdeck-{VERSION}-image.tar")
    parser.add_argument("--name", default=NAME, help="the image's name, with registry and tag")
    parser.add_argument("--cache", type=Path, default=Path(sys.prefix) / "debian", help="folder for Debian's packages")
    options = parser.parse_args()
    os.umask(0o022)  # every user of a container must be able to read the files
    print("building the image; this takes about a minute", file=sys.stderr)
    try:
        build_image(options.output, options.cache, options.name)
    except BuildError as error:
        sys.exit(f"Error: {error}")
    except KeyboardInterrupt:
        sys.exit("Error: interrupted")
    print(f"{options.output}: {options.name}, {options.output.stat().st_size // 1_000_000} MB")
    print("load it with `ctr images import`, `docker load -i` or `podman load -i`")


if __name__ == "__main__":
    main()
