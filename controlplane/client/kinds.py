"""The kinds as clients know them: message class, resource name, field of ``Object``, and scope.

These tables follow from the declarations of the kinds (``api.groups``).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, cast

from controlplane.api import registry
from controlplane.api.kind import Kind
from controlplane.client.interface import K8sObject, ObjT
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "DEFINITIONS",
    "KINDS",
    "WORKLOADS",
    "KindInfo",
    "info_of",
    "unwrap",
    "unwrap_any",
    "wrap",
]


@dataclass(frozen=True, slots=True)
class KindInfo:
    """A row of the table of kinds. ``field`` is the field of ``api_pb2.Object``, and ``resource`` is the name in
    requests.

    Kinds without their own message type, including custom kinds, are ``Unstructured`` objects. For these kinds, pass
    the row to clients and caches instead of a message class.
    """

    message: type[Any]
    kind: str
    api_version: str
    resource: str
    field: str
    namespaced: bool

    @classmethod
    def of(cls, kind: Kind) -> KindInfo:
        """The row for a kind of the API server's table."""
        return cls(kind.message, kind.kind, kind.api_version, kind.request_name, kind.field, kind.namespaced)

    @property
    def qualified(self) -> str:
        """The resource with its group and without a version, as messages name it: ``deployments.apps``."""
        plural, group = self.resource.partition(".")[0], self.api_version.rpartition("/")[0]
        return f"{plural}.{group}" if group else plural

    @property
    def as_type(self) -> Any:
        """The value to pass to clients and caches for this kind: its message class, or the row itself."""
        return self if self.message is api_pb2.Unstructured else self.message


KINDS: tuple[KindInfo, ...] = tuple(map(KindInfo.of, registry.KINDS))
DEFINITIONS = next(KindInfo.of(kind) for kind in registry.BUILT_IN if kind.kind == "CustomResourceDefinition")
#: Message classes for kinds that clients handle as ``Unstructured``. Controllers convert the
#: objects (``api.workloads``).
WORKLOADS: dict[type[Any], KindInfo] = {
    kind.model: KindInfo.of(kind) for kind in registry.BUILT_IN if kind.model is not None
}

#: The row for an Unstructured object of any kind, because the object itself contains its kind.
_UNSTRUCTURED = KindInfo(api_pb2.Unstructured, "", "", "", "unstructured", True)
_BY_MESSAGE = {**{row.message: row for row in (*KINDS, _UNSTRUCTURED)}, **WORKLOADS}


def info_of(kind: type[Any] | KindInfo) -> KindInfo:
    """The row for a message class. A row is returned unchanged.

    Raises:
        KeyError: the class is not a kind of this API.
    """
    return kind if isinstance(kind, KindInfo) else _BY_MESSAGE[kind]


def wrap(obj: K8sObject) -> api_pb2.Object:
    """Copy the object into an ``Object`` message."""
    wrapped = api_pb2.Object()
    getattr(wrapped, info_of(type(obj)).field).CopyFrom(obj)
    return wrapped


def unwrap(kind: type[ObjT], wrapped: api_pb2.Object) -> ObjT:
    """The object in ``wrapped``, which must be of this kind. It is not copied.

    Raises:
        TypeError: the message has an object of another kind, or none.
    """
    field = info_of(kind).field
    held = wrapped.WhichOneof("kind")
    if held != field:
        raise TypeError(f"expected an Object holding {field}, got {held or 'nothing'}")
    return cast(ObjT, getattr(wrapped, field))


def unwrap_any(wrapped: api_pb2.Object) -> K8sObject:
    """The object in ``wrapped``, of any kind. Raises TypeError if there is none."""
    held = wrapped.WhichOneof("kind")
    if held is None:
        raise TypeError("the Object holds nothing")
    return cast(K8sObject, getattr(wrapped, held))
