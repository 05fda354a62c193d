"""``qd rollout`` shows the progress and history of a Deployment's rollout, and undoes, pauses or restarts it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import click

from controlplane.api.codec import to_dict
from controlplane.base.errors import ConfigError
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.qd.cli_common.common import Client, coroutine, fail, settings_of
from controlplane.qd.cli_common.kinds import KindType, kind_of, label_of, targets
from controlplane.qd.cli_common.options import Seconds, namespace_option, output_option, print_json, print_report
from controlplane.qd.cli_common.rollout_state import RolloutError, rollout_state
from controlplane.qd.cli_common.tables import table

__all__ = ["rollout"]

_REVISION = "deployment.kubernetes.io/revision"
_HASH = "pod-template-hash"
_POLL_S = 0.1


_WHAT = click.argument(
    "what", nargs=-1, required=True, type=KindType(), metavar="deployment/NAME | deployment NAME | NAME"
)


def _name(what: Sequence[str]) -> str:
    """Return ``web`` for ``deployment/web``, ``deployment web`` or ``web``. Short names of the kind are also
    accepted.
    """
    words = what if len(what) > 1 or "/" in what[0] else ("deployment", what[0])
    found = targets(words)
    if len(found) > 1:
        raise ConfigError("give exactly one deployment")
    info, name = found[0]
    if info is not kind_of("deployment"):
        raise ConfigError(f"{' '.join(what)}: only deployments have rollouts")
    return name


@click.group()
def rollout() -> None:
    """Follow, undo, pause and restart rollouts of a Deployment."""


@rollout.command("status")
@_WHAT
@namespace_option
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=300.0,
    show_default=True,
    help="Time limit; 0 checks once.",
)
@click.option(
    "--watch", "-w", type=bool, is_flag=False, flag_value=True, default=True, show_default=True,
    help="With false, check once and exit with 0.",
)  # fmt: skip
@output_option
@click.pass_context
@coroutine
async def rollout_status(
    context: click.Context, what: Sequence[str], namespace: str, timeout_s: float, watch: bool, output: str
) -> None:
    """Wait until a rollout is complete. Exit code 1 if it is not."""
    name = _name(what)
    client = settings_of(context).client()
    deadline = time.monotonic() + timeout_s
    said, complete = "", False
    try:
        while True:
            text, complete = rollout_state(await client.get(Deployment, name, namespace=namespace))
            if text != said:
                click.echo(text, err=output == "json")
                said = text
            if complete or not watch:
                return
            if time.monotonic() >= deadline:
                fail("the rollout is not complete" + (f" after {timeout_s:g} s" if timeout_s else ""))
            await asyncio.sleep(_POLL_S)
    except RolloutError as error:
        said = str(error)
        raise
    finally:
        if said and output == "json":
            print_json({"name": name, "namespace": namespace, "complete": complete, "message": said})
        await client.close()


async def _history(client: Client, deployment: Deployment) -> list[tuple[int, ReplicaSet]]:
    """Return the ReplicaSets of a Deployment, sorted by revision. The current one is the last."""
    namespace = deployment.metadata.namespace
    owned = [
        rs
        for rs in (await client.list(ReplicaSet, namespace=namespace)).items
        if any(ref.uid == deployment.metadata.uid for ref in rs.metadata.ownerReferences)
    ]
    numbered = [(int(rs.metadata.annotations.get(_REVISION, "0")), rs) for rs in owned]
    return sorted(numbered, key=lambda pair: pair[0])


@rollout.command()
@_WHAT
@namespace_option
@output_option
@click.pass_context
@coroutine
async def history(context: click.Context, what: Sequence[str], namespace: str, output: str) -> None:
    """List the revisions of a Deployment."""
    async with settings_of(context).connected() as client:
        rows = []
        deployment = await client.get(Deployment, _name(what), namespace=namespace)
        for revision, rs in await _history(client, deployment):
            cause = rs.metadata.annotations.get("kubernetes.io/change-cause")
            rows.append(
                {"revision": revision, "replicaset": rs.metadata.name, "pods": rs.spec.replicas, "cause": cause}
            )
    cells = [["<none>" if value is None else str(value) for value in row.values()] for row in rows]
    text = table(["REVISION", "REPLICASET", "PODS", "CHANGE-CAUSE"], cells)
    print_report(output, rows, f"{_label(deployment.metadata.name)}\n{text}")


@rollout.command()
@_WHAT
@namespace_option
@click.option("--to-revision", type=int, default=0, help="Default: the revision before the current one.")
@click.pass_context
@coroutine
async def undo(context: click.Context, what: Sequence[str], namespace: str, to_revision: int) -> None:
    """Return to an earlier revision of the pod template."""
    name = _name(what)
    async with settings_of(context).connected() as client:
        deployment = await client.get(Deployment, name, namespace=namespace)
        if deployment.spec.paused:
            fail(f'deployment "{name}" is paused: resume it first with "qd rollout resume deployment/{name}"')
        revisions = await _history(client, deployment)
        if to_revision:
            chosen = next((rs for revision, rs in revisions if revision == to_revision), None)
            if chosen is None:
                there = ", ".join(str(revision) for revision, _ in revisions) or "none"
                fail(f"no revision {to_revision}; there are: {there}")
        elif len(revisions) < 2:
            fail(f'deployment "{name}" has no earlier revision')
        else:
            chosen = revisions[-2][1]
        template = _template_of(chosen)
        if template == _template_of(deployment):
            click.echo(f"{_label(name)} skipped rollback (current template already matches revision {to_revision})")
            return
        # Replace the whole template with a JSON patch. A merge patch would keep fields that the newer template added.
        # The test refuses it if somebody has changed the Deployment since it was read.
        operations = [
            {"op": "test", "path": "/metadata/generation", "value": deployment.metadata.generation},
            {"op": "replace", "path": "/spec/template", "value": template},
        ]
        await client.patch(Deployment, name, operations, namespace=namespace, json_patch=True)
        click.echo(f"{_label(name)} rolled back")


def _template_of(owner: Deployment | ReplicaSet) -> dict[str, Any]:
    """Return the pod template without the label that distinguishes the Deployment's ReplicaSets."""
    template: dict[str, Any] = to_dict(owner)["spec"]["template"]
    template.get("metadata", {}).get("labels", {}).pop(_HASH, None)
    return template


