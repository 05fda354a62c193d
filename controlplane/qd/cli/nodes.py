"""``qd cordon``, ``qd uncordon`` and ``qd drain`` take nodes out of service and return them."""

from __future__ import annotations

from collections.abc import Sequence

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.kube.backups import claim_of
from controlplane.kube.objects import queue_key
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.cli_common.common import Client, coroutine, err, fail, settings_of
from controlplane.qd.cli_common.options import Seconds, confirm, context_note, destructive_options
from controlplane.qd.procedures.eviction import NodeEviction, is_daemon, is_replaced, pods_of_node
from controlplane.qd.procedures.volumes.move import check_movable, move_living, volumes_on

__all__ = ["cordon", "drain", "uncordon"]


def _node_name(word: str) -> str:
    """Return ``node-1`` for ``node-1``, ``node/node-1`` or ``no/node-1``."""
    kind, slash, name = word.rpartition("/")
    if not name or (slash and kind not in {"node", "nodes", "no"}):
        raise ConfigError(f"{word}: must be a node, such as node-1")
    return name


async def _mark(client: Client, name: str, *, unschedulable: bool) -> None:
    done = "cordoned" if unschedulable else "uncordoned"
    if (await client.get(Node, name)).spec.unschedulable == unschedulable:
        click.echo(f"node/{name} already {done}")
        return
    await client.patch(Node, name, {"spec": {"unschedulable": unschedulable or None}})
    click.echo(f"node/{name} {done}")


async def _mark_all(context: click.Context, words: Sequence[str], *, unschedulable: bool) -> None:
    names = [_node_name(word) for word in words]
    async with settings_of(context).connected() as client:
        for name in names:
            await _mark(client, name, unschedulable=unschedulable)


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@click.pass_context
@coroutine
async def cordon(context: click.Context, nodes: Sequence[str]) -> None:
    """Mark nodes unschedulable. Their pods continue to run, but no new pods are placed there."""
    await _mark_all(context, nodes, unschedulable=True)


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@click.pass_context
@coroutine
async def uncordon(context: click.Context, nodes: Sequence[str]) -> None:
    """Mark nodes schedulable again."""
    await _mark_all(context, nodes, unschedulable=False)


@click.command()
@click.argument("node")
@click.option(
    "--grace-period",
    "grace_period_s",
    type=Seconds(is_whole=True, may_be_unset=True),
    help="Time that each pod gets to stop; default: the pod's own setting.",
)
@click.option(
    "--timeout", "timeout_s", type=Seconds(), default=120.0, show_default=True, help="Time limit of the drain."
)
@click.option("--force", is_flag=True, help="Also evict pods without a controller; nothing replaces them.")
@click.option("--ignore-daemonsets", is_flag=True, help="Leave pods of DaemonSets on the node.")
@click.option(
    "--delete-emptydir-data", is_flag=True, help="Also evict pods with emptyDir volumes; their data is deleted."
)
@click.option(
    "--move-volumes",
    is_flag=True,
    help="Also move persistent volumes to other nodes, through the backups, without loss.",
)
@destructive_options
@click.pass_context
@coroutine
async def drain(
    context: click.Context,
    node: str,
    grace_period_s: int | None,
    timeout_s: float,
    force: bool,
    ignore_daemonsets: bool,
    delete_emptydir_data: bool,
    yes: bool,
    move_volumes: bool = False,
    dry_run: bool = False,
) -> None:
    """Print the forecast for a node, cordon it, and evict its pods. Returns when all evicted pods are gone."""
    from controlplane.qd.cli.forecast import announce_drain  # it loads the scheduler, which `qd cordon` does not need

    name = _node_name(node)
    grace = grace_period_s if grace_period_s is not None and grace_period_s >= 0 else None
    async with settings_of(context).connected() as client:
        if move_volumes:
            await check_movable(client, name)
        await client.get(Node, name)  # a wrong name or an unreachable cluster needs no forecast
        await announce_drain(settings_of(context), client, name, moves_volumes=move_volumes)
        if not dry_run:
            confirm(f"Cordon {name}, and evict its pods?", yes=yes)
            await _mark(client, name, unschedulable=True)
        state = f"node/{name} {'is unchanged (dry run)' if dry_run else 'stays cordoned'}"
        pods = await pods_of_node(client, name)
        daemons = [queue_key(pod) for pod in pods if is_daemon(pod)]
        if daemons and not ignore_daemonsets:
            fail(
                f"cannot evict pods of DaemonSets (use --ignore-daemonsets to leave them): {', '.join(daemons)}; "
                f"{state}"
            )
        pods = [pod for pod in pods if not is_daemon(pod)]
        bare = [queue_key(pod) for pod in pods if not is_replaced(pod)]
        if bare and not force:
            fail(
                "cannot evict pods without a controller, because nothing replaces them (use --force to evict them "
                f"anyway): {', '.join(bare)}; {state}"
            )
        local = [queue_key(pod) for pod in pods if _has_local_data(pod)]
        if local and not delete_emptydir_data:
            fail(
                "cannot evict pods with emptyDir volumes (use --delete-emptydir-data to delete their data): "
                f"{', '.join(local)}; {state}"
            )
        if dry_run:
            for pod in pods:
                click.echo(f"would evict pod {queue_key(pod)} (dry run){context_note()}")
            return
        if left := await NodeEviction(client, name, SystemClock(), err.print, grace, force).run(timeout_s):
            fail(f"these pods are still on {name} after {timeout_s:g} s: {', '.join(map(queue_key, left))}")
        if arrived := [queue_key(pod) for pod in await pods_of_node(client, name) if not is_daemon(pod)]:
            fail(f"these pods came to {name} during the drain: {', '.join(arrived)}; {state}")
        if move_volumes:
            await move_living(client, name)
        elif any(map(claims_of, pods)) and (staying := await volumes_on(client, name)):
            claims = ", ".join(map(claim_of, staying))
            err.print(f"these claims stay on {name}, so their pods cannot run (use --move-volumes): {claims}")
        click.echo(f"node/{name} drained")


def _has_local_data(pod: Pod) -> bool:
    """Whether evicting the pod deletes files that its containers may still need."""
    ended = pod.status.phase in {"Succeeded", "Failed"}
    return not ended and any(volume.volumeSource.HasField("emptyDir") for volume in pod.spec.volumes)
