"""Lists of stored objects, in pages that all show the same revision.

The continue token holds the revision of the first page and the key at which the next page begins. So all pages together
show the objects at one moment, whatever is written in between.

There are two more ways to make a token: :func:`token_at` for a list at a given revision, and :func:`token_at_newest` to
continue a list whose revision is compacted.
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from controlplane.api.registry import Kind
from controlplane.api.stored import storage
from controlplane.api.stored.conversion import Converter
from controlplane.api.stored.objects import kv_errors
from controlplane.api.stored.places import ObjectKeys, moved_at
from controlplane.api.stored.selectors import Predicate
from controlplane.api.stored.unreadable import UnreadableValue, incomplete_list, is_omissible, missing_key, read_listed
from controlplane.api.stored.versions import Stored
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.limits import LIST_PAGE_MAX
from controlplane.kube.errors import ApiError, ExpiredError, FieldCause, bad_request
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.store.kv import KVStore

__all__ = ["Page", "list_page", "read_page", "token_at", "token_at_newest", "token_from", "too_large_version"]

#: In a token, stands for the newest revision.
_NEWEST: Final = -1
#: After this many stored bytes without a check of its time, a list lets other tasks run: decoding JSON takes up to
#: 20 ms per megabyte.
_READ_AT_ONCE_BYTES: Final = 512 * 1024
#: After this many objects, a list checks whether its time is over: decoding or encoding a Lease takes 0.25 ms.
_OBJECTS_AT_ONCE: Final = 16
_MACHINE: Final = SystemClock()


@dataclass(frozen=True, slots=True)
class Page:
    """One page of a list: objects at one revision. ``remaining`` is the number of further objects, or 0 if it is
    unknown. ``unreadable`` are the values that ``items`` lacks."""

    kind: Kind
    items: list[Stored]
    revision: int
    continue_token: str
    remaining: int
    unreadable: Sequence[UnreadableValue] = ()

    def check(self, *, may_omit: bool) -> None:
        """Raise ApiError if the page lacks a value. With ``may_omit``, only if that value is not omissible."""
        for value in self.unreadable:
            if not may_omit:
                raise incomplete_list(self.kind, self.unreadable)
            if not is_omissible(self.kind, value):
                raise missing_key(value)

    @property
    def size_bytes(self) -> int:
        return sum([item.size_bytes for item in self.items])

    def objects(self) -> list[Any]:
        """The objects as messages with their resource versions."""
        return [item.message() for item in self.items]

    async def serialized(self) -> bytes:
        """The page as an encoded ``ListResponse``. Other tasks run meanwhile."""
        items, turns = [], CooperativeLoop(_MACHINE)
        for number, item in enumerate(self.items, start=1):
            if not number % _OBJECTS_AT_ONCE:
                await turns.give()
            items.append(item.SerializeToString())
        incomplete = incomplete_list(self.kind, self.unreadable).message if self.unreadable else ""
        return storage.list_response_bytes(items, self.revision, self.continue_token, self.remaining, incomplete)


async def list_page(kv: KVStore, kind: Kind, namespace: str, **options: Any) -> Page:
    """Call :func:`read_page` for the control plane itself. Raises ApiError if a value is not omissible."""
    page = await read_page(kv, kind, namespace, **options)
    page.check(may_omit=True)
    return page


async def read_page(
    kv: KVStore,
    kind: Kind,
    namespace: str,
    *,
    matches: Predicate | None = None,
    limit: int = 0,
    continue_token: str = "",
    serializable: bool = False,
    converter: Converter | None = None,
) -> Page:
    """List up to ``limit`` objects of a kind (0: all), in one namespace or, if ``namespace`` is empty, in all.

    Custom kinds need a ``converter``. The caller must call :meth:`Page.check`.

    Raises:
        ExpiredError: the token's revision is compacted. Start the list again.
        ApiError: the token or the limit is invalid (INVALID_ARGUMENT), or the store has not reached the token's
            revision yet (DEADLINE_EXCEEDED).
    """
    if limit < 0:
        raise bad_request(f"limit: Invalid value: {limit}: must be 0 (all) or more")
    revision, start = (
        _read_token(continue_token, ObjectKeys(kind, namespace, both=True)) if continue_token else (0, b"")
    )
    errors = partial(_list_errors, kv, revision, is_first=not start)
    moved = 1
    if kind.old_prefix:
        with errors():
            moved, revision = await moved_at(kv, revision=revision, serializable=serializable)
    places = ObjectKeys(kind, namespace, both=not moved)
    prefixes = [prefix for prefix in places.prefixes if start < storage.prefix_end(prefix)]
    start = max(start, prefixes[0])
    items: list[Stored] = []
    unreadable: list[UnreadableValue] = []
    turns = CooperativeLoop(_MACHINE)
    while True:
        chunk = min(limit - len(items), LIST_PAGE_MAX) if limit else LIST_PAGE_MAX
        request = etcd.RangeRequest(
            key=start,
            range_end=storage.prefix_end(prefixes[0]),
            limit=chunk,
            revision=revision,
            # All replicas have the same state at a revision that this one has applied, so no quorum round is needed.
            serializable=serializable or 0 < revision <= kv.revision,
        )
        with errors():
            response = await kv.range(request)
        revision = revision or response.header.revision
        read_bytes = 0
        values = response.kvs if converter is None else await converter.for_reading(kind, response.kvs)
        for number, found in enumerate(values, start=1):
            if not places.hold(found.key):
                continue
            size_bytes = len(found.value)
            read_bytes += size_bytes
            if read_bytes > _READ_AT_ONCE_BYTES:
                read_bytes = 0
                await turns.pause()
            elif not number % _OBJECTS_AT_ONCE:
                read_bytes = 0
                await turns.give()
            item = await call_cooperatively(size_bytes, read_listed, kind, found)
            if isinstance(item, UnreadableValue):
                unreadable.append(item)
            elif matches is None or matches(item.message()):
                items.append(item)
        if response.more:
            start = response.kvs[-1].key + b"\0"
        elif len(prefixes) > 1:
            del prefixes[0]
            start = prefixes[0]
        else:
            return Page(kind, items, revision, "", 0, unreadable)
        if limit and len(items) >= limit:
            remaining = response.count - len(response.kvs) if matches is None and moved else 0
            return Page(kind, items, revision, token_from(revision, start), remaining, unreadable)
        await turns.pause()


@contextmanager
def _list_errors(kv: KVStore, revision: int, *, is_first: bool) -> Iterator[None]:
    """Translate errors of the store. ``revision`` is the requested one. ``is_first`` tells whether this is the first
    page."""
    try:
        with kv_errors():
            yield
    except ExpiredError as error:
        if is_first and revision > kv.revision:
            raise too_large_version(revision, kv.revision) from error
        text = "The provided continue parameter is too old for a consistent list: start again without it"
        if is_first:
            text = f"resource version {revision} is too old: it is compacted; list the newest state"
        raise ExpiredError(Code.OUT_OF_RANGE, text, reason="Expired") from error


def too_large_version(wanted: int, newest: int) -> ApiError:
    """The error for a revision that the store has not reached. Informers then list again without a version."""
    cause = FieldCause("", "Too large resource version", "ResourceVersionTooLarge")
    text = f"Timeout: {cause.message}: {wanted}, current: {newest}"
    return ApiError(Code.DEADLINE_EXCEEDED, text, reason="Timeout", causes=[cause], retry_after_s=1)


def token_at(revision: int) -> str:
    """A token for the first page of a list at a given revision."""
    return token_from(revision, b"")


def token_at_newest(token: str) -> str:
    """A token that continues where ``token`` does, but with the current state of the objects. ``token`` must be
    valid."""
    return token_from(_NEWEST, _held(token)[1])


def token_from(revision: int, start: bytes) -> str:
    """A token for the page that begins at the key ``start``."""
    return base64.urlsafe_b64encode(
        json.dumps({"rv": revision, "start": start.decode(errors="surrogateescape")}).encode()
    ).decode()


def _held(token: str) -> tuple[Any, bytes]:
    held = parse_json(base64.urlsafe_b64decode(token.encode()))
    return held["rv"], held["start"].encode(errors="surrogateescape")


def _read_token(token: str, places: ObjectKeys) -> tuple[int, bytes]:
    """The revision to read (0 for the newest), and the key to start at."""
    try:
        revision, start = _held(token)
        valid = isinstance(revision, int) and (0 < revision < 1 << 63 or revision == _NEWEST)
        valid = valid and (not start or start.startswith(tuple(places.prefixes)))
    except binascii.Error, ValueError, KeyError, TypeError, AttributeError:
        valid = False
    if not valid:
        raise bad_request(
            "continue_token: not a token of this list: pass the token of the last page, with the same resource and "
            "namespace"
        )
    return max(revision, 0), start
