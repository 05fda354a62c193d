"""``qd apply``, ``qd delete`` and ``qd scale`` change objects."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from controlplane.base.errors import ConfigError
from controlplane.client import ApiError, NotFoundError, UnavailableError
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import unwrap_any
from controlplane.pb.quarterdeck.v1.api_pb2 import ApplyResponse
from controlplane.qd.cli.deletion_notice import announce_deletion
from controlplane.qd.cli.global_options import has_own_namespace
from controlplane.qd.cli.objects import ObjectQuery
from controlplane.qd.cli_common.common import CommandError, api_error_text, coroutine, err, fail, settings_of
from controlplane.qd.cli_common.example_files import ExampleFile
from controlplane.qd.cli_common.kinds import KindType, Served, discover, kind_of, label_of, row_of, targets, title_of
from controlplane.qd.cli_common.manifests import LIMIT_NOTE, Manifests, read_manifests, refusal_text
from controlplane.qd.cli_common.options import (
    Seconds,
    all_namespaces_option,
    confirm,
    context_note,
    destructive_options,
    namespace_option,
    wants_questions,
)

if TYPE_CHECKING:
    from controlplane.client.http_client import HttpClient

__all__ = ["apply", "delete", "scale"]

_WORD = {ApplyResponse.CREATED: "created", ApplyResponse.CONFIGURED: "configured", ApplyResponse.UNCHANGED: "unchanged"}
_POLL_S = 0.1
_recursive_option = click.option("--recursive", "-R", is_flag=True, help="With -f FOLDER: also read its subfolders.")


@click.command()
@click.option(
    "--filename", "-f", "filenames", multiple=True, required=True, type=ExampleFile(),
    help=f"File or folder of YAML or JSON, or - (standard input). {LIMIT_NOTE}",
)  # fmt: skip
@_recursive_option
@namespace_option
@click.option(
    "--dry-run", type=click.Choice(["none", "client", "server"]), is_flag=False, flag_value="server", default="none",
    help="Let the server validate the objects and apply defaults, but store nothing; client does the same.",
)  # fmt: skip
@click.pass_context
@coroutine
async def apply(
    context: click.Context, filenames: Sequence[str], recursive: bool, namespace: str, dry_run: str
) -> None:
    """Create or update the objects in manifests.

    If a manifest is refused or a file cannot be read, the others are still applied, and the exit code is 1.
    """
    manifests = read_manifests(filenames, recursive=recursive)
    await _refuse_other_namespaces(context, manifests)
    refused = list(manifests.faults)
    async with settings_of(context).connected() as client:
        for file, manifest in manifests.found:
            try:
                response = await client.apply(manifest, default_namespace=namespace, dry_run=dry_run != "none")
            except UnavailableError:
                raise
            except ApiError as error:
                refused.append(refusal_text(error, file, manifest))
                continue
            obj = unwrap_any(response.object)
            for warning in response.warnings:
                err.print(f"Warning: {warning}")
            suffix = "" if dry_run == "none" else " (server dry run)"
            click.echo(f"{label_of(row_of(obj), obj.metadata.name)} {_WORD[response.outcome]}{suffix}")
    if refused:
        raise CommandError("\n".join(refused))


def _is_limited_to_namespace(context: click.Context) -> bool:
    """Whether ``-n`` or ``QD_NAMESPACE`` limits the command. The namespace of a kubeconfig is only a default."""
    return has_own_namespace(context) or bool(settings_of(context).namespace)


async def _refuse_other_namespaces(context: click.Context, manifests: Manifests) -> None:
    """End the command if it is limited to one namespace, and a manifest of a namespaced kind names another."""
    wanted = context.params["namespace"]
    others = [
        (file, one) for file, one in manifests.found if at(one, "metadata", "namespace") not in (None, "", wanted)
    ]
    if not others or not _is_limited_to_namespace(context):
        return
    async with settings_of(context).http() as http:
        cluster_scoped = [(info.api_version, info.kind) for info in await discover(http) if not info.namespaced]
    for file, manifest in others:
        if (manifest.get("apiVersion"), manifest.get("kind")) not in cluster_scoped:
            fail(
                f'{file}: the namespace from the provided object "{manifest["metadata"]["namespace"]}" does not match '
                f'the namespace "{wanted}". Nothing was changed. Leave out --namespace and QD_NAMESPACE, or give the '
                "object's namespace"
            )


@click.command()
@click.argument("what", nargs=-1, type=KindType(), metavar="KIND NAME... | KIND/NAME...")
@click.option(
    "--filename", "-f", "filenames", multiple=True, type=ExampleFile(), help="Delete the objects in these manifests."
)
@_recursive_option
@namespace_option
@all_namespaces_option
@click.option("--selector", "-l", default="", help="Delete every object that matches the selector.")
@click.option("--all", "everything", is_flag=True, help="Delete every object of the kind in the namespace.")
@click.option(
    "--grace-period", "grace_period_s", type=Seconds(is_whole=True, may_be_unset=True), default=-1,
    help="Time that a pod gets to stop; 0 deletes it immediately. Default: its own setting.",
)  # fmt: skip
@click.option("--force", is_flag=True, help="The same as --grace-period 0.")
@click.option(
    "--cascade", type=click.Choice(["background", "foreground", "orphan"]), default="background", show_default=True,
    help="What happens to dependent objects.",
)  # fmt: skip
@click.option("--wait/--no-wait", default=True, show_default=True, help="Wait until the objects are gone.")
@click.option("--timeout", "timeout_s", type=Seconds(), default=60.0, show_default=True, help="How long to wait.")
@click.option("--ignore-not-found", is_flag=True, help="Do not fail if an object does not exist.")
@destructive_options
@click.pass_context
@coroutine
async def delete(
    context: click.Context,
    what: Sequence[str],
    filenames: Sequence[str],
    recursive: bool,
    namespace: str,
    all_namespaces: bool,
    selector: str,
    everything: bool,
    grace_period_s: int,
    force: bool,
    cascade: str,
    wait: bool,
    timeout_s: float,
    ignore_not_found: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Delete objects of any kind by name, by selector, or from manifests.

    Deleting the node of a machine that no longer runs also revokes its certificates. The command first names the
    volumes that it deletes, with their last backups.
    """
    if bool(what) == bool(filenames):
        raise ConfigError("nothing to delete: give KIND NAME, KIND/NAME, KIND -l SELECTOR, KIND --all, or -f FILE")
    if filenames and (selector or everything or all_namespaces):
        raise ConfigError("use either -f or -l, --all or -A, not both")
    if grace_period_s < -1:
        raise ConfigError("--grace-period must be a duration, or -1 for the pod's own setting")
    grace = 0 if force else None if grace_period_s < 0 else grace_period_s
    options: dict[str, Any] = {"gracePeriodSeconds": grace, "propagationPolicy": cascade.capitalize()}
    options |= {"dryRun": ["All"]} if dry_run else {}
    gone: list[tuple[ObjectQuery, str]] = []
    missing: list[str] = []
    refused: list[str] = []
    async with settings_of(context).http() as http:
        served = await discover(http)
        if filenames:
            manifests = read_manifests(filenames, recursive=recursive)
            await _refuse_other_namespaces(context, manifests)
            chosen, refused = _of_manifests(manifests, namespace, served)
        else:
            wanted = [ObjectQuery(info, namespace, name, selector) for info, name in targets(what, served)]
            unlimited = [one.info.resource for one in wanted if not (one.name or one.info.namespaced)]
            if unlimited and _is_limited_to_namespace(context) and not all_namespaces:
                raise ConfigError(f"{unlimited[0]} are in no namespace: name them, or leave out -n and QD_NAMESPACE")
            chosen = await _selected(http, wanted, all_namespaces=all_namespaces, everything=everything)
        suffix = f" (server dry run){context_note()}" if dry_run else ""
        machines = await announce_deletion(settings_of(context), http, chosen)
        if chosen and not (yes or dry_run) and wants_questions():
            for one in chosen:
                err.print(label_of(one.info, one.name) + (f" in {one.namespace}" if one.info.namespaced else ""))
            confirm("Delete this object?" if len(chosen) == 1 else f"Delete these {len(chosen)} objects?")

        async def delete_chosen() -> None:
            for one in chosen:
                try:
                    gone.append((one, await _delete(http, one, options)))
                except NotFoundError as error:
                    if not selector and not everything:  # otherwise the object was removed meanwhile
                        missing.append(api_error_text(error))
                    continue
                click.echo(f'{title_of(one.info)} "{one.name}" deleted{suffix}')
            if wait and not dry_run:
                await _wait_gone(http, gone, timeout_s)

        if machines and not dry_run:
            from controlplane.qd.machine.removal import delete_nodes  # a slow import: cryptography

            async with settings_of(context).admin() as admin:
                await delete_nodes(admin, machines, delete_chosen, settings_of(context).command_line())
        else:
            await delete_chosen()
    if not ignore_not_found:
        refused += missing
    if refused:
        raise CommandError("\n".join(refused))


