"""Converts custom resources between their versions by calling the webhook of their definition.

A stored value keeps the version in which it was written, so the values of one kind can have different versions. Readers
pass them through :class:`Converter` before ``storage`` decodes them. The webhook is called only for objects whose
version differs from the wanted one. No lock is held during a call, so a slow webhook delays only the requests that need
it.

Controllers that handle all kinds, such as the garbage collector, never need the webhook; see ``Kind.is_unconverted``.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.extensions.conversion_review import Values, converted_objects, review_of
from controlplane.api.extensions.webhook_client import Call, WebhookError
from controlplane.api.kind import Conversion, Kind
from controlplane.api.stored import storage, versions
from controlplane.base.byte_limited_cache import ByteLimitedCache
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import call_cooperatively, let_others_run
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand, new_uuid
from controlplane.kube.encoding.unstructured import from_values, to_stored, to_values
from controlplane.kube.errors import ApiError, UnreadableError
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["Converter"]

log = logging.getLogger("quarterdeck.conversion")

#: A list is converted in batches of about this many stored bytes, so that the answers stay below the client's limit.
BATCH_BYTES: Final = 256 * 1024
#: Limit for the size of all calls that wait for the webhook of one definition. Further calls are refused immediately.
WAITING_BYTES_MAX: Final = 32 * MIB
#: Memory that a waiting call needs in addition to its objects.
_CALL_BYTES: Final = 16 * 1024


@dataclass(slots=True)
class _SharedValue:
    """A value that one watch converts for all watches. It holds its kind, so that Python cannot reuse the kind's id."""

    kind: Kind
    converted: KeyValue | None = None
    converting: asyncio.Lock = field(default_factory=asyncio.Lock)


_SHARED: Final = ByteLimitedCache[_SharedValue](8 * MIB, "conversions")


class Converter:
    """Calls the conversion webhooks for one replica.

    Its coroutines raise ApiError: InternalError if the webhook fails, TooManyRequests if too many calls wait for it.
    """

    def __init__(self, rand: Rand) -> None:
        self._rand = rand
        self._call: Call | None = None
        self._can_call = asyncio.Event()
        #: The size of the running calls, by the name of the definition.
        self._waiting = Counter[str]()
        #: Names of definitions whose failure was logged. A name is removed when the webhook answers again.
        self._failing: set[str] = set()

    def connect(self, call: Call) -> None:
        """Set the function that calls webhooks. Conversions wait for it."""
        self._call = call
        self._can_call.set()

    async def for_reading(self, kind: Kind, stored: Sequence[KeyValue]) -> Sequence[KeyValue]:
        """Return stored values in the version of ``kind``. Unreadable values are returned unchanged."""
        if kind.conversion is None or kind.is_unconverted:
            return stored
        read: list[KeyValue] = []
        for batch, size_bytes in _batches(stored):
            objects = await call_cooperatively(size_bytes, _objects_to_change, kind, batch)
            converted = await self.convert(list(objects.values()), kind, size_bytes)
            changed = dict(zip(objects, converted, strict=True))
            read += await call_cooperatively(size_bytes, _with_values, kind, batch, changed)
        return read

    async def for_watching(self, kind: Kind, stored: KeyValue) -> KeyValue:
        """Return a value as :meth:`for_reading` does. All watches of a version share one call of the webhook."""
        assert kind.conversion is not None
        place = id(self), id(kind), stored.key, stored.mod_revision, stored.value
        shared = _SHARED.get(place) or _SHARED.keep(place, _SharedValue(kind), 3 * len(stored.value))
        try:
            async with asyncio.timeout(kind.conversion.timeout_s), shared.converting:
                if shared.converted is None:
                    (shared.converted,) = await self.for_reading(kind, [stored])
                return shared.converted
        except TimeoutError as error:
            raise self._failure(kind, kind.conversion, _too_slow(kind.conversion)) from error

    async def for_writing(self, kind: Kind, obj: Unstructured) -> bytes:
        """Return the value to store for an object. Also replace ``obj`` with the result of reading that value back, so
        that the answer lacks the fields that the storage version cannot hold."""
        assert kind.conversion is not None
        size_bytes = obj.ByteSize()
        values = await call_cooperatively(size_bytes, to_values, obj)
        stored_as = kind.in_version(kind.stored_version)
        (converted,) = await self.convert([values], stored_as, size_bytes)
        value = await call_cooperatively(size_bytes, _value_of, stored_as, converted)
        key = storage.storage_key(kind, obj.metadata.namespace, obj.metadata.name)
        (read,) = await self.for_reading(kind, [KeyValue(key=key, value=value)])
        obj.ParseFromString(await call_cooperatively(size_bytes, storage.read, kind, read))
        return value

    async def convert(self, objects: Sequence[Values], to: Kind, size_bytes: int) -> list[Values]:
        """Return objects in the version of ``to``, with at most one call. ``size_bytes`` is their approximate size."""
        others = [one for one in objects if one["apiVersion"] != to.api_version]
        if not others:
            return list(objects)
        conversion, needed_bytes = to.conversion, _CALL_BYTES + size_bytes
        assert conversion is not None
        if self._waiting[conversion.name] + needed_bytes > WAITING_BYTES_MAX:
            text = f"too many requests wait for the conversion webhook of {conversion.name}: try again later"
            raise ApiError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests")
        self._waiting += {conversion.name: needed_bytes}
        try:
            converted = iter(await self._ask(conversion, others, to, size_bytes))
        except TimeoutError as error:
            raise self._failure(to, conversion, _too_slow(conversion)) from error
        except (WebhookError, ValueError) as error:
            raise self._failure(to, conversion, str(error)) from error
        finally:
            self._waiting -= {conversion.name: needed_bytes}
        self._failing.discard(conversion.name)
        return [one if one["apiVersion"] == to.api_version else next(converted) for one in objects]

    async def _ask(self, conversion: Conversion, objects: list[Values], to: Kind, size_bytes: int) -> list[Values]:
        uid, version = new_uuid(self._rand), conversion.review_version
        review = await call_cooperatively(size_bytes, review_of, objects, to, uid, version)
        async with asyncio.timeout(conversion.timeout_s):
            await self._can_call.wait()
            assert self._call is not None
            body = await self._call(conversion, review)
        return await call_cooperatively(len(body), converted_objects, body, objects, to, uid, version)

    def _failure(self, to: Kind, conversion: Conversion, why: str) -> ApiError:
        if conversion.name not in self._failing:  # log only the first of several failures
            self._failing.add(conversion.name)
            log.warning("event=conversion_failed definition=%s reason=%r", conversion.name, why)
        text = f"conversion webhook for {to.api_version}, Kind={to.kind} failed: {why}"
        return ApiError(Code.INTERNAL, text, reason="InternalError")


