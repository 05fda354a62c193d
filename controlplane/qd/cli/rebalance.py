"""``qd rebalance`` plans the moves, asks the cluster's rebalancer to make them, and shows its progress."""

from __future__ import annotations

import asyncio
import signal
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.formats.text import printable
from controlplane.base.rand import SystemRand
from controlplane.client import Informer, NotFoundError
from controlplane.controllers.ownership import controller_of
from controlplane.controllers.workloads.deployment_decide import revision_of
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_ready, queue_key
from controlplane.kube.pod_moves import (
    ENABLED,
    MOVES_TO,
    REBALANCE,
    RECORD,
    REPLACES,
    SETTINGS_NAMESPACE,
    WITH_EMPTY_DIRS,
)
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.qd.cli.get import list_all
from controlplane.qd.cli_common.common import EXIT_INTERRUPTED, Client, coroutine, err, fail, settings_of
from controlplane.qd.cli_common.options import (
    Seconds,
    confirm,
    context_note,
    destructive_options,
    offer_namespaces,
    output_option,
    print_json,
    print_report,
    text_as_progress,
)
from controlplane.rebalance.plan import Blocked, Move, Workload, plan_moves, snapshot_of
from controlplane.rebalance.record import MoveRecord

__all__ = ["rebalance"]

_POLL_S: Final = 0.1
#: How long the rebalancer may take to begin, and to remove the new pods after a cancellation.
_BEGIN_S: Final = 30.0
_CANCEL_S: Final = 15.0

#: The completed moves of each Deployment, for ``-o json``.
_MovesMade = dict[str, list[dict[str, str]]]


@dataclass(frozen=True, slots=True)
class _Scope:
    """The Deployments to spread. An empty ``namespace`` or ``names`` means all."""

    namespace: str
    names: frozenset[str]
    deletes_empty_dirs: bool


@dataclass(frozen=True, slots=True)
class _Plan:
    workload: Workload
    moves: Sequence[Move]
    obstacle: str

    @property
    def label(self) -> str:
        return queue_key(self.workload.deployment)


@click.command()
@click.argument("deployments", nargs=-1, metavar="[DEPLOYMENT]...")
@click.option("--namespace", "-n", shell_complete=offer_namespaces, help="Only this namespace.")
@click.option("--all-namespaces", "-A", is_flag=True, help="Every namespace; the default without names.")
@click.option(
    "--delete-emptydir-data", is_flag=True, help="Also move pods with emptyDir volumes; their data is deleted."
)
@click.option("--timeout", "timeout_s", type=Seconds(), default=600.0, show_default=True, help="Cancel after this.")
@click.option("--auto", type=click.Choice(["on", "off", "show"]), help="Set or show the cluster's automatic mode.")
@destructive_options
@output_option
@click.pass_context
@coroutine
async def rebalance(
    context: click.Context,
    deployments: Sequence[str],
    namespace: str | None,
    all_namespaces: bool,
    dry_run: bool,
    delete_emptydir_data: bool,
    timeout_s: float,
    auto: str | None,
    yes: bool,
    output: str,
) -> None:
    """Spread the pods of Deployments over the nodes.

    Each new pod is ready before its old pod is deleted. Ctrl-C cancels, and removes new pods that are not ready yet.
    The exit code is 1 if a move fails. Pods that cannot move are listed with the reason, and are no failure.
    """
    if auto and (deployments or namespace or dry_run):
        raise click.UsageError("--auto applies to the whole cluster: leave out names, --namespace and --dry-run")
    if all_namespaces and (deployments or namespace):
        raise click.UsageError("--all-namespaces cannot be combined with names or --namespace")
    settings = settings_of(context)
    namespace = (
        ""
        if all_namespaces
        else namespace or settings.namespace or (settings.default_namespace() if deployments else "")
    )
    scope = _Scope(namespace, frozenset(map(_deployment_name, deployments)), delete_emptydir_data)
    mode = WITH_EMPTY_DIRS if delete_emptydir_data else ENABLED
    async with settings.connected() as client:
        if delete_emptydir_data and auto in (None, "on"):
            confirm("Delete the emptyDir data of the pods that move?", yes=yes or dry_run)
        if auto:
            await _set_automatic(client, auto, mode, output)
            if auto != "show":
                await settings.report(f"turned automatic rebalancing {auto}")
            return
        made: _MovesMade = {}
        with text_as_progress(output):
            if dry_run:
                _show(await _plan(client, scope), suffix=f" (dry run){context_note()}")
            else:
                made = await _spread(client, scope, mode, timeout_s)
        if output == "json":
            print_json([_as_json(plan, made) for plan in await _plan(client, scope)])


def _as_json(plan: _Plan, made: _MovesMade) -> dict[str, object]:
    moves = [{"pod": one.pod.metadata.name, "from": one.pod.spec.nodeName, "to": one.node} for one in plan.moves]
    return {
        "deployment": plan.label,
        "moves": made.get(plan.label, []),
        "possible_moves": moves,
        "obstacle": plan.obstacle,
    }


