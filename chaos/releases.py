"""Source trees of earlier releases, for rolling upgrades. The module knows the commit of each release and unpacks its
source tree.

The tag of a release is used if it exists. Otherwise the commit that is listed here is used, so that clones without tags
work too; both are the same commit. This needs git and the complete history: a shallow clone raises an error.
"""

from __future__ import annotations

import io
import subprocess
import sys
import tarfile
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError

__all__ = ["RELEASES", "newest", "source_of", "unpack_trusted"]

#: Version -> commit. Add a line for every release, because an upgrade to this source tree starts from the last release.
RELEASES: Final[Mapping[str, str]] = {
    "0.1.0": "022d078b4ddadba7d09a2a2d1e83b5a4ddf8ad74",
    "0.2.0": "c4fe91ba69c04c87a8c5b166dec76c5f81624a57",
    "0.3.0": "bc7f175ed2dc01745e9ee51abab9c1bcb6d9daeb",
    "0.4.0": "29af1ac19c1d954b501f58d6f9f61c7760cda6ea",
    "0.5.0": "d21687f8e159228bb351e94d700550345b93ef8c",
    "0.6.0": "756c36a38b64fb901878eb479e80ef0974df8cf1",
    "0.7.0": "7203a08b8b7cbb2bf3663a0de58a010e4db370a8",
    "0.8.0": "98239de0ede5489bdfd0fc49fcc27fbb832ffa0f",
    "0.9.0": "1732c7d776139756ec27e079833634b586c152d3",
}
#: The names that two releases had before they got numbers. Users' experiments may contain them.
_OLD_NAMES: Final = {"c4fe91b": "0.2.0", "bc7f175": "0.3.0"}
_LAST_WITH_JSONPATCH: Final = "0.4.0"
_REPOSITORY: Final = Path(__file__).resolve().parents[1]


def newest() -> str:
    """Return the last release."""
    return list(RELEASES)[-1]


def source_of(version: str, into: Path, *, repository: Path = _REPOSITORY) -> Path:
    """Unpack the release's source tree into ``into`` (created if missing) and return that path. An existing source tree
    there is kept.

    Raises:
        ConfigError: the release does not exist or lacks a library, git is not installed, or the clone lacks the commit.
    """
    version = _OLD_NAMES.get(version, version)
    if version not in RELEASES:
        raise ConfigError(f"no release {version!r}; there are: {', '.join(RELEASES)}")
    if list(RELEASES).index(version) <= list(RELEASES).index(_LAST_WITH_JSONPATCH) and not find_spec("jsonpatch"):
        raise ConfigError(f"release {version} needs a library; run: {sys.executable} -m pip install jsonpatch")
    if (into / "controlplane").is_dir():
        return into
    commit = _commit_of(version, repository)
    archive = _git(repository, "archive", "--format=tar", commit)
    if archive.returncode != 0:
        raise ConfigError(f"git cannot read release {version} ({commit}): {archive.stderr.decode(errors='replace')}")
    into.mkdir(parents=True, exist_ok=True)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tree:
        unpack_trusted(tree, into)
    return into


def unpack_trusted(archive: tarfile.TarFile, into: Path) -> None:
    """Unpack an archive from a trusted source. Python has no extraction filters before 3.11.4, as on Debian 12."""
    archive.extraction_filter = getattr(tarfile, "data_filter", None)
    archive.extractall(into)  # noqa: S202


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
