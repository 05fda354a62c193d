"""Writes the files of ConfigMaps, Secrets and other objects into a volume.

The files are replaced atomically, in the same way as in Kubernetes. ``NAME`` is a link to ``..data/NAME``, and
``..data`` is a link to the directory of the current version. An update changes only the link ``..data``.

Invariant: an update takes no mount away from a container, and empties none.

- A container with a subPath keeps the version with which it has started. ``..mounted_CONTAINER`` is a link to that
  version, so the next agent keeps it too.
- A mount stays on its file, even if the links to that file change. So the mount point of another volume is a plain
  file or directory instead of a link, and so are its parents. Such a file is updated in place.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final

from controlplane.base.files.directories import files_below, remove_tree

__all__ = ["DATA", "VolumeFile", "VolumeUse", "kept_part", "prepare_start", "update"]

DATA: Final = "..data"
_MOUNTED: Final = "..mounted_"
#: This file exists while an update changes links, so that an interrupted update is repeated.
_UPDATING: Final = "..updating"
_TOP: Final = PurePosixPath()


@dataclass(frozen=True, slots=True)
class VolumeFile:
    data: bytes
    mode: int
    #: Without an owner, the file belongs to the agent's user.
    owner: int | None = None
    #: A token expires, so it is also replaced in the versions that containers keep.
    is_token: bool = False


@dataclass(frozen=True, slots=True)
class VolumeUse:
    """How containers mount a volume.

    Attributes:
        with_sub_path: the names of the containers that mount a part of the volume.
        mount_points: the paths in the volume at which they mount other volumes.
    """

    with_sub_path: Collection[str] = ()
    mount_points: Collection[PurePosixPath] = ()


def update(directory: Path, files: Mapping[str, VolumeFile], gid: int | None, use: VolumeUse) -> None:
    """Replace the content of a volume atomically. Do nothing if it has not changed. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    current = directory / DATA
    is_written = current.is_symlink()
    if is_written and _holds(current, files, gid) and not (directory / _UPDATING).exists():
        return
    if is_written:
        for container in use.with_sub_path:
            if not (directory / f"{_MOUNTED}{container}").is_symlink():  # a release up to 0.10.0 may have started it
                _keep_version(directory, container)
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    try:
        _write(version, files, gid)
    except OSError:
        remove_tree(version)  # the caller will try again, so do not leave files behind
        raise
    (directory / _UPDATING).touch()
    _link(current, version.name)
    _show(directory, _TOP, use.mount_points)
    if not is_written:
        _remove_plain_files(directory, files)
    _renew_tokens(directory, files, gid)
    (directory / _UPDATING).unlink()
    _remove_old_versions(directory)


def prepare_start(directory: Path, own: VolumeUse, of_pod: VolumeUse) -> None:
    """Prepare a volume for a new run of a container, whose previous run has ended. Raises OSError."""
    for container in own.with_sub_path:
        kept_before = _kept_versions(directory)
        _keep_version(directory, container)
        if kept_before - _kept_versions(directory):
            _remove_old_versions(directory)
    for point in own.mount_points:
        # The path has a link if the container is ephemeral, or if a release up to 0.10.0 has written the volume.
        for path in (*reversed(point.parents[:-1]), point):
            if (directory / path).is_symlink():
                (directory / path).unlink()
        _show(directory, _TOP, of_pod.mount_points)


def kept_part(directory: Path, container: str, inside: str) -> str:
    """Return the path of a subPath in the version that a container keeps. A missing key is in no version."""
    kept = f"{_MOUNTED}{container}/{inside}"
    return kept if (directory / kept).exists() else inside


def _keep_version(directory: Path, container: str) -> None:
    _link(directory / f"{_MOUNTED}{container}", os.readlink(directory / DATA))


def _kept_versions(directory: Path) -> set[str]:
    return {os.readlink(link) for link in directory.glob(f"{_MOUNTED}*")}


def _remove_old_versions(directory: Path) -> None:
    needed = {DATA, _UPDATING, os.readlink(directory / DATA), *_kept_versions(directory)}
    for entry in list(directory.glob("..*")):
        if entry.name not in needed and not entry.name.startswith(_MOUNTED):
            _remove(entry)