async def _delete(http: HttpClient, one: ObjectQuery, options: Mapping[str, Any]) -> str:
    """Delete an object, and return its uid.

    The request names the uid, so it cannot hit a new object with the same name, and can be repeated during a fail-over.
    """
    try:
        uid: str = (await http.ask("GET", one.path))["metadata"].get("uid", "")
    except NotFoundError, UnavailableError:
        raise
    except ApiError:  # the user may only delete the object, or its stored value is damaged
        uid = ""
    try:
        body = {**options, "preconditions": {"uid": uid} if uid else None}
        last = await http.ask("DELETE", one.path, body=body, is_repeatable=bool(uid))
    except ApiError as error:
        is_replaced = error.reason == "Conflict" and "UID in precondition" in error.message
        if not is_replaced and not (isinstance(error, NotFoundError) and error.unknown_outcome):
            raise
        return uid
    return uid or str(last.get("details" if last.get("kind") == "Status" else "metadata", {}).get("uid", ""))


def _of_manifests(manifests: Manifests, namespace: str, served: Served) -> tuple[list[ObjectQuery], list[str]]:
    """Return the objects that manifests name, and a sentence for each manifest of an unknown kind. Only the kind and
    the name of a manifest are read.

    Raises:
        ConfigError: no manifest names an object.
    """
    chosen: list[ObjectQuery] = []
    refused = list(manifests.faults)
    for file, manifest in manifests.found:
        metadata = manifest.get("metadata")
        name = metadata.get("name") if isinstance(metadata, dict) else None
        said = (manifest.get("apiVersion"), manifest.get("kind"))
        info = next((i for i in served if (i.api_version, i.kind) == said), None)
        if info is None:
            refused.append(f"{file}: {name!r}: the cluster does not serve the kind {said[1]!r} in version {said[0]!r}")
        elif not isinstance(metadata, dict) or not isinstance(name, str) or not name:
            refused.append(f"{file}: a manifest of kind {info.kind} has no metadata.name")
        else:
            chosen.append(ObjectQuery(info, str(metadata.get("namespace") or namespace), name))
    if not chosen:
        raise ConfigError("\n".join(refused))
    return chosen, refused


