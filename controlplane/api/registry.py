"""All built-in kinds, with lookups by name. ``controlplane.api.groups`` declares them."""

from __future__ import annotations

import difflib
import pkgutil
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.api import groups
from controlplane.api.json_kinds import stored_as_json
from controlplane.api.kind import Kind, invalid
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, bad_request
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "BUILT_IN",
    "KINDS",
    "Kind",
    "KindTable",
    "built_in",
    "invalid",
    "kind_of",
    "kind_of_manifest",
    "kind_of_resource",
]


def _declared() -> Iterator[Kind]:
    for module in pkgutil.iter_modules(groups.__path__, f"{groups.__name__}."):
        yield from import_module(module.name).KINDS


_DECLARED: Final = tuple(_declared())
#: The kinds that have a member of their own in ``Object``, in the order of these members.
KINDS: Final = tuple(sorted((kind for kind in _DECLARED if not kind.is_json), key=lambda kind: kind.field_number))
#: All built-in kinds: first :data:`KINDS`, then those that are stored as JSON.
BUILT_IN: Final = KINDS + tuple(
    stored_as_json(kind) if kind.schema is None else kind for kind in _DECLARED if kind.is_json
)


class KindTable:
    """An iterable table of kinds with lookups by name."""

    def __init__(self, rows: Iterable[Kind]) -> None:
        self._set(rows)

    def _set(self, rows: Iterable[Kind]) -> None:
        self._rows = tuple(rows)
        self._by_request_name = {row.request_name: row for row in self._rows}
        self._by_manifest = {(row.api_version, row.kind): row for row in self._rows}
        self._by_path = {(row.api_version, row.resource): row for row in self._rows}
        #: The kinds of each API version, such as ``apps/v1``.
        self.by_api_version: dict[str, list[Kind]] = {}
        for row in self._rows:
            self.by_api_version.setdefault(row.api_version, []).append(row)

    def __iter__(self) -> Iterator[Kind]:
        return iter(self._rows)

    def at(self, api_version: str, resource: str) -> Kind | None:
        """The kind for the group, version and resource of a URL; None if there is none."""
        return self._by_path.get((api_version, resource))

    def of_resource(self, name: str) -> Kind:
        """The kind for a resource name in a request.

        Raises:
            ApiError: there is no such resource (NOT_FOUND). The message lists the existing ones.
        """
        row = self._by_request_name.get(name)
        if row is None:
            raise ApiError(
                Code.NOT_FOUND,
                f"the server doesn't have a resource type {name!r}; it has: {', '.join(self._by_request_name)}",
                reason="NotFound",
            )
        return row

    def of_object(self, wrapped: api_pb2.Object) -> tuple[Kind, Any]:
        """The kind of an ``Object``, and its message in the form of gRPC. Raises ApiError (BadRequest)."""
        field = wrapped.WhichOneof("kind")
        if field is None:
            members = ", ".join(member.name for member in api_pb2.Object.DESCRIPTOR.fields)
            raise bad_request(f"the object is empty: set one of {members}")
        obj = getattr(wrapped, field)
        if field == "unstructured":
            kind = self.of_manifest(obj.api_version, obj.kind)
            if not kind.is_json:
                raise bad_request(f"a {kind.kind} is sent as `{kind.field}`, not as `unstructured`")
            return kind, obj
        return _BY_MESSAGE[type(obj)], obj

    def of_manifest(self, api_version: object, kind: object) -> Kind:
        """The kind for the ``apiVersion`` and ``kind`` of a manifest.

        Raises:
            ApiError: one of them is missing, or there is no such kind (INVALID_ARGUMENT). The message suggests the kind
                with the most similar name.
        """
        for name, value in (("apiVersion", api_version), ("kind", kind)):
            if not isinstance(value, str) or not value:
                raise bad_request(f"the manifest has no {name}: add `{name}: ...`")
        row = self._by_manifest.get((str(api_version), str(kind)))
        if row is not None:
            return row
        versions = [r.api_version for r in self._rows if r.kind == kind]
        if versions:
            hint = f"{kind} is served in version {versions[0]}"
        else:
            names = list(dict.fromkeys(r.kind for r in self._rows))
            near = difflib.get_close_matches(str(kind), names, n=1, cutoff=0.7)
            hint = f'did you mean "{near[0]}"?' if near else f"kinds served here: {', '.join(names)}"
        raise bad_request(f'no matches for kind "{kind}" in version "{api_version}": {hint}')


_BY_MANIFEST: Final = {(kind.api_version, kind.kind): kind for kind in BUILT_IN}
_BY_MESSAGE: Final = {row.message: row for row in BUILT_IN if row.is_typed}
#: Finds a kind of :data:`BUILT_IN`.
kind_of_resource: Final = KindTable(BUILT_IN).of_resource
#: Finds a kind of :data:`KINDS`.
kind_of_manifest: Final = KindTable(KINDS).of_manifest


def kind_of(obj: Message) -> Kind:
    """The kind of an object.

    Raises:
        KeyError: the object's class belongs to no kind of this API.
    """
    return _BY_MESSAGE[type(obj)]


def built_in(api_version: str, kind: str) -> Kind | None:
    """The built-in kind for the ``apiVersion`` and ``kind`` of a manifest; None if there is none."""
    return _BY_MANIFEST.get((api_version, kind))
