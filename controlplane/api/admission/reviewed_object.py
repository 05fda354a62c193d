"""The object of a request, as admission webhooks and policies see it.

With ``matchPolicy: Equivalent``, a webhook or policy can match a request for another version of a kind. It then
receives the object in the version that it has named, and its changes are converted back.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from typing import Any

from controlplane.api.codec import as_answered, read_inner
from controlplane.api.extensions.admission_match import AdmissionRequest, text_of
from controlplane.api.patches.patch import merge_patch
from controlplane.api.registry import Kind
from controlplane.api.scale import scale_of
from controlplane.api.stored.conversion import Converter
from controlplane.kube.encoding.values import at
from controlplane.kube.errors import ApiError

__all__ = ["InvalidChangeError", "ReviewedObject"]


class InvalidChangeError(ValueError):
    """The result of a mutation is not a valid object of its kind."""


class ReviewedObject:
    """One state of an object. Each version is converted and encoded once, when it is first needed.

    Attributes:
        message: the object in the version of the request. None if there is no object, or if it is never stored.
        values: the object as plain values in the version of the request. None if there is no object.
    """

    def __init__(self, converter: Converter, asked: AdmissionRequest, message: Any, values: Any) -> None:
        self.message = message
        self.values = values
        self._converter = converter
        self._asked = asked
        self._versions = {asked.kind.api_version: values}
        self._texts: dict[str, bytes] = {}

    @classmethod
    async def of(cls, converter: Converter, asked: AdmissionRequest, message: Any) -> ReviewedObject:
        """Prepare a message for its review. ``message`` can be None."""
        if message is None:
            return cls(converter, asked, None, None)
        await asyncio.sleep(0)  # let other tasks run, because the conversion of a large object takes a while
        values = as_answered(message)
        return cls(converter, asked, message, scale_of(asked.kind, values) if asked.object_kind == "Scale" else values)

    async def values_in(self, kind: Kind) -> Any:
        """Return the plain values in the version of ``kind``. Raises ApiError if a conversion webhook fails."""
        if self.values is None or self._asked.object_kind:  # a Scale, for example, is the same in all versions
            return self.values
        if kind.api_version not in self._versions:
            self._versions[kind.api_version] = await self._converted(self.values, self._asked.kind, kind)
        return self._versions[kind.api_version]

    async def text_in(self, kind: Kind) -> bytes:
        """Return the result of :meth:`values_in`, encoded for ``review_of``."""
        if kind.api_version not in self._texts:
            self._texts[kind.api_version] = text_of(await self.values_in(kind))
        return self._texts[kind.api_version]

    async def changed_to(self, kind: Kind, values: Any, *, strict: bool = False) -> ReviewedObject:
        """Return the state after a mutation, with its defaults. Return this state itself if nothing has changed.

        ``values`` are in the version of ``kind``. Unknown fields are dropped, or refused if ``strict`` is true.

        Raises:
            InvalidChangeError: the values are not a valid object.
            ApiError: a conversion webhook fails.
        """
        before, wanted = await self.values_in(kind), self._asked.kind
        if values == before:
            return self
        if not isinstance(values, dict) or any(values.get(name) != before[name] for name in ("apiVersion", "kind")):
            raise InvalidChangeError("the patched object has another apiVersion or kind")
        if self._asked.object_kind == "Scale":
            values = _scaled(wanted, self.message, values)
        elif kind.api_version != wanted.api_version:
            if _has_own_fields(kind, wanted):
                values = as_answered(_decoded(kind, values, strict=strict))
            values = await self._converted(values, kind, wanted)
        changed = await self.of(self._converter, self._asked, _decoded(wanted, values, strict=strict))
        return self if changed.values == self.values else changed

    async def completed(self, complete: Callable[[Any], Awaitable[None]]) -> ReviewedObject:
        """Return the state after a function has changed the message in place, or this state if nothing has changed."""
        message = copy.deepcopy(self.message)
        await complete(message)
        return self if message == self.message else await self.of(self._converter, self._asked, message)

    async def _converted(self, values: dict[str, Any], source: Kind, to: Kind) -> dict[str, Any]:
        if to.conversion is not None:
            return (await self._converter.convert([values], to, self.message.ByteSize()))[0]
        if _has_own_fields(source, to):
            obj = read_inner(source, values, [])
            obj = obj if source.to_stored is None else source.to_stored(obj)
            obj = obj if to.from_stored is None else to.from_stored(obj)
            return {**as_answered(obj), "apiVersion": to.api_version}
        return {**values, "apiVersion": to.api_version}


def _has_own_fields(one: Kind, other: Kind) -> bool:
    """Whether two versions of a kind differ in more than their ``apiVersion``."""
    return one.conversion is not None or one.to_stored is not None or other.to_stored is not None


def _scaled(kind: Kind, message: Any, scale: dict[str, Any]) -> Any:
    """Return an object as plain values, with the replicas of a Scale. The other fields of a Scale cannot change."""
    assert kind.scale is not None
    patch = at(scale, "spec", "replicas") or 0
    for name in reversed(kind.scale.replicas):
        patch = {name: patch}
    return merge_patch(as_answered(message), patch)


def _decoded(kind: Kind, values: dict[str, Any], *, strict: bool) -> Any:
    try:
        obj = read_inner(kind, values, None if strict else [])
    except ApiError as error:
        raise InvalidChangeError(error.message) from error
    kind.default(obj)  # the next webhook or policy must see the defaults, too
    return obj
