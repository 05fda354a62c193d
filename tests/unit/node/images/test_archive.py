"""Tests of the reader for image archives, with the formats of common tools and with damaged archives."""

from __future__ import annotations

import bz2
import gzip
import json
import struct
import tarfile
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.formats.compression import compress
from node.images.archive import ArchivedImage, ArchiveError, DiskRoom, open_archive
from node.images.platforms import platform_here
from tests.unit.node.images.support import Made, digest, save, tar, write_layout


def images(path: Path) -> list[ArchivedImage]:
    with open_archive(path, DiskRoom(path.parent)) as archive:
        return archive.images()


def only(path: Path) -> ArchivedImage:
    (found,) = images(path)
    return found


def as_pzstd(data: bytes) -> bytes:
    """Compress data in the format of pzstd. It has several parts, and before each part a frame with the part's size."""
    parts = [compress(one) for one in (data[:5000], data[5000:])]
    return b"".join(b"\x50\x2a\x4d\x18" + struct.pack("<II", 4, len(one)) + one for one in parts)


@pytest.mark.parametrize("pack", [bytes, gzip.compress, compress, as_pzstd])
def test_an_archive_of_docker_may_be_compressed(tmp_path: Path, pack: Any) -> None:
    made = Made(config={"Cmd": ["run"]})
    path = tmp_path / "saved"
    path.write_bytes(pack(tar(made.docker_files("redis:7", "example.com/own:1"))))
    found = only(path)
    assert found.names == {"docker.io/library/redis:7", "example.com/own:1"}
    assert (found.digest, found.platform) == (digest(made.configuration), platform_here())
    assert (found.settings, found.fault) == ({"Cmd": ["run"]}, "")
    assert [one for _, one in found.layers] == [digest(made.layers[0])]
    assert [one.name for one in tmp_path.iterdir()] == ["saved"], "what was unpacked for it has gone"


def test_an_older_archive_has_a_layer_once_and_links_to_it(tmp_path: Path) -> None:
    made = Made()
    files = made.docker_files("a:1")
    (place,) = [name for name in files if name.endswith("layer.tar")]
    manifest = json.loads(files["manifest.json"])
    manifest[0]["Layers"] = ["other/layer.tar"]
    path = tmp_path / "a.tar"
    path.write_bytes(tar({
        **files, "manifest.json": json.dumps(manifest).encode(), "other/layer.tar": (tarfile.SYMTYPE, f"../{place}")
    }))  # fmt: skip
    with open_archive(path, DiskRoom(tmp_path)) as archive, archive.open("other/layer.tar") as file:
        assert file.read() == made.layers[0]


def test_a_layout_is_a_folder_or_a_tar_and_names_its_images_in_several_ways(tmp_path: Path) -> None:
    blobs, entry = Made().blobs()
    notes = [
        {"org.opencontainers.image.ref.name": "docker.io/library/redis:7"},
        {"org.opencontainers.image.ref.name": "7"},
        {"org.opencontainers.image.ref.name": "7", "io.containerd.image.name": "example.com/own:1"},
        {},
    ]
    folder = write_layout(tmp_path / "cache", blobs, *({**entry, "annotations": one} for one in notes))
    repositories = ["docker.io/library/redis", "docker.io/library/cache", "example.com/own", "docker.io/library/cache"]
    tags = ["7", "7", "1", "latest"]
    wanted = [{f"{a}:{b}", f"{a}@{entry['digest']}"} for a, b in zip(repositories, tags, strict=True)]
    assert [one.names for one in images(folder)] == wanted
    packed = tmp_path / "cache.tar"
    packed.write_bytes(tar({str(one.relative_to(folder)): one.read_bytes() for one in folder.rglob("*.*")} | blobs))
    assert [one.names for one in images(packed)] == wanted


def test_an_archive_of_docker_has_the_digests_of_its_index_too(tmp_path: Path) -> None:
    """Pod manifests often name an image by tag and digest."""
    made = Made()
    blobs, entry = made.blobs()
    notes = {"io.containerd.image.name": "docker.io/library/redis:7", "org.opencontainers.image.ref.name": "7"}
    folder = write_layout(
        tmp_path / "saved", {**blobs, **made.docker_files("redis:7")}, {**entry, "annotations": notes}
    )
    repository = "docker.io/library/redis"
    assert only(folder).names == {f"{repository}:7", f"{repository}@{entry['digest']}"}
    (folder / "index.json").write_text("5")
    assert only(folder).names == {f"{repository}:7"}


