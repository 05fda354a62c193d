"""Turns advice into strategic merge patches, and applies these to manifests in memory. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import yaml

from chaos.app.manifests import Application, Manifest, key_of, name_of, namespace_of
from chaos.causes import TrialCause
from controlplane.base.formats.text import printable
from controlplane.kube.encoding.values import at

__all__ = ["patch_text", "patched", "patches_of"]

#: The lists that advice changes, with the field by which Kubernetes merges their entries.
_MERGE_KEYS: Final = {"containers": "name", "topologySpreadConstraints": "topologyKey"}


def _merged(old: Any, patch: Any, field: str = "", *, keep_nulls: bool = False) -> Any:
    if key := _MERGE_KEYS.get(field):
        changes = {one[key]: one for one in patch}
        kept = [_merged(one, changes.pop(one[key], {}), keep_nulls=keep_nulls) for one in old or ()]
        return [*kept, *changes.values()]
    if not isinstance(patch, Mapping):
        return patch
    changed = {name: _merged(at(old, name), value, name, keep_nulls=keep_nulls) for name, value in patch.items()}
    return {name: value for name, value in {**(old or {}), **changed}.items() if keep_nulls or value is not None}


def patches_of(application: Application, causes: Sequence[TrialCause]) -> dict[str, Manifest]:
    """Return one patch of the ``spec`` for each object that the causes change, by its key."""
    scalers = {
        f"{namespace_of(one)}/{str(at(target, 'kind')).lower()}/{at(target, 'name')}": one
        for one in application.of_kind("HorizontalPodAutoscaler")
        for target in [at(one, "spec", "scaleTargetRef")]
    }
    known, found = {key_of(one) for _, one in application.objects}, dict[str, Manifest]()
    for cause in (one for one in causes if one.subject in known):
        patch = dict(cause.patch)
        if "replicas" in patch and (scaler := scalers.get(cause.subject)):
            least = patch.pop("replicas")
            found[key_of(scaler)] = {"minReplicas": least, "maxReplicas": max(least, scaler["spec"]["maxReplicas"])}
        if patch:
            found[cause.subject] = _merged(found.get(cause.subject), patch, keep_nulls=True)
    return found


def patched(application: Application, causes: Sequence[TrialCause]) -> Application:
    """Return the application with the changes of these causes."""
    patches = patches_of(application, causes)
    objects = [
        (file, _merged(one, {"spec": patches[key_of(one)]}) if key_of(one) in patches else one)
        for file, one in application.objects
    ]
    return replace(application, objects=tuple(objects))


def patch_text(application: Application, causes: Sequence[TrialCause]) -> str:
    """Return a file for the ``patches`` of a kustomization. An object has a namespace only if its own file has one."""
    objects, documents = {key_of(one): one for _, one in application.objects}, []
    for key, spec in patches_of(application, causes).items():
        one = objects[key]
        metadata = {"name": name_of(one)} | (
            {} if key in application.without_namespace else {"namespace": namespace_of(one)}
        )
        documents.append({"apiVersion": one["apiVersion"], "kind": one["kind"], "metadata": metadata, "spec": spec})
    comments = "".join(f"# {printable(f'{cause.subject}: {cause.change}')}\n" for cause in causes)
    return comments + yaml.safe_dump_all(documents, sort_keys=False)
