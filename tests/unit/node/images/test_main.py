"""``python -m node.images`` reads image files of any format and writes one archive that container runtimes load."""

from __future__ import annotations

import gzip
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from controlplane.base.formats.compression import compress
from node.images.__main__ import main
from node.images.archive import DiskRoom, open_archive
from tests.unit.node.images.support import Made, digest, layer, save, tar, write_layout


def test_images_of_many_forms_become_one_archive(tmp_path: Path) -> None:
    shared, own = layer(shared=b"1"), layer(own=b"2")
    first, second = Made([shared]), Made([shared, own], {"Cmd": ["run"]}, packed=[compress(shared), gzip.compress(own)])
    packed = tmp_path / "first.tar.gz"
    packed.write_bytes(gzip.compress(tar(first.docker_files())))
    blobs, entry = second.blobs()
    layout = write_layout(tmp_path / "second", blobs, {**entry, "annotations": {"io.containerd.image.name": "two:2"}})
    done = CliRunner().invoke(main, [str(packed), str(layout)])
    assert (done.exit_code, done.stderr) == (0, "")
    made = tmp_path / "made.tar"
    made.write_bytes(done.stdout_bytes)
    with open_archive(made, DiskRoom(tmp_path)) as archive:
        found = archive.images()
    library = "docker.io/library"
    assert [(one.digest, one.fault) for one in found] == [(digest(one.configuration), "") for one in (first, second)]
    kept = [f"localhost/from-file:{one.digest.removeprefix('sha256:')}" for one in found]
    assert found[0].names == {f"{library}/first:latest", kept[0]}
    assert found[1].names == {f"{library}/two:2", f"{library}/two@{entry['digest']}", kept[1]}
    with tarfile.open(made) as archive_file:
        names = archive_file.getnames()
        assert json.load(archive_file.extractfile("manifest.json") or packed.open("rb"))[0]["Layers"] == [names[1]]
    assert len(names) == len(set(names)) == 5, "a layer is there once"


def test_what_cannot_be_had_is_told_and_the_rest_is_written(tmp_path: Path) -> None:
    good, other, cut = save(tmp_path / "good", "good:1"), tmp_path / "other", tmp_path / "cut"
    save(other, "other:1", image=Made(platform="linux/other"))
    cut.write_bytes(good.read_bytes()[:3000])
    done = CliRunner().invoke(main, [str(other), str(cut), str(good)])
    assert done.exit_code == 1
    assert f"Left out: {other}: docker.io/library/other:1: it is for linux/other" in done.stderr
    assert f"Left out: {cut}: it is not an image archive, or is damaged or still being written" in done.stderr
    (tmp_path / "made").write_bytes(done.stdout_bytes)
    with open_archive(tmp_path / "made", DiskRoom(tmp_path)) as archive:
        assert ["docker.io/library/good:1" in one.names for one in archive.images()] == [True]


def saved_with(path: Path, **change: Any) -> Path:
    """Save an archive, and change values in its manifest."""
    files = Made().docker_files("app:1")
    manifest = [{**json.loads(files["manifest.json"])[0], **change}]
    path.write_bytes(tar({**files, "manifest.json": json.dumps(manifest).encode()}))
    return path


def test_an_image_without_its_layers_does_not_cost_another_one_the_same(tmp_path: Path) -> None:
    lacking, whole = saved_with(tmp_path / "lacking", Layers=["gone"]), save(tmp_path / "whole", "app:1")
    done = CliRunner().invoke(main, [str(lacking), str(whole)])
    assert f"Left out: {lacking}: docker.io/library/app:1: gone is missing" in done.stderr
    (tmp_path / "made").write_bytes(done.stdout_bytes)
    with tarfile.open(tmp_path / "made") as made:
        wanted = json.load(made.extractfile("manifest.json") or whole.open("rb"))
        assert {wanted[0]["Config"], *wanted[0]["Layers"]} < set(made.getnames())


@pytest.mark.parametrize("place", ["\ud800", "\0", "a/" * 3000, "\x1b[2J\n"], ids=ascii)
def test_a_place_that_no_file_can_have_costs_only_its_image(tmp_path: Path, place: str) -> None:
    odd, good = tmp_path / "odd", save(tmp_path / "good", "good:1")
    with tarfile.open(saved_with(tmp_path / "odd.tar", Layers=[place])) as archive:
        archive.extractall(odd, filter="data")
    done = CliRunner().invoke(main, [str(odd), str(good)])
    assert (done.exit_code, type(done.exception)) == (1, SystemExit)
    assert done.stderr.startswith(f"Left out: {odd}: docker.io/library/app:1: ")
    assert (len(done.stderr) < 5000, done.stderr[:-1].isprintable()) == (True, True)
    assert b"docker.io/library/good:1" in done.stdout_bytes


def test_an_image_that_nobody_could_ask_for_is_told(tmp_path: Path) -> None:
    done = CliRunner().invoke(main, [str(save(tmp_path / "My App (1).tar"))])
    assert (done.exit_code, "an image: it has no name that images can have" in done.stderr) == (1, True)