async def _selected(
    http: HttpClient, wanted: Sequence[ObjectQuery], *, all_namespaces: bool, everything: bool
) -> list[ObjectQuery]:
    chosen: list[ObjectQuery] = []
    for one in wanted:
        if one.name and (one.labels or everything or all_namespaces):
            raise ConfigError("use either a name or -l, --all or -A, not both")
        if one.name:
            chosen.append(one)
        elif one.labels or everything:
            found, _ = await one._replace(namespace="" if all_namespaces else one.namespace).read(http)
            metas = [each.obj["metadata"] for each in found]
            chosen += [ObjectQuery(one.info, meta.get("namespace", ""), meta["name"]) for meta in metas]
        else:
            raise ConfigError(f"name the {one.info.resource} to delete, or select them with -l SELECTOR or --all")
    if not chosen:
        err.print("No resources found.")
    return chosen


async def _wait_gone(http: HttpClient, gone: Sequence[tuple[ObjectQuery, str]], timeout_s: float) -> None:
    """Wait until each object is gone, or until another object has the same name."""
    deadline = time.monotonic() + timeout_s
    for one, uid in gone:
        while True:
            try:
                meta = (await http.ask("GET", one.path))["metadata"]
            except NotFoundError:
                break
            if meta.get("uid") != uid:
                break
            if time.monotonic() >= deadline:
                held = ", ".join(meta.get("finalizers", ()))
                why = (
                    f"its finalizers are not removed yet: {held}"
                    if held
                    else "its node has not confirmed the deletion, or it has dependents"
                )
                fail(f"{label_of(one.info, one.name)} still exists after {timeout_s:g} s; {why}")
            await asyncio.sleep(_POLL_S)


@click.command()
@click.argument("what", nargs=-1, type=KindType(), metavar="deployment/NAME | replicaset/NAME")
@click.option("--replicas", type=click.IntRange(0, 10_000), required=True, help="The number of pods.")
@namespace_option
@click.pass_context
@coroutine
async def scale(context: click.Context, what: Sequence[str], replicas: int, namespace: str) -> None:
    """Set the number of replicas of a Deployment or ReplicaSet."""
    scalable = {kind_of("deployments"), kind_of("replicasets")}
    wanted = targets(what)
    for info, name in wanted:
        if info not in scalable or not name:
            raise ConfigError(f"only deployment/NAME and replicaset/NAME can be scaled, not {info.resource}")
    async with settings_of(context).connected() as client:
        for info, name in wanted:
            # The patch contains no resource version, so the server itself tries again if another write comes first.
            await client.patch(info.message, name, {"spec": {"replicas": replicas}}, namespace=namespace)
            click.echo(f"{label_of(info, name)} scaled")
