"""Pure functions that build the ConversionReview for a conversion webhook, and check its answer as Kubernetes does.

Source: "Versions in CustomResourceDefinitions", in Kubernetes' documentation.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from controlplane.api.kind import Kind
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.documents import load_json
from controlplane.kube.encoding.structural import pruned
from controlplane.kube.errors import ApiError
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.validation import validate_meta
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = ["Values", "converted_objects", "review_of"]

#: An object as plain values.
Values = dict[str, Any]

_GROUP: Final = "apiextensions.k8s.io"
#: The only metadata that a webhook can change. Other changes are ignored, except those of ``_IDENTITY``.
_CHANGEABLE: Final = ("labels", "annotations")
_IDENTITY: Final = ("name", "namespace", "uid")


def review_of(objects: Sequence[Values], to: Kind, uid: str, version: str) -> bytes:
    """Build the request to convert objects to the version of ``to``. ``version`` is that of the message."""
    request = {"uid": uid, "desiredAPIVersion": to.api_version, "objects": objects}
    review = {"kind": "ConversionReview", "apiVersion": f"{_GROUP}/{version}", "request": request}
    return json.dumps(review, separators=(",", ":")).encode()


def converted_objects(body: bytes, objects: Sequence[Values], to: Kind, uid: str, version: str) -> list[Values]:
    """Return the objects in the answer to :func:`review_of`, without the fields that their new version does not have.

    Raises:
        ValueError: the webhook reports a failure, or its answer is invalid.
    """
    found = _response(body, uid, version).get("convertedObjects") or []
    if not isinstance(found, list):
        raise ValueError("response.convertedObjects must be a list")
    if len(found) != len(objects):
        raise ValueError(f"returned {len(found)} objects, expected {len(objects)}")
    converted = []
    for number, (made, original) in enumerate(zip(found, objects, strict=True)):
        let_others_run()
        try:
            converted.append(_accepted(made, original, to))
        except ValueError as error:
            raise ValueError(f"returned invalid converted object at index {number}: {error}") from error
    return converted


def _response(body: bytes, uid: str, version: str) -> Mapping[str, Any]:
    try:
        review = load_json(body, [])
    except ApiError as error:
        raise ValueError(error.message) from error
    response = review.get("response") if isinstance(review, dict) else None
    if not isinstance(response, dict):
        raise ValueError("no response provided")
    if version == "v1":  # webhooks of v1beta1 need not repeat these fields
        wanted, got = f"{_GROUP}/v1, Kind=ConversionReview", f"{review.get('apiVersion')}, Kind={review.get('kind')}"
        if got != wanted:
            raise ValueError(f"expected webhook response of {wanted}, got {got:.200}")
        if response.get("uid") != uid:
            raise ValueError(f'expected response.uid="{uid}", got "{response.get("uid", "")!s:.200}"')
    result = response.get("result")
    result = result if isinstance(result, dict) else {}
    if result.get("status") != "Success":
        unexplained = f"response.result.status was '{result.get('status', '')}', not 'Success'"
        raise ValueError(f"{result.get('message') or unexplained!s:.1000}")
    return response


def _accepted(made: Any, original: Values, to: Kind) -> Values:
    if not isinstance(made, dict) or not isinstance(made.get("metadata"), dict):
        raise ValueError("missing metadata in converted object")
    for what, wanted, got in (
        ("groupVersion", to.api_version, made.get("apiVersion")),
        ("kind", original["kind"], made.get("kind")),
    ):
        if got != wanted:
            raise ValueError(f"invalid {what} (expected {wanted}, received {got!s:.200})")
    meta = _metadata(made.pop("metadata"), original["metadata"])
    schema = None if to.schema is None else to.schema()
    return {**(made if schema is None else pruned(schema, made)), "metadata": meta}


def _metadata(made: Mapping[str, Any], original: Mapping[str, Any]) -> Values:
    """Return the original metadata with the labels and annotations of the converted object."""
    for name in _IDENTITY:
        if (made.get(name) or "") != original.get(name, ""):
            raise ValueError(f"must have the same {name}: {original.get(name, '')} != {made.get(name)!s:.200}")
    meta = {name: value for name, value in original.items() if name not in _CHANGEABLE}
    for name in _CHANGEABLE:
        if made.get(name) is None:
            continue
        entries = meta[name] = made[name]
        if not isinstance(entries, dict) or not all(isinstance(value, str) for value in entries.values()):
            raise ValueError(f"metadata.{name} must be a map of strings")
        if entries != original.get(name):
            faults, changed = FieldErrors(), ObjectMeta()
            getattr(changed, name).update(entries)
            validate_meta(changed, faults)
            if faults.causes:
                raise ValueError(f"{faults.causes[0].field}: {faults.causes[0].message:.500}")
    return meta
