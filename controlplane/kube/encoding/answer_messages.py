"""Encode a message so that Go clients decode the same values from it as from its JSON.

That means to set the defaults that are not stored, to write 0 for an empty quantity, and to remove times that are zero.
Most parts of a message need none of this, so the work is done on its bytes.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from google.protobuf.descriptor import Descriptor

from controlplane.base.formats.encoding import varint
from controlplane.kube.encoding.presence import implied
from controlplane.kube.encoding.wire import DELIMITED, after_field, after_varint, varint_at
from controlplane.pb.k8s.meta_v1_pb2 import MicroTime, Time
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["answer_bytes"]

#: Pointers that Kubernetes' defaults always set. Programs written in Go use them without a check.
_NEVER_NIL: Final = frozenset({"k8s.io.api.core.v1.PodSpec.securityContext"})
#: The encodings of a time that is zero: with or without its seconds and nanoseconds.
_ZERO_TIMES: Final = frozenset({b"", b"\x08\x00", b"\x10\x00", b"\x08\x00\x10\x00"})


class _Rule:
    """Says how a present field is completed. ``bit`` marks it among the fields that must be present."""

    def __init__(self, bit: int, inner: _Plan | None, is_time: bool) -> None:
        self.bit = bit
        self.inner = inner
        self.is_time = is_time


class _Plan:
    """The rules of a message by tag, and the encoded fields that replace absent ones, in the order of their bits."""

    def __init__(self) -> None:
        self.rules: dict[int, _Rule] = {}
        self.absent: list[bytes] = []


def answer_bytes(message: Any) -> bytes:
    """Return the encoded message with its implied values. This removes its unknown fields."""
    message.DiscardUnknownFields()
    data: bytes = message.SerializeToString(deterministic=True)
    plan: _Plan | None = _plan_of(message.DESCRIPTOR)
    if plan is not None and (completed := _completed(data, 0, len(data), plan)) is not None:
        data = type(message).FromString(completed).SerializeToString(deterministic=True)  # this sorts the fields
    return data


def _completed(data: bytes, begin: int, end: int, plan: _Plan) -> bytes | None:
    """Return the message between two positions with its implied values, or None if it has them all."""
    copied, at, present = begin, begin, 0
    parts: list[bytes] = []
    while at < end:
        start, tag = at, varint_at(data, at)
        at = after_field(data, at, tag)
        rule = plan.rules.get(tag)
        if rule is None:
            continue
        content = after_varint(data, after_varint(data, start))
        if rule.inner is not None:
            present |= rule.bit
            inner = _completed(data, content, at, rule.inner)
            if inner is not None:
                parts += data[copied:start], _field(tag, inner)
                copied = at
        elif not rule.is_time:
            present |= rule.bit if content < at else 0  # a later copy replaces an empty string
        elif at - content <= 4 and data[content:at] in _ZERO_TIMES:
            parts.append(data[copied:start])
            copied = at
    if not parts and present + 1 == 1 << len(plan.absent):  # all bits are set
        return None
    parts.append(data[copied:end])
    parts += [field for number, field in enumerate(plan.absent) if not present >> number & 1]
    return b"".join(parts)


def _field(tag: int, content: bytes) -> bytes:
    return varint(tag) + varint(len(content)) + content


@cache
def _plan_of(descriptor: Descriptor) -> _Plan | None:
    """Return None if the message implies no values. Only a schema contains its own type, and it implies none."""
    plan, is_entry = _Plan(), descriptor.GetOptions().map_entry
    for field in () if descriptor.name == "JSONSchemaProps" else descriptor.fields:
        tag, kind = field.number << 3 | DELIMITED, field.message_type
        inner: _Plan | None = None if kind is None else _plan_of(kind)
        default = "0" if descriptor is Quantity.DESCRIPTOR else implied(field)
        if field.full_name in _NEVER_NIL:
            inner, default = inner or _Plan(), ""
        is_time = kind in (Time.DESCRIPTOR, MicroTime.DESCRIPTOR) and not field.is_repeated and not is_entry
        if inner is not None or default is not None or is_time:
            plan.rules[tag] = _Rule(0 if default is None else 1 << len(plan.absent), inner, is_time)
        if default is not None:
            plan.absent.append(_field(tag, default.encode()))
    return plan if plan.rules else None
