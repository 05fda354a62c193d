"""Keeps an application away from the user's data. The nodes of the temporary cluster share this host's files, so a
manifest's ``hostPath`` could be the directory that the running application uses.

Invariant: each hostPath, local or NFS volume that a pod may write to is in the temporary cluster's folder.
"""

from __future__ import annotations

import copy
import glob
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import quote

from chaos.app.manifests import Application, Manifest, items
from controlplane.kube.encoding.values import at

__all__ = ["with_own_volumes"]

_SOURCES: Final = ("hostPath", "local", "nfs")
_FILE_TYPES: Final = ("File", "FileOrCreate", "Socket", "CharDevice", "BlockDevice")


def with_own_volumes(application: Application, folder: Path) -> Application:
    """Return the application with empty replacements for these volumes. The agents create them in ``folder``."""
    application = copy.deepcopy(application)
    replaced: dict[str, str] = {}
    for volume in _volumes_to_replace(application):
        for kind in _SOURCES:
            if not (source := volume.get(kind)):
                continue
            path = os.path.normpath(source.get("path") or "/")
            place = f"{source.get('server')}:{path}" if kind == "nfs" else path
            is_file = source.get("type") in _FILE_TYPES or (
                kind == "hostPath" and (os.path.isfile(path) or _is_socket(path))
            )
            created = "FileOrCreate" if is_file else "DirectoryOrCreate"
            del volume[kind]
            volume.pop("mountOptions", None)
            volume["hostPath"] = {"path": str(folder / f"at{quote(place, safe='')}"), "type": created}
            replaced[place] = f"the volume at {place} was replaced by an empty one, which all nodes share"
            break
    return replace(application, notes=(*application.notes, *replaced.values()))


def _volumes_to_replace(application: Application) -> Iterator[Manifest]:
    """Yield the specs of all PersistentVolumes, and the volumes of pods that are mounted without ``readOnly``, that
    the agent would have to create, or that have a Unix socket. A read-only mount does not prevent connections."""
    yield from (one["spec"] for one in application.of_kind("PersistentVolume") if one.get("spec"))
    for spec in application.pod_specs:
        containers = [*items(spec, "initContainers"), *items(spec, "containers")]
        mounts = [mount for one in containers for mount in items(one, "volumeMounts")]
        written = {mount.get("name") for mount in mounts if not mount.get("readOnly")}
        read_only = {mount.get("name") for mount in mounts} - written
        for volume in items(spec, "volumes"):
            if volume.get("name") not in read_only or _has_socket(volume) or _may_be_missing(volume, mounts):
                yield volume


def _may_be_missing(volume: Manifest, mounts: list[Manifest]) -> bool:
    """Whether this host may lack a hostPath or one of its subPaths."""
    path, own = at(volume, "hostPath", "path"), [one for one in mounts if one.get("name") == volume.get("name")]
    return bool(path) and any(
        one.get("subPathExpr") or not os.path.exists(Path(path, one.get("subPath") or "")) for one in own
    )


def _has_socket(volume: Manifest) -> bool:
    """Whether a volume is a socket of this host, or the directory that contains one."""
    path = at(volume, "hostPath", "path")
    return bool(path) and any(map(_is_socket, (path, *glob.iglob(f"{glob.escape(path)}/*", include_hidden=True))))


def _is_socket(path: str) -> bool:
    return os.path.exists(path) and Path(path).is_socket()
