"""Defaults and validation of Secrets. This module does no I/O and reads no clock."""

from __future__ import annotations

import base64
import json
from typing import Any, Final

from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_config_key
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["carry_over", "complete", "fill_secret", "validate", "validate_update", "without_blanks"]


#: The keys that the data of a Secret must have, by its type.
_KEYS: Final = {
    "kubernetes.io/dockercfg": (".dockercfg",),
    "kubernetes.io/dockerconfigjson": (".dockerconfigjson",),
    "kubernetes.io/ssh-auth": ("ssh-privatekey",),
    "kubernetes.io/tls": ("tls.crt", "tls.key"),
}
#: Keys whose values may not be empty.
_FILLED: Final = (".dockercfg", ".dockerconfigjson", "ssh-privatekey")


def complete(secret: Unstructured) -> None:
    """Set the default type, and move the write-only ``stringData`` into ``data``, where it replaces existing values."""
    values = fields_of(secret)
    text, data = values.get("stringData"), values.get("data") or {}
    values["type"] = values.get("type") or "Opaque"
    if isinstance(text, dict) and isinstance(data, dict) and all(isinstance(one, str) for one in text.values()):
        del values["stringData"]
        encoded = {key: base64.b64encode(one.encode()).decode() for key, one in text.items()}
        if encoded:
            values["data"] = {**data, **encoded}
    set_fields(secret, values)


def carry_over(new: Unstructured, old: Unstructured) -> None:
    """Keep the stored type if the update has none."""
    set_fields(new, {"type": fields_of(old).get("type"), **fields_of(new)})


def without_blanks(data: Any) -> Any:
    """Remove whitespace from base64 data. Earlier releases stored it, but clients in Go cannot decode it."""
    if not isinstance(data, dict):
        return data
    return {key: "".join(text.split()) if isinstance(text, str) else text for key, text in data.items()}


def validate(secret: Unstructured, faults: FieldErrors) -> None:
    """Validate the keys, and the data that the type requires. The schema has already been checked."""
    values = fields_of(secret)
    data, form = values.get("data") or {}, str(values.get("type"))
    for key in data:
        faults.check(f"data[{key}]", key, check_config_key(key))
    for key in _KEYS.get(form, ()):
        if key not in data or (key in _FILLED and not data[key]):
            faults.required(f"data[{key}]")
        elif key.startswith(".docker") and (why := _problem_of_json(data[key])):
            faults.invalid(f"data[{key}]", "<secret contents redacted>", why)
    if form == "kubernetes.io/basic-auth" and not {"username", "password"} & data.keys():
        faults.required("data[username]")
        faults.required("data[password]")


def _problem_of_json(text: str) -> str:
    try:
        return "" if isinstance(json.loads(base64.b64decode(text)), dict) else "must be a JSON object"
    except (ValueError, RecursionError):
        return "is not valid JSON"


def validate_update(new: Unstructured, old: Unstructured, faults: FieldErrors) -> None:
    """The type is immutable. If ``immutable`` is set, so are the data and ``immutable`` itself."""
    now, before = fields_of(new), fields_of(old)
    if now.get("type") != (before.get("type") or "Opaque"):
        faults.invalid("type", now.get("type"), "field is immutable")
    if not before.get("immutable"):
        return
    if not now.get("immutable"):
        faults.forbidden("immutable", "field is immutable when `immutable` is set")
    if without_blanks(now.get("data") or {}) != without_blanks(before.get("data") or {}):
        faults.forbidden("data", "field is immutable when `immutable` is set")


def fill_secret(values: dict[str, Any]) -> None:
    if "data" in values:
        values["data"] = without_blanks(values["data"])
