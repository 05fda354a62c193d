"""The writes with which an owner allows explicitly what a hole has allowed, each with its kubectl command."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from controlplane.kube.kinds import info_of

__all__ = ["Grant", "create", "remove_annotations", "remove_fields", "set_label"]


@dataclass(frozen=True, slots=True)
class Grant:
    """One write, which the release before this one must accept too.

    Attributes:
        body: JSON. The manifest of a new object; otherwise a merge patch, or the list of a JSON patch.
    """

    command: str
    api_version: str
    kind: str
    namespace: str
    name: str
    body: str
    is_new: bool = False


def create(manifest: Mapping[str, Any], words: Sequence[str] = ()) -> Grant:
    """Create an object. ``words`` are the arguments of a shorter kubectl command with the same effect."""
    body = _compact(manifest)
    command = shlex.join(["kubectl", *words]) if words else f"echo {shlex.quote(body)} | kubectl apply -f -"
    meta = manifest["metadata"]
    return Grant(
        command, manifest["apiVersion"], manifest["kind"], meta.get("namespace", ""), meta["name"], body, is_new=True
    )


def set_label(obj: Any, key: str, value: str) -> Grant:
    return _change(obj, "label", [f"{key}={value}"], {"metadata": {"labels": {key: value}}})


def remove_annotations(obj: Any, keys: Sequence[str]) -> Grant:
    return _change(obj, "annotate", [f"{key}-" for key in keys], {"metadata": {"annotations": dict.fromkeys(keys)}})


def remove_fields(obj: Any, pointers: Sequence[str]) -> Grant:
    """Remove the fields at these JSON pointers. They must name no item of a list, because that moves later items."""
    patch = [{"op": "remove", "path": pointer} for pointer in pointers]
    return _change(obj, "patch", ["--type=json", "--patch", _compact(patch)], patch)


def _change(obj: Any, verb: str, words: Sequence[str], patch: object) -> Grant:
    names = info_of(type(obj))
    meta = obj.metadata
    where = [f"--namespace={meta.namespace}"] if meta.namespace else []
    command = shlex.join(["kubectl", verb, names.kind.lower(), meta.name, *where, *words])
    return Grant(command, names.api_version, names.kind, meta.namespace, meta.name, _compact(patch))


def _compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))
