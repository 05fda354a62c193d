"""OpenAPI documents. ``kubectl explain`` shows them, and clients use them to validate objects.

The kinds of Kubernetes have the original descriptions, even for fields that have no effect here. Custom kinds have the
schema of their definition. PATCH operations list the parameter ``fieldValidation``, which tells kubectl that the server
validates fields. In version 3 they also list the types of patch, which tells kubectl to merge lists by these schemas.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final

from controlplane.api.kinds import ServedKinds
from controlplane.api.options import PatchType
from controlplane.api.registry import Kind
from controlplane.base.byte_limited_cache import ByteLimitedCache
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.formats.encoding import varint
from controlplane.base.limits import MIB
from controlplane.kube.encoding.schema import REFERENCE, custom, definition, kubernetes_version, published_kinds
from controlplane.pb.k8s import openapi_v2_pb2 as v2
from controlplane.rest import openapi_v2
from controlplane.rest.discovery import group_versions, rows

__all__ = ["V2_CONTENT_TYPE", "digest", "document", "document_text", "index", "schemas", "v2_document"]

#: Increase this whenever the form of the documents changes.
_EDITION: Final = "6"
_KIND_KEY: Final = "x-kubernetes-group-version-kind"
_PARAMETERS: Final = ("fieldValidation", "dryRun")
_DEFINITIONS_TAG: Final = varint(v2.Document.DEFINITIONS_FIELD_NUMBER << 3 | 2)
_custom_pieces: Final[ByteLimitedCache[bytes]] = ByteLimitedCache(32 * MIB, "openapi")
#: Clients request ``v2@v1.0``, but they refuse an answer with this content type, because it may not contain an @.
V2_CONTENT_TYPE: Final = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"


def _path(api_version: str) -> str:
    return f"apis/{api_version}" if "/" in api_version else f"api/{api_version}"


def _names(kind: Kind) -> dict[str, str]:
    return {"group": kind.group, "version": kind.version, "kind": kind.kind}


def _object_path(kind: Kind) -> str:
    scope = "namespaces/{namespace}/" if kind.namespaced else ""
    return f"/{_path(kind.api_version)}/{scope}{kind.resource}/{{name}}"


def _patch(kind: Kind, typed: dict[str, Any]) -> dict[str, Any]:
    """The PATCH operation of a kind. ``typed`` declares that a parameter is a string."""
    parameters = [{"name": name, "in": "query", **typed} for name in _PARAMETERS]
    return {_KIND_KEY: _names(kind), "responses": {"200": {"description": "OK"}}, "parameters": parameters}


def _v3_patch(kind: Kind) -> dict[str, Any]:
    accepted = (one.value for one in PatchType if kind.has_go_type or one is not PatchType.STRATEGIC)
    body = {"required": True, "content": {media: {"schema": {}} for media in accepted}}
    return {**_patch(kind, {"schema": {"type": "string"}}), "requestBody": body}


def index(kinds: ServedKinds) -> dict[str, Any]:
    """The answer to ``/openapi/v3``, which lists a document for each group and version."""
    digests = {_path(one): digest(one, kinds.by_api_version.get(one, ())) for one in group_versions(kinds)}
    return {"paths": {path: {"serverRelativeURL": f"/openapi/v3/{path}?hash={text}"} for path, text in digests.items()}}


def document(kinds: ServedKinds, path: str) -> dict[str, Any] | None:
    """The answer to ``/openapi/v3/PATH``, or None if the document does not exist."""
    found = next((one for one in group_versions(kinds) if _path(one) == path), None)
    if found is None:
        return None
    served = [kind for kind, _ in rows(kinds, found)]
    paths = {_object_path(kind): {"patch": _v3_patch(kind)} for kind in served}
    return {
        "openapi": "3.0.0",
        "info": {"title": "Quarterdeck", "version": found.rpartition("/")[2]},
        "paths": paths,
        "components": {"schemas": schemas(found, served)},
    }


def document_text(kinds: ServedKinds, path: str) -> bytes | None:
    """Serialize :func:`document` to JSON. The text may have megabytes, so this lets other tasks run in between."""
    found = document(kinds, path)
    if found is None:
        return None
    end = "}}}"
    head = json.dumps({**found, "components": {"schemas": {}}}).removesuffix(end)
    texts = []
    for name, schema in found["components"]["schemas"].items():
        let_others_run()
        texts.append(f"{json.dumps(name)}: {json.dumps(schema)}")
    return f"{head}{', '.join(texts)}{end}".encode()


# -- version 2 --------------------------------------------------------------------------------------------------------


def v2_document(kinds: ServedKinds, *, protobuf: bool = True) -> bytes:
    """The answer to ``/openapi/v2``, in protobuf or JSON. Terraform and kubectl before 1.27 read it.

    It has megabytes, so it is joined from cached pieces, and other tasks can run in between.
    """
    served = list(kinds)
    pieces = [
        *_built_in_pieces(protobuf),
        *(_custom_piece(kind, protobuf) for kind in served if not _is_published(kind)),
    ]
    if not protobuf:
        paths = {_object_path(kind): {"patch": _patch(kind, {"type": "string"})} for kind in served}
        info = {"title": "Quarterdeck", "version": f"v{kubernetes_version()}"}
        head = json.dumps({"swagger": "2.0", "info": info, "paths": paths}).removesuffix("}")
        return b'%s, "definitions": {%s}}' % (head.encode(), b", ".join(pieces))
    whole = v2.Document(swagger="2.0", info=v2.Info(title="Quarterdeck", version=f"v{kubernetes_version()}"))
    for kind in served:
        let_others_run()
        patch = whole.paths.path.add(name=_object_path(kind)).value.patch
        patch.vendor_extension.add(name=_KIND_KEY).value.yaml = json.dumps(_names(kind))
        for name in _PARAMETERS:
            parameter = patch.parameters.add().parameter.non_body_parameter.query_parameter_sub_schema
            parameter.name, parameter.type = name, "string"
            setattr(parameter, "in", "query")
    return b"".join([whole.SerializeToString(), _DEFINITIONS_TAG, varint(sum(map(len, pieces))), *pieces])


@cache
def _built_in_pieces(protobuf: bool) -> list[bytes]:
    found = _with_references({}, list(published_kinds().values()))
    return [_piece(name, found[name], protobuf) for name in sorted(found)]


def _custom_piece(kind: Kind, protobuf: bool) -> bytes:
    key = (_name(kind), _schema_digest(kind), protobuf)
    piece = _custom_pieces.get(key)
    if piece is None:
        node = _custom(kind)
        if node.get("x-kubernetes-preserve-unknown-fields"):  # version 2 can only say that it is an object
            node = {"type": "object", _KIND_KEY: node[_KIND_KEY]}
        piece = _piece(_name(kind), node, protobuf)
        _custom_pieces.keep(key, piece, len(piece))
    return piece


def _piece(name: str, node: dict[str, Any], protobuf: bool) -> bytes:
    """Encode one definition: as a member of a JSON object, or as an item of the message ``Definitions``."""
    schema = openapi_v2.converted(node, is_root=True)
    if not protobuf:
        return f"{json.dumps(name)}: {json.dumps(schema)}".encode()
    definitions = v2.Definitions()
    openapi_v2.fill_message(definitions.additional_properties.add(name=name).value, schema)
    return definitions.SerializeToString()


# -- schemas ----------------------------------------------------------------------------------------------------------


def schemas(api_version: str, kinds: Iterable[Kind]) -> dict[str, Any]:
    """The schemas of all kinds of one API version, and of all definitions that they refer to, by name."""
    found: dict[str, Any] = {}
    waiting: list[str] = []
    for kind in kinds:
        if kind.api_version == api_version:
            name = published_kinds().get(f"{api_version}/{kind.kind}")
            if name is None:
                name = _name(kind)
                found[name] = _custom(kind)
                # Only the fields that every object has contain references.
                properties = found[name].get("properties", {})
                waiting.extend(_references([properties.get(field) for field in ("apiVersion", "kind", "metadata")]))
            else:
                waiting.append(name)
    return _with_references(found, waiting)


def _with_references(found: dict[str, Any], waiting: list[str]) -> dict[str, Any]:
    """Add to ``found`` the definitions that are named in ``waiting``, and all that they refer to."""
    while waiting:
        let_others_run()
        name = waiting.pop()
        if name not in found:
            found[name] = definition(name)
            waiting.extend(_references(found[name]))
    return found


def digest(api_version: str, kinds: Iterable[Kind]) -> str:
    """The digest of the document for an API version. Clients cache the document until its digest changes."""
    own = [(kind.kind, _schema_digest(kind)) for kind in kinds if kind.api_version == api_version]
    text = json.dumps([_EDITION, kubernetes_version(), api_version, own])
    return f"{zlib.crc32(text.encode()):08x}"


def _schema_digest(kind: Kind) -> int:
    """The digest of a custom kind's schema. The schemas of built-in kinds change only with the release."""
    return int(kind.schema().digest) if kind.is_custom and kind.schema is not None else 0


def _is_published(kind: Kind) -> bool:
    return f"{kind.api_version}/{kind.kind}" in published_kinds()


def _name(kind: Kind) -> str:
    """The name of a schema, such as ``org.example.v1.CronTab``."""
    return ".".join([*reversed(kind.group.split(".")), kind.version, kind.kind])


def _custom(kind: Kind) -> dict[str, Any]:
    schema = kind.schema() if kind.schema is not None else None
    node: dict[str, Any] = schema.node if schema is not None else {"x-kubernetes-preserve-unknown-fields": True}
    if "properties" in node:  # as in Kubernetes, a definition cannot describe these two fields differently
        standard = custom({}).node["properties"]
        node = {
            **node,
            "properties": {**node["properties"], **{name: standard[name] for name in ("apiVersion", "kind")}},
        }
    return {"type": "object", **node, _KIND_KEY: [_names(kind)]}


def _references(node: Any) -> Iterator[str]:
    if isinstance(node, dict):
        reference = node.get("$ref")
        if isinstance(reference, str):
            yield reference.removeprefix(REFERENCE)
        for inner in node.values():
            yield from _references(inner)
    elif isinstance(node, list):
        for inner in node:
            yield from _references(inner)
