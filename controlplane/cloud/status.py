"""The ConfigMap in which the cloud controllers keep what must outlive a leader, and report a failing provider.

It exists only once there is something to keep. It is also the object of the Events about whole groups.
"""

from __future__ import annotations

import base64
import json
import logging
from dataclasses import asdict, dataclass, field
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.client.caches import EventSink
from controlplane.client.interface import NotFoundError
from controlplane.cloud.client import CloudClient
from controlplane.diagnosis.cloud import NAME, NAMESPACE, PROBLEM
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Node

__all__ = ["CloudStatus", "GroupRecord"]

log = logging.getLogger("quarterdeck.cloud")

_GROUPS: Final = "groups"
_PROBLEM_CHARS_MAX: Final = 1_000


@dataclass(slots=True)
class GroupRecord:
    """What the leaders remember about a group. Times are those of the wall clock.

    Attributes:
        template: the learned template, serialized and in base64. It lets the group grow from size zero.
        asked_at_s: when a leader last asked for machines.
        target: the size that it asked for, or 0 once the provider lists that many machines.
        absent: since when each machine has had no Node.
        requested: those of them that a leader has asked for, and that have never registered.
        new: the listed machines that are so new that a later list may lack them again.
    """

    template: str = ""
    asked_at_s: float = 0.0
    target: int = 0
    absent: dict[str, float] = field(default_factory=dict)
    requested: list[str] = field(default_factory=list)
    new: list[str] = field(default_factory=list)

    @property
    def learned(self) -> Node | None:
        return Node.FromString(base64.b64decode(self.template)) if self.template else None

    def learn(self, template: Node) -> None:
        self.template = base64.b64encode(template.SerializeToString(deterministic=True)).decode()


class CloudStatus:
    """The content of the ConfigMap during one term. Call :meth:`load` before you use ``groups``. All coroutines raise
    ApiError."""

    def __init__(self, client: CloudClient, events: EventSink) -> None:
        self._client, self._events = client, events
        self._stored: ConfigMap | None = None
        self._is_loaded = False
        self._problem = ""
        self.groups: dict[str, GroupRecord] = {}

    async def load(self) -> None:
        """Read what earlier leaders have stored. Only the first call does so."""
        if not self._is_loaded:
            self.groups = _decode((await self._current()).data.get(_GROUPS, "{}"))
            self._is_loaded = True

    async def report(self, problem: str) -> None:
        """Say why the provider fails. An empty text says that it works."""
        await self.load()
        if problem:
            self._stored = None  # read it again, because a user may have deleted it
        is_new, self._problem = problem[:_PROBLEM_CHARS_MAX] != self._problem, problem[:_PROBLEM_CHARS_MAX]
        try:
            await self.save()
        finally:
            if problem and is_new:
                self.event("Warning", "CloudProviderFailed", problem)

    async def save(self) -> None:
        """Store the records and the problem, if they have changed."""
        groups = json.dumps({name: asdict(one) for name, one in self.groups.items()}, sort_keys=True)
        data = {key: text for key, text in ((_GROUPS, groups), (PROBLEM, self._problem)) if text not in ("", "{}")}
        stored = await self._current()
        if dict(stored.data) != data:
            self._stored = None  # if the write fails, the content is unknown
            changed = ConfigMap(metadata=stored.metadata, data=data)
            try:
                self._stored = await (self._client.update if stored.metadata.uid else self._client.create)(changed)
            except NotFoundError:
                if stored.metadata.uid:  # a user has deleted the ConfigMap
                    return await self.save()
                raise
        return None

    def event(self, event_type: str, reason: str, message: str) -> None:
        """Record an Event about the ConfigMap."""
        self._events.event(self._stored or _empty(), event_type, reason, message)

    async def _current(self) -> ConfigMap:
        if self._stored is None:
            try:
                self._stored = await self._client.get(ConfigMap, NAME, namespace=NAMESPACE)
            except NotFoundError:
                self._stored = _empty()
        return self._stored


def _empty() -> ConfigMap:
    made = ConfigMap()
    made.metadata.name, made.metadata.namespace = NAME, NAMESPACE
    return made


def _decode(text: str) -> dict[str, GroupRecord]:
    found = {}
    try:
        for name, one in json.loads(text).items():
            absent = {str(machine): float(since_s) for machine, since_s in one["absent"].items()}
            requested = list(map(str, one["requested"]))
            found[name] = GroupRecord(one["template"], float(one["asked_at_s"]), int(one["target"]), absent, requested)
            found[name].new = list(map(str, one.get("new", ())))
            _ = found[name].learned  # a damaged template must fail here, and not in every scan
    except (ValueError, TypeError, LookupError, AttributeError, DecodeError) as error:
        log.warning("event=cloud_status_ignored reason=%r", error)
        return {}
    return found
