"""Starts a command with additional files: ``python launcher.py EMPTY_FOLDER [SOURCE TARGET]... -- COMMAND...``.

The command gets a mount namespace in which it sees the machine's files, and each source at its target. No mount point
is created on the machine's file system: a folder that lacks one is replaced by a folder in memory, into which all its
entries are mounted. So new entries directly in such a folder are private, and disappear with the command.

Each start of an operator runs this file, so it imports little.
"""

from __future__ import annotations

import errno
import os
import signal
import sys

if __name__ == "__main__":
    sys.path.append(os.path.abspath(os.path.join(__file__, *[os.pardir] * 4)))

from node.runtime.helper import linux

__all__ = ["enter_namespaces"]

_UNBINDABLE = 1 << 17


def enter_namespaces(flags: int) -> None:
    """Move this process into new namespaces. Without privileges, that takes a user namespace. Raises OSError."""
    user, group = os.geteuid(), os.getegid()
    try:
        linux.unshare(flags)
    except PermissionError:
        linux.unshare(linux.NEWUSER | flags)
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)


def _enter_root(root: str, sources: dict[str, str]) -> None:
    """Build the command's view of the files at ``root``, and make it the root directory."""
    folder = os.getcwd()
    enter_namespaces(linux.NEWNS)
    linux.mount("none", "/", "", linux.REC | linux.SLAVE)  # no mount must reach the machine
    # Below another target, the mount point is created in that target's source.
    outer = [one for one in sources if not any(one.startswith(f"{other}/") for other in sources)]
    replaced = sorted({"/", *(_existing(one) for one in outer if not os.path.exists(one))})
    for one in replaced:
        _mirror(one, root + one.rstrip("/"), is_root=one == "/")
    writable = {os.stat(one).st_dev for one in (*(root + each for each in replaced), *sources.values())}
    for target, source in sorted(sources.items()):
        place = root + target
        if not os.path.exists(place):
            if os.path.realpath(place) != place or os.stat(_existing(place)).st_dev not in writable:
                raise OSError(errno.EXDEV, "the mount point would be outside of the trial", target)
            os.makedirs(os.path.dirname(place), exist_ok=True)
            _make_mount_point(source, place)
        linux.mount(source, place, "", linux.BIND)
    linux.change_root(root, drop_old=False)
    os.chdir(folder)


def _existing(path: str) -> str:
    """Return the longest beginning of a path that exists."""
    return path if os.path.exists(path) else _existing(os.path.dirname(path))


def _mirror(folder: str, place: str, *, is_root: bool) -> None:
    linux.mount("tmpfs", place, "tmpfs", 0, f"mode={os.stat(folder).st_mode & 0o7777 | 0o700:o}")
    if is_root:  # it lies in one of the folders that are mounted into it
        linux.mount("none", place, "", _UNBINDABLE)
    for entry in os.scandir(folder):
        copy = f"{place}/{entry.name}"
        try:
            if entry.is_symlink():
                os.symlink(os.readlink(entry.path), copy)
            else:
                _make_mount_point(entry.path, copy)
                linux.mount(entry.path, copy, "", linux.BIND | linux.REC)
        except OSError as error:
            # The entry has just been removed, or the command could not use it either.
            if error.errno not in (errno.ENOENT, errno.EACCES, errno.ENOTCONN, errno.ESTALE):
                raise


def _make_mount_point(source: str, place: str) -> None:
    (os.mkdir if os.path.isdir(source) else linux.touch)(place)


def _main(root: str, *words: str) -> None:
    pairs, command = words[: words.index("--")], words[words.index("--") + 1 :]
    sources = {os.path.realpath(target): source for source, target in zip(pairs[::2], pairs[1::2], strict=True)}
    try:
        _enter_root(os.path.realpath(root), sources)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that
            signal.signal(number, signal.SIG_DFL)
        if command:
            os.execvp(command[0], command)  # noqa: S606 - the user's own command
    except OSError as error:
        sys.exit(f"{error.filename or ' '.join(command[:1])}: {error.strerror}")


if __name__ == "__main__":
    _main(*sys.argv[1:])
