"""Applies the manifests of an export through the ordinary API."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click

from controlplane.api.codec import to_dict
from controlplane.api.rules.core.pod_defaults import unmerge_label_keys
from controlplane.api.rules.rbac import OPEN_BINDING
from controlplane.base.errors import ConfigError
from controlplane.client import ApiError, NotFoundError, UnavailableError
from controlplane.kube.kinds import KindInfo
from controlplane.kube.pod_moves import SETTINGS_NAMESPACE
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import ApplyResponse
from controlplane.qd.cli_common.common import Client, CliSettings, CommandError, err
from controlplane.qd.cli_common.kinds import label_of, row_of
from controlplane.qd.cli_common.manifests import read_manifests, refusal_text
from controlplane.recovery.carry_over import KEPT_ANNOTATIONS
from controlplane.recovery.objects.selection import INSTALLATION, in_namespace, is_of_installation
from controlplane.recovery.resources import (
    Contents,
    ObjectId,
    find_kind,
    is_derived,
    object_of,
    restore_field_owners,
    without_server_fields,
)

__all__ = ["import_manifests"]

_WORD = {ApplyResponse.CREATED: "created", ApplyResponse.CONFIGURED: "configured", ApplyResponse.UNCHANGED: "unchanged"}

#: The beginning of a replica's error for a kind that it does not serve. A replica may not serve a new kind at once, so
#: the request is repeated.
_UNKNOWN_KIND = "no matches for kind"
_TRIES, _PAUSE_S = 20, 0.1


async def import_manifests(cli: CliSettings, folder: Path, namespace: str, *, dry_run: bool) -> None:
    """Apply the manifests of one namespace, or all if it is empty. If one is refused, the others are still applied."""
    contents = _read(folder)
    chosen = contents.ordered()
    if namespace:
        if not (inside := set(in_namespace(contents, namespace))):
            raise ConfigError(f"no manifest names the namespace {namespace!r}; to import all of them, leave out -n")
        if skipped := len(chosen) - len(inside):
            err.print(f"skipped {skipped} objects outside the namespace {namespace}")
        chosen = [which for which in chosen if which in inside]
    refused = contents.refused
    has_definitions = any(which.kind == "CustomResourceDefinition" for which in contents.objects)
    #: Namespaces that a real run would have created by now. Used only in a dry run.
    to_come: set[str] = set()
    #: The kind information, by apiVersion and kind.
    infos: dict[tuple[str, str], KindInfo | None] = {}
    async with cli.connected() as client:
        for which in chosen:
            obj = contents.objects[which]
            if is_derived(obj):
                continue
            if is_of_installation(which):
                err.print(f"skipped {which}: {INSTALLATION}")
                continue
            if which == ObjectId("ClusterRoleBinding", "", OPEN_BINDING):
                err.print(f"skipped {which}: users need a role, which `qd certs issue user NAME --role ROLE` gives")
                continue
            wanted = without_server_fields(obj)
            if which == ObjectId("Namespace", "", SETTINGS_NAMESPACE):
                for name in KEPT_ANNOTATIONS:
                    wanted.metadata.annotations.pop(name, None)
            if which.kind == "Pod" and await _is_missing(client, which):
                unmerge_label_keys(wanted.spec)
            manifest, label = to_dict(wanted), label_of(row_of(obj), which.name)
            try:
                response = await _apply(client, manifest, dry_run=dry_run, wait=has_definitions and not dry_run)
                if response.outcome == ApplyResponse.CREATED and not dry_run:
                    names = manifest["apiVersion"], manifest["kind"]
                    if names not in infos:
                        infos[names] = find_kind(contents, obj)
                    if info := infos[names]:
                        await restore_field_owners(client, obj, info)
            except UnavailableError:
                raise
            except ApiError as error:
                if isinstance(error, NotFoundError) and which.namespace in to_come:
                    click.echo(f"{label} created (dry run, not checked: its namespace does not exist yet)")
                    continue
                if dry_run and has_definitions and error.message.startswith(_UNKNOWN_KIND):
                    click.echo(f"{label} created (dry run, not checked: its kind does not exist yet)")
                    continue
                refused.append(refusal_text(error, contents.files[which], manifest))
                continue
            if dry_run and which.kind == "Namespace" and response.outcome == ApplyResponse.CREATED:
                to_come.add(which.name)
            suffix = " (server dry run)" if dry_run else ""
            click.echo(f"{label} {_WORD[response.outcome]}{suffix}")
    skipped = sum(is_derived(obj) for obj in contents.objects.values())
    if skipped:
        err.print(f"skipped {skipped} objects that controllers and agents create themselves")
    if refused:
        raise CommandError("\n".join(refused))


async def _apply(client: Client, manifest: dict[str, Any], *, dry_run: bool, wait: bool) -> ApplyResponse:
    """Apply a manifest. With ``wait``, repeat the request if a replica does not know the kind yet, because it may have
    been defined only a moment ago."""
    tries_left = _TRIES if wait else 1
    while True:
        try:
            return await client.apply(manifest, dry_run=dry_run)
        except ApiError as error:
            tries_left -= 1
            if not tries_left or not error.message.startswith(_UNKNOWN_KIND):
                raise
        await asyncio.sleep(_PAUSE_S)


async def _is_missing(client: Client, pod: ObjectId) -> bool:
    try:
        await client.get(Pod, pod.name, namespace=pod.namespace)
    except UnavailableError:
        raise
    except ApiError as error:  # the apply that follows reports other refusals
        return isinstance(error, NotFoundError)
    return False


@dataclass
class _Read(Contents):
    """The contents of manifests. ``files`` maps each object to its file, and ``refused`` contains a sentence for each
    invalid manifest."""

    files: dict[ObjectId, str] = field(default_factory=dict)
    refused: list[str] = field(default_factory=list)


def _read(folder: Path) -> _Read:
    """Read all manifests in a folder. Raises ConfigError if none is valid."""
    manifests = read_manifests([folder], recursive=True)
    found = _Read(refused=list(manifests.faults))
    for file, manifest in manifests.found:
        try:
            which, obj = object_of(manifest)
        except ApiError as error:
            found.refused.append(refusal_text(error, file, manifest))
            continue
        found.objects[which] = obj
        found.files[which] = file
    if not found.objects:
        raise ConfigError("\n".join(found.refused))
    return found
