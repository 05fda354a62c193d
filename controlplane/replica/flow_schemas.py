"""Gives the stored FlowSchemas and priority levels to the flow control of a replica, whenever they change."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Any

from controlplane.api.flow.control import FlowControl
from controlplane.api.flow.schemas import Configuration
from controlplane.client.shared import SharedInformers
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.flowcontrol_v1_pb2 import FlowSchema, PriorityLevelConfiguration
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["follow_flow_schemas"]

log = logging.getLogger("quarterdeck.flow")


def follow_flow_schemas(control: FlowControl, informers: SharedInformers) -> None:
    """Configure ``control`` after each change. Until the informers have their first lists, the defaults apply."""
    schemas, levels = (informers.of(info_of(kind).as_type) for kind in (FlowSchema, PriorityLevelConfiguration))
    is_due = False

    def configure() -> None:
        nonlocal is_due
        is_due = False
        control.configure(
            Configuration(_read(schemas.list(), FlowSchema), _read(levels.list(), PriorityLevelConfiguration))
        )

    def changed(_old: Unstructured | None, _new: Unstructured | None) -> None:
        nonlocal is_due
        if not is_due:  # the first list causes many changes at once, which are handled together
            is_due = True
            asyncio.get_running_loop().call_soon(configure)

    schemas.on_change(changed)
    levels.on_change(changed)


def _read(objects: Iterable[Unstructured], message: type[Any]) -> Iterator[Any]:
    for one in objects:
        try:
            yield as_message(one, message)
        except ValueError as error:  # the object was written to the store directly
            log.error("event=unusable_object kind=%s key=%s reason=%s", one.kind, one.metadata.name, error)
