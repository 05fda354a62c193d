"""Encode objects as stored bytes, and build answers from stored bytes. This module does no I/O and reads no clock.

Keys and values have the same form as in Kubernetes. Most kinds have the key
``/registry/<resource>/[<namespace>/]<name>``. The value is ``k8s\\0`` and a ``runtime.Unknown`` that holds the object's
message. The stored message has no resource version, because this is the key's mod revision. Bytes and embedded
messages share a wire type, so ``Object``, ``ListResponse`` and ``WatchEvent`` are built around the message's bytes
without encoding the objects for each reader.

An answer has each singular field once. Protobuf allows several copies and merges them, but protobufjs keeps only the
last. So :func:`read` and :func:`encode` return *canonical* bytes, as the protobuf library writes them and without a
resource version, and :func:`object_bytes` inserts the version into their ``metadata``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any, Final

from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from controlplane.api.registry import Kind
from controlplane.base.errors import Code, QuarterdeckError
from controlplane.base.formats.encoding import LENGTH_BITS, read_varint, varint
from controlplane.base.formats.json_limits import STORED_DEPTH_MAX, parse_json
from controlplane.base.formats.text import printable
from controlplane.kube.encoding.unstructured import from_stored, to_stored
from controlplane.kube.encoding.utf8 import is_utf8, parse_utf8
from controlplane.kube.errors import ApiError, InvalidError, UnreadableError
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.k8s.runtime_pb2 import TypeMeta, Unknown
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "ENCRYPTED",
    "ENVELOPE_TAIL",
    "REGISTRY",
    "ClosedError",
    "closed_value",
    "decode",
    "drop_mistyped_fields",
    "encode",
    "is_at_old_place",
    "is_closed",
    "list_response_bytes",
    "name_in_key",
    "object_bytes",
    "old_key_of",
    "old_prefix_of",
    "prefix_end",
    "prefix_of",
    "raw_message",
    "read",
    "storage_key",
    "version_in",
    "watch_event_bytes",
]

#: The key prefix of everything that the resource API stores.
REGISTRY: Final = "/registry/"
#: Prefix of encrypted values, which ``encrypted_store`` decrypts.
ENCRYPTED: Final = b"k8s:enc:"
_CLOSED: Final = ENCRYPTED + b"closed:"
_MAGIC: Final = b"k8s\0"
#: The beginning of most values in JSON, because their keys are sorted.
_VERSION_FIRST: Final = re.compile(rb'\{"apiVersion":"([\w./-]+)"')
_LEN: Final = 2  # the wire type of strings, bytes and messages


def storage_key(kind: Kind, namespace: str, name: str) -> bytes:
    """The key of an object."""
    middle = f"{namespace}/" if kind.namespaced else ""
    return f"{REGISTRY}{kind.prefix or kind.resource}/{middle}{name}".encode()


def prefix_of(kind: Kind, namespace: str = "") -> bytes:
    """The key prefix of all objects of a kind, or of those in one namespace."""
    return f"{REGISTRY}{kind.prefix or kind.resource}/{f'{namespace}/' if namespace else ''}".encode()


def old_key_of(kind: Kind, namespace: str, name: str) -> bytes:
    """The key that earlier releases gave the object. For most kinds it is the same as today's."""
    return old_prefix_of(kind, namespace if kind.namespaced else "") + name.encode()


def old_prefix_of(kind: Kind, namespace: str = "") -> bytes:
    """The prefix that :func:`prefix_of` returned in earlier releases."""
    place = kind.old_prefix or kind.prefix or kind.resource
    return f"{REGISTRY}{place}/{f'{namespace}/' if namespace else ''}".encode()


def is_at_old_place(kind: Kind, key: bytes) -> bool:
    """Whether ``key`` is a key that an earlier release gave to an object of the kind. Services were stored directly
    below ``services/``. Today, the prefixes ``services/specs/`` (Services) and ``services/endpoints/`` (Endpoints)
    begin there. The number of path segments tells the old key of a Service in a namespace called ``specs`` from the new
    keys."""
    prefix = old_prefix_of(kind)
    return bool(kind.old_prefix) and key.startswith(prefix) and key.count(b"/", len(prefix)) == kind.namespaced


