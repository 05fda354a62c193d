"""A watch that reads the store itself, whatever other watches are open."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from typing import Any

from controlplane.api.registry import Kind
from controlplane.api.stored.changes import ObjectEvent
from controlplane.api.stored.conversion import Converter
from controlplane.api.stored.selector_index import SelectorIndexes
from controlplane.api.stored.watching import Watches
from controlplane.base.clock import Clock
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.v1.api_pb2 import WatchRequest
from controlplane.store.kv import KVStore


def unshared_watch(
    kv: KVStore, clock: Clock, kind: Kind, request: WatchRequest
) -> AbstractAsyncContextManager[AsyncIterator[list[ObjectEvent]]]:
    converter = Converter(SeededRand(1))
    watches = Watches(kv, SelectorIndexes(kv, converter, clock), converter, clock)
    shared: Any = watches._shared
    shared.watch = lambda _term, _places, asked: kv.watch(asked)
    return watches.open(kind, request)