def test_of_an_index_for_many_platforms_the_machines_own_counts(tmp_path: Path) -> None:
    mine, other, attestation = Made(), Made(platform="linux/s390x"), Made(platform="unknown/unknown")
    made = [one.blobs() for one in (attestation, other, mine)]
    absent = {"digest": digest(b"not saved"), "platform": {"os": "linux", "architecture": "arm"}}
    index = json.dumps({"manifests": [absent, *(entry for _, entry in made)]}).encode()
    files = {name: data for blobs, _ in made for name, data in blobs.items()}
    files[f"blobs/{digest(index).replace(':', '/')}"] = index
    folder = write_layout(tmp_path / "many", files, {"digest": digest(index)})
    found = only(folder)
    assert found.digest == digest(mine.configuration)
    assert f"docker.io/library/many@{digest(index)}" in found.names
    only_other = write_layout(tmp_path / "other", files, made[1][1])
    assert only(only_other).platform == "linux/s390x"


def test_an_index_may_list_its_platforms_and_attestations_itself(tmp_path: Path) -> None:
    made = [Made(platform=one).blobs() for one in ("unknown/unknown", "linux/s390x", platform_here())]
    files = {name: data for blobs, _ in made for name, data in blobs.items()}
    notes = {"org.opencontainers.image.ref.name": "localhost/app:1"}
    found = images(write_layout(tmp_path / "app", files, *({**entry, "annotations": notes} for _, entry in made)))
    assert [(one.platform, one.fault) for one in found] == [("linux/s390x", ""), (platform_here(), "")]
    assert all("localhost/app:1" in one.names for one in found)


def test_several_images_without_a_name_do_not_share_that_of_their_file(tmp_path: Path) -> None:
    """``podman save --multi-image-archive`` writes such an archive if the images are specified by ID."""
    made = [
        Made(config={"Cmd": [name]}).docker_files(*names) for name, names in {"a": (), "b": (), "c": ["c:1"]}.items()
    ]
    manifest = [one for files in made for one in json.loads(files["manifest.json"])]
    path = tmp_path / "three.tar"
    path.write_bytes(tar({**made[0], **made[1], **made[2], "manifest.json": json.dumps(manifest).encode()}))
    *whole, shared = images(path)
    assert [set(one.names) for one in whole] == [set(), set(), {"docker.io/library/c:1"}]
    assert shared.names == {"docker.io/library/three:latest"}
    assert "save each with a name of its own" in shared.fault