def prefix_end(prefix: bytes) -> bytes:
    """The end of the range of keys that start with ``prefix``, which must end in a slash."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))


def name_in_key(kind: Kind, key: bytes) -> tuple[str, str]:
    """The namespace (empty for cluster-scoped kinds) and the name of the object at a key."""
    prefix = old_prefix_of(kind) if is_at_old_place(kind, key) else prefix_of(kind)
    rest = key[len(prefix) :].decode(errors="replace")
    namespace, _, name = rest.rpartition("/")
    return namespace, name


# -- one value ------------------------------------------------------------------------------------------------------


@cache
def _envelope_head(api_version: str, kind: str) -> bytes:
    type_meta = TypeMeta(apiVersion=api_version, kind=kind).SerializeToString()
    return _MAGIC + _tag(1) + varint(len(type_meta)) + type_meta + _tag(2)


#: Kubernetes writes the two content fields although they are empty.
ENVELOPE_TAIL: Final = bytes((0x1A, 0, 0x22, 0))


def encode(kind: Kind, obj: Any) -> tuple[bytes, bytes]:
    """Returns the value to store, and the message's bytes inside it. Equal objects give equal bytes.

    Resource version and self link are not stored. They are removed from ``obj``.
    """
    for name in ("resourceVersion", "selfLink"):
        obj.metadata.ClearField(name)
    raw: bytes = obj.SerializeToString(deterministic=True)
    if kind.is_json:
        stored = obj if kind.to_stored is None else kind.to_stored(obj)
        if kind.stored_kind is not None:
            return encode(kind.stored_kind, stored)[0], raw
        return to_stored(stored, kind.stored_version or kind.api_version), raw
    head = _envelope_head(kind.api_version, kind.kind)
    return b"".join((head, varint(len(raw)), raw, ENVELOPE_TAIL)), raw


def raw_message(kind: Kind, key: bytes, value: bytes) -> bytes:
    """The message's bytes in a stored value.

    Raises:
        UnreadableError: the value is not in the form of this API. The message names its key.
    """
    head = _envelope_head(kind.api_version, kind.kind)
    if value.startswith(head):
        try:
            start, size = read_varint(value, len(head), LENGTH_BITS)
        except IndexError, OverflowError:
            start, size = 0, len(value) + 1  # this makes the parser below report what is wrong
        if start + size <= len(value):
            return value[start : start + size]
    try:
        if not value.startswith(_MAGIC):
            raise DecodeError(_why_closed(value) or "no k8s envelope")
        unknown = Unknown.FromString(value[len(_MAGIC) :])
        if unknown.typeMeta.kind != kind.kind or unknown.contentEncoding:
            raise DecodeError(f"holds {unknown.typeMeta.kind!r}, encoding {unknown.contentEncoding!r}")
    except DecodeError as error:
        raise _unreadable(kind, key, str(error)) from error
    return unknown.raw


def version_in(value: bytes) -> str:
    """The apiVersion of a value that is stored as JSON. Empty if the value has none."""
    if first := _VERSION_FIRST.match(value):
        return first[1].decode()
    try:
        found = parse_json(value, depth_max=STORED_DEPTH_MAX)["apiVersion"]
    except ValueError, KeyError, TypeError:
        return ""
    return found if isinstance(found, str) else ""


def decode(kind: Kind, raw: bytes, revision: int) -> Any:
    """Decode a message, and set its resource version."""
    try:
        obj = kind.message.FromString(raw)
    except DecodeError as error:
        raise ApiError(Code.INTERNAL, f"a stored {kind.kind} of revision {revision} is damaged: {error}") from error
    obj.metadata.resourceVersion = str(revision)
    return obj


def read(kind: Kind, kv: KeyValue) -> bytes:
    """The canonical bytes of the message in a stored value, if it is a valid object.

    Clients of the etcd API may write any value below ``/registry/``, so every value is checked before it is passed on.
    One message that cannot be parsed would make a whole list unreadable, and a message under the key of another object
    would be taken for that object. ``versions.read`` caches the result.

    Raises:
        UnreadableError: the value is no object of this kind and name. The message says how to remove it.
    """
    obj: Any
    if not kind.is_json:
        raw = raw_message(kind, kv.key, kv.value)
        obj = parse_utf8(kind.message, raw) or _parsed_leniently(kind, kv.key, raw)
    else:
        try:
            if kind.stored_kind is None:
                obj = from_stored(kv.value, kind.api_version, kind.kind, kind.message)
            else:
                obj = kind.stored_kind.message.FromString(read(kind.stored_kind, kv))
            if kind.from_stored is not None:
                obj = kind.from_stored(obj)
        except (ValueError, RecursionError) as error:
            raise _unreadable(kind, kv.key, _why_closed(kv.value) or str(error)) from error
    metadata = obj.metadata
    namespace, name = metadata.namespace, metadata.name
    is_at_its_key = kv.key == storage_key(kind, namespace, name) or kv.key == old_key_of(kind, namespace, name)
    if not is_at_its_key or (namespace and not kind.namespaced):
        raise _unreadable(kind, kv.key, f"its namespace {namespace!r} and name {name!r} do not match its key")
    metadata.ClearField("resourceVersion")  # kube-apiserver stores an empty one
    if not kind.is_json:
        return _canonical(obj, raw)
    encoded: bytes = obj.SerializeToString(deterministic=True)
    return encoded


def _canonical(obj: Any, stored: bytes) -> bytes:
    """The canonical form of ``stored``. ``obj`` is its message without a resource version, and is changed.

    Unknown fields are kept, because a newer release may have written them. But the library also takes a known field
    with a wrong wire type for an unknown one. protobufjs does not check wire types, and would misread the rest of the
    answer. So a message with such a field loses all its unknown fields.
    """
    obj.DiscardUnknownFields()
    known: bytes = obj.SerializeToString(deterministic=True)
    if known == stored:
        return stored
    obj.ParseFromString(stored)
    obj.metadata.ClearField("resourceVersion")
    whole: bytes = obj.SerializeToString(deterministic=True)
    try:
        return whole if whole == known or not _has_wrong_wire_type(obj) else known
    except UnicodeDecodeError:  # a map has text that is not UTF-8, so it cannot be checked
        return known


def drop_mistyped_fields(obj: Any) -> None:
    """Remove from a client's object the fields that :func:`read` would not pass on."""
    known = type(obj)()
    known.CopyFrom(obj)
    known.DiscardUnknownFields()
    if known.ByteSize() != obj.ByteSize() and (not is_utf8(obj) or _has_wrong_wire_type(obj)):
        obj.DiscardUnknownFields()


