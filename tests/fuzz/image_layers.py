"""Unpacking raises only its documented errors, and neither changes nor links a file outside of its folder.

Each piece of an input is a tar entry: a byte for its type, two for its name, two for its link, one for a byte of the
header and one for that byte's value, and then its content. Paths consist of a few words, so that entries meet. The only
absolute path leads into the scratch folder, and the target lies deep inside it, so an escape would harm no other file.
"""

from __future__ import annotations

import io
import os
import tarfile
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path

from controlplane.base.files.directories import remove_tree
from node.images.archive import ArchiveError, DiskRoom
from node.images.unpack import unpack
from tests.fuzz.support import CUT
from tests.unit.node.images.support import digest

_ENTRIES_MAX = 8
_DEPTH = 32
_WORDS = (".", "a", "b", "..", "outside", "file", ".wh.a", ".wh..wh..opq", ".wh.file", ".wh...", "a/b", "root")
_ABSOLUTE = len(_WORDS)
_NEW_LAYER = b"+"
#: The fields of a header that hold numbers: from the mode to the time, and those of devices and sparse files.
_NUMBERS = (*range(100, 148), *range(329, 345), *range(386, 495))
SEEDS = [
    CUT.join(one)
    for one in (
        (b"2\0\1\3\4", b"0\1\5\0\0\0\0text", b"1\0\2\1\5"),
        (b"2\0\1\x0c\0", b"+", b"0\1\7", b"0\1\x08", b"5\0\1"),
        (b"5\1\2", b"2\0\1\3\0", b"6\3\2"),
        (b"x\0\1\0\0\0\0mtime=1.5\nuid=7\nsize=2\nSCHILY.xattr.security.capability=a", b"0\0\1\0\0\0\0ab"),
        (b"x\0\1\0\0\0\0GNU.sparse.map=0,1\nGNU.sparse.size=9", b"0\0\1\0\0\0\0a", b"S\0\2"),
        (b"x\0\1\0\0\0\0GNU.sparse.major=1\nGNU.sparse.minor=0", b"0\0\1\0\0\0\x001\n0\n1\n"),
        (b"L\0\1\0\0\0\0long", b"K\0\1\0\0\0\0link", b"2\0\1\0\2"),
    )
]


def _path(first: int, second: int, outside: Path) -> str:
    return f"{outside if first == _ABSOLUTE else _WORDS[first % len(_WORDS)]}/{_WORDS[second % len(_WORDS)]}"


def _entry(piece: bytes, outside: Path) -> bytes:
    piece, content = piece.ljust(7, b"\0"), piece[7:].replace(b"/", b"")
    entry = tarfile.TarInfo(_path(*piece[1:3], outside))
    entry.type, entry.linkname = piece[:1], _path(*piece[3:5], outside)
    if entry.type in (tarfile.XHDTYPE, tarfile.XGLTYPE):
        content = b"".join(b"%04d %b\n" % (len(line) + 6, line) for line in content.splitlines())
    entry.size = len(content)
    written = entry.tobuf(tarfile.GNU_FORMAT)
    long_names, header = written[:-512], bytearray(written[-512:])
    if piece[6]:
        header[_NUMBERS[piece[5] % len(_NUMBERS)]] = piece[6]
        header[148:155] = b"%06o\0" % tarfile.calc_chksums(header)[0]
    return long_names + header + content + bytes(-len(content) % 512)


def _state(path: Path) -> object:
    found = path.lstat()
    content = sorted(os.listdir(path)) if path.is_dir() else path.read_bytes()
    return found[:7], found.st_mtime_ns, found.st_ctime_ns, content


class _SmallDisk(DiskRoom):
    def take(self, size: int) -> None:
        self.used += size
        if self.used > 1 << 20:
            raise ArchiveError("the disk is full")


def check(data: bytes) -> None:
    scratch = Path(tempfile.mkdtemp(dir="/dev/shm"))
    try:
        parent = scratch.joinpath(*"d" * _DEPTH)
        root, outside = parent / "root", parent / "outside"
        root.mkdir(parents=True)
        outside.mkdir()
        (outside / "file").write_text("untouched")
        watched = [outside, outside / "file", *root.parents[: _DEPTH + 1]]
        before = list(map(_state, watched))
        layers = [b""]
        for piece in data.split(CUT)[:_ENTRIES_MAX]:
            if piece.startswith(_NEW_LAYER):
                layers.append(b"")
            else:
                layers[-1] += _entry(piece, outside)
        with suppress(ArchiveError, OSError):  # the image is refused
            unpack([(partial(io.BytesIO, one), digest(one)) for one in layers], root, _SmallDisk(root))
        assert list(map(_state, watched)) == before
    finally:
        remove_tree(scratch)
