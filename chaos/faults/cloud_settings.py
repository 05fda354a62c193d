"""Puts a node group into ``cloud.yaml`` of a local cluster for the time of a fault, and takes it out again.

Invariant: nothing that the user has written into the file is lost, whether before the fault or while it is active.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import yaml

from chaos.cluster.undo import JSON, ImpossibleError
from controlplane.base.files.atomic_files import replacing
from controlplane.base.formats.text import read_text
from controlplane.kube.encoding.config_file import read_settings_file
from controlplane.kube.encoding.documents import load_settings

__all__ = ["SETTINGS", "plan_group", "restore", "set_group"]

SETTINGS: Final = "cloud.yaml"
_COPY: Final = f"{SETTINGS}.before-chaos"


def plan_group(root: Path, group: Mapping[str, JSON]) -> dict[str, str]:
    """Return the change for :func:`set_group` and :func:`restore`: the file's text ``before`` and ``during`` the fault,
    and its line ``nodes`` at both times. Raises ConfigError if the file is invalid."""
    keys, before = read_settings_file(root / SETTINGS), _text(root / SETTINGS)
    # The provider reads a value as it is spelled, so `region: 1.10` must not become 1.1.
    written = load_settings(read_text(root / SETTINGS), as_written=True)
    others = {key: written[key] for key in keys}
    users = _line(others.pop("nodes")) if "nodes" in others else ""
    ours = f"{_line(group)}  # set by an experiment; `qd chaos heal` restores this file"
    during = f"{yaml.safe_dump(others, sort_keys=False)}{ours}\n"
    return {"before": before, "during": during, "line_before": users, "line_during": ours}


def set_group(root: Path, change: Mapping[str, str]) -> None:
    """Write the group into the file. Raises ImpossibleError if the file is no longer the one that was planned for."""
    path = root / SETTINGS
    if _text(path) != change["before"]:
        raise ImpossibleError(f"{path} has changed since the experiment began; run the experiment again")
    _replace(path, change["during"])


def restore(root: Path, change: Mapping[str, str]) -> Path | None:
    """Restore the file. If the user has edited it meanwhile, take out only the group, save the earlier text in another
    file, and return that file's path."""
    path = root / SETTINGS
    now = _text(path) if path.exists() else change["during"]
    if now in (change["before"], change["during"]):
        _replace(path, change["before"])
        return None
    _replace(root / _COPY, change["before"])
    _replace(path, now.replace(change["line_during"], change["line_before"]))
    return root / _COPY


def _line(group: JSON) -> str:
    flow = yaml.safe_dump({"nodes": group}, default_flow_style=True, sort_keys=False, width=math.inf)
    return flow.strip()[1:-1]


def _text(path: Path) -> str:
    return path.read_bytes().decode(errors="surrogateescape")


def _replace(path: Path, text: str) -> None:
    """Replace a file atomically, because the replicas read it at any time. A link keeps its target."""
    path = path.resolve()
    if path.exists() and _text(path) == text:
        return
    with replacing(path) as file:
        file.write(text.encode(errors="surrogateescape"))
        if path.exists():
            os.fchmod(file.fileno(), path.stat().st_mode)
