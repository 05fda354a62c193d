"""Serialize watch events as JSON lines, protobuf frames or WebSocket messages."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.api.registry import Kind
from controlplane.api.stored.changes import ObjectEvent
from controlplane.api.stored.versions import Stored
from controlplane.kube.encoding.envelope import packed
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.pb.k8s import meta_v1_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.negotiation import ResponseForm
from controlplane.rest.tables import ObjectTexts

__all__ = ["EventWriter"]

#: The annotation of the bookmark that follows the initial objects of a watch.
_INITIAL_EVENTS_END: Final = {"k8s.io/initial-events-end": "true"}


class EventWriter:
    """Serialize the events of one watch in the requested format.

    Args:
        framed: whether the events share one byte stream. False if each event is a separate message.
        bookmarks: whether the client wants bookmarks.
        is_list: whether the first bookmark must mark the end of the initial objects.
    """

    def __init__(
        self, texts: ObjectTexts, kind: Kind, form: ResponseForm, *, framed: bool, bookmarks: bool, is_list: bool
    ) -> None:
        self._texts = texts
        self._kind = kind
        self._form = form
        self._framed = framed
        self._bookmarks = bookmarks
        self._is_list = is_list
        self._headed = True
        #: The name under which watches share an encoded event. Tables are not shared, because they contain ages.
        self._format = "" if form.kind == "Table" else f"{form.kind} {form.api_version} {form.content_type} {framed}"

    @property
    def content_type(self) -> str:
        """The content type of the stream."""
        return f"{self._form.content_type};stream=watch" if self._form.is_protobuf else self._form.content_type

    async def events(self, events: Sequence[ObjectEvent]) -> Sequence[bytes]:
        """Serialize a batch of events, and return the pieces to send."""
        texts = []
        for event in events:
            if (text := event.encodings.get(self._format)) is not None:
                texts.append(text)
            elif event.object is not None:
                text = await self._object(event.object, self._form)
                texts.append(self._written(api_pb2.WatchEvent.Type.Name(event.type), text))
                if self._format:
                    event.encodings[self._format] = texts[-1]
            elif self._bookmarks:
                texts.append(self._written("BOOKMARK", await self._bookmark(event.revision)))
        return (b"".join(texts),) if self._framed else texts

    async def _object(self, stored: Stored, form: ResponseForm) -> bytes:
        headed, self._headed = self._headed, False
        return await self._texts.one(form, stored, headed=headed)

    async def _bookmark(self, revision: int) -> bytes:
        annotations, self._is_list = _INITIAL_EVENTS_END if self._is_list else {}, False
        if self._form.kind or self._form.is_protobuf:
            obj = self._kind.new_object()
            obj.metadata.annotations.update(annotations)
            obj.metadata.resourceVersion = str(revision)
            # The end of the initial objects must be visible even in a Table whose rows have no objects.
            is_hidden = annotations and self._form.include == "None"
            form = replace(self._form, include="Metadata") if is_hidden else self._form
            return await self._object(Stored.of(self._kind, obj), form)
        meta: dict[str, Any] = {"resourceVersion": str(revision)}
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