def _deployment_name(word: str) -> str:
    kind, slash, name = word.rpartition("/")
    if not name or (slash and kind.removesuffix(".apps") not in {"deployment", "deployments", "deploy"}):
        raise ConfigError(f"{word}: must be a Deployment, such as web or deployment/web; give its namespace with -n")
    return name


async def _set_automatic(client: Client, choice: str, mode: str, output: str) -> None:
    stored = await client.get(Namespace, SETTINGS_NAMESPACE)
    if choice == "on" and mode == ENABLED and stored.metadata.annotations.get(REBALANCE) == WITH_EMPTY_DIRS:
        raise ConfigError(
            "automatic rebalancing is on already, also for pods with emptyDir volumes. To keep that, add "
            "--delete-emptydir-data. To end it, first run `qd rebalance --auto off`"
        )
    if choice != "show":
        patch = {"metadata": {"annotations": {REBALANCE: mode if choice == "on" else None}}}
        stored = await client.patch(Namespace, SETTINGS_NAMESPACE, patch)
    states = {ENABLED: "on", WITH_EMPTY_DIRS: "on, also for pods with emptyDir volumes"}
    mode = stored.metadata.annotations.get(REBALANCE, "")
    value = {"automatic": mode in states, "delete_emptydir_data": mode == WITH_EMPTY_DIRS}
    print_report(output, value, f"automatic rebalancing is {states.get(mode, 'off')}")


async def _plan(client: Client, scope: _Scope) -> list[_Plan]:
    """Plan for each Deployment of the scope. Later plans include the moves of earlier ones."""

    async def listed(kind: type[Any], namespace: str = "") -> list[Any]:
        return (await list_all(client, info_of(kind), namespace))[0]

    if scope.namespace:
        await client.get(Namespace, scope.namespace)
    chosen = [await client.get(Deployment, name, namespace=scope.namespace) for name in scope.names]
    pods = await listed(Pod)
    snapshot = snapshot_of(await listed(Node), pods, await listed(Namespace))
    page = await client.list(info_of(PodDisruptionBudget).as_type, namespace=scope.namespace)
    budgets = [as_message(one, PodDisruptionBudget) for one in page.items]
    owned: defaultdict[str, list[Any]] = defaultdict(list)
    for one in (*pods, *await listed(ReplicaSet, scope.namespace)):
        if (owner := controller_of(one.metadata)) is not None:
            owned[owner.uid].append(one)
    plans = []
    for deployment in sorted(chosen or await listed(Deployment, scope.namespace), key=queue_key):
        sets = (one for one in owned[deployment.metadata.uid] if isinstance(one, ReplicaSet))
        if not (by_size := sorted(sets, key=lambda one: (one.spec.replicas, revision_of(one)))):
            continue
        *others, largest = by_size
        own_budgets = [one for one in budgets if one.metadata.namespace == deployment.metadata.namespace]
        workload = Workload(deployment, largest, others, owned[largest.metadata.uid], own_budgets)
        steps = list(plan_moves(workload, snapshot, deletes_empty_dirs=scope.deletes_empty_dirs))
        obstacle = next((step.reason for step in steps if isinstance(step, Blocked)), "")
        plans.append(_Plan(workload, [step for step in steps if isinstance(step, Move)], obstacle))
    return plans


def _show(plans: Sequence[_Plan], suffix: str = "") -> None:
    for plan in plans:
        for move in plan.moves:
            pod = move.pod
            click.echo(f"{plan.label}: {pod.metadata.name} can move from {pod.spec.nodeName} to {move.node}{suffix}")
        if plan.obstacle:
            click.echo(printable(f"{plan.label}: stays uneven: {plan.obstacle}"))
    if not any(plan.moves or plan.obstacle for plan in plans):
        click.echo("the pods of all chosen Deployments are spread evenly" if plans else "no Deployments found")


async def _spread(client: Client, scope: _Scope, mode: str, timeout_s: float) -> _MovesMade:
    plans = await _plan(client, scope)
    if not (moving := [plan for plan in plans if plan.moves]):
        _show(plans)
        return {}
    run = _Run(client, scope.namespace, moving)
    failures = await run.until_done(mode, timeout_s)
    click.echo(f"{run.moved} {'pod' if run.moved == 1 else 'pods'} moved")
    others = [plan for plan in await _plan(client, scope) if plan.label not in failures]
    if left := [plan for plan in others if plan.moves or plan.obstacle]:
        _show(left)
    if failures:
        fail("\n".join(f"{label}: a move failed, and the old pod stays: {why}" for label, why in failures.items()))
    return run.made


