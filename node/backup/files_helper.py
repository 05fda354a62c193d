"""Works on the files of volumes in a separate process, which may be root of a user namespace::

    python -IS files_helper.py scan DIRECTORY            print the newest modification time in milliseconds
    python -IS files_helper.py links DIRECTORY           repair link targets; print the links that stay damaged
    python -IS files_helper.py xattrs DIRECTORY          repair the names of extended attributes
    python -IS files_helper.py dig DIRECTORY             turn blocks of zeros into holes
    python -IS files_helper.py move DIRECTORY TARGET     rename a directory

Symbolic links are not followed.
"""

import contextlib
import json
import os
import re
import stat
import subprocess
import sys
from collections.abc import Iterator

#: ``copy_helper`` adds this file to a backup if the target of a link is not UTF-8. It maps paths to targets, in hex.
_LINKS = ".quarterdeck-link-targets"
#: Likewise for extended attributes whose names are not UTF-8. It maps paths to names and values.
_XATTRS = ".quarterdeck-xattr-names"
_DIG_BYTES = 1 << 30


def _say(line: object) -> None:
    with open(1, "wb", closefd=False) as output:
        output.write(f"{line}\n".encode())


def _walk(top: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield a directory and everything below it. Files that disappear meanwhile are skipped."""
    yield top, os.lstat(top)
    waiting = [top]
    while waiting:
        try:
            entries = os.scandir(waiting.pop())
        except FileNotFoundError, NotADirectoryError:
            continue
        with entries:
            for entry in entries:
                try:
                    facts = entry.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue
                yield entry.path, facts
                if stat.S_ISDIR(facts.st_mode):
                    waiting.append(entry.path)


@contextlib.contextmanager
def _writable(path: str) -> Iterator[None]:
    """Allow changes to a file or directory, and then reset its mode and times."""
    facts = os.lstat(path)
    os.chmod(path, facts.st_mode | stat.S_IWUSR)
    yield
    os.chmod(path, facts.st_mode)
    os.utime(path, ns=(facts.st_atime_ns, facts.st_mtime_ns))


def _repair_links(top: str) -> None:
    """A pod could have written the list, so it only affects damaged links that the walk has found."""
    listed, targets = os.path.join(top, _LINKS), {}
    links = [one for one in _walk(top) if stat.S_ISLNK(one[1].st_mode) and _is_odd(os.readlink(one[0]))]
    if links and os.path.isfile(listed) and not os.path.islink(listed):
        with open(listed, "rb") as file, _writable(top):
            targets = json.load(file)
            os.unlink(listed)
    for path, facts in links:
        if target := targets.get(os.fsencode(os.path.relpath(path, top)).hex()):
            with _writable(os.path.dirname(path)):
                os.unlink(path)
                os.symlink(bytes.fromhex(target), path)
                os.lchown(path, facts.st_uid, facts.st_gid)
                os.utime(path, ns=(facts.st_atime_ns, facts.st_mtime_ns), follow_symlinks=False)
        elif "\ufffd" in os.readlink(path):
            _say(ascii(os.path.relpath(path, top)))


def _repair_xattrs(top: str) -> None:
    """A pod could have written the list, so it only replaces attributes that have the damaged form of its names."""
    listed = os.path.join(top, _XATTRS)
    if os.path.islink(listed) or not os.path.isfile(listed):
        return
    damaged = {path: names for path, _ in _walk(top) if (names := _odd_xattr_names(path))}
    if not damaged:
        return
    with open(listed, "rb") as file, _writable(top):
        saved = json.load(file)
        os.unlink(listed)
    for path, names in damaged.items():
        xattrs = saved.get(os.fsencode(os.path.relpath(path, top)).hex(), {})
        values = {bytes.fromhex(name): bytes.fromhex(value) for name, value in xattrs.items()}
        with contextlib.nullcontext() if os.path.islink(path) else _writable(path):
            for name in names & set(map(_as_restic_stores, values)):
                os.removexattr(path, name, follow_symlinks=False)
            for name, value in values.items():
                if _as_restic_stores(name) in names:
                    os.setxattr(path, name, value, follow_symlinks=False)


def _odd_xattr_names(path: str) -> set[bytes]:
    return {os.fsencode(name) for name in os.listxattr(path, follow_symlinks=False) if _is_odd(name)}


def _as_restic_stores(name: bytes) -> bytes:
    """Replace each byte that is not UTF-8, as Go's JSON does."""
    return re.sub("[\udc80-\udcff]", "\ufffd", name.decode(errors="surrogateescape")).encode()


def _is_odd(target: str) -> bool:
    return "\ufffd" in os.fsencode(target).decode(errors="replace")


def _dig(top: str) -> None:
    for number, (path, facts) in enumerate(_walk(top)):
        if not stat.S_ISREG(facts.st_mode) or facts.st_size < 4096:
            continue
        for offset in range(0, facts.st_size, _DIG_BYTES):
            _say(f"making holes in file {number}, at {offset // _DIG_BYTES} GiB")
            if facts.st_size > _DIG_BYTES or _has_zero_block(path):
                with _writable(path):
                    argv = ["fallocate", "--dig-holes", f"--offset={offset}", f"--length={_DIG_BYTES}", path]
                    subprocess.run(argv, check=True)


def _has_zero_block(path: str) -> bool:
    with open(path, "rb") as file:
        return any(bytes(4096) in part for part in iter(lambda: file.read(1 << 20), b""))


def main() -> None:
    verb, directory, *more = sys.argv[1:]
    try:
        if verb == "scan":
            _say(max(facts.st_mtime_ns for _, facts in _walk(directory)) // 1_000_000)
        elif verb == "links":
            _repair_links(directory)
        elif verb == "xattrs":
            _repair_xattrs(directory)
        elif verb == "dig":
            _dig(directory)
        else:
            os.rename(directory, *more)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
