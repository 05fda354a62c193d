"""Builds images as files for tests."""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from node.images.platforms import platform_here


def layer(**entries: bytes | tuple[bytes, str]) -> bytes:
    """Make a tar archive of files with these contents. Give other entries as their type and link target."""
    return tar(entries)


def tar(entries: Mapping[str, bytes | tuple[bytes, str]]) -> bytes:
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w") as archive:
        for name, content in entries.items():
            entry = tarfile.TarInfo(name)
            entry.mode = 0o755
            if isinstance(content, tuple):
                entry.type, entry.linkname = content
                archive.addfile(entry)
            else:
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))
    return written.getvalue()


def digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def directory() -> tuple[bytes, str]:
    return tarfile.DIRTYPE, ""


def link(target: str) -> tuple[bytes, str]:
    return tarfile.SYMTYPE, target


@dataclass
class Made:
    """An image for a test. ``packed`` contains the compressed layers, if the image stores its layers compressed."""

    layers: Sequence[bytes] = (layer(file=b"of the image\n"),)
    config: Mapping[str, Any] = field(default_factory=dict)
    platform: str = field(default_factory=platform_here)
    packed: Sequence[bytes] = ()

    @property
    def stored(self) -> Sequence[bytes]:
        return self.packed or self.layers

    @property
    def configuration(self) -> bytes:
        system, _, architecture = self.platform.partition("/")
        root = {"type": "layers", "diff_ids": [digest(one) for one in self.layers]}
        image = {"os": system, "architecture": architecture, "config": dict(self.config), "rootfs": root}
        return json.dumps(image).encode()

    def docker_files(self, *names: str) -> dict[str, bytes]:
        """Return the files of an archive in the format of ``docker save``."""
        config = f"{digest(self.configuration).removeprefix('sha256:')}.json"
        places = {f"{digest(one)[7:]}/layer.tar": one for one in self.stored}
        manifest = [{"Config": config, "RepoTags": list(names), "Layers": list(places)}]
        return {config: self.configuration, **places, "manifest.json": json.dumps(manifest).encode()}

    def blobs(self) -> tuple[dict[str, bytes], dict[str, Any]]:
        """Return the blobs of an OCI layout, and the image's entry in the index."""
        blobs = [self.configuration, *self.stored]
        described = [{"digest": digest(one), "size": len(one)} for one in blobs]
        manifest = json.dumps({"schemaVersion": 2, "config": described[0], "layers": described[1:]}).encode()
        system, _, architecture = self.platform.partition("/")
        entry = {"digest": digest(manifest), "platform": {"os": system, "architecture": architecture}}
        return {f"blobs/{digest(one).replace(':', '/')}": one for one in (*blobs, manifest)}, entry


def save(path: Path, *names: str, image: Made | None = None) -> Path:
    """Save images in the format of ``docker save``."""
    path.write_bytes(tar((image or Made()).docker_files(*names)))
    return path


def write_layout(folder: Path, files: Mapping[str, bytes], *entries: Mapping[str, Any]) -> Path:
    """Write an OCI layout with these files, and with these entries in its index."""
    for name, data in {**files, "index.json": json.dumps({"manifests": entries}).encode()}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder
