"""Writes a container image as an OCI archive, which also has the ``manifest.json`` that ``docker load`` reads.

All files belong to root and are dated 1970, so the same files always give the same image.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import platform
import shutil
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

__all__ = ["write_oci_archive"]

_TYPE: Final = "application/vnd.oci.image"


def write_oci_archive(target: Path, name: str, layers: Sequence[Path], config: Mapping[str, Any]) -> None:
    """Write an image for this kind of machine.

    Args:
        name: the full name, with a registry and a tag.
        layers: a folder with the files of each layer, the lowest first.
        config: the settings of its containers, such as ``Entrypoint`` and ``Env``.
    """
    with tempfile.TemporaryDirectory(dir=target.parent) as temporary:
        layout = Path(temporary) / "layout"
        (layout / "blobs" / "sha256").mkdir(parents=True)
        packed = [_add_layer(layout, folder) for folder in layers]
        machine = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
        system = {"architecture": machine, "os": "linux"}
        image = {**system, "config": config, "rootfs": {"type": "layers", "diff_ids": [one for _, one in packed]}}
        manifest: dict[str, Any] = {
            "schemaVersion": 2,
            "mediaType": f"{_TYPE}.manifest.v1+json",
            "config": _add_json(layout, image, "config.v1+json"),
            "layers": [descriptor for descriptor, _ in packed],
        }
        names = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name}
        listed = {**_add_json(layout, manifest, "manifest.v1+json"), "platform": system, "annotations": names}
        paths = [_path_of(one) for one in manifest["layers"]]
        for file, content in {
            "oci-layout": {"imageLayoutVersion": "1.0.0"},
            "index.json": {"schemaVersion": 2, "mediaType": f"{_TYPE}.index.v1+json", "manifests": [listed]},
            "manifest.json": [{"Config": _path_of(manifest["config"]), "RepoTags": [name], "Layers": paths}],
        }.items():
            (layout / file).write_text(json.dumps(content))
        _pack(layout, layout.with_suffix(".tar"))
        layout.with_suffix(".tar").replace(target)


def _add_layer(layout: Path, folder: Path) -> tuple[dict[str, Any], str]:
    """Add a folder as a compressed layer. Return its descriptor, and the digest of its uncompressed content."""
    plain, compressed = layout.with_name("layer"), layout.with_name("layer.gz")
    _pack(folder, plain)
    with plain.open("rb") as source, gzip.GzipFile(compressed, "wb", compresslevel=6, mtime=0) as sink:
        shutil.copyfileobj(source, sink)
    return _add_blob(layout, compressed, "layer.v1.tar+gzip"), _digest_of(plain)


def _add_json(layout: Path, content: object, kind: str) -> dict[str, Any]:
    file = layout.with_name("json")
    file.write_text(json.dumps(content, sort_keys=True))
    return _add_blob(layout, file, kind)


def _add_blob(layout: Path, file: Path, kind: str) -> dict[str, Any]:
    descriptor = {"mediaType": f"{_TYPE}.{kind}", "digest": _digest_of(file), "size": file.stat().st_size}
    file.replace(layout / _path_of(descriptor))
    return descriptor


def _path_of(descriptor: Mapping[str, Any]) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


def _digest_of(file: Path) -> str:
    with file.open("rb") as opened:
        return f"sha256:{hashlib.file_digest(opened, 'sha256').hexdigest()}"


def _pack(folder: Path, target: Path) -> None:
    with tarfile.open(target, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for entry in sorted(folder.iterdir()):
            archive.add(entry, entry.name, filter=_anonymous)


def _anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = entry.mtime = 0
    entry.uname = entry.gname = ""
    return entry
