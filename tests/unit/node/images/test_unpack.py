"""Tests of the unpacking of layers into a directory tree. No layer can write outside of the tree."""

from __future__ import annotations

import gzip
import io
import os
import resource
import stat
import tarfile
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.formats.compression import compress
from node.images.archive import ArchiveError, DiskRoom
from node.images.unpack import unpack
from node.runtime.helper.paths import resolve_inside
from tests.unit.node.images.support import digest, directory, link, tar

HARD = tarfile.LNKTYPE


def unpacked(tmp_path: Path, *layers: bytes, pack: Any = bytes) -> Path:
    root = tmp_path / "root"
    root.mkdir()
    unpack(((partial(io.BytesIO, pack(one)), digest(one)) for one in layers), root, DiskRoom(tmp_path))
    return root


def tree(root: Path) -> dict[str, str]:
    """Return the files and links of a directory tree by path."""
    return {
        str(path.relative_to(root)): os.readlink(path) if path.is_symlink() else path.read_text()
        for path in sorted(root.rglob("*"))
        if path.is_symlink() or path.is_file()
    }


@pytest.mark.parametrize("pack", [bytes, gzip.compress, compress])
def test_a_layer_covers_and_takes_away_what_is_below(tmp_path: Path, pack: Any) -> None:
    below = tar({"etc/a": b"old", "etc/b": b"b", "var/x/deep": b"x", "var/y": b"y", "opt": b"a file", "bin/sh": b"#!"})
    above = tar({
        "etc/a": b"new", "etc/.wh.b": b"", "var/new/file": b"n", "var/.wh..wh..opq": b"", "opt": directory(),
        "opt/in": b"a folder now", ".wh..wh.plnk": b"", ".wh...": b"", ".wh..": b"", ".wh.absent": b"",
    })  # fmt: skip
    found = tree(unpacked(tmp_path, below, above, pack=pack))
    assert found == {"bin/sh": "#!", "etc/a": "new", "opt/in": "a folder now", "var/new/file": "n"}


def test_a_layer_may_end_with_its_last_file(tmp_path: Path) -> None:
    """``umoci insert`` writes such layers. They lack the padding of the last block, and the two blocks at the end of a
    tar."""
    whole = tar({"a": b"x" * 600, "b": b"the last"})
    cut = whole[: whole.index(b"the last") + len(b"the last")]
    assert tree(unpacked(tmp_path, cut, tar({"c": b"c"}))) == {"a": "x" * 600, "b": "the last", "c": "c"}


def test_paths_and_links_of_a_layer_stay_in_the_tree(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "kept").write_text("kept")
    first = tar({
        "/absolute": b"1", "../../up": b"2", "a/../../b": b"3",
        "out": link(str(outside)), "up-link": link("../../../.."), "lib": link("usr/lib"),
    })  # fmt: skip
    second = tar({
        "out/new": b"4", "out/.wh.kept": b"", "up-link/five": b"5", "lib/six": b"6",
        "hard": (HARD, "/absolute"), "kept": (HARD, "absolute"), "lib/seven": (HARD, "lib/six"),
    })  # fmt: skip
    root = unpacked(tmp_path, first, second)
    assert tree(outside) == {"kept": "kept"}
    inside = str(outside).lstrip("/")
    assert tree(root) == {
        "absolute": "1", "up": "2", "b": "3", "out": str(outside), "up-link": "../../../..", "lib": "usr/lib",
        f"{inside}/new": "4", "five": "5", "usr/lib/six": "6", "hard": "1", "kept": "1", "usr/lib/seven": "6",
    }  # fmt: skip
    assert sorted(path.name for path in tmp_path.iterdir()) == ["outside", "root"]


def test_a_link_is_replaced_and_not_written_through(tmp_path: Path) -> None:
    target = tmp_path / "target"
    target.write_text("mine")
    root = unpacked(tmp_path, tar({"f": link(str(target)), "d": link("/usr")}), tar({"f": b"new", "d": directory()}))
    assert target.read_text() == "mine"
    assert (tree(root), (root / "d").is_symlink()) == ({"f": "new"}, False)


def test_modes_are_kept_and_devices_are_not_made(tmp_path: Path) -> None:
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w") as archive:
        for name, kind, mode in (
            ("su", tarfile.REGTYPE, 0o4755),
            ("d", tarfile.DIRTYPE, 0o500),
            ("null", tarfile.CHRTYPE, 0o666),
        ):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode, entry.devmajor, entry.devminor, entry.mtime = kind, mode, 1, 3, -5
            archive.addfile(entry)
    root = unpacked(tmp_path, written.getvalue())
    is_root = os.geteuid() == 0
    assert stat.S_IMODE((root / "su").stat().st_mode) == (0o4755 if is_root else 0o755)
    assert stat.S_IMODE((root / "d").stat().st_mode) == (0o500 if is_root else 0o700)
    assert not (root / "null").exists()


