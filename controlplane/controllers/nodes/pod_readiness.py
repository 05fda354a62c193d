"""Mark the pods of a dead agent as not ready, and remove the mark when the agent is back.

An agent reports all its pods in each new session, which usually removes the marks. But it does not repeat a report if
its session has survived, or if the mark was written after the report. This controller then restores the condition,
which the agent had last reported as True. After a long silence, it waits before it does so, because the pods may have
died with their machine, and the agent's reports must be stored first.

``kubelet_lifecycle`` marks the pods of kubelets.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_NODE
from controlplane.kube.objects import node_is_silent, node_is_suspect
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, PodCondition

__all__ = ["PodReadiness", "mark_unreachable"]

#: The reason of a condition Ready that the control plane has set to False.
_REASON: Final = "NodeUnreachable"
#: The delay after the death of a node. Pods that are marked as lost meanwhile need no second write.
_EVICTION_S: Final = 0.5
#: The time in which the reports of a returning agent are stored, and its node is marked as ready.
_RETURN_S: Final = 5.0
#: A node that was dead for less than ``_SHORT_S`` may have kept its session, and has hardly had the time to reboot. Its
#: pods wait only ``_SHORT_RETURN_S``.
_SHORT_S: Final = 10.0
_SHORT_RETURN_S: Final = 0.5
_PARALLEL: Final = 16


class PodReadiness(Controller):
    """The keys are node names."""

    name = "podreadiness"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._nodes = env.caches.of(Node)
        self._pods = env.caches.of(Pod)
        #: Node -> the time before which its pods are not changed.
        self._due_s: dict[str, float] = {}
        #: Dead node -> the time of its death. It is minus infinity if the node was dead when this process started.
        self._died_s: dict[str, float] = {}
        self._nodes.on_change(self._node_changed)
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return sorted(self._due_s.keys() | {node.metadata.name for node in self._nodes.list() if _is_dead(node)})

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if new is None:
            if old is not None:
                self._due_s.pop(old.metadata.name, None)
                self._died_s.pop(old.metadata.name, None)
        elif _is_dead(old) != _is_dead(new):
            name, now_s = new.metadata.name, self.env.clock.monotonic()
            if _is_dead(new):
                self._died_s[name] = -math.inf if old is None else now_s
                self._schedule(name, _EVICTION_S)
            else:
                is_short = now_s - self._died_s.pop(name, -math.inf) < _SHORT_S
                self._schedule(name, _SHORT_RETURN_S if is_short else _RETURN_S)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if new is not None and (name := new.spec.nodeName) and name not in self._due_s:
            node = self._nodes.get(name)
            if _is_outdated(new, is_dead=_is_dead(node)):
                self._schedule(name, _RETURN_S)

    def _schedule(self, node: str, delay_s: float) -> None:
        self._due_s[node] = self.env.clock.monotonic() + delay_s
        self.enqueue(node, delay_s)

    async def reconcile(self, key: str) -> float | None:
        due_s = self._due_s.get(key, 0.0)
        if (wait_s := due_s - self.env.clock.monotonic()) > 0:
            return wait_s
        node = self._nodes.get(key)
        is_dead = _is_dead(node)
        pods = [pod for pod in self._pods.by_index(BY_NODE, key) if node and _is_outdated(pod, is_dead=is_dead)]
        if not pods:
            self._due_s.pop(key, None)
            return None
        writes = (self._write(pod, is_dead=is_dead) for pod in pods[:_PARALLEL])
        for outcome in await asyncio.gather(*writes, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
        return 0.1  # the cache shows the writes by then

    async def _write(self, pod: Pod, *, is_dead: bool) -> None:
        """Change the condition, unless a report of the agent has changed the pod. Raises ConflictError in that case."""
        changed = Pod()
        changed.CopyFrom(pod)
        if is_dead:
            mark_unreachable(changed, self.env.clock.wall_ms())
        else:
            ready = _ready_condition(changed)
            ready.lastTransitionTime.seconds = self.env.clock.wall_ms() // 1000
            ready.status = "True"
            ready.ClearField("reason")
            ready.ClearField("message")
        with suppress(NotFoundError):
            await self.env.client.update_status(changed)


def mark_unreachable(pod: Pod, wall_ms: int) -> None:
    """Make a ready pod not ready, in such a way that :class:`PodReadiness` undoes it when the node returns."""
    ready = _ready_condition(pod)
    if ready.status == "True":
        ready.MergeFrom(
            PodCondition(status="False", reason=_REASON, message=f"node {pod.spec.nodeName} does not answer")
        )
        ready.lastTransitionTime.seconds = wall_ms // 1000


def _is_dead(node: Node | None) -> bool:
    """Whether the node has an agent that counts as dead. Only such nodes have the condition Suspect."""
    return node is not None and node_is_silent(node) and node_is_suspect(node)


def _ready_condition(pod: Pod) -> PodCondition:
    return next((one for one in pod.status.conditions if one.type == "Ready"), PodCondition())


def _is_outdated(pod: Pod, *, is_dead: bool) -> bool:
    ready = _ready_condition(pod)
    if is_dead:
        return ready.status == "True"
    return ready.reason == _REASON and pod.status.phase == "Running"
