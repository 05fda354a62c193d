"""Create and update the Node object of an agent from its Hello message.

The agent sets its capacity, allocatable, addresses, node info and daemon endpoints, and the labels and annotations that
``node_restriction`` allows. The agent's taints apply only when the Node is created. Later, taints, cordon and
conditions belong to others and are kept, except those for a shortage of resources (``node_pressure``). Only a Node
without a Ready condition gets one, so that pods can be scheduled to it at once. If nothing has changed, nothing is
written: after a fail-over, thousands of agents register within a second.

Extended resources, such as ``example.com/dongle``, that others add to the capacity are kept and become allocatable.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from controlplane.api.access.node_restriction import may_annotate, may_label
from controlplane.api.nodes.node_pressure import pressures_of, set_pressure_conditions, set_pressure_taints
from controlplane.api.nodes.podcidr import PodCIDRs
from controlplane.api.patches.manifests import LAST_APPLIED
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.encoding.presence import same
from controlplane.kube.errors import (
    AlreadyExistsError,
    ApiError,
    ConflictError,
    InvalidError,
    NotFoundError,
    UnreadableError,
)
from controlplane.kube.names import check_name_subdomain, check_provider_id
from controlplane.kube.network_condition import set_network_condition
from controlplane.kube.objects import STOPPED_ANNOTATION
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.k8s.resource_pb2 import Quantity
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2

__all__ = ["NodeRegistration", "has_unapplied_capacity", "labels_of"]

log = logging.getLogger("quarterdeck.sessions")

#: Number of attempts to update a Node that others keep changing.
_ROUNDS_MAX: Final = 10
_PROBLEM_CHARS_MAX: Final = 1024


class NodeRegistration:
    def __init__(self, api: ResourceCalls, cidrs: PodCIDRs, clock: Clock) -> None:
        self._api = api
        self._cidrs = cidrs
        self._clock = clock

    async def register(self, hello: node_pb2.Hello) -> core_v1_pb2.Node:
        """Create or update the Node object from the agent's description, and return it.

        Raises:
            InvalidError: the node name is invalid.
            ApiError: no pod range is left (RESOURCE_EXHAUSTED), or the API could not be reached.
        """
        name = hello.node_name
        if check_name_subdomain(name):
            raise InvalidError(
                Code.INVALID_ARGUMENT,
                f"node name {name!r}: allowed are at most 253 lower-case letters, digits, '-' and '.', "
                "beginning and ending with a letter or digit",
                reason="Invalid",
            )
        for _ in range(_ROUNDS_MAX):
            try:
                stored = await self._get(name)
                if stored is None:
                    stored = await self._create(name, hello.node)
                else:
                    stored = await self._update(stored, hello.node)
                return await self._update_status(stored, hello)
            except ConflictError, AlreadyExistsError, NotFoundError:
                continue  # the Node has changed since it was read, so read it again
            except UnreadableError as error:
                # The value is no Node. The agent knows the right content, so the value can be replaced. Without a Node
                # object, the node's pods would be deleted.
                log.warning("event=node_overwritten node=%s reason=%s", name, error)
                await self._api.delete(api_pb2.DeleteRequest(resource="nodes", name=name))
        raise ApiError(Code.ABORTED, f"node {name!r} changed {_ROUNDS_MAX} times while registering", reason="Conflict")

    async def _get(self, name: str) -> core_v1_pb2.Node | None:
        try:
            return (await self._api.get(api_pb2.GetRequest(resource="nodes", name=name))).node
        except NotFoundError:
            return None

    async def _exists(self, name: str) -> bool:
        try:
            return await self._get(name) is not None
        except UnreadableError:
            return True  # the value is unreadable, but the node may still be running

    async def _give_range(self, node: core_v1_pb2.Node) -> None:
        node.spec.podCIDR = await self._cidrs.claim(node.metadata.name, self._exists)
        node.spec.podCIDRs[:] = [node.spec.podCIDR]

    async def _create(self, name: str, said: core_v1_pb2.Node) -> core_v1_pb2.Node:
        node = core_v1_pb2.Node()
        node.metadata.name = name
        _describe(node, said)
        node.spec.taints.extend(said.spec.taints)
        set_pressure_taints(node.spec, pressures_of(said))
        await self._give_range(node)
        created = await self._api.create(api_pb2.CreateRequest(object=api_pb2.Object(node=node)))
        return created.node

    async def _update(self, stored: core_v1_pb2.Node, said: core_v1_pb2.Node) -> core_v1_pb2.Node:
        wanted = core_v1_pb2.Node()
        wanted.CopyFrom(stored)
        _describe(wanted, said)
        set_pressure_taints(wanted.spec, pressures_of(said))
        if not wanted.spec.podCIDR:
            await self._give_range(wanted)
        if wanted == stored:
            return stored
        return (await self._api.update(api_pb2.UpdateRequest(object=api_pb2.Object(node=wanted)))).node

    async def _update_status(self, stored: core_v1_pb2.Node, hello: node_pb2.Hello) -> core_v1_pb2.Node:
        said = hello.node
        wanted = core_v1_pb2.Node()
        wanted.CopyFrom(stored)
        status = wanted.status
        status.ClearField("capacity")
        status.ClearField("allocatable")
        status.ClearField("addresses")
        theirs = core_v1_pb2.NodeStatus(
            capacity=said.status.capacity, allocatable=said.status.allocatable, addresses=said.status.addresses
        )
        status.MergeFrom(theirs)
        status.ClearField("features")
        if said.status.HasField("features"):
            status.features.CopyFrom(said.status.features)
        status.ClearField("runtimeHandlers")
        status.runtimeHandlers.extend(said.status.runtimeHandlers)
        for name, amount in _extended(stored.status.capacity).items():
            status.capacity[name].string = status.allocatable[name].string = amount
        status.daemonEndpoints.CopyFrom(said.status.daemonEndpoints)
        status.nodeInfo.CopyFrom(said.status.nodeInfo)
        status.declaredFeatures[:] = said.status.declaredFeatures
        if not any(condition.type == "Ready" for condition in status.conditions):
            _add_ready(status, self._clock.wall_ms())
        set_pressure_conditions(status, pressures_of(said), self._clock.wall_ms())
        set_network_condition(status, hello.network_problem[:_PROBLEM_CHARS_MAX], self._clock.wall_ms())
        if same(wanted, stored):
            return stored
        return (await self._api.update_status(api_pb2.UpdateRequest(object=api_pb2.Object(node=wanted)))).node


def has_unapplied_capacity(node: core_v1_pb2.Node) -> bool:
    """Whether a client has changed an extended resource, so that the node must be registered again."""
    return _extended(node.status.capacity) != _extended(node.status.allocatable)


def _extended(quantities: Mapping[str, Quantity]) -> dict[str, str]:
    return {name: quantity.string for name, quantity in quantities.items() if "/" in name}


def labels_of(said: core_v1_pb2.Node) -> dict[str, str]:
    """The labels that the agent may set."""
    return {key: value for key, value in said.metadata.labels.items() if may_label(key)}


def _describe(node: core_v1_pb2.Node, said: core_v1_pb2.Node) -> None:
    given = labels_of(said)
    for key in said.metadata.labels.keys() - given.keys():
        log.warning("event=label_refused node=%s label=%r: only administrators give it", node.metadata.name, key)
    node.metadata.labels.update(given)
    if (wanted := said.spec.providerID) and not (node.spec.providerID or check_provider_id(wanted)):
        node.spec.providerID = wanted
    elif wanted and wanted != node.spec.providerID:
        log.warning(
            "event=provider_id_refused node=%s id=%r: delete the Node to change it", node.metadata.name, wanted[:300]
        )
    node.metadata.annotations.pop(STOPPED_ANNOTATION, None)
    for key, value in said.metadata.annotations.items():
        if not may_annotate(key, is_agent=True):
            log.warning("event=annotation_refused node=%s annotation=%r", node.metadata.name, key[:300])
        elif key != LAST_APPLIED:
            node.metadata.annotations[key] = value


def _add_ready(status: core_v1_pb2.NodeStatus, wall_ms: int) -> None:
    message = "the node agent has an open session"
    ready = status.conditions.add(type="Ready", status="True", reason="SessionOpen", message=message)
    ready.lastHeartbeatTime.seconds = ready.lastTransitionTime.seconds = wall_ms // 1000
