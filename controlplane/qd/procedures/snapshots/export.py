"""Writes the objects of a snapshot as plain manifests."""

from __future__ import annotations

import os
from pathlib import Path

from controlplane.api.codec import to_dict
from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import exists
from controlplane.kube.encoding.documents import dump_yaml
from controlplane.recovery.resources import Contents, ObjectId

__all__ = ["manifest_stream", "write_manifests"]

#: The folder for objects without a namespace.
CLUSTER_FOLDER = "_cluster"


def manifest_stream(found: Contents, chosen: list[ObjectId]) -> str:
    return "---\n".join(dump_yaml(to_dict(found.objects[which])) for which in chosen)


def write_manifests(found: Contents, chosen: list[ObjectId], folder: Path) -> None:
    """Write one private file for each namespace and kind into an empty folder. Raises ConfigError."""
    files: dict[tuple[str, str], list[ObjectId]] = {}
    for which in chosen:
        info = found.info(which)
        resource = f"{info.resource.partition('.')[0]}.{which.kind.partition('.')[2]}".rstrip(".")
        files.setdefault((which.namespace or CLUSTER_FOLDER, resource), []).append(which)
    try:
        if exists(folder) and any(folder.iterdir()):
            raise ConfigError(
                f"{folder} is not empty: use a new folder, so that old files are not mixed with the export"
            )
        for (namespace, resource), ids in files.items():
            (folder / namespace).mkdir(mode=0o700, parents=True, exist_ok=True)
            file = os.open(folder / namespace / f"{resource}.yaml", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with open(file, "w", encoding="utf-8") as stream:
                stream.write(manifest_stream(found, ids))
    except OSError as error:
        raise ConfigError(f"cannot write {error.filename or folder}: {error.strerror}") from error
