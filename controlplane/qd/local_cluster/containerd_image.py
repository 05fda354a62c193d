"""Builds a small container image from the host's busybox, so that no registry is needed.

The archive has the format of ``docker save``: layers as tar files, and a configuration for each image. It contains two
images with one shared layer. :data:`IMAGE` has a shell and about 300 programs. :data:`PAUSE` keeps a pod's namespaces
open and reaps orphaned processes. :func:`write_images` builds an archive from any layer.
"""

from __future__ import annotations

import hashlib
import io
import json
import platform
import shutil
import struct
import subprocess
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import ConfigError

__all__ = ["IMAGE", "PAUSE", "find_busybox", "write_archive", "write_images"]

IMAGE: Final = "localhost/busybox:1"
PAUSE: Final = "localhost/pause:1"

_DIRECTORIES: Final = {
    "bin": 0o755,
    "etc": 0o755,
    "home": 0o755,
    "root": 0o700,
    "run": 0o755,
    "tmp": 0o1777,
    "var": 0o755,
}
_FILES: Final = {
    "etc/passwd": "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/home:/bin/false\n",
    "etc/group": "root:x:0:\nnogroup:x:65534:\n",
}
_CONFIG: Final = {"Env": ["PATH=/bin"], "Cmd": ["sh"]}
_PAUSE_CONFIG: Final = {
    "Env": ["PATH=/bin"],
    "Entrypoint": ["/bin/sh", "-c", "trap 'exit 0' TERM INT; while :; do sleep 2147483 & wait; done"],
}
_PT_INTERP: Final = 3


def find_busybox() -> Path | None:
    """Return the host's busybox if it is statically linked, else None."""
    found = shutil.which("busybox")
    return Path(found) if found is not None and _is_static(Path(found).read_bytes()) else None


def _is_static(program: bytes) -> bool:
    """Whether a program for this kind of machine (ELF, 64 bits, little-endian) needs no dynamic loader."""
    if program[:6] != b"\x7fELF\x02\x01":
        return False
    (offset,) = struct.unpack_from("<Q", program, 32)
    size, count = struct.unpack_from("<HH", program, 54)
    kinds = [struct.unpack_from("<I", program, offset + index * size)[0] for index in range(count)]
    return _PT_INTERP not in kinds


def write_archive(target: Path, busybox: Path) -> None:
    """Write an archive with the two images.

    Raises:
        ConfigError: the file is not a working busybox.
    """
    try:
        done = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True, timeout=10)
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError(f"{busybox}: cannot list its programs: {error}") from error
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as written:
        for entry, data in _tree(busybox.read_bytes(), done.stdout.split()):
            _add(written, entry, data)
    write_images(target, layer, {IMAGE: _CONFIG, PAUSE: _PAUSE_CONFIG})


def write_images(target: Path, layer: io.BufferedIOBase, images: Mapping[str, Mapping[str, Any]]) -> None:
    """Write an archive of images that share one layer.

    Args:
        layer: a tar file of any size. It is copied in pieces.
        images: maps image names to their configuration, with the fields of a Dockerfile (``Entrypoint``, ``Env``).
    """
    layer.seek(0)
    digest = hashlib.file_digest(layer, "sha256").hexdigest()
    machine = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    manifest = []
    with tarfile.open(target, mode="w") as archive:
        entry = _entry("layer.tar", 0o644)
        entry.size = layer.seek(0, io.SEEK_END)
        layer.seek(0)
        archive.addfile(entry, layer)
        for name, config in images.items():
            image: dict[str, Any] = {
                "architecture": machine,
                "os": "linux",
                "config": config,
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            }
            data = json.dumps(image, sort_keys=True).encode()
            path = f"{hashlib.sha256(data).hexdigest()}.json"
            _add(archive, _entry(path, 0o644), data)
            manifest.append({"Config": path, "RepoTags": [name], "Layers": ["layer.tar"]})
        _add(archive, _entry("manifest.json", 0o644), json.dumps(manifest).encode())


def _tree(busybox: bytes, programs: list[str]) -> Iterator[tuple[tarfile.TarInfo, bytes]]:
    for path, mode in _DIRECTORIES.items():
        directory = _entry(path, mode)
        directory.type = tarfile.DIRTYPE
        yield directory, b""
    for path, text in _FILES.items():
        yield _entry(path, 0o644), text.encode()
    yield _entry("bin/busybox", 0o755), busybox
    for program in programs:
        if program != "busybox":
            link = _entry(f"bin/{program}", 0o777)
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            yield link, b""


def _entry(path: str, mode: int) -> tarfile.TarInfo:
    """Create an entry that belongs to root and is dated 1970, so that the same programs always give the same image."""
    entry = tarfile.TarInfo(path)
    entry.mode = mode
    return entry


def _add(archive: tarfile.TarFile, entry: tarfile.TarInfo, data: bytes) -> None:
    entry.size = len(data)
    archive.addfile(entry, io.BytesIO(data))
