"""Checks that all strings in a message are valid UTF-8.

Kubernetes' messages use proto2, whose parser accepts any bytes as a string. Python then returns ``bytes``, or fails
when a map is read. This module therefore creates a second definition of the same messages in which protobuf validates
UTF-8. The check costs as much as parsing the message.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import EDITION_2023, FeatureSet, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

__all__ = ["is_utf8", "parse_utf8"]

_POOL = DescriptorPool()


def parse_utf8(kind: type[Message], raw: bytes) -> Any:
    """Parse a message. Return None if the bytes are damaged or a string is not valid UTF-8.

    The result has the fields of ``kind``, but another class, so it cannot be copied into other messages.
    """
    try:
        return _checked(kind.DESCRIPTOR).FromString(raw)
    except DecodeError:
        return None


def is_utf8(message: Message) -> bool:
    """Return whether all strings in a message are valid UTF-8."""
    return parse_utf8(type(message), message.SerializeToString()) is not None


@cache
def _checked(kind: Descriptor) -> type[Message]:
    _add(kind.file)
    return GetMessageClass(_POOL.FindMessageTypeByName(kind.full_name))


@cache
def _add(file: FileDescriptor) -> None:
    for needed in file.dependencies:
        _add(needed)
    described = FileDescriptorProto()
    file.CopyToProto(described)
    if file.package != "google.protobuf":  # its definition of options is part of every pool as it is
        described.syntax, described.edition = "editions", EDITION_2023
        described.options.features.utf8_validation = FeatureSet.VERIFY
        described.options.features.repeated_field_encoding = FeatureSet.EXPANDED  # as proto2 writes numbers
    _POOL.AddSerializedFile(described.SerializeToString())