def test_without_root_the_intended_owners_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w") as archive:
        for name in ("data/kept file", "removed", "replaced", "linked/name"):
            entry = tarfile.TarInfo(name)
            entry.uid, entry.gid, entry.mode = 999, 998, 0o640
            archive.addfile(entry)
    above = tar({
        ".wh.removed": b"", "replaced": b"", "hard": (HARD, "data/kept file"), "other/name": b"",
        "linked": link("other"),
    })  # fmt: skip
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    layers = [(partial(io.BytesIO, one), digest(one)) for one in (written.getvalue(), above)]
    assert unpack(layers, tmp_path, DiskRoom(tmp_path)) == b"999 998 416 ./data/kept file\0" + b"999 998 416 ./hard\0"


def test_a_sparse_file_has_its_holes(tmp_path: Path) -> None:
    """For a sparse file, GNU tar writes a map of the data regions, and then the data."""
    header = tarfile.TarInfo("sparse")
    header.size, header.type = 512, tarfile.GNUTYPE_SPARSE
    block = bytearray(header.tobuf(tarfile.GNU_FORMAT))
    block[386:410] = b"%011o\0%011o\0" % (1024, 512)
    block[483:495] = b"%011o\0" % 2048
    block[148:156] = b" " * 8
    block[148:156] = b"%06o\0 " % sum(block)
    root = unpacked(tmp_path, bytes(block) + b"x" * 512 + bytes(1024))
    assert (root / "sparse").read_bytes() == bytes(1024) + b"x" * 512 + bytes(512)


def long_header() -> bytes:
    entry = tarfile.TarInfo("x")
    entry.type, entry.size = tarfile.XHDTYPE, 1 << 30
    return entry.tobuf() + bytes(4096)


def backwards() -> bytes:
    entry = tarfile.TarInfo("x")
    entry.size = -1024
    return entry.tobuf(tarfile.GNU_FORMAT) + bytes(4096)


@pytest.mark.parametrize(
    ("layer", "why"),
    [
        (tar({"a": bytes(5000)})[:3000], "damaged or still being written"),
        (tar({"a": bytes(5000)})[:5500], "ends within a file"),
        (long_header(), "more than 1 MiB"),
        (tarfile.TarInfo("first").tobuf() + long_header(), "more than 1 MiB"),
        (backwards(), "damaged"),
        (b"x" * 1024, "damaged"),
    ],
)
def test_a_damaged_layer_is_refused(tmp_path: Path, layer: bytes, why: str) -> None:
    with pytest.raises(ArchiveError, match=why):
        unpacked(tmp_path, layer)


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_a_layer_with_another_digest_is_refused(tmp_path: Path, pack: Any) -> None:
    with pytest.raises(ArchiveError, match="does not match the digest"):
        unpack([(partial(io.BytesIO, pack(tar({"a": b""}))), digest(b""))], tmp_path, DiskRoom(tmp_path))


def test_an_image_may_not_fill_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.archive._BYTES_MAX", 5000)
    with pytest.raises(ArchiveError, match="larger than"):
        unpacked(tmp_path, tar({"a": bytes(10_000)}))
    with pytest.raises(ArchiveError, match="the agent is stopping"):
        DiskRoom(tmp_path, lambda: True).take(1)


def test_long_names_do_not_fill_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.unpack._NAMES_BYTES_MAX", 5000)
    with pytest.raises(ArchiveError, match="names"):
        unpacked(tmp_path, tar({f"{number}{'x' * 90}": b"" for number in range(60)}))


def test_links_are_followed_as_in_the_tree(tmp_path: Path) -> None:
    root = str(tmp_path)
    for name, target in (("run", "/var/run"), ("loop", "loop"), ("up", "../../etc")):
        os.symlink(target, tmp_path / name)
    assert resolve_inside(root, "/run/secrets/../x") == f"{root}/var/run/x"
    assert resolve_inside(root, "up/passwd") == f"{root}/etc/passwd"
    with pytest.raises(OSError, match="symbolic links"):
        resolve_inside(root, "loop/x")


def test_directories_keep_their_times(tmp_path: Path) -> None:
    """Fontconfig reads all fonts again if the modification time of a directory differs from the time in its cache."""
    outside = tmp_path / "outside"
    (outside / "in").mkdir(parents=True)
    os.utime(outside / "in", (5, 5))
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w") as archive:
        for name, kind, time_s in (
            ("dir", tarfile.DIRTYPE, 1000),
            ("dir/in", tarfile.DIRTYPE, 2000),
            ("dir/in/file", tarfile.REGTYPE, 3000),
            ("gone/in", tarfile.DIRTYPE, 4000),
            ("gone", tarfile.SYMTYPE, 4000),
            ("loop/in", tarfile.DIRTYPE, 4000),
            ("loop", tarfile.SYMTYPE, 4000),
        ):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mtime, entry.mode = kind, time_s, 0o755
            entry.linkname = {"gone": str(outside), "loop": "loop"}.get(name, "")
            archive.addfile(entry)
    root = unpacked(tmp_path, written.getvalue())
    assert [(root / name).stat().st_mtime for name in ("dir", "dir/in", "dir/in/file")] == [1000, 2000, 3000]
    assert (outside / "in").stat().st_mtime == 5, "a link that came later is not followed"


def test_a_file_that_the_disk_cuts_short_fails_the_unpacking(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))
    try:
        with pytest.raises((OSError, ArchiveError), match="File too large"):
            unpacked(tmp_path, tar({"program": bytes(100_010)}))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
