"""Builds a root file system from Debian packages. It needs apt, but not root.

apt selects the packages with their dependencies, verifies them and downloads them. Nothing is installed, and no
maintainer scripts run. So the caller must add what such a script would create: users, links and directories.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

__all__ = ["BuildError", "DebianPackages", "account_files", "add_files", "run_step"]

#: Some packages have files in /bin and others in /usr/bin, which are the same directory. tar follows the link, but
#: ``dpkg-deb -x`` would replace it. Files that no program reads are omitted, except the licences.
_UNPACK: Final = """
set -eo pipefail
root="$1"; shift
for package; do
  dpkg-deb --fsys-tarfile "$package" |
    tar --extract --preserve-permissions --directory "$root" --keep-directory-symlink \
      --exclude=./usr/share/{info,lintian,locale,man,'doc/*/*.gz','doc/*/examples'}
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
#: The ID of the first additional user. The next ones have the IDs below, as in most public images.
_FIRST_USER: Final = 999
_STEP_S: Final = 900.0


class BuildError(Exception):
    """A program failed. The text has its command and its error output."""


@dataclass(frozen=True)
class DebianPackages:
    """Packages with their dependencies, but without their recommendations.

    apt fails if it does not know a package, or if a package's version no longer exists; then run ``apt-get update``.

    Attributes:
        left_out: dependencies that are not needed.
        cache: the folder that keeps the downloads. Only one process may use it at a time.
    """

    names: Sequence[str]
    left_out: Sequence[str]
    cache: Path

    def files(self) -> list[str]:
        """Return the file names of the packages, which contain their versions."""
        # apt prints a line for each package that the folder lacks: its URL, its file name, and more.
        return [line.split()[1] for line in self._apt("none", "--print-uris").splitlines()]

    def unpack(self, root: Path) -> None:
        """Download the packages, and unpack them into the new folder ``root``."""
        self._apt("packages", "--download-only")
        for name in ("bin", "lib", "lib64", "sbin"):
            (root / "usr" / name).mkdir(parents=True)
            (root / name).symlink_to(f"usr/{name}")
        run_step("bash", "-c", _UNPACK, "unpack", root, *(self.cache / "packages" / file for file in self.files()))

    def _apt(self, folder: str, option: str) -> str:
        """Run apt-get. It treats only the omitted packages as installed, and stores packages in a folder of the
        cache."""
        (self.cache / folder / "partial").mkdir(parents=True, exist_ok=True)
        installed = self.cache / "installed"
        stanzas = "".join(map(_INSTALLED.format, self.left_out))
        # this check keeps the file's time, by which apt decides whether its cache is still valid
        if not installed.exists() or installed.read_text() != stanzas:
            installed.write_text(stanzas)
        options = {
            "Dir::State::status": installed,
            "Dir::Cache::archives": self.cache / folder,
            "Dir::Cache::pkgcache": self.cache / "pkgcache.bin",
            "Dir::Cache::srcpkgcache": self.cache / "srcpkgcache.bin",
            "APT::Sandbox::User": "root",
            "Acquire::Retries": "5",
            "Debug::NoLocking": "true",
        }
        settings = [word for name, value in options.items() for word in ("-o", f"{name}={value}")]
        return run_step(
            "apt-get", *settings, "--quiet=2", "--yes", "--no-install-recommends", option, "install", *self.names
        )


def account_files(root: Path, users: Sequence[str] = ()) -> dict[str, str]:
    """Return the files for looking up users and hosts that the packages' scripts would create, by their paths."""
    masters = root / "usr" / "share" / "base-passwd"
    numbered = [(name, _FIRST_USER - index) for index, name in enumerate(users)]
    people = [f"{name}:x:{number}:{number}::/nonexistent:/usr/sbin/nologin\n" for name, number in numbered]
    groups = [f"{name}:x:{number}:\n" for name, number in numbered]
    return {
        "etc/passwd": (masters / "passwd.master").read_text().replace(":*:", ":x:") + "".join(people),
        "etc/group": (masters / "group.master").read_text().replace(":*:", ":x:") + "".join(groups),
        "etc/nsswitch.conf": "hosts: files dns\n",
    }


def add_files(root: Path, files: Mapping[str, str], links: Mapping[str, str]) -> None:
    """Write texts and symbolic links below ``root``. A text that starts with ``#!`` becomes a program."""
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
        (root / path).chmod(0o755 if text.startswith("#!") else 0o644)
    for path, target in links.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).symlink_to(target)


def run_step(*command: str | Path, env: Mapping[str, str] | None = None, cwd: Path | None = None) -> str:
    """Run a program, and return its output. Raises BuildError."""
    shown = " ".join(map(str, command))[:300]
    try:
        done = subprocess.run(command, env=env, cwd=cwd, capture_output=True, text=True, check=False, timeout=_STEP_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BuildError(f"{shown} did not run to its end: {error}") from error
    if done.returncode != 0:
        raise BuildError(f"{shown} ended {done.returncode}: {(done.stderr or done.stdout).strip()}")
    return done.stdout