class _Run:
    """The requests of one command, and the pods that they move."""

    def __init__(self, client: Client, namespace: str, plans: Sequence[_Plan]) -> None:
        self._client = client
        self._plans = {plan.workload.replica_set.metadata.uid: plan for plan in plans}
        clock, rand = SystemClock(), SystemRand()
        self._sets = Informer(client, ReplicaSet, namespace=namespace, clock=clock, rand=rand)
        self._pods = Informer(client, Pod, namespace=namespace, clock=clock, rand=rand)
        self._pods.on_change(self._pod_changed)
        #: The uid of a ReplicaSet -> its resource version after the last write of this command.
        self._written: dict[str, int] = {}
        #: The uid of each new pod whose move has not ended -> the pod when its move began.
        self._new: dict[str, Pod] = {}
        self._has_begun = False
        self._interrupted = asyncio.Event()
        self.moved = 0
        self.made: _MovesMade = {}

    async def until_done(self, mode: str, timeout_s: float) -> dict[str, str]:
        """Request the moves and wait. Return the failures by Deployment. Raises CommandError after a cancellation."""
        loop, signals = asyncio.get_running_loop(), (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        watches = [asyncio.create_task(informer.run()) for informer in (self._sets, self._pods)]
        for signum in signals:
            loop.add_signal_handler(signum, self._interrupted.set)
        why = "failed"
        try:
            await self._annotate(mode)
            why = await self._wait(timeout_s, can_interrupt=True)
        finally:
            for signum in signals:  # a second Ctrl-C ends the command at once
                loop.remove_signal_handler(signum)
            try:
                if why:
                    with keep_cancellation():
                        await self._cancel()
            finally:
                for watch in watches:
                    watch.cancel()
                await asyncio.wait(watches)
        if why:
            fail(f"{why}; pods moved: {self.moved}", EXIT_INTERRUPTED if self._interrupted.is_set() else 1)
        records = ((plan, MoveRecord.of(found)) for plan in self._plans.values() if (found := self._current(plan)))
        return {plan.label: record.reason for plan, record in records if record.failures}

    async def _cancel(self) -> None:
        err.print("cancelling")
        await self._annotate(None)
        if await self._wait(_CANCEL_S, can_interrupt=False) and self._new:
            names = ", ".join(map(queue_key, self._new.values()))
            err.print(f"the cluster finishes or removes these pods by itself: {names}")

    async def _annotate(self, mode: str | None) -> None:
        """Make or withdraw the requests. Both reset the limits that earlier moves and failures have set."""
        for uid, plan in self._plans.items():
            meta = plan.workload.replica_set.metadata
            patch = {"metadata": {"annotations": {REBALANCE: mode, RECORD: None}}}
            with suppress(NotFoundError):
                stored = await self._client.patch(ReplicaSet, meta.name, patch, namespace=meta.namespace)
                self._written[uid] = int(stored.metadata.resourceVersion)

    async def _wait(self, timeout_s: float, *, can_interrupt: bool) -> str:
        """Wait until all requests and moves have ended. Return why they have not, or an empty string."""
        began_s = time.monotonic()
        while True:
            await asyncio.sleep(_POLL_S)
            waited_s, is_known = time.monotonic() - began_s, self._sets.synced.is_set() and self._pods.synced.is_set()
            if can_interrupt and self._interrupted.is_set():
                return "interrupted"
            if is_known and not self._new and not any(map(self._is_requested, self._plans.values())):
                return ""
            if waited_s >= timeout_s:
                return f"the pods are not spread after {timeout_s:g} s"
            if waited_s >= _BEGIN_S and not self._has_begun:
                return "the cluster begins no move: check `qd status`"

    def _current(self, plan: _Plan) -> ReplicaSet | None:
        meta = plan.workload.replica_set.metadata
        return self._sets.get(meta.name, meta.namespace)

    def _is_requested(self, plan: _Plan) -> bool:
        if (found := self._current(plan)) is None:
            return False
        is_outdated = int(found.metadata.resourceVersion) < self._written.get(found.metadata.uid, 0)
        return is_outdated or REBALANCE in found.metadata.annotations

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if (pod := new or old) is None:
            return
        meta, owner = pod.metadata, controller_of(pod.metadata)
        self._has_begun = self._has_begun or REPLACES in meta.annotations
        if owner is None or (plan := self._plans.get(owner.uid)) is None:
            return
        is_gone = new is None or meta.HasField("deletionTimestamp")
        if meta.uid not in self._new:
            if REPLACES in meta.annotations and not is_gone:
                self._new[meta.uid] = pod
                old_name, node = meta.annotations[REPLACES], meta.annotations.get(MOVES_TO)
                err.print(f"{plan.label}: starting {meta.name} on {node}, to replace {old_name}")
        elif is_gone:
            del self._new[meta.uid]
            err.print(f"{plan.label}: {meta.name} was removed")
        elif REPLACES not in meta.annotations and pod_is_ready(pod):
            old_name = self._new.pop(meta.uid).metadata.annotations[REPLACES]
            self.moved += 1
            move = {"pod": old_name, "new_pod": meta.name, "to": pod.spec.nodeName}
            self.made.setdefault(plan.label, []).append(move)
            click.echo(f"{plan.label}: {meta.name} on {pod.spec.nodeName} has replaced {old_name}")
