"""Carries out restore orders. An order gives the volumes of a pod new directories, in steps that it stores:

1. ``stopping``: the volumes get a handle that no directory has, and lose their node unless the order names one. Agents
   start no pod without its directories, so from now on no new pod can use any files. The pods are deleted. Their
   controllers replace them, and the scheduler chooses a node.
2. ``saving``: the old directories are backed up, unless they are lost. A move restores this backup, and an undo does.
3. ``restoring``: the volumes are bound to the node of their pod, whose agent builds the new directories.
4. ``switching``: the volumes get the new directories, and their histories record the old ones.

Before ``switching``, no pod has seen a new directory, so the order can go back without any loss (``undoing``). It does
so if a step fails, if a lost node returns, or if another order supersedes it. A failed restore of lost directories is
repeated instead. An order deletes no directory; ``replaced`` does that later.

One write cannot change several volumes. So each step is decided by a write to the group's first volume, and then copied
to the others. The first volume is the last to end its order. A new manager therefore finds every decision there.
"""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from controlplane.client.interface import NotFoundError
from controlplane.controllers.backups.agents import AgentJob
from controlplane.controllers.backups.failover import ARMED, silent_since_ms
from controlplane.controllers.backups.inventory import saved_volume, version_of
from controlplane.controllers.backups.order_pods import OrderPods
from controlplane.controllers.backups.order_start import HOSTNAME, group_of, own_order, with_undo_source
from controlplane.controllers.backups.replaced import history_after, retire_job
from controlplane.controllers.backups.term import BackupTerm
from controlplane.kube.backups import (
    NEXT_RESTORE,
    RESTORE,
    RESTORED,
    WAITS_FOR_POD,
    OrderCause,
    RestoreOrder,
    claim_of,
    handle_of,
    moment_text,
    node_of,
    order_of,
    repeated_failure,
)
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import STOPPED_ANNOTATION
from controlplane.kube.volume_history import HISTORY, history_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume
from controlplane.pb.quarterdeck.v1.backup_pb2 import RestoreVolume, VolumeJob

__all__ = ["ORDER_JOB", "VolumeRestores"]

#: The prefix of the ids of the jobs that belong to orders.
ORDER_JOB: Final = "order-"
#: The order of a user waits this long for a pod of the claim. Then the controller chooses the node.
_POD_WAIT_S: Final = 10.0
_RETRY_S: Final = 15.0


@dataclass(slots=True)
class _Run:
    """An order in progress. ``volumes`` are sorted by name. The other fields are what this term knows about it."""

    pods: OrderPods
    volumes: list[PersistentVolume] = field(default_factory=list)
    podless_since_s: float | None = None
    attempts: int = 0
    retry_at_s: float = 0.0
    failure: str = ""
    jobs: list[AgentJob] = field(default_factory=list)

    @property
    def order(self) -> RestoreOrder:
        return _order(self.volumes[0])


def _order(volume: PersistentVolume) -> RestoreOrder:
    order = order_of(volume) or RestoreOrder()
    if order.step and not order.group:  # a manager of release 0.5.0 has begun it, and has set the new handle already
        new_handle = "" if order.error else handle_of(volume)
        return replace(order, group={volume.metadata.name: order.backup}, new_handle=new_handle, node=node_of(volume))
    return order


