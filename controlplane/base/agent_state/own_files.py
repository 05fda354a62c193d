"""The names that an agent creates in its state directory. ``node.layout`` explains them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from controlplane.base.files.own_files import OwnNames, a_directory, a_file, files
from controlplane.base.files.presence import glob, is_dir

#: An unpacked image, one that is being unpacked, or one that was set aside.
UNPACKED_IMAGE: Final = re.compile(r"\.*sha256-[0-9a-f]+(\.[0-9]+)*|\.+[0-9a-z_]{8}(\.[0-9]+)*")
_UID: Final = re.compile(r"[-0-9a-f]{32,36}")
_BLOB: Final = r"\.*[0-9a-f]{64}.*"


def is_pod_directory(path: Path) -> bool:
    """Whether a directory in ``pods`` is a pod's. After a crash, it may lack the agent's files."""
    if _UID.fullmatch(path.name):
        return is_dir(path)
    names = {entry.name for entry in glob(path, "*")}
    return is_dir(path) and (not names or not names.isdisjoint((".agent", ".logs", ".volumes")))


AGENT_FILES: Final[OwnNames] = {
    "pods": {".+": lambda path: a_directory(path) and is_pod_directory(path)},
    "volumes": {**files(".backup.json", ".fence.json"), r"(?!lost\+found$).+": a_directory},
    "image-volumes": {_UID.pattern: a_directory},
    "images": {UNPACKED_IMAGE.pattern: a_directory},
    "pulled": {
        "blobs": {"sha256": {_BLOB: a_file}},
        "partial": {_BLOB: a_file},
        **files("index.json", "oci-layout", "permissions.json"),
    },
    "reserve": {r"[a-zA-Z]+\.[a-zA-Z]+": {"[0-9]+": a_file}},
    "network": a_directory,
    "policies": {r".+\.json": Path.is_symlink},
    r"(dns|images|serving)\.sock": a_file,
    r"(format|image-permissions|podips|policies|ranges|serving|volume-notes)\.json": a_file,
    r"stand-in\.(pid|log)": a_file,
    **files("disk-check", "duplicate", "lineage", "lock", "policy-table", "proxy-table"),
}
