"""Prepares an earlier release of Quarterdeck, so that the benchmark can run it as a competitor."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.local.native import is_made_of

__all__ = ["Release", "prepare_release"]

_REPOSITORY: Final = Path(__file__).parents[2]
#: Exported commits stay here, with their environments, until `make clean`.
_CACHE: Final = Path(sys.prefix) / "bench"


@dataclass(frozen=True, slots=True)
class Release:
    """A source tree with its own virtual environment. ``name`` is the argument of ``--release``."""

    name: str
    root: Path
    is_compiled: bool

    @property
    def python(self) -> str:
        return str(self.root / ".venv" / "bin" / "python")

    @property
    def sources(self) -> Path:
        """The folder for the PYTHONPATH of its processes."""
        return self.root / ".venv" / "native" if self.is_compiled else self.root


def prepare_release(name: str, say: Callable[[str], None], *, compiled: bool) -> Release:
    """Return the release in a folder, or of a git ref. A ref is exported and set up at its first use. A folder is never
    changed, so it must be set up already.

    Raises:
        ConfigError: there is no such folder or ref, or the release is not set up or, with ``compiled``, not compiled.
    """
    is_folder = Path(name).joinpath("controlplane").is_dir()
    release = Release(name, Path(name).resolve() if is_folder else _export(name), compiled)
    target = "native" if compiled else "setup"
    if not is_folder and not _is_ready(release):
        say(
            f"running `make {target}` in {release.root}; this takes {'a few minutes' if compiled else 'a minute'}, once"
        )
        # The variables of a calling make, such as BENCH, are not meant for the release.
        environment = {key: value for key, value in os.environ.items() if key not in ("MAKEFLAGS", "PYTHONPATH")}
        command = ["make", "-C", str(release.root), target, f"PYTHON={os.path.realpath(sys.executable)}"]
        subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=False)
    if not _is_ready(release):
        otherwise = ", or run both sides interpreted with NATIVE=off" if compiled else ""
        state = "compiled from its current sources" if compiled else "set up"
        raise ConfigError(f"--release {name} is not {state}: run `make -C {release.root} {target}`{otherwise}")
    return release


def _is_ready(release: Release) -> bool:
    is_set_up = (release.root / ".venv" / ".runtime").exists()
    return is_set_up and (not release.is_compiled or is_made_of(release.sources, release.root))


def _export(ref: str) -> Path:
    """Return the folder with the files of a commit. An interrupted export leaves nothing."""
    try:
        commit = _run("git", "rev-parse", "--verify", "--end-of-options", f"{ref}^{{commit}}")
    except ConfigError as error:
        raise ConfigError(f"--release {ref} is neither a source folder nor a git ref: {error}") from error
    root = _CACHE / f"release-{commit[:12]}"
    if not root.is_dir():
        _CACHE.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as folder:
            _run("git", "archive", "--prefix=tree/", f"--output={folder}/tree.tar", commit)
            _run("tar", "-xf", f"{folder}/tree.tar", "-C", folder)
            Path(folder, "tree").replace(root)
    return root


def _run(*command: str) -> str:
    try:
        return subprocess.run(command, cwd=_REPOSITORY, capture_output=True, text=True, check=True).stdout.strip()
    except FileNotFoundError as error:
        raise ConfigError(f"{command[0]} is not on PATH") from error
    except subprocess.CalledProcessError as error:
        raise ConfigError(f"`{' '.join(command)}` has failed: {error.stderr.strip()}") from error