def _label(name: str) -> str:
    return label_of(kind_of("deployment"), name)


@rollout.command()
@_WHAT
@namespace_option
@click.pass_context
@coroutine
async def restart(context: click.Context, what: Sequence[str], namespace: str) -> None:
    """Replace every pod with a rolling update."""
    name = _name(what)
    # Use microseconds, so that a second restart within the same second is also a change.
    stamp = datetime.now(UTC).isoformat(timespec="microseconds")
    patch = {"spec": {"template": {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": stamp}}}}}
    async with settings_of(context).connected() as client:
        if (await client.get(Deployment, name, namespace=namespace)).spec.paused:
            fail(f'deployment "{name}" is paused: resume it first with "qd rollout resume deployment/{name}"')
        await client.patch(Deployment, name, patch, namespace=namespace)
        click.echo(f"{_label(name)} restarted")


async def _set_paused(context: click.Context, what: Sequence[str], namespace: str, *, paused: bool) -> None:
    name = _name(what)
    async with settings_of(context).connected() as client:
        if (await client.get(Deployment, name, namespace=namespace)).spec.paused == paused:
            fail(f'deployments.apps "{name}" is {"already" if paused else "not"} paused')
        await client.patch(Deployment, name, {"spec": {"paused": paused or None}}, namespace=namespace)
        click.echo(f"{_label(name)} {'paused' if paused else 'resumed'}")


@rollout.command()
@_WHAT
@namespace_option
@click.pass_context
@coroutine
async def pause(context: click.Context, what: Sequence[str], namespace: str) -> None:
    """Pause a rollout."""
    await _set_paused(context, what, namespace, paused=True)


@rollout.command()
@_WHAT
@namespace_option
@click.pass_context
@coroutine
async def resume(context: click.Context, what: Sequence[str], namespace: str) -> None:
    """Resume a paused rollout."""
    await _set_paused(context, what, namespace, paused=False)
