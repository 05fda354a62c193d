"""The archive of the container image is a valid OCI layout, and depends only on the content of its files."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import os
import tarfile
from pathlib import Path

from tools.oci import write_oci_archive


def test_every_digest_matches_and_file_times_do_not_matter(tmp_path: Path) -> None:
    (tmp_path / "layer").mkdir()
    (tmp_path / "layer" / "hello").write_text("ahoy")
    for number in (1, 2):
        os.utime(tmp_path / "layer" / "hello", (number, number))
        write_oci_archive(tmp_path / f"{number}.tar", "localhost/a:1", [tmp_path / "layer"], {"Cmd": ["hello"]})
    assert (tmp_path / "1.tar").read_bytes() == (tmp_path / "2.tar").read_bytes()
    with tarfile.open(tmp_path / "1.tar") as archive:
        files = {one.name: archive.extractfile(one).read() for one in archive if one.isfile()}

    def blob(descriptor: dict) -> bytes:
        content = files[f"blobs/{descriptor['digest'].replace(':', '/')}"]
        assert (descriptor["digest"], descriptor["size"]) == (digest(content), len(content))
        return content

    manifest = json.loads(blob(json.loads(files["index.json"])["manifests"][0]))
    image, layer = json.loads(blob(manifest["config"])), gzip.decompress(blob(manifest["layers"][0]))
    assert (image["config"], image["rootfs"]["diff_ids"]) == ({"Cmd": ["hello"]}, [digest(layer)])
    with tarfile.open(fileobj=io.BytesIO(layer)) as unpacked:
        assert unpacked.getnames() == ["hello"]
    (for_docker,) = json.loads(files["manifest.json"])
    assert for_docker["RepoTags"] == ["localhost/a:1"]
    assert [files[path] for path in for_docker["Layers"]] == [blob(manifest["layers"][0])]


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
