"""Convert OpenAPI v3 schemas to OpenAPI v2, as JSON values and as protobuf messages. This module does no I/O.

Version 2 cannot express null values, alternatives, or objects that have unknown fields besides known ones. Old clients
validate objects against these schemas, so such a schema loses its restrictions and accepts any value.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.schema import REFERENCE
from controlplane.pb.k8s import openapi_v2_pb2 as v2

__all__ = ["converted", "fill_message"]

_LEFT_OUT: Final = frozenset({"allOf", "anyOf", "default", "not", "nullable", "oneOf"})
_PRESERVES: Final = "x-kubernetes-preserve-unknown-fields"


def converted(node: Mapping[str, Any], *, is_root: bool = False) -> dict[str, Any]:
    """Convert a schema. With ``is_root``, it describes a whole object, which always keeps its type."""
    let_others_run()
    out = {word: argument for word, argument in node.items() if word not in _LEFT_OUT}
    reference = node.get("$ref") or next((one["$ref"] for one in node.get("allOf") or () if "$ref" in one), None)
    if reference:
        told = {word: argument for word, argument in out.items() if word == "description" or word.startswith("x-")}
        return {**told, "$ref": f"#/definitions/{reference.removeprefix(REFERENCE)}"}
    if "oneOf" in node and node.get("format") in ("int-or-string", "quantity") and "type" not in node:
        out["type"] = "string"  # clients know that these strings may also be numbers
    if node.get("nullable") or node.get(_PRESERVES) or (node.get("type") == "array" and not node.get("items")):
        out.pop("items", None)
        out.pop("properties", None)
        if not is_root and (node.get("nullable") or node.get("type") in ("array", "object")):
            out.pop("type", None)
    properties = node.get("properties") or {}
    if "required" in out:
        out["required"] = [name for name in out["required"] if not properties.get(name, {}).get("nullable")]
        if not out["required"]:
            del out["required"]
    if out.get("properties"):
        out["properties"] = {name: converted(inner) for name, inner in properties.items()}
    for word in ("items", "additionalProperties"):
        if isinstance(out.get(word), Mapping):
            out[word] = converted(out[word])
    return out


def fill_message(schema: v2.Schema, node: Mapping[str, Any]) -> None:
    """Copy the structure and the descriptions of a converted schema into a message. Clients that read protobuf do not
    use limits and patterns."""
    let_others_run()
    schema.SetInParent()
    for word, argument in node.items():
        match word, argument:
            case "$ref", str():
                setattr(schema, "_ref", argument)  # noqa: B010 - the name only looks private
            case (("description" | "format"), str()):
                setattr(schema, word, argument)
            case "type", str() if argument:
                schema.type.value.append(argument)
            case "required", list():
                schema.required.extend(argument)
            case "items", dict():
                fill_message(schema.items.schema.add(), argument)
            case "additionalProperties", dict():
                fill_message(schema.additional_properties.schema, argument)
            case "properties", dict():
                for name, inner in argument.items():
                    fill_message(schema.properties.additional_properties.add(name=name).value, inner)
            case _ if word.startswith("x-kubernetes-"):
                schema.vendor_extension.add(name=word).value.yaml = json.dumps(argument, ensure_ascii=False)
