"""``make pythons`` and ``make lowest`` check whether the wheel works where it is installed.

``make pythons`` tries each supported Python version with the newest libraries. In CI it uses the locked versions,
because otherwise a new release of a library could block all development. ``make lowest`` tries the current Python
version with the oldest libraries that ``pyproject.toml`` allows. Run it before a release and after a change of a lower
bound.

Both install the wheel into a new environment. Every module must import, a cluster in the test's process must store and
return objects, and a cluster of processes in an empty folder must run the example.

A missing Python version is installed from conda-forge, if ``micromamba`` is available.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).resolve().parent.parent
_PYTHONS: Final = ("3.14", "3.15")
_EXTRAS: Final = ("test", "s3", "secretbox")
_IMPORT_ALL: Final = """
import importlib, pkgutil

for package in ("controlplane", "node", "chaos", "quarterdeck"):
    for found in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        if not found.name.endswith("__main__"):
            importlib.import_module(found.name)
"""
_IN_THE_PROCESS: Final = """
import subprocess, sys
import quarterdeck

with quarterdeck.cluster() as cluster:
    for command in ("apply -f examples/web.yaml", "rollout status deployment/web", "get pods"):
        subprocess.run([sys.argv[1], "--endpoints", cluster.endpoint, *command.split()], check=True, timeout=120)
"""
_PORT_BASE: Final = os.environ.get("PORT_BASE", "7400")


def oldest() -> Iterator[str]:
    """Yield all requirements with their oldest allowed versions."""
    project = tomllib.loads((_ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    for required in (*project["dependencies"], *(one for extra in _EXTRAS for one in extras[extra])):
        yield required.replace(">=", "==", 1)


def locked() -> Iterator[str]:
    """Yield the versions that development uses. The hashes are left out, because they apply to files, and there is none
    for the wheel."""
    for line in (_ROOT / "requirements" / "dev.txt").read_text().splitlines():
        if "==" in line:
            yield line.removesuffix("\\").strip()


def find_python(version: str, folder: Path) -> str | None:
    """Find a Python of that version: the current one, one on PATH, or one that is installed into ``folder``."""
    if sys.version.startswith(f"{version}."):
        return sys.executable
    # pyenv's shim on PATH works only if this variable selects a version.
    environment = {**os.environ, "PYENV_VERSION": version}
    named = shutil.which(f"python{version}")
    if named is not None:
        asked = [named, "-c", "import ensurepip, sys; print(sys.executable)"]
        found = subprocess.run(asked, env=environment, capture_output=True, text=True, check=False)
        if found.returncode == 0:
            return found.stdout.strip()
    if shutil.which("micromamba") is None:
        return None
    fetch = ["micromamba", "create", "--yes", "--quiet", "-p", str(folder), "-c", "conda-forge", f"python={version}"]
    fetched = subprocess.run(fetch, stdout=subprocess.DEVNULL, check=False)
    return str(folder / "bin" / "python") if fetched.returncode == 0 else None


def try_wheel(python: str, wheel: Path, folder: Path, libraries: Path | None) -> None:
    """Install and test the wheel. Exits with an error at the first command that fails. ``libraries`` is a file with the
    versions to install."""
    bin_, empty = folder / "venv" / "bin", folder / "empty"
    empty.mkdir()

    def run(*argv: str) -> None:
        # Run outside the checkout, because Python would import the checkout's packages first.
        ended = subprocess.run(
            argv, cwd=empty, env={**os.environ, "QD_NATIVE": "off"}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, check=False,
        )  # fmt: skip
        if ended.returncode != 0:
            sys.exit(f"{python}: {shlex.join(argv)} ended {ended.returncode}\n{ended.stdout}")

    run(python, "-m", "venv", str(bin_.parent))
    ours = str(bin_ / "python")
    given = [] if libraries is None else ["--constraint", str(libraries)]
    pip = (ours, "-m", "pip", "--disable-pip-version-check", "--quiet", "install", "--no-compile")
    # If a library has no wheel for this Python version, the test fails. Compiling the library would take minutes.
    wheels = ("--only-binary=:all:", "--no-binary=pysyncobj")
    run(*pip, *given, *wheels, f"{wheel}[{','.join(_EXTRAS)}]")
    run(ours, "-c", _IMPORT_ALL)
    qd = str(bin_ / "qd")
    run(qd, "examples")
    run(ours, "-c", _IN_THE_PROCESS, qd)
    try:
        run(
            qd,
            "local",
            "up",
            "--replicas",
            "1",
            "--nodes",
            "1",
            "--port-base",
            _PORT_BASE,
            "--apply",
            "examples/web.yaml",
        )
    finally:
        if (empty / ".quarterdeck").exists():
            run(qd, "local", "down", "--destroy")


def main() -> None:
    parser = argparse.ArgumentParser(description="Try the wheel on each Python that it is for.")
    parser.add_argument("--lowest", action="store_true", help="on this Python alone, with the oldest libraries")
    parser.add_argument("--wheel", type=Path, help="this one, instead of one that is built for it")
    parser.add_argument("version", nargs="*", default=_PYTHONS, help="these alone, such as 3.14")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quarterdeck-pythons-") as made:
        folder = Path(made)
        wheel, libraries = asked.wheel, None
        if wheel is None:
            build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(folder)]
            subprocess.run(
                build, cwd=_ROOT, check=True, stdout=subprocess.DEVNULL, env={**os.environ, "QD_NATIVE": "off"}
            )
            (wheel,) = folder.glob("*.whl")
        if asked.lowest or os.environ.get("CI"):
            libraries = folder / "libraries.txt"
            libraries.write_text("\n".join(oldest() if asked.lowest else locked()))
        untried = []
        for version in ["{}.{}".format(*sys.version_info)] if asked.lowest else asked.version:
            began = time.monotonic()
            place = folder / version
            place.mkdir()
            python = find_python(version, place / "python")
            if python is None:
                untried.append(version)
                continue
            try_wheel(python, wheel.resolve(), place, libraries)
            print(f"Python {version}{' and the oldest libraries' if asked.lowest else ''}: works", end="")
            print(f" ({time.monotonic() - began:.0f} s)", flush=True)
            shutil.rmtree(place)
        if untried:
            print(
                f"NOT TRIED, since it is not here and there is no micromamba to fetch it: Python {', '.join(untried)}"
            )


if __name__ == "__main__":
    main()
