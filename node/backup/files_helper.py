"""Works on the files of volumes in a separate process, which may be root of a user namespace::

    python -IS files_helper.py scan DIRECTORY OPTIONS    print a JSON description; see ``node.backup.files``
    python -IS files_helper.py dig DIRECTORY             turn blocks of zeros into holes
    python -IS files_helper.py move DIRECTORY TARGET     rename a directory

Symbolic links are not followed.
"""

import hashlib
import json
import os
import stat
import subprocess
import sys
from collections.abc import Iterator


def _walk(top: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield a directory and everything below it. Files that disappear meanwhile are skipped."""
    yield top, os.lstat(top)
    waiting = [top]
    while waiting:
        try:
            entries = os.scandir(waiting.pop())
        except (FileNotFoundError, NotADirectoryError):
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


def _touch(path: str, facts: os.stat_result) -> os.stat_result:
    """Set the change time of a file to now, and keep its other times."""
    try:
        os.utime(path, ns=(facts.st_atime_ns, facts.st_mtime_ns), follow_symlinks=False)
        return os.lstat(path)
    except FileNotFoundError:
        return facts


def _scan(top: str, options: str) -> None:
    touch_since_ns, inodes, before_touch = json.loads(options)
    mapped = set(inodes)
    digest = size = files = modified_ms = 0
    sparse = has_mapped = False
    for path, found in _walk(top):
        facts = found
        modified_ms = max(modified_ms, facts.st_mtime_ns // 1_000_000)
        if stat.S_ISREG(facts.st_mode):
            files += 1
            size += facts.st_size
            sparse = sparse or facts.st_blocks * 512 + 4096 <= facts.st_size
            has_mapped = has_mapped or facts.st_ino in mapped
            if facts.st_ino in mapped or 0 < touch_since_ns <= facts.st_ctime_ns:
                touched = _touch(path, facts)
                facts = facts if before_touch else touched
        # Touching a file with several links changes the change time of a link that was seen before.
        changed_ns = facts.st_ctime_ns if facts.st_nlink == 1 or stat.S_ISDIR(facts.st_mode) else facts.st_mtime_ns
        line = f"{path}\0{facts.st_ino} {facts.st_size} {facts.st_mode} {changed_ns}"
        digest += int.from_bytes(hashlib.sha256(os.fsencode(line)).digest())  # a sum does not depend on the order
    json.dump(
        {
            "digest": digest,
            "size_bytes": size,
            "files": files,
            "sparse": sparse,
            "mapped": has_mapped,
            "modified_ms": modified_ms,
        },
        sys.stdout,
    )


def _dig(top: str) -> None:
    for path, facts in _walk(top):
        if stat.S_ISREG(facts.st_mode) and facts.st_size >= 4096 and _has_zero_block(path):
            os.chmod(path, facts.st_mode | stat.S_IWUSR)
            subprocess.run(["fallocate", "--dig-holes", path], check=True)  # noqa: S607 - part of util-linux
            os.chmod(path, facts.st_mode)
            os.utime(path, ns=(facts.st_atime_ns, facts.st_mtime_ns))


def _has_zero_block(path: str) -> bool:
    with open(path, "rb") as file:
        return any(bytes(4096) in part for part in iter(lambda: file.read(1 << 20), b""))


def main() -> None:
    verb, directory, *more = sys.argv[1:]
    try:
        if verb == "scan":
            _scan(directory, *more)
        elif verb == "dig":
            _dig(directory)
        else:
            os.rename(directory, *more)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