def _has_wrong_wire_type(message: Any) -> bool:
    unknown: Any = UnknownFieldSet(message)
    if any(field.field_number in message.DESCRIPTOR.fields_by_number for field in unknown):
        return True
    for field, value in message.ListFields():
        if field.message_type is not None:
            items = value.values() if isinstance(value, Mapping) else value if field.is_repeated else (value,)
            if any(isinstance(item, Message) and _has_wrong_wire_type(item) for item in items):
                return True
    return False


def _parsed_leniently(kind: Kind, key: bytes, raw: bytes) -> Any:
    """Parse a message that has text which is not UTF-8. The first release accepted such objects. They remain readable
    if the text is in a place that this control plane does not read, such as the value of an environment variable."""
    try:
        obj = kind.message.FromString(raw)
        kind.check(obj)
    except DecodeError as error:
        raise _unreadable(kind, key, str(error)) from error
    except InvalidError:
        pass  # the rules have changed since the object was stored, which does not make it unreadable
    except (AttributeError, TypeError, ValueError) as error:
        raise _unreadable(kind, key, "its text is not UTF-8") from error
    if not isinstance(obj.metadata.uid, str):
        raise _unreadable(kind, key, "its text is not UTF-8")
    return obj


class ClosedError(QuarterdeckError):
    """No key can decrypt the value. The message says why."""


def closed_value(why: str) -> bytes:
    """The value that replaces an encrypted value which cannot be decrypted."""
    return _CLOSED + why.encode()


def is_closed(value: bytes) -> bool:
    """Whether a value comes from :func:`closed_value`. Such a value must not be written to the store."""
    return value.startswith(_CLOSED)


def _why_closed(value: bytes) -> str:
    """Why an encrypted value is not readable. Empty if the value is not encrypted."""
    if is_closed(value):
        return printable(value[len(_CLOSED) :].decode(errors="backslashreplace"))
    if value.startswith(ENCRYPTED):
        return "it is encrypted, and there is no --encryption-provider-config here: start this replica with it"
    return ""


def _unreadable(kind: Kind, key: bytes, why: str) -> UnreadableError:
    shown = key.decode(errors="backslashreplace")
    if not shown.isprintable():
        shown = ascii(shown)[1:-1]
    return UnreadableError(
        Code.INTERNAL,
        f"the value stored at {shown} is not a valid {kind.kind}: {why}; if it is lost for good, delete the object by "
        "its name, or the key with `etcdctl del`",
        reason="StoreReadError",
    )


# -- answers around stored bytes ------------------------------------------------------------------------------------


def object_bytes(kind: Kind, raw: bytes, revision: int) -> bytes:
    """An ``Object`` that holds the message with the resource version ``revision``. ``raw`` must be canonical."""
    if kind.is_json and kind.is_typed:
        return kind.wrap(decode(kind, raw, revision)).SerializeToString(deterministic=True)
    version = b"%d" % revision
    # The message of every kind begins with metadata (1). Its resourceVersion (6) takes a tag and a length of one byte.
    start, size = read_varint(raw, 1) if raw[:1] == b"\x0a" else (0, 0)
    head = b"\x0a%b\x32%c%b" % (varint(size + 2 + len(version)), len(version), version)
    return b"".join((_tag(kind.field_number), varint(len(head) + len(raw) - start), head, raw[start:]))


def list_response_bytes(
    items: list[bytes], revision: int, continue_token: str = "", remaining: int = 0, incomplete: str = ""
) -> bytes:
    """A ``ListResponse`` of encoded ``Object`` messages."""
    parts: list[bytes] = []
    for item in items:
        parts += (b"\x0a", varint(len(item)), item)
    tail = api_pb2.ListResponse(
        resource_version=str(revision),
        continue_token=continue_token,
        remaining_item_count=remaining,
        incomplete=incomplete,
    )
    return b"".join((*parts, tail.SerializeToString()))


def watch_event_bytes(type: int, item: bytes | None, revision: int) -> bytes:
    """A ``WatchEvent`` with an encoded ``Object`` (None for a bookmark)."""
    version = b"%d" % revision
    held = b"" if item is None else b"".join((b"\x12", varint(len(item)), item))
    return b"".join((b"\x08", varint(type), held, b"\x1a", varint(len(version)), version))


# -- protobuf's wire format -----------------------------------------------------------------------------------------


def _tag(number: int) -> bytes:
    return varint(number << 3 | _LEN)