def test_a_broken_image_leaves_the_others_of_its_archive_alone(tmp_path: Path) -> None:
    good, bad = Made(), Made(config={"Cmd": ["bad"]})
    files, more = good.docker_files("good:1"), bad.docker_files("bad:1")
    manifest = json.loads(files["manifest.json"]) + json.loads(more["manifest.json"]) + [7, {"Config": 5}]
    damaged = {name: data.replace(b"bad", b"BAD") for name, data in more.items()}
    path = tmp_path / "both.tar"
    path.write_bytes(tar({**damaged, **files, "manifest.json": json.dumps(manifest).encode()}))
    found = images(path)
    assert [bool(one.fault) for one in found] == [False, True, True, True]
    assert "does not match its digest" in found[1].fault


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "damaged"),
        (b"text\n" * 1000, "not an image archive"),
        (tar({"README": b"hello"}), "no manifest.json"),
        (tar({"bin/sh": b"of a container"}), "`docker save` an image"),
        (tar({"manifest.json": b'{"schemaVersion": 2, "layers": [{}]}'}), "save the image as `oci:`"),
        (bz2.compress(tar({"manifest.json": b"[]"})), "use `bunzip2` first"),
        (b"\xfd7zXZ\x00 and more", "use `unxz` first"),
        (tar({"manifest.json": b"[" * 100_000}), "not valid JSON"),
        (tar({"manifest.json": b"{}"}), "lists no images"),
        (tar({"manifest.json": json.dumps([{}] * 1001).encode()}), "more than 1000 images"),
        (tar({"manifest.json": b"[]" + b" " * (5 << 20)}), "more than 4 MiB"),
        (gzip.compress(tar({"manifest.json": b"[]"}))[:-20], "still being written"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",  # compressed data differs from run to run
)
def test_what_is_no_archive_is_refused_with_the_cause(tmp_path: Path, data: bytes, why: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(data)
    with pytest.raises(ArchiveError, match=why):
        images(path)


def test_an_archive_that_is_still_being_written_says_so(tmp_path: Path) -> None:
    path = save(tmp_path / "a.tar", "a:1", image=Made(layers=[bytes(100_000)]))
    whole = path.read_bytes()
    path.write_bytes(whole[:50_000])
    with pytest.raises(ArchiveError, match="still being written"):
        images(path)


def test_names_in_a_layout_do_not_lead_out_of_it(tmp_path: Path) -> None:
    (tmp_path / "secret.json").write_bytes(Made().configuration)
    folder = tmp_path / "layout"
    folder.mkdir()
    entries = [{"Config": name, "Layers": ["x"]} for name in ("../secret.json", "link.json")]
    (folder / "manifest.json").write_text(json.dumps(entries))
    (folder / "link.json").symlink_to(tmp_path / "secret.json")
    assert ["points outside the archive" in one.fault for one in images(folder)] == [True, True]


def test_a_manifest_that_is_no_object_is_refused(tmp_path: Path) -> None:
    files = {f"blobs/{digest(b'5').replace(':', '/')}": b"5"}
    assert only(write_layout(tmp_path / "five", files, {"digest": digest(b"5")})).fault


def test_an_archive_that_repeats_its_parts_is_not_read_for_ever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Five small files describe 10^12 images."""
    monkeypatch.setattr("node.images.archive._ALL_JSON_BYTES_MAX", 2 << 20)
    index, files = b"{}", {}
    for _ in range(4):
        place = {"digest": digest(index)}
        files[f"blobs/{digest(index).replace(':', '/')}"] = index
        index = json.dumps({"manifests": [place] * 1000}).encode()
    files[f"blobs/{digest(index).replace(':', '/')}"] = index
    assert "more than" in only(write_layout(tmp_path / "many", files, {"digest": digest(index)})).fault
    large = Made(config={"Cmd": ["x" * 100_000]}).docker_files("a:1")
    manifest = json.loads(large["manifest.json"]) * 100
    path = tmp_path / "large.tar"
    path.write_bytes(tar({**large, "manifest.json": json.dumps(manifest).encode()}))
    assert sum(not one.fault for one in images(path)) == 21


def test_what_is_no_archive_is_not_decompressed_whole(tmp_path: Path) -> None:
    path = tmp_path / "dump.sql.gz"
    path.write_bytes(gzip.compress(b"INSERT\n" * 1_000_000))
    taken: list[int] = []
    room = DiskRoom(tmp_path)
    room.take = taken.append  # type: ignore[method-assign]
    with pytest.raises(ArchiveError, match="an image archive"), open_archive(path, room):
        pass
    assert sum(taken) <= 1 << 20


def test_an_archive_with_long_headers_does_not_fill_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.archive._ALL_HEADER_BYTES_MAX", 1 << 20)
    path = tmp_path / "long.tar"
    with tarfile.open(path, "w", format=tarfile.PAX_FORMAT) as archive:
        for number in range(40):
            archive.addfile(tarfile.TarInfo(f"{number}" + "x" * 50_000))
    with pytest.raises(ArchiveError, match="headers of more than 1 MiB"):
        images(path)


def test_indexes_that_lead_to_each_other_are_left(tmp_path: Path) -> None:
    index, files = b"{}", {}
    for _ in range(8):
        place = {"digest": digest(index)}
        files[f"blobs/{digest(index).replace(':', '/')}"] = index
        index = json.dumps({"manifests": [place]}).encode()
    files[f"blobs/{digest(index).replace(':', '/')}"] = index
    assert "nested" in only(write_layout(tmp_path / "deep", files, {"digest": digest(index)})).fault
