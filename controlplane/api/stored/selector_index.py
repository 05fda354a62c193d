"""List the objects that selectors match, without reading all other objects of their kind.

Writes do not update an index, so it costs nothing while nobody lists. Instead, each list first replays the changes
since the previous one. If there are too many, or if they are compacted, the index must be built from all objects.

That is done only when it pays: after lists of the kind have examined in vain as many objects as the index needs. Lists
of one node's pods do not wait for that, because every kubelet and agent makes one when it connects.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.api.options import ListOptions
from controlplane.api.registry import Kind
from controlplane.api.stored import storage
from controlplane.api.stored.conversion import Converter
from controlplane.api.stored.listing import Page, read_page, token_from
from controlplane.api.stored.objects import kv_errors, read_keys
from controlplane.api.stored.places import ObjectKeys, moved_at
from controlplane.api.stored.postings import Postings
from controlplane.api.stored.selectors import (
    LABELS,
    IndexedRequirement,
    Predicate,
    field_readers,
    label_terms,
    may_select,
    parse_selectors,
    required_value,
    requirements_of,
)
from controlplane.api.stored.unreadable import UnreadableValue, read_listed
from controlplane.api.stored.versions import Stored
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.kube.errors import ApiError, ExpiredError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import Event
from controlplane.store.kv import KVStore

__all__ = ["SelectorIndexes"]

log = logging.getLogger("quarterdeck.api")

#: Maximum number of kinds with an index. The one that was listed least recently loses it.
_KINDS_MAX: Final = 64
#: Fewer objects are examined as fast as an index is updated.
_OBJECTS_MIN: Final = 200
_OBJECTS_PER_READ: Final = 250
#: Reading an object for a new index costs about as much as replaying this many revisions.
_REVISIONS_PER_OBJECT: Final = 2
#: Time limit of a replay. It would never end if the newest revision had no event, as after some restores of etcd.
_REPLAY_S_MAX: Final = 5.0


class SelectorIndexes:
    """Answers lists, with an index for each kind that is often listed with selectors."""

    def __init__(self, kv: KVStore, converter: Converter, clock: Clock) -> None:
        self._kv = kv
        self._converter = converter
        self._clock = clock
        self._indexes: dict[str, _Index] = {}

    async def page(self, kind: Kind, options: ListOptions) -> Page:
        """Return a page of a list, and raise errors, as ``read_page`` does. An unreadable value belongs to the list
        unless the field selector excludes its name or namespace."""
        page = await self._page(kind, options)
        if not page.unreadable:
            return page
        return replace(
            page, unreadable=[one for one in page.unreadable if may_select(options.field_selector, kind, one.key)]
        )

    async def _page(self, kind: Kind, options: ListOptions) -> Page:
        matches = parse_selectors(kind, options.label_selector, options.field_selector)
        # A conversion webhook may change labels and fields, and later pages show an older revision than the index.
        if matches is not None and kind.conversion is None and not options.continue_token and options.limit >= 0:
            index = self._index_of(kind)
            if (page := await index.page(options, matches)) is not None:
                return page
            matches = index.counting(matches)
        return await read_page(
            self._kv,
            kind,
            options.namespace,
            matches=matches,
            limit=options.limit,
            continue_token=options.continue_token,
            serializable=options.serializable,
            converter=self._converter,
        )

    def _index_of(self, kind: Kind) -> _Index:
        index = self._indexes.pop(kind.request_name, None)
        if index is None or index.kind is not kind:  # its definition has changed
            index = _Index(self._kv, kind, self._clock)
        self._indexes[kind.request_name] = index
        if len(self._indexes) > _KINDS_MAX:
            del self._indexes[next(iter(self._indexes))]
        return index


class _Index:
    """The keys of one kind's objects by their labels and fields, at one revision."""

    def __init__(self, kv: KVStore, kind: Kind, clock: Clock) -> None:
        self.kind = kind
        self._kv = kv
        self._clock = clock
        self._prefix = storage.prefix_of(kind)
        self._places = ObjectKeys(kind, "", both=False)
        self._readers = field_readers(kind)
        self._updating = asyncio.Lock()
        #: 0 while there is no index.
        self._revision = 0
        self._postings = Postings()
        #: The keys of the values that cannot be read. Every selector may match them.
        self._unreadable: set[bytes] = set()
        #: The indexed fields: those that lists have named. :data:`LABELS` stands for all labels.
        self._paths: set[str] = set()
        #: The objects that lists have examined in vain since the index was built.
        self._wasted = 0

    def counting(self, matches: Predicate) -> Predicate:
        """Wrap the predicate of a list that examines all objects, to count those that it rejects."""

        def counted(obj: Any) -> bool:
            is_match = matches(obj)
            self._wasted += not is_match
            return is_match

        return counted

    async def page(self, options: ListOptions, matches: Predicate) -> Page | None:
        """Return the first page of a list. None means that the caller must examine all objects."""
        is_urgent = bool(required_value(options.field_selector, "spec.nodeName"))
        if not (self._revision or self._updating.locked() or is_urgent or self._is_worth_building):
            return None
        indexed = self._revision
        with kv_errors():
            moved, newest = await moved_at(self._kv, serializable=options.serializable)
        if newest < indexed:  # an external etcd was restored to an older state, or its member lags
            self._revision = 0
            return None
        if self.kind.old_prefix and not moved:
            return None
        requirements = requirements_of(options.label_selector, options.field_selector)
        try:
            async with self._updating:
                if not await self._update(requirements, newest, is_urgent=is_urgent):
                    return None
                revision, selected = self._revision, self._postings.select(requirements)
                if 2 * len(selected) > max(_OBJECTS_MIN, len(self._postings)):  # a range is read faster than its keys
                    return None
                prefix = storage.prefix_of(self.kind, options.namespace if self.kind.namespaced else "")
                keys = sorted(key for key in (*selected, *self._unreadable) if key.startswith(prefix))
            token = token_from(revision, keys[options.limit]) if 0 < options.limit < len(keys) else ""
            return await self._read(keys[: options.limit or None], revision, matches, token)
        except ExpiredError:  # a compaction or a restore came in between
            self._revision = 0
            return None

    @property
    def _is_worth_building(self) -> bool:
        return self._wasted >= max(_OBJECTS_MIN, len(self._postings))

    async def _update(self, requirements: Sequence[IndexedRequirement], newest: int, *, is_urgent: bool) -> bool:
        """Make the index cover these requirements, at ``newest`` or later. Returns False if that does not pay."""
        paths = {one.path if one.path in self._readers else LABELS for one in requirements}
        if paths <= self._paths and (self._revision >= newest or await self._replay(newest)):
            return True
        if not (is_urgent or self._is_worth_building):
            return False
        self._revision, self._postings = 0, Postings()
        self._unreadable = set()
        self._paths |= paths
        token, turns = token_from(newest, b""), CooperativeLoop(self._clock)
        while token:
            page = await read_page(self._kv, self.kind, "", limit=_OBJECTS_PER_READ, continue_token=token)
            self._unreadable.update(one.key for one in page.unreadable)
            for item in page.items:
                await turns.give()
                self._add(item)
            token = page.continue_token
        self._revision, self._wasted = newest, 0
        return True

    async def _replay(self, newest: int) -> bool:
        """Apply the changes up to at least ``newest``. Returns False if the index must be built again instead."""
        if not self._revision or newest - self._revision > _REVISIONS_PER_OBJECT * len(self._postings):
            return False
        # The watch covers all keys, because only an event of the newest revision shows that no change is missing.
        request = etcd.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=self._revision + 1)
        turns = CooperativeLoop(self._clock)
        try:
            with kv_errors():
                async with asyncio.timeout(_REPLAY_S_MAX), self._kv.watch(request) as responses:
                    async for response in responses:
                        # If this task is cancelled between two events, the index shows no revision.
                        revision, self._revision = self._revision, 0
                        for event in response.events:
                            revision = event.kv.mod_revision
                            await turns.give()
                            if event.kv.key.startswith(self._prefix):
                                self._apply(event)
                        self._revision = revision
                        if revision >= newest or response.canceled:
                            break
        except (ApiError, TimeoutError) as error:
            log.info("event=index_not_updated resource=%s reason=%r", self.kind.qualified, error)
        return self._revision >= newest

    def _apply(self, event: Event) -> None:
        if not self._places.hold(event.kv.key):
            return
        self._postings.discard(event.kv.key)
        self._unreadable.discard(event.kv.key)
        if event.type == Event.DELETE:
            return
        item = read_listed(self.kind, event.kv)
        if isinstance(item, UnreadableValue):
            self._unreadable.add(item.key)
        else:
            self._add(item)

    def _add(self, item: Stored) -> None:
        obj = item.message()
        terms = [(path, self._readers[path](obj)) for path in self._paths if path != LABELS]
        key = storage.storage_key(self.kind, obj.metadata.namespace, obj.metadata.name)
        self._postings.add(key, [*terms, *label_terms(obj)] if LABELS in self._paths else terms)

    async def _read(self, keys: list[bytes], revision: int, matches: Predicate, token: str) -> Page:
        items: list[Stored] = []
        unreadable: list[UnreadableValue] = []
        turns = CooperativeLoop(self._clock)
        async for found in read_keys(self._kv, keys, revision=revision, serializable=revision <= self._kv.revision):
            await turns.give()
            item = await call_cooperatively(len(found.value), read_listed, self.kind, found)
            if isinstance(item, UnreadableValue):
                unreadable.append(item)
            elif matches(item.message()):
                items.append(item)
        return Page(self.kind, items, revision, token, 0, unreadable)
