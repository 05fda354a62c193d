"""Source trees of earlier releases, for rolling upgrades. ``controlplane.base.releases`` has their commits.

The tag of a release is used if it exists. Otherwise the commit in that list is used, so that clones without tags
work too; both are the same commit. This needs git and the complete history: a shallow clone raises an error.
"""

from __future__ import annotations

import io
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from controlplane.base import releases
from controlplane.base.errors import ConfigError

__all__ = ["RELEASES", "newest", "qd_script", "source_of"]

#: Version -> commit.
RELEASES: Final[Mapping[str, str]] = {one.number: one.commit for one in releases.RELEASES}
_REPOSITORY: Final = Path(__file__).resolve().parents[1]


def newest() -> str:
    """Return the last release."""
    return list(RELEASES)[-1]


def source_of(version: str, into: Path, *, repository: Path = _REPOSITORY) -> Path:
    """Unpack the release's source tree into ``into`` (created if missing) and return that path. An existing source tree
    there is kept.

    Raises:
        ConfigError: the release does not exist, git is not installed, or the clone lacks the commit.
    """
    if version not in RELEASES:
        raise ConfigError(f"no release {version!r}; there are: {', '.join(RELEASES)}")
    if (into / "controlplane").is_dir():
        return into
    commit = _commit_of(version, repository)
    archive = _git(repository, "archive", "--format=tar", commit)
    if archive.returncode != 0:
        raise ConfigError(f"git cannot read release {version} ({commit}): {archive.stderr.decode(errors='replace')}")
    into.mkdir(parents=True, exist_ok=True)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tree:
        tree.extractall(into, filter="data")
    return into


def qd_script(python: Path, source: Path) -> str:
    """Return the script that pip would write for the command ``qd`` of a source tree."""
    is_0_9 = (source / "controlplane/cli/main.py").exists()
    module = "controlplane.cli.main" if is_0_9 else "controlplane.qd.cli.main"
    return f"#!{python}\nfrom {module} import main\n\nmain()\n"


def _commit_of(version: str, repository: Path) -> str:
    for name in (f"refs/tags/v{version}", RELEASES[version]):
        found = _git(repository, "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}")
        if found.returncode == 0:
            return found.stdout.decode().strip()
    raise ConfigError(
        f"release {version} (commit {RELEASES[version]}) is missing from the repository at {repository}: it is a "
        "shallow clone, or not a clone. Run there: git fetch --unshallow --tags"
    )


def _git(repository: Path, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(["git", "-C", str(repository), *arguments], capture_output=True, check=False)  # noqa: S607
    except FileNotFoundError as error:
        raise ConfigError(
            "git is not installed, but an earlier release is taken from the repository's history"
        ) from error