def _too_slow(conversion: Conversion) -> str:
    return f'Post "{conversion.address}": context deadline exceeded'


def _batches(stored: Sequence[KeyValue]) -> Iterator[tuple[Sequence[KeyValue], int]]:
    """Yield the values in batches, each with its size."""
    start = size_bytes = 0
    for number, kv in enumerate(stored):
        if size_bytes and size_bytes + len(kv.value) > BATCH_BYTES:
            yield stored[start:number], size_bytes
            start, size_bytes = number, 0
        size_bytes += len(kv.value)
    yield stored[start:], size_bytes


def _objects_to_change(kind: Kind, batch: Sequence[KeyValue]) -> dict[int, Values]:
    """Decode the values that need conversion, pruning or defaults, and return them by their index. As in Kubernetes,
    the schema of the stored version determines the pruning and the defaults."""
    found = {}
    for number, kv in enumerate(batch):
        let_others_run()
        source = kind.in_version(storage.version_in(kv.value) or kind.api_version)
        try:
            raw = versions.read(source, kv).raw
            if source.api_version == kind.api_version and raw == versions.read(kind, kv).raw:
                continue
        except UnreadableError:
            continue  # the reader gets the same error, and reports it
        obj = Unstructured.FromString(raw)
        if kv.mod_revision:
            obj.metadata.resourceVersion = str(kv.mod_revision)
        found[number] = to_values(obj)
    return found


def _with_values(kind: Kind, batch: Sequence[KeyValue], changed: dict[int, Values]) -> list[KeyValue]:
    """Return a copy of the batch in which ``changed`` replaces the values at its indexes."""
    result = list(batch)
    for number, values in changed.items():
        kv = result[number] = KeyValue()
        kv.CopyFrom(batch[number])
        kv.value = _value_of(kind, values)
    return result


def _value_of(kind: Kind, values: Values) -> bytes:
    obj = from_values(values, kind.api_version, kind.kind)
    obj.metadata.ClearField("resourceVersion")
    return to_stored(obj, kind.api_version)