class VolumeRestores:
    """The orders of one term."""

    def __init__(self, term: BackupTerm) -> None:
        self._term = term
        self._runs: dict[tuple[str, ...], _Run] = {}

    @property
    def is_active(self) -> bool:
        return bool(self._runs)

    async def advance(self) -> set[str]:
        """Take the next step of each order. Return the namespaces in which a rewound volume does not have its present
        directory yet, so that their groups are unknown. Raises FencedError."""
        term, report = self._term, self._term.report
        outdated = await self._repair_rewound()
        for name in sorted(key for key, one in term.inventory.volumes().items() if RESTORE in one.metadata.annotations):
            volume = term.inventory.volumes().get(name)
            if volume is not None and name not in outdated and (order := order_of(volume)) and not order.step:
                report.progress[claim_of(volume)] = "starting"
                with term.isolating([volume], "the restore cannot begin"):
                    await self._begin(volume, order)
        self._find_runs()
        for run in self._runs.values():
            claims, text = list(map(claim_of, run.volumes)), "starting"
            if outdated.isdisjoint(run.order.group):
                with term.isolating(run.volumes, "the restore cannot go on"):
                    text = await self._step(run)
            report.progress.update(dict.fromkeys(claims, text))
            if run.failure:
                report.failures.update(dict.fromkeys(claims, f"{repeated_failure(run.order)}: {run.failure}"))
        outdated |= {
            name for run in self._runs.values() if run.order.cause == OrderCause.REWIND for name in run.order.group
        }
        return {one.spec.claimRef.namespace for name, one in term.inventory.volumes().items() if name in outdated}

    def _find_runs(self) -> None:
        members = defaultdict(list)
        for _, volume in sorted(self._term.inventory.volumes().items()):
            if RESTORE in volume.metadata.annotations and (order := _order(volume)).group:
                members[order.id, *sorted(order.group)].append(volume)
        begun = {key: volumes for key, volumes in members.items() if _order(volumes[0]).step}
        for key in [key for key in self._runs if key not in begun]:
            self._run_jobs(self._runs.pop(key), "", [])
        for key, volumes in begun.items():
            self._runs.setdefault(key, _Run(OrderPods(self._term))).volumes = volumes

    async def _repair_rewound(self) -> set[str]:
        """Give volumes their present directories again if the place has a newer history, because a snapshot was
        restored. That also ends the orders in the snapshot, which ran long ago. Return the volumes that still wait."""
        term, volumes, outdated = self._term, self._term.inventory.volumes(), set()
        for name, true in list((term.catalog.histories or {}).items()):
            volume = volumes.get(name)
            if volume is None or true.uid != volume.metadata.uid or true.changed_ms <= history_of(volume).changed_ms:
                continue
            if not (term.catalog.is_own or term.has_directory(true.node, true.handle)):
                continue
            annotations = {HISTORY: true.encode(), NEXT_RESTORE: None}
            if order_of(volume) or (node_of(volume), handle_of(volume)) != (true.node, true.handle):
                annotations[RESTORE] = RestoreOrder(
                    term.env.rand.token(4).hex(), true.backup, lost=True, node=true.node, step="stopping",
                    old_node=true.node, old_handle=true.handle, group={name: true.backup}, cause=OrderCause.REWIND,
                ).encode()  # fmt: skip
            outdated.add(name)
            with term.isolating([volume], "its directory cannot be corrected after the restore of a snapshot"):
                await term.inventory.patch(volume, annotations)
                outdated.remove(name)
        return outdated

    async def _begin(self, volume: PersistentVolume, order: RestoreOrder) -> None:
        """Give an order to all volumes of its group, and decide its first step."""
        term, volumes = self._term, self._term.inventory.volumes()
        group = {name: backup for name, backup in sorted(group_of(term, volume, order).items()) if name in volumes}
        if any(other.step and not other.group.keys().isdisjoint(group) for other in map(_order, volumes.values())):
            return
        members, order = [volumes[name] for name in group], replace(order, group=group)
        if order.cause == OrderCause.UNDO:
            if (prepared := with_undo_source(term, members, order)) is None:
                return
            order = prepared
        for member in reversed(members):
            step = "" if member is not members[0] else "undoing" if order.error else "stopping"
            own = own_order(term, member, replace(order, step=step))
            await term.inventory.patch(member, {RESTORE: own.encode(), ARMED: None})

    # -- steps -------------------------------------------------------------------------------------------------------

    async def _step(self, run: _Run) -> str:
        await self._decide(run)
        if why := self._why_cancelled(run, self._term.inventory.nodes.get(run.order.old_node)):
            await self._go_back(run, why)
        text = "stopping its pods"
        if run.order.step == "stopping":
            await self._stop(run)
        if run.order.step == "saving":
            text = await self._save(run)
        if run.order.step == "restoring":
            text = await self._restore(run)
        if (step := run.order.step) in ("switching", "undoing"):
            text = "finishing" if step == "switching" else "going back to the old directory"
            if await run.pods.gather(run.volumes, node_of(run.volumes[0])):
                await self._end(run)
        return text

    async def _decide(self, run: _Run, **changes: Any) -> None:
        """Store changes of the order in the first volume, and let all volumes follow it."""
        decided = replace(run.order, revision=run.order.revision or version_of(run.volumes[0]), **changes)
        shared = {key: getattr(decided, key) for key in ("step", "node", "error", "group", "switched_ms", "revision")}
        for index, volume in enumerate(run.volumes):
            name, before = volume.metadata.name, _order(volume)
            order = replace(before, **shared, backup=decided.group[name])
            node, handle, hostname = order.node, f"{name[:200]}.pending-{order.id[:32]}", ""
            if order.step == "undoing":
                node, handle, hostname = order.old_node, order.old_handle, order.old_hostname
            elif order.step == "switching" or handle_of(volume) == order.new_handle:
                handle = order.new_handle
            moves = (node, handle) != (node_of(volume), handle_of(volume))
            if moves or order != before:
                spec = self._location(node, handle, hostname) if moves else None
                run.volumes[index] = await self._term.inventory.patch(volume, {RESTORE: order.encode()}, spec)

    def _location(self, node: str, handle: str, hostname: str) -> dict[str, Any]:
        """The patch of a volume's spec for a directory on a node. Without a node, every agent is allowed."""
        nodes = self._term.inventory.nodes
        if node:
            found = nodes.get(node)
            names = [hostname or (found.metadata.labels.get(HOSTNAME, node) if found is not None else node)]
        else:
            names = [one.metadata.labels.get(HOSTNAME, one.metadata.name) for one in nodes.list() if has_kubelet(one)]
        term = {"matchExpressions": [{"key": HOSTNAME, "operator": "In" if node else "NotIn", "values": names}]}
        affinity = {"required": {"nodeSelectorTerms": [term]}} if names else None
        return {"csi": {"volumeHandle": handle, "volumeAttributes": {"node": node}}, "nodeAffinity": affinity}

    def _why_cancelled(self, run: _Run, old_node: Node | None) -> str:
        term, order = self._term, run.order
        if order.step in ("switching", "undoing") or order.cause == OrderCause.REWIND:
            return ""
        if any(NEXT_RESTORE in one.metadata.annotations for one in run.volumes):
            return "a later order has superseded this one"
        if all(one.status.phase == "Released" for one in run.volumes):
            return "the claim was deleted"
        has_returned = False
        if order.cause == OrderCause.FAILOVER and old_node is not None:
            was_heard = (
                silent_since_ms(old_node) != order.failed_ms or STOPPED_ANNOTATION in old_node.metadata.annotations
            )
            has_returned = was_heard or order.old_node in term.agents.handles
        elif order.cause == OrderCause.LOST_NODE:
            has_returned = all(term.has_directory(order.old_node, _order(one).old_handle) for one in run.volumes)
        return (
            f"node {order.old_node} has returned before the copy was used, so nothing is lost" if has_returned else ""
        )

    async def _go_back(self, run: _Run, why: str) -> None:
        run.failure = ""
        self._run_jobs(run, "", [])
        await self._decide(run, step="undoing", error=why)

    async def _stop(self, run: _Run) -> None:
        order, had_files = run.order, any(_order(one).old_node for one in run.volumes)
        if had_files and not await run.pods.stop(run.volumes, is_lost=order.lost):
            return
        if order.cause == OrderCause.REWIND:
            await self._go_back(run, "the objects were rewound, and the volume has got its present directory again")
        else:
            await self._decide(run, step="restoring" if order.lost else "saving")

    async def _save(self, run: _Run) -> str:
        catalog, order = self._term.catalog, run.order
        handles = [_order(one).old_handle for one in run.volumes]
        message = catalog.save_job(f"{ORDER_JOB}{order.new_handle}-save-{len(handles)}", run.volumes, handles)
        message.save.unused = True
        status = self._run_jobs(run, order.old_node, [message])[0].status
        if status.error:
            catalog.abandoned.update(one.snapshot for one in status.saved.volumes)
            await self._go_back(run, f"the old directory cannot be backed up: {status.error}")
        elif status.done:
            made = await catalog.record(run.volumes, order.old_node, status.saved, is_replaced=bool(order.backup))
            moved = {one.volume: one.name for one in made if not order.group[one.volume]}
            await self._decide(run, step="restoring", group=order.group | moved)
        return f"saving the old directory: {status.progress}"

    async def _restore(self, run: _Run) -> str:
        term = self._term
        if not (node := node_of(run.volumes[0])):
            return await self._place(run)
        pods = term.inventory.pods(*run.volumes)
        if any(pod.spec.nodeName not in ("", node) for pod in pods):  # scheduled before the volumes had their node
            await run.pods.gather(run.volumes, node)
        if term.env.clock.monotonic() < run.retry_at_s:
            return "waiting to try again"
        messages = [self._restore_job(one, run.attempts) for one in run.volumes]
        if missing := [_order(one).backup for one, job in zip(run.volumes, messages, strict=True) if job is None]:
            return await self._fail(run, f"the backup {missing[0]} does not exist; see `qd backup list`")
        statuses = [job.status for job in self._run_jobs(run, node, list(filter(None, messages)))]
        if failed := [one.error for one in statuses if one.error]:
            return await self._fail(run, failed[0])
        if running := [one.progress for one in statuses if not one.done]:
            return f"on {node}: {running[0]}"
        copies = {_order(one).new_handle for one in run.volumes}
        if not term.inventory.is_ready(node) or not copies <= term.agents.handles.get(node, copies):
            return await self._fail(run, f"node {node} is not ready, or has lost the new directory")
        run.failure = ""
        if run.order.cause == OrderCause.FAILOVER:
            if not any(pod.spec.nodeName == node and not pod.metadata.HasField("deletionTimestamp") for pod in pods):
                return WAITS_FOR_POD
            with contextlib.suppress(NotFoundError):  # the cache may not show yet that the node has returned
                if why := self._why_cancelled(run, await term.env.client.get(Node, run.order.old_node)):
                    await self._go_back(run, why)
                    return "cancelled"
        await self._decide(run, step="switching", switched_ms=term.env.clock.wall_ms())
        return "finishing"

    def _restore_job(self, volume: PersistentVolume, attempt: int) -> VolumeJob | None:
        """The job that provides the new directory of a volume, or None if its source is gone."""
        order = _order(volume)
        job_id = f"{ORDER_JOB}{order.id}-{order.new_handle}-{attempt}"
        if not order.backup and (files := history_of(volume).find(order.undoes)) is not None:
            return retire_job(job_id, volume, files)
        if (backup := self._term.catalog.backups.get(order.backup)) is None:
            return None
        return VolumeJob(id=job_id, restore=RestoreVolume(source=saved_volume(backup), handle=order.new_handle))

    async def _fail(self, run: _Run, why: str) -> str:
        order = run.order
        may_be_used = handle_of(run.volumes[0]) == order.new_handle  # see _order
        if not may_be_used and (not order.lost or order.cause == OrderCause.UNDO):
            await self._go_back(run, why)
            return "failed"
        run.attempts, run.retry_at_s, run.failure = run.attempts + 1, self._term.env.clock.monotonic() + _RETRY_S, why
        self._run_jobs(run, "", [])
        if not may_be_used and not self._term.inventory.is_ready(order.node):  # let the scheduler choose again
            await self._decide(run, node="")
        return "failed"

    async def _place(self, run: _Run) -> str:
        """Bind the volumes to the node of their pod. So the pod's selectors, affinities and requests choose it."""
        inventory, order, now_s = self._term.inventory, run.order, self._term.env.clock.monotonic()
        every_pod = inventory.pods(*run.volumes)
        pods = [pod for pod in every_pod if not pod.metadata.HasField("deletionTimestamp")]
        node = next((pod.spec.nodeName for pod in pods if inventory.is_ready(pod.spec.nodeName)), "")
        if not node and any(pod.spec.nodeName for pod in every_pod):  # the pod's node has failed too
            await run.pods.gather(run.volumes, "")
        run.podless_since_s = None if pods else run.podless_since_s or now_s
        if not pods and order.cause in (OrderCause.FAILOVER, OrderCause.NEW_CLUSTER):
            return WAITS_FOR_POD
        if run.podless_since_s is not None and now_s - run.podless_since_s >= _POD_WAIT_S:
            # The node of the backup has suited the pod before.
            former = backup.node if (backup := self._term.catalog.backups.get(order.backup)) else ""
            counts = Counter(map(node_of, inventory.volumes().values()))
            free = (one.metadata.name for one in inventory.agents() if not one.spec.unschedulable)
            node = min(free, key=lambda name: (name != former, counts[name], name), default="")
        if not node:
            return "waiting for a node that can run its pod"
        await self._decide(run, node=node)
        return f"on {node}: starting"

    async def _end(self, run: _Run) -> None:
        term = self._term
        for volume in reversed(run.volumes):
            order = _order(volume)
            history = history_after(term, volume, order)
            annotations: Mapping[str, str | None] = {
                RESTORE: volume.metadata.annotations.get(NEXT_RESTORE), NEXT_RESTORE: None, HISTORY: history.encode(),
                RESTORED: replace(order, step="", backup=history.backup).encode(), ARMED: None,
            }  # fmt: skip
            await term.inventory.patch(volume, annotations)
            if order.error:
                reason = "VolumeRestoreFailed" if order.cause in ("", OrderCause.UNDO) else "VolumeRestoreCancelled"
                term.inventory.event(volume, "Warning", reason, order.error)
            else:
                backup = term.catalog.backups.get(order.backup)
                point = f"as of {moment_text(backup.time_ms)}" if backup else "with its earlier directory"
                term.inventory.event(volume, "Normal", "VolumeRestored", f"restored on {node_of(volume)} {point}")
        term.catalog.changed()

    def _run_jobs(self, run: _Run, node: str, messages: Sequence[VolumeJob]) -> list[AgentJob]:
        """Let the order have exactly these jobs."""
        agents, ids = self._term.agents, {message.id for message in messages}
        for job in run.jobs:
            if job.message.id not in ids or job.node != node:
                agents.drop(job)
        run.jobs = [agents.start(node, message) for message in messages]
        return run.jobs
