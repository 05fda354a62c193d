"""Serialize objects and lists in the formats that clients request, including Tables, which contain the rows that
``kubectl get`` prints."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import cache, partial
from json.encoder import encode_basestring_ascii
from typing import Any, Final

from controlplane.api import tables
from controlplane.api.codec import as_answered, as_answered_message, as_answered_text, message_class
from controlplane.api.columns import AgeCell, age
from controlplane.api.registry import Kind
from controlplane.api.stored.versions import Encoder, Stored
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.base.formats.encoding import varint
from controlplane.kube.encoding.answer_texts import answer_text
from controlplane.kube.encoding.envelope import envelope_head, packed
from controlplane.kube.encoding.unstructured import COMPARED_AS_BYTES, go_json
from controlplane.pb.k8s.meta_v1_pb2 import (
    ListMeta,
    PartialObjectMetadata,
    PartialObjectMetadataList,
)
from controlplane.rest.negotiation import METADATA, TABLE, ResponseForm

__all__ = ["ObjectTexts", "Pieces"]

#: The protobuf tag of each item in a list.
_ITEM: Final = b"\x12"
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)
#: An answer in pieces. A long list is not joined, because new memory for a copy costs more than sending it.
Pieces = Sequence[bytes | memoryview]
#: Encloses a time in the text of a row. The time is in seconds since 1970, and is replaced by the age.
#: JSON cannot contain this byte.
_TIME: Final = b"\0"
#: Work on so many objects whose encodings are known is short enough for one step.
_KNOWN_AT_ONCE: Final = 128


def _whole(kind: Kind, obj: Any) -> bytes:
    """The JSON of an object. This may change the object."""
    if (kind.api_version, kind.kind) == COMPARED_AS_BYTES:
        values = as_answered(obj)
        return _type_meta(kind) + go_json({name: values[name] for name in values.keys() - {"apiVersion", "kind"}})[1:]
    return as_answered_text(obj)


def _type_meta(kind: Kind) -> bytes:
    """The beginning of the JSON of each object of a kind."""
    return _json({"apiVersion": kind.api_version, "kind": kind.kind})[:-1] + b","


def _whole_message(_kind: Kind, obj: Any) -> bytes:
    return as_answered_message(obj)


def _metadata(api_version: str, _kind: Kind, obj: Any) -> bytes:
    return b'{"kind":"%b","apiVersion":"%b","metadata":%b}' % (
        METADATA.encode(),
        api_version.encode(),
        answer_text(obj.metadata),
    )


def _metadata_message(_kind: Kind, obj: Any) -> bytes:
    return as_answered_message(PartialObjectMetadata(metadata=obj.metadata))


#: The serializers by version of ``meta.k8s.io``. Records use them as keys, so each of them is created only once.
_METADATA: Final = {version: partial(_metadata, version) for version in ("meta.k8s.io/v1", "meta.k8s.io/v1beta1")}


@cache
def _row_encoder(carried: Encoder | None) -> Encoder:
    """The encoder of a Table's rows, in which ``carried`` writes the object."""

    def row(kind: Kind, obj: Any) -> bytes:
        cells = [encode_basestring_ascii(one) if type(one) is str else _cell(one) for one in tables.row(kind, obj)]
        return b'{"cells":[%b],"object":%b}' % (",".join(cells).encode(), carried(kind, obj) if carried else b"null")

    return row


def _cell(cell: Any) -> str:
    if not isinstance(cell, AgeCell):
        return _ENCODER.encode(cell)
    parts = [_ENCODER.encode(part)[1:-1] if isinstance(part, str) else f"\0{part}\0" for part in cell]
    return f'"{"".join(parts)}"'


class ObjectTexts:
    """Serialize objects and lists to JSON or protobuf for clients. The record of each object remembers its text."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    async def one(self, form: ResponseForm, stored: Stored, *, headed: bool = True) -> bytes:
        """The object in the requested format. ``headed`` is the same as in :meth:`table`."""
        kind = stored.kind
        if form.kind == TABLE:
            return b"".join(await self.table(kind, [stored], _version(stored.mod_revision), form=form, headed=headed))
        encoder = _encoder(form)
        size_bytes = 0 if encoder in stored.encodings else stored.size_bytes
        text = await call_cooperatively(size_bytes, stored.encoding, encoder)
        if not form.is_protobuf:
            return text
        return packed(form.api_version or kind.api_version, METADATA if form.kind else kind.kind, text)

    async def many(self, form: ResponseForm, kind: Kind, items: Sequence[Stored], meta: Mapping[str, Any]) -> Pieces:
        """A list of objects in the requested format. ``meta`` is the metadata of the list."""
        if form.kind == TABLE:
            return await self.table(kind, items, meta, form=form)
        texts = await self._encoded(_encoder(form), items)
        api_version, name = form.api_version or kind.api_version, form.kind or f"{kind.kind}List"
        if form.is_protobuf:  # the lists of all kinds have the same field numbers
            parts = [PartialObjectMetadataList(metadata=ListMeta(**meta)).SerializeToString()]
            for text in texts:
                parts += _ITEM + varint(len(text)), text
            return [envelope_head(api_version, name, sum(map(len, parts))), *parts]
        head = {"kind": name, "apiVersion": api_version, "metadata": meta}
        if form.kind:
            return _closed(head, "items", texts)
        if message_class(kind) is None:
            return _closed({**head, "metadata": {"continue": "", **meta}}, "items", texts)
        # The items of a built-in kind have no apiVersion and kind.
        return _closed(head, "items", texts, skipped=len(_type_meta(kind)))

    async def table(
        self, kind: Kind, items: Sequence[Stored], meta: Mapping[str, Any], *, form: ResponseForm, headed: bool = True
    ) -> Pieces:
        """A Table of objects.

        Args:
            meta: the metadata of the list.
            headed: whether to include the column definitions. Only the first event of a watch has them.
        """
        now_s, turns = self._clock.wall_ms() / 1000, CooperativeLoop(self._clock)
        ages: dict[bytes, bytes] = {}  # many objects were created in the same second
        carried = {"None": None, "Object": _whole}.get(form.include, _METADATA[form.api_version])
        rows: list[bytes] = []
        for number, row in enumerate(await self._encoded(_row_encoder(carried), items)):
            if not number % _KNOWN_AT_ONCE:
                await turns.give()
            parts = row.split(_TIME)
            for time in parts[1::2]:
                if time not in ages:
                    ages[time] = age(now_s - float(time)).encode()
            parts[1::2] = [ages[time] for time in parts[1::2]]
            rows.append(b"".join(parts))
        head = {
            "kind": TABLE,
            "apiVersion": form.api_version,
            "metadata": meta,
            "columnDefinitions": tables.definitions(kind) if headed else None,
        }
        return _closed(head, "rows", rows)

    async def _encoded(self, encoder: Encoder, items: Sequence[Stored]) -> list[bytes]:
        """Encode the items, and let other tasks run when they have waited long enough."""
        turns, texts = CooperativeLoop(self._clock), []
        for number, item in enumerate(items):
            if encoder not in item.encodings or not number % _KNOWN_AT_ONCE:
                await turns.give()
            texts.append(item.encoding(encoder))
        return texts


def _encoder(form: ResponseForm) -> Encoder:
    """The encoder of each object in a format other than Table."""
    if form.is_protobuf:
        return _metadata_message if form.kind else _whole_message
    return _METADATA[form.api_version] if form.kind else _whole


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
