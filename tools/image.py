"""Builds the container image: ``make image``. It needs Debian 12 or Ubuntu 24.04, or newer, but no root, no container
daemon and no base image.

The image has three layers: the system's packages, the locked libraries, and the wheel. So a new release usually changes
only the last one. ``QD_NATIVE=on`` adds the compiled modules, if the image's Python has the version of this one.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
import sysconfig
import tempfile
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
    "mount", "netbase", "nftables", "python3", "restic", "tini", "tzdata", "util-linux",
)  # fmt: skip
#: Dependencies that only the packages' scripts need.
_LEFT_OUT: Final = ("debconf", "dpkg", "openssl", "perl-base", "tar", "usrmerge")
_CERTIFICATES: Final = "etc/ssl/certs/ca-certificates.crt"
_DATA: Final = "var/lib/quarterdeck"
_QD: Final = "#!/usr/bin/python3\nfrom controlplane.cli.main import main\n\nmain()\n"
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
        python = _ImagePython(system)
        python.compile(system, Path("usr/lib") / python.name)
        (requirements := Path(temporary, "requirements.txt")).write_text(_requirements())
        python.install(libraries, "--require-hashes", "--requirement", requirements)
        run_step(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", wheels, cwd=ROOT)
        python.install(own, *wheels.glob("*.whl"))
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


class _ImagePython:
    """Runs the image's Python on this machine, so that libraries and bytecode are for its version."""

    def __init__(self, system: Path) -> None:
        self._program = (system / "usr" / "bin" / "python3").resolve()
        self.name = self._program.name
        libraries = system / "usr" / "lib" / str(sysconfig.get_config_var("MULTIARCH"))
        # The folder also has the C library, which must match this machine's loader. So only missing ones are taken.
        self._env = {
            **os.environ,
            "PYTHONDONTWRITEBYTECODE": "1",
            "LD_LIBRARY_PATH": f"/lib/{libraries.name}:{libraries}",
        }

    def install(self, layer: Path, *what: str | Path) -> None:
        """Install packages without their dependencies into a new layer."""
        site = Path("usr/local/lib") / self.name / "dist-packages"
        run_step(
            sys.executable, "-m", "pip", "--python", self._program, "install", "--quiet", "--no-deps", "--no-compile",
            "--prefer-binary", "--target", layer / site, *what, env=self._env,
        )  # fmt: skip
        # These files contain temporary paths of this build.
        for scripts in (layer / site).glob("bin"):
            shutil.rmtree(scripts)
        for pattern in ("*.dist-info/RECORD", "*.dist-info/direct_url.json"):
            for file in (layer / site).glob(pattern):
                file.unlink()
        self.compile(layer, site)

    def compile(self, layer: Path, folder: Path) -> None:
        """Store the bytecode of the modules in a folder of a layer. Otherwise every container would compile them."""
        options = ("-q", "-f", "--invalidation-mode", "checked-hash", "-s", layer, "-p", "/")
        run_step(self._program, "-m", "compileall", *options, layer / folder, env=self._env)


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
