"""Serialize watch events as JSON lines, protobuf frames or WebSocket messages."""

from __future__ import annotations

import json
from typing import Any, Final

from controlplane.api.registry import Kind
from controlplane.base.byte_limited_cache import ByteLimitedCache
from controlplane.kube.encoding.envelope import packed
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.pb.k8s import meta_v1_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.negotiation import ResponseForm
from controlplane.rest.tables import ObjectTexts, as_listed

__all__ = ["EventWriter"]

#: The annotation of the bookmark that follows the initial objects of a watch.
_INITIAL_EVENTS_END: Final = {"k8s.io/initial-events-end": "true"}


class EventWriter:
    """Serialize the events of one watch in the requested format.

    Args:
        events: a cache of events that were serialized for other watches. Most watches of a kind request the same
            format.
        framed: whether the events share one byte stream. False if each event is a separate message.
        bookmarks: whether the client wants bookmarks.
        is_list: whether the first bookmark must mark the end of the initial objects.
    """

    def __init__(
        self,
        texts: ObjectTexts,
        events: ByteLimitedCache[bytes],
        kind: Kind,
        form: ResponseForm,
        *,
        framed: bool,
        bookmarks: bool,
        is_list: bool,
    ) -> None:
        self._texts = texts
        self._events = events
        self._kind = kind
        self._form = form
        self._framed = framed
        self._bookmarks = bookmarks
        self._is_list = is_list
        self._headed = True
        #: The cache key of the format. Tables are not cached, because they contain ages.
        self._shared = None if form.kind == "Table" else (form.kind, form.api_version, form.content_type, framed)

    @property
    def content_type(self) -> str:
        """The content type of the stream."""
        return f"{self._form.content_type};stream=watch" if self._form.is_protobuf else self._form.content_type

    async def event(self, raw: bytes) -> bytes | None:
        """Serialize a ``WatchEvent`` of the service, which is passed in serialized form. Returns None if the client did
        not request such events."""
        place = self._shared and (self._shared, raw)
        if place is not None and (known := self._events.get(place)) is not None:
            return known
        event = api_pb2.WatchEvent.FromString(raw)
        if event.type == api_pb2.WatchEvent.BOOKMARK:
            return self._written("BOOKMARK", await self._bookmark(event.resource_version)) if self._bookmarks else None
        item = as_listed(getattr(event.object, self._kind.field))
        text = self._written(api_pb2.WatchEvent.Type.Name(event.type), await self._object(*item))
        return text if place is None else self._events.keep(place, text, len(raw) + len(text))

    async def _object(self, raw: bytes, revision: int) -> bytes:
        headed, self._headed = self._headed, False
        return await self._texts.one(self._form, self._kind, raw, revision, headed=headed)

    async def _bookmark(self, resource_version: str) -> bytes:
        annotations, self._is_list = _INITIAL_EVENTS_END if self._is_list else {}, False
        if self._form.kind or self._form.is_protobuf:
            obj = self._kind.new_object()
            obj.metadata.annotations.update(annotations)
            return await self._object(obj.SerializeToString(deterministic=True), int(resource_version))
        meta: dict[str, Any] = {"resourceVersion": resource_version}
        if annotations:
            meta["annotations"] = annotations
        return json.dumps({"kind": self._kind.kind, "apiVersion": self._kind.api_version, "metadata": meta}).encode()

    def error(self, status: dict[str, Any]) -> bytes:
        """Serialize the event that ends a failed watch. ``status`` is the Kubernetes Status of the failure."""
        if not self._form.is_protobuf:
            return self._written("ERROR", json.dumps(status).encode())
        message = meta_v1_pb2.Status()
        MessageReader(unknown=[]).read(status, message)
        return self._written("ERROR", packed("v1", "Status", message.SerializeToString()))

    def _written(self, kind: str, event_object: bytes) -> bytes:
        if not self._form.is_protobuf:
            return b'{"type":"%b","object":%b}\n' % (kind.encode(), event_object)
        event = meta_v1_pb2.WatchEvent(type=kind)
        event.object.raw = event_object
        data = event.SerializeToString()
        return len(data).to_bytes(4, "big") + data if self._framed else data
