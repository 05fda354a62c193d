"""Serialize objects and lists in the formats that clients request, including Tables, which contain the rows that
``kubectl get`` prints."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from controlplane.api import tables
from controlplane.api.codec import as_answered, as_answered_message, message_class
from controlplane.api.columns import AgeCell, age
from controlplane.api.registry import Kind
from controlplane.api.stored import storage
from controlplane.base.byte_limited_cache import ByteLimitedCache, VersionCache
from controlplane.base.clock import Clock
from controlplane.base.cooperative import CooperativeLoop, call_cooperatively, let_others_run
from controlplane.base.encoding import varint
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.envelope import envelope_head, packed
from controlplane.kube.encoding.unstructured import COMPARED_AS_BYTES, go_json
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.meta_v1_pb2 import (
    ListMeta,
    ManagedFieldsEntry,
    PartialObjectMetadata,
    PartialObjectMetadataList,
)
from controlplane.rest.negotiation import METADATA, TABLE, ResponseForm

__all__ = ["ObjectTexts", "Pieces", "as_listed", "shown"]


def shown(obj: Any) -> dict[str, Any]:
    """Convert an object to the JSON that Kubernetes clients expect."""
    return as_answered(obj)


def as_listed(obj: Any) -> tuple[bytes, int]:
    """Convert an object to the form that lists use: its serialized message and its revision. The revision is 0 if this
    version was not stored, such as after a dry run. This clears the resource version of the object."""
    revision = int(obj.metadata.resourceVersion or 0)
    obj.metadata.ClearField("resourceVersion")
    return obj.SerializeToString(deterministic=True), revision


#: The protobuf tag of each item in a list.
_ITEM: Final = b"\x12"
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)
#: The JSON of entries of managed fields. All versions of an object, and all pods of a template, have equal ones.
_ENTRIES: Final = ByteLimitedCache[bytes](4 << 20)
#: An answer in pieces. A long list is not joined, because new memory for a copy costs more than sending it.
Pieces = Sequence[bytes | memoryview]
#: JSON text in parts. A number is a time in seconds since 1970, and is replaced by the age.
_Text = tuple[bytes | float, ...]
#: The resource version in a draft, which is the JSON of an object whose write has no revision yet.
_DRAFT_REVISION: Final = -1
_VERSION_FIELD: Final = b'"resourceVersion":"%d"'
#: Larger objects get no draft, because it is made in one step.
_DRAFTED_BYTES_MAX: Final = 16 * 1024
#: After this time, Raft has sent the write and waits for the disks. An earlier draft would delay its messages.
_DRAFT_DELAY_S: Final = 0.001


def _whole_text(kind: Kind, obj: Any) -> bytes:
    """The JSON of an object. This removes its managed fields."""
    if (kind.api_version, kind.kind) == COMPARED_AS_BYTES:
        values = shown(obj)
        return _type_meta(kind) + go_json({name: values[name] for name in values.keys() - {"apiVersion", "kind"}})[1:]
    entries = [_entry_text(entry) for entry in obj.metadata.managedFields[:]]
    obj.metadata.ClearField("managedFields")
    values = shown(obj)
    let_others_run()
    if not entries:
        return _json(values)
    values["metadata"]["managedFields"] = 0  # the metadata comes first, and has no other number with this name
    return _json(values).replace(b'"managedFields":0', b'"managedFields":[%b]' % b",".join(entries), 1)


def _entry_text(entry: ManagedFieldsEntry) -> bytes:
    encoded = entry.SerializeToString()
    known = _ENTRIES.get(encoded)
    return known or _ENTRIES.keep(encoded, _json(answer_json(entry)), 2 * len(encoded))


def _type_meta(kind: Kind) -> bytes:
    """The beginning of the JSON of each object of a kind."""
    return _json({"apiVersion": kind.api_version, "kind": kind.kind})[:-1] + b","


def _whole(kind: Kind, obj: Any) -> _Text:
    return (_whole_text(kind, obj),)


def _whole_message(_kind: Kind, obj: Any) -> _Text:
    return (as_answered_message(obj),)


def _metadata(api_version: str, _kind: Kind, obj: Any) -> _Text:
    return (_json({"kind": METADATA, "apiVersion": api_version, "metadata": answer_json(obj.metadata)}),)


def _metadata_message(_kind: Kind, obj: Any) -> _Text:
    return (as_answered_message(PartialObjectMetadata(metadata=obj.metadata)),)


#: The serializers by version of ``meta.k8s.io``. They are used in cache keys, so each of them is created only once.
_METADATA: Final = {version: partial(_metadata, version) for version in ("meta.k8s.io/v1", "meta.k8s.io/v1beta1")}


def _row(kind: Kind, obj: Any) -> _Text:
    parts: list[bytes | float] = []
    text = b'{"cells":['
    for number, cell in enumerate(tables.row(kind, obj)):
        text += b"," if number else b""
        if not isinstance(cell, AgeCell):
            text += _json(cell)
            continue
        text += b'"'
        for part in cell:
            if isinstance(part, str):
                text += _json(part)[1:-1]
            else:
                parts += text, part
                text = b""
        text += b'"'
    return (*parts, text + b'],"object":')


class ObjectTexts:
    """Serialize stored objects to JSON or protobuf for clients. The text of each version of an object is cached,
    because gets, lists and watches return the same versions repeatedly.

    Objects are passed in the form that lists use: their serialized message and their revision.
    """

    def __init__(self, clock: Clock, bytes_max: int = 128 << 20) -> None:
        self._clock = clock
        #: The keys are the serializer, the id of the kind, the serialized message and the revision. The value includes
        #: the kind, so that its id is not reused while the entry exists.
        self._kept = VersionCache[tuple[Kind, _Text]](bytes_max)
        #: The drafts of recent writes, by the id of the kind and the serialized message.
        self._drafts = ByteLimitedCache[tuple[Kind, bytes]](4 << 20)
        #: The same keys for writes that have neither a draft nor an answer yet.
        self._unanswered: set[tuple[int, bytes]] = set()

    def draft_soon(self, kind: Kind, raw: bytes) -> None:
        """Serialize an object while its write waits for the other replicas. The answer then only inserts the
        revision."""
        if len(raw) <= _DRAFTED_BYTES_MAX:
            self._unanswered.add((id(kind), raw))
            asyncio.get_running_loop().call_later(_DRAFT_DELAY_S, self._draft, kind, raw)

    def _draft(self, kind: Kind, raw: bytes) -> None:
        if (id(kind), raw) not in self._unanswered:
            return
        self._unanswered.remove((id(kind), raw))
        try:
            text = _whole_text(kind, storage.decode(kind, raw, _DRAFT_REVISION))
        except ApiError:  # the answer fails in the same way, and reports the error
            return
        if text.count(_VERSION_FIELD % _DRAFT_REVISION) == 1:  # otherwise the user's data has such a field, too
            self._drafts.keep((id(kind), raw), (kind, text), len(raw) + len(text))

    def whole(self, kind: Kind, raw: bytes, revision: int) -> bytes:
        """The complete object as JSON."""
        return self._part(_whole, kind, raw, revision)

    def written(self, kind: Kind, obj: Any) -> bytes:
        """The object of a write or an event as JSON. This clears its resource version."""
        return self.whole(kind, *as_listed(obj))

    async def one(self, form: ResponseForm, kind: Kind, raw: bytes, revision: int, *, headed: bool = True) -> bytes:
        """The object in the requested format. ``headed`` is the same as in :meth:`table`."""
        if form.is_protobuf and not form.kind:
            message = await call_cooperatively(len(raw), self._part, _whole_message, kind, raw, revision)
            return packed(kind.api_version, kind.kind, message)
        if not form.kind:
            return await call_cooperatively(len(raw), self.whole, kind, raw, revision)
        if form.kind == TABLE:
            return b"".join(await self.table(kind, [(raw, revision)], _version(revision), form=form, headed=headed))
        if form.is_protobuf:
            return packed(form.api_version, METADATA, self._part(_metadata_message, kind, raw, revision))
        return self._part(_METADATA[form.api_version], kind, raw, revision)

    async def many(
        self, form: ResponseForm, kind: Kind, items: Sequence[tuple[bytes, int]], meta: Mapping[str, Any]
    ) -> Pieces:
        """A list of objects in the requested format. ``meta`` is the metadata of the list."""
        if form.is_protobuf:
            return await self._message_list(form, kind, items, meta)
        if not form.kind:
            return await self.list(kind, items, meta)
        if form.kind == TABLE:
            return await self.table(kind, items, meta, form=form)
        make = _METADATA[form.api_version]
        texts = [self._part(make, kind, *item) async for item in self._in_steps(items)]
        return _closed({"kind": form.kind, "apiVersion": form.api_version, "metadata": meta}, "items", texts)

    async def _message_list(
        self, form: ResponseForm, kind: Kind, items: Sequence[tuple[bytes, int]], meta: Mapping[str, Any]
    ) -> Pieces:
        """A list in protobuf. The lists of all kinds have the same field numbers."""
        parts = [PartialObjectMetadataList(metadata=ListMeta(**meta)).SerializeToString()]
        async for item in self._in_steps(items):
            message = self._part(_metadata_message if form.kind else _whole_message, kind, *item)
            parts += _ITEM, varint(len(message)), message
        names = form.api_version or kind.api_version, form.kind or f"{kind.kind}List"
        return [envelope_head(*names, sum(map(len, parts))), *parts]

    def _part(self, make: Callable[[Kind, Any], _Text], kind: Kind, raw: bytes, revision: int) -> bytes:
        """A text that contains no ages."""
        text = self._made(make, kind, raw, revision)[0]
        assert isinstance(text, bytes)
        return text

    def _made(self, make: Callable[[Kind, Any], _Text], kind: Kind, raw: bytes, revision: int) -> _Text:
        place = make, id(kind), raw, revision
        found = self._kept.get(place)
        if found is None:
            made = self._make(make, kind, raw, revision)
            size = len(raw) + sum([len(part) for part in made if isinstance(part, bytes)])
            found = self._kept.keep(place, (kind, made), size)
        return found[1]

    def _make(self, make: Callable[[Kind, Any], _Text], kind: Kind, raw: bytes, revision: int) -> _Text:
        if make is _whole and revision and (draft := self._drafts.get((id(kind), raw))) is not None:
            return (draft[1].replace(_VERSION_FIELD % _DRAFT_REVISION, _VERSION_FIELD % revision),)
        self._unanswered.discard((id(kind), raw))
        obj = storage.decode(kind, raw, revision)
        if not revision:
            obj.metadata.ClearField("resourceVersion")
        return make(kind, obj)

    async def list(self, kind: Kind, items: Sequence[tuple[bytes, int]], meta: Mapping[str, Any]) -> Pieces:
        """A complete List of objects. ``meta`` is the metadata of the list."""
        head = {"kind": f"{kind.kind}List", "apiVersion": kind.api_version, "metadata": meta}
        texts = [self.whole(kind, *item) async for item in self._in_steps(items)]
        if message_class(kind) is None:
            return _closed({**head, "metadata": {"continue": "", **meta}}, "items", texts)
        # The items of a built-in kind have no apiVersion and kind.
        return _closed(head, "items", texts, skipped=len(_type_meta(kind)))

    async def table(
        self,
        kind: Kind,
        items: Sequence[tuple[bytes, int]],
        meta: Mapping[str, Any],
        *,
        form: ResponseForm,
        headed: bool = True,
    ) -> Pieces:
        """A Table of objects.

        Args:
            meta: the metadata of the list.
            headed: whether to include the column definitions. Only the first event of a watch has them.
        """
        now_s = self._clock.wall_ms() / 1000
        ages: dict[float, bytes] = {}  # many objects were created in the same second
        carried = {"None": None, "Object": _whole}.get(form.include, _METADATA[form.api_version])
        rows: list[bytes] = []
        async for raw, revision in self._in_steps(items):
            row = self._made(_row, kind, raw, revision)
            row += (b"null",) if carried is None else self._made(carried, kind, raw, revision)
            for part in row:
                if not isinstance(part, bytes) and part not in ages:
                    ages[part] = age(now_s - part).encode()
            rows.append(b"".join([part if isinstance(part, bytes) else ages[part] for part in row]))
        head = {
            "kind": TABLE,
            "apiVersion": form.api_version,
            "metadata": meta,
            "columnDefinitions": tables.definitions(kind) if headed else [],
        }
        return _closed(head, "rows", [row + b"}" for row in rows])

    async def _in_steps(self, items: Iterable[tuple[bytes, int]]) -> AsyncIterator[tuple[bytes, int]]:
        """Iterate over the items, and let other tasks run when they have waited long enough."""
        turns = CooperativeLoop(self._clock)
        for item in items:
            await turns.give()
            yield item


def _version(revision: int) -> dict[str, str]:
    return {"resourceVersion": str(revision)} if revision else {}


def _json(values: Any) -> bytes:
    return _ENCODER.encode(values).encode()


def _closed(head: Mapping[str, Any], name: str, texts: Sequence[bytes], *, skipped: int = 1) -> Pieces:
    """A JSON object whose last field is a list of serialized objects. The first ``skipped`` bytes of each are replaced
    by its opening brace."""
    pieces: list[bytes | memoryview] = [b",{"] * (2 * len(texts))
    pieces[1::2] = [memoryview(text)[skipped:] for text in texts]
    pieces[:1] = [b'%b,"%b":[%b' % (_json(head)[:-1], name.encode(), b"{" if texts else b"")]
    pieces.append(b"]}")
    return pieces
