"""Helpers that ``test_presence`` shares with other test files."""

from __future__ import annotations

from typing import Any

from controlplane.kube.encoding.presence import has_presence


def written_out(obj: Any) -> Any:
    """A copy as a client written in Go sends it: every field that is not a pointer is present."""
    copy = type(obj).FromString(obj.SerializeToString())
    _write_out(copy)
    return copy


def _write_out(message: Any) -> None:
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.is_repeated:
            if field.message_type is not None and not field.message_type.GetOptions().map_entry:
                for item in value:
                    _write_out(item)
        elif message.HasField(field.name) or not has_presence(field):
            if field.message_type is None:
                setattr(message, field.name, value)
            elif message.HasField(field.name) or field.message_type.name not in ("Time", "MicroTime", "Quantity"):
                value.SetInParent()
                _write_out(value)