def _remove_plain_files(directory: Path, files: Mapping[str, VolumeFile]) -> None:
    """Remove the files that releases before 0.3.0 wrote without versions, unless the volume still has their names."""
    names = {path.partition("/")[0] for path in files}
    for entry in list(directory.iterdir()):
        if entry.name not in names and not entry.name.startswith(".."):
            _remove(entry)


def _remove(path: Path) -> None:
    if path.is_dir(follow_symlinks=False):
        remove_tree(path)
    else:
        path.unlink()


def _renew_tokens(directory: Path, files: Mapping[str, VolumeFile], gid: int | None) -> None:
    tokens = {path: file for path, file in files.items() if file.is_token}
    for version in _kept_versions(directory):
        for path, token in tokens.items():
            target = directory / version / path
            if target.is_file() and target.read_bytes() != token.data:
                with tempfile.TemporaryDirectory(prefix="..", dir=directory) as spare:
                    _write(Path(spare), {path: token}, gid)
                    Path(spare, path).replace(target)


def _show(directory: Path, folder: PurePosixPath, mount_points: Collection[PurePosixPath]) -> None:
    """Make a plain directory of the volume show the entries that it has in the current version."""
    of_version = directory / DATA / folder
    names = os.listdir(of_version) if of_version.is_dir() else []
    for name in sorted({*names, *os.listdir(directory / folder)}):
        path = folder / name
        place = directory / path
        target = "../" * len(folder.parts) + f"{DATA}/{path}"
        if place.is_symlink():
            if name not in names and os.readlink(place) == target:
                place.unlink()
        elif any(point.is_relative_to(path) for point in mount_points):
            _show_in_place(directory, path, mount_points)
        elif name in names:
            _link(place, target)


def _show_in_place(directory: Path, path: PurePosixPath, mount_points: Collection[PurePosixPath]) -> None:
    """Update a mount point or one of its parents. An existing entry keeps its inode, and so its type."""
    place = directory / path
    original = directory / DATA / path
    if original.is_dir() and not place.exists():
        place.mkdir()
    if place.is_dir():
        _show(directory, path, mount_points)
        return
    if not place.exists():
        place.touch(0o600)
    content = original.read_bytes() if original.is_file() else b""
    if place.read_bytes() != content:
        place.chmod(place.stat().st_mode | stat.S_IWUSR)
        place.write_bytes(content)
    if original.is_file():
        found = original.stat()
        os.chown(place, found.st_uid, found.st_gid)
        place.chmod(found.st_mode)


def _write(version: Path, files: Mapping[str, VolumeFile], gid: int | None) -> None:
    for directory in (version.parent, version):
        if gid is not None:
            os.chown(directory, -1, gid)
        directory.chmod(0o755 if gid is None else 0o2755)
    for path, file in files.items():
        target = version / path
        target.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "wb") as written:
            written.write(file.data)
            if gid is not None:
                os.fchown(descriptor, -1, gid)
            if file.owner is not None:
                os.fchown(descriptor, file.owner, -1)
            os.fchmod(descriptor, _mode(file, gid))


def _mode(file: VolumeFile, gid: int | None) -> int:
    return file.mode | 0o440 if gid is not None else file.mode


def _holds(current: Path, files: Mapping[str, VolumeFile], gid: int | None) -> bool:
    there = {os.path.relpath(entry.path, current) for entry in files_below(current)}
    if there != files.keys():
        return False
    return all(
        (current / path).stat().st_mode & 0o7777 == _mode(file, gid) and (current / path).read_bytes() == file.data
        for path, file in files.items()
    )


def _link(place: Path, target: str) -> None:
    """Create a link, and replace an existing file or directory. That is the subPath of a missing key, or a file of a
    release before 0.3.0."""
    if place.is_dir(follow_symlinks=False):
        remove_tree(place)
    temporary = place.with_name(f"{DATA}_tmp")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    os.replace(temporary, place)
