"""Defaults, status and validation of CustomResourceDefinitions.

The rules read a definition as JSON in the form of answers, because its schemas are applied in that form.

A definition is served as soon as it is stored, so its status contains ``Established`` from the start.

Errors have the paths of Kubernetes' internal type. That type holds a schema, subresources, columns or selectable fields
directly in the spec if all versions have the same ones.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from controlplane.api.extensions.custom_schema import check_custom_schema, schema_warnings
from controlplane.api.rules.webhook_clients import validate_review_versions, validate_service, validate_url
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.jsonpb import MessageReader, time_text, to_json
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.encoding.values import at
from controlplane.kube.errors import bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_service, check_name_subdomain
from controlplane.pb.k8s.apiextensions_v1_pb2 import CustomResourceDefinition
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "FINALIZER",
    "accept",
    "begin_deletion",
    "default",
    "fill",
    "on_status",
    "on_update",
    "validate",
    "validate_change",
]

Json = Mapping[str, Any]

#: Finalizer that keeps a definition until all its objects are deleted.
FINALIZER: Final = "customresourcecleanup.apiextensions.k8s.io"
_APPROVAL: Final = "api-approved.kubernetes.io"
_PROTECTED_GROUP: Final = re.compile(r"(.*\.)?(k8s|kubernetes)\.io")
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://[^/?\s]+([/?].*)?")
_COLUMN_TYPES: Final = ("boolean", "date", "integer", "number", "string")
_COLUMN_FORMATS: Final = ("byte", "date", "date-time", "double", "float", "int32", "int64", "password")
_SELECTABLE_MAX: Final = 8
_WARNING_BYTES_MAX: Final = 256
#: Digests of specs with valid schemas, the oldest first. Most writes of a definition change only its metadata.
_faultless: Final[dict[bytes, None]] = {}
_FAULTLESS_MAX: Final = 1_000


# -- defaults and status --------------------------------------------------------------------------------------------


def fill(values: dict[str, Any]) -> None:
    """Set the defaults of a definition whose values can have any type."""
    names, service = at(values, "spec", "names"), at(values, "spec", "conversion", "webhook", "clientConfig", "service")
    if isinstance(kind := at(names, "kind"), str) and kind:
        names.update(listKind=names.get("listKind") or f"{kind}List", singular=names.get("singular") or kind.lower())
    if isinstance(spec := values.get("spec"), dict):
        spec.setdefault("conversion", {"strategy": "None"})
    if isinstance(service, dict):
        service.setdefault("port", 443)


def default(definition: Unstructured) -> None:
    """Give the spec the form of answers, and its defaults. Raises ApiError if a value has the wrong type."""
    status = {"status": _status(definition)} if definition.HasField("status") else {}
    set_fields(definition, {"spec": _spec(definition.fields.text), **status})


@lru_cache(2)  # each rule of a write reads the new and the stored spec, which can be large
def _spec(text: bytes) -> Json:
    spec = answer_json(_read(json.loads(text or b"{}")).spec)
    spec["versions"] = spec["versions"] or []
    if at(spec, "conversion", "webhook") == {"conversionReviewVersions": None}:
        del spec["conversion"]["webhook"]
    fill({"spec": spec})
    let_others_run()
    return spec


def _status(definition: Unstructured) -> dict[str, Any]:
    return to_json(_read({"status": json.loads(definition.status.text or b"{}")}).status)


def _read(values: Json) -> CustomResourceDefinition:
    message, reader = CustomResourceDefinition(), MessageReader(unknown=[])
    reader.read(values, message)
    let_others_run()
    if reader.faults:
        raise bad_request(f"the definition cannot be read: {reader.faults[0].field}: {reader.faults[0].message}")
    return message


def on_update(new: Unstructured, old: Unstructured) -> None:
    """Update the status after a change of a definition.

    New names are accepted immediately. ``storedVersions`` keeps every version that was ever the storage version.
    """
    if new.fields != old.fields or not old.HasField("status"):
        accept(new)


def on_status(new: Unstructured, _old: Unstructured) -> None:
    """Give a status its stored form. Without ``storedVersions``, it gets the storage version."""
    status = _status(new)
    status.setdefault("storedVersions", _storage_versions(_spec(new.fields.text)))
    _set_status(new, status)


def begin_deletion(definition: Unstructured, now_s: int) -> None:
    """Add the finalizer that keeps a definition until all its objects are deleted, and the condition that says so."""
    if FINALIZER not in definition.metadata.finalizers:
        definition.metadata.finalizers.append(FINALIZER)
    status = json.loads(definition.status.text or b"{}")
    others = [one for one in status.get("conditions") or () if one.get("type") != "Terminating"]
    message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon"
    terminating = _condition("Terminating", "InstanceDeletionPending", message, now_s)
    _set_status(definition, {**status, "conditions": [*others, terminating]})


def _set_status(definition: Unstructured, status: Json) -> None:
    """Replace the status, and keep the text of the spec."""
    holder = Unstructured()
    set_fields(holder, {"status": status})
    definition.status.CopyFrom(holder.status)


def _storage_versions(spec: Json) -> list[str]:
    return [version["name"] for version in spec["versions"] if version["storage"]][:1]


def accept(definition: Unstructured) -> None:
    """Accept the names and the storage version in the status. A new definition gets its conditions too."""
    spec, status = _spec(definition.fields.text), _status(definition)
    since_s = definition.metadata.creationTimestamp.seconds
    status["acceptedNames"] = spec["names"]
    status["storedVersions"] = list(dict.fromkeys([*status.get("storedVersions", ()), *_storage_versions(spec)]))
    status["conditions"] = status.get("conditions") or [
        _condition("NamesAccepted", "NoConflicts", "no conflicts found", since_s),
        _condition("Established", "InitialNamesAccepted", "the initial names have been accepted", since_s),
    ]
    _set_status(definition, status)


def _condition(type: str, reason: str, message: str, since_s: int) -> dict[str, str]:
    since = time_text(since_s)
    return {"type": type, "status": "True", "reason": reason, "message": message, "lastTransitionTime": since}


# -- validation of the spec -----------------------------------------------------------------------------------------


def validate(definition: Unstructured, faults: FieldErrors) -> None:
    """Validate the spec of a definition."""
    spec = _spec(definition.fields.text)
    group, names, versions = spec["group"], spec["names"], spec["versions"]
    if not group:
        faults.required("spec.group")
    else:
        short = None if "." in group else "should be a domain with at least one dot"
        faults.check("spec.group", group, check_name_subdomain(group) or short)
    faults.required_one_of("spec.scope", spec["scope"], ("Cluster", "Namespaced"))
    for name in ("plural", "singular", "kind", "listKind"):
        if not names.get(name):
            faults.required(f"spec.names.{name}")
    _names(names, "spec.names", faults)
    _versions(versions, faults)
    for path, subresources, _ in _parts(versions, "subresources"):
        if "scale" in subresources:
            _scale(subresources["scale"], f"{path}.scale", faults)
    for path, columns, _ in _parts(versions, "additionalPrinterColumns"):
        for number, column in enumerate(columns):
            _column(column, f"{path}[{number}]", faults)
    _schemas(versions, hashlib.sha256(definition.fields.text).digest(), faults)
    # Kubernetes finds the schema of selectable fields only if both are in the spec, or both are in the version.
    is_together = _is_shared(versions, "schema") == _is_shared(versions, "selectableFields")
    for path, fields, version in _parts(versions, "selectableFields"):
        if (schema := at(version, "schema", "openAPIV3Schema")) is None or not is_together:
            faults.invalid(path, "", "must be the same in all versions if and only if the schemas are the same")
        else:
            _selectable(fields, schema, path, faults)
    _conversion(spec, faults)
    if spec.get("preserveUnknownFields"):
        why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead"
        faults.invalid("spec.preserveUnknownFields", "true", why)


def _names(names: Json, path: str, faults: FieldErrors) -> None:
    for name in ("plural", "singular", "kind", "listKind"):
        if text := names.get(name):
            faults.check(
                f"{path}.{name}", text, check_name_service(text.lower() if name in ("kind", "listKind") else text)
            )
    if names.get("kind") and names["kind"] == names.get("listKind"):
        faults.invalid(f"{path}.listKind", names["kind"], "kind and listKind may not be the same")
    for name in ("shortNames", "categories"):
        for number, text in enumerate(names.get(name, ())):
            faults.check(f"{path}.{name}[{number}]", text, check_name_service(text))


def _versions(versions: Sequence[Json], faults: FieldErrors) -> None:
    for number, version in enumerate(versions):
        path, name = f"spec.versions[{number}]", version["name"]
        faults.check(f"{path}.name", name, check_name_service(name))
        if name and not number:
            faults.check("spec.version", name, check_name_service(name))
        if "openAPIV3Schema" not in version.get("schema", ()):
            faults.required(f"{path}.schema.openAPIV3Schema", "schemas are required")
        if (warning := version.get("deprecationWarning")) is None:
            continue
        if not version.get("deprecated"):
            faults.invalid(f"{path}.deprecationWarning", warning, "can only be set for deprecated versions")
        elif not warning.isprintable() or not 0 < len(warning.encode()) <= _WARNING_BYTES_MAX:
            why = f"must be 1 to {_WARNING_BYTES_MAX} printable characters"
            faults.invalid(f"{path}.deprecationWarning", warning, why)
    names = [version["name"] for version in versions]
    if len(set(names)) != len(names):
        faults.invalid("spec.versions", names, "must contain unique version names")
    if sum(version["storage"] for version in versions) != 1:
        faults.invalid("spec.versions", names, "must have exactly one version marked as storage version")


def _is_shared(versions: Sequence[Json], name: str) -> bool:
    return all(version.get(name) == versions[0].get(name) for version in versions[1:])


def _parts(versions: Sequence[Json], name: str) -> Iterator[tuple[str, Any, Json]]:
    """Yield the path and the value of a field of each version, and the version. A shared value is yielded once."""
    is_shared = _is_shared(versions, name)
    shared_path = "spec.validation" if name == "schema" else f"spec.{name}"
    for number, version in enumerate(versions[:1] if is_shared else versions):
        if name in version:
            yield shared_path if is_shared else f"spec.versions[{number}].{name}", version[name], version


def _schemas(versions: Sequence[Json], digest: bytes, faults: FieldErrors) -> None:
    if digest in _faultless:
        return
    before = len(faults.causes)
    for path, schema, version in _parts(versions, "schema"):
        users = versions if path == "spec.validation" else (version,)
        has_status = any("status" in one.get("subresources", ()) for one in users)
        if (node := schema.get("openAPIV3Schema")) is not None:
            faults.causes += check_custom_schema(node, f"{path}.openAPIV3Schema", has_status=has_status).causes
    if len(faults.causes) == before:
        _faultless[digest] = None
        if len(_faultless) > _FAULTLESS_MAX:
            del _faultless[next(iter(_faultless))]


def _scale(scale: Json, path: str, faults: FieldErrors) -> None:
    for name, tops in (
        ("specReplicasPath", (".spec",)),
        ("statusReplicasPath", (".status",)),
        ("labelSelectorPath", (".spec", ".status")),
    ):
        if not (text := scale.get(name)):
            if name != "labelSelectorPath":
                faults.required(f"{path}.{name}")
        elif not any(text.startswith(f"{top}.") for top in tops):
            faults.invalid(f"{path}.{name}", text, f"should be a json path under {' or '.join(tops)}")


def _column(column: Json, path: str, faults: FieldErrors) -> None:
    for name, field in (("name", "name"), ("type", "type"), ("jsonPath", "JSONPath")):
        if not column[name]:
            faults.required(f"{path}.{field}")
    for name, allowed in (("type", _COLUMN_TYPES), ("format", _COLUMN_FORMATS)):
        if column.get(name) and column[name] not in allowed:
            faults.invalid(f"{path}.{name}", column[name], f"must be one of {','.join(allowed)}")
    if column["jsonPath"][:1] not in ("", "."):
        faults.invalid(f"{path}.JSONPath", column["jsonPath"], "must be a simple json path starting with .")


def _selectable(fields: Sequence[Json], schema: Json, path: str, faults: FieldErrors) -> None:
    seen: set[str] = set()
    for number, field in enumerate(fields):
        place, text = f"{path}[{number}].jsonPath", field["jsonPath"]
        top, *names = text.split(".")
        node: Any = None if top or "[" in text or "" in names else schema
        for name in names:
            node = at(node, "properties", name) if at(node, "properties") else at(node, "additionalProperties")
        if not text:
            faults.required(place)
        elif not isinstance(node, dict):
            faults.invalid(place, text, "is an invalid path: it must name a field of the schema, such as .spec.size")
        else:
            if names[0] == "metadata":
                faults.invalid(place, text, "must not point to fields in metadata")
            if node.get("type") not in ("boolean", "integer", "string"):
                faults.invalid(place, text, "must point to a field of type string, boolean or integer")
            if text in seen:
                faults.duplicate(place, text)
            seen.add(text)
    if len(seen) > _SELECTABLE_MAX:
        faults.too_many(path, len(seen), _SELECTABLE_MAX)


def _conversion(spec: Json, faults: FieldErrors) -> None:
    strategy, webhook = spec["conversion"]["strategy"], spec["conversion"].get("webhook", {})
    faults.required_one_of("spec.conversion.strategy", strategy, ("None", "Webhook"))
    if strategy != "None" and spec.get("preserveUnknownFields"):
        faults.invalid("spec.conversion.strategy", strategy, "must be None if spec.preserveUnknownFields is true")
    client, path = webhook.get("clientConfig"), "spec.conversion.webhookClientConfig"
    versions, versions_path = webhook.get("conversionReviewVersions") or [], "spec.conversion.conversionReviewVersions"
    if strategy != "Webhook":
        for place, is_set in ((path, client is not None), (versions_path, versions)):
            if is_set:
                faults.forbidden(place, "should not be set when strategy is not set to Webhook")
        return
    if client is None:
        faults.required(path, "required when strategy is set to Webhook")
    elif ("url" in client) == ("service" in client):
        faults.required(path, "exactly one of url or service is required")
    elif "url" in client:
        validate_url(client["url"], f"{path}.url", faults)
    else:
        service = client["service"]
        validate_service(
            service["namespace"], service["name"], service.get("path", ""), service["port"], f"{path}.service", faults
        )
    validate_review_versions(versions, versions_path, faults)


# -- validation of writes -------------------------------------------------------------------------------------------


def validate_change(new: Unstructured, old: Unstructured | None, faults: FieldErrors) -> None:
    """Validate the name and the status of a definition, and its change from the stored one. Add the warnings."""
    spec, status = _spec(new.fields.text), _status(new)
    before = None if old is None else _spec(old.fields.text)
    if _PROTECTED_GROUP.fullmatch(spec["group"]) and (old is None or _approval(new) != _approval(old)):
        path, why = f"metadata.annotations[{_APPROVAL}]", "protected groups must have this annotation"
        if _approval(new) == "missing":
            faults.required(path, f'{why}, with a URL or a reason that starts with "unapproved"')
        elif _approval(new) == "invalid":
            faults.invalid(path, new.metadata.annotations[_APPROVAL], 'must be a URL or start with "unapproved"')
    if spec == before:
        if old is not None and new.status != old.status:
            _names(status.get("acceptedNames", {}), "status.acceptedNames", faults)
        return
    _stored_versions(status.get("storedVersions", []), spec["versions"], faults)
    known = set() if before is None else set(_warnings(before))
    faults.warnings += [warning for warning in dict.fromkeys(_warnings(spec)) if warning not in known]
    if before is None:
        for name in ("name", "generateName"):
            if (said := getattr(new.metadata, name)) not in ("", f"{spec['names']['plural']}.{spec['group']}"):
                faults.invalid(f"metadata.{name}", said, 'must be spec.names.plural+"."+spec.group')
        return
    for names in (("scope",), ("names", "kind"), ("group",), ("names", "plural")):
        if at(spec, *names) != at(before, *names):
            faults.invalid(".".join(("spec", *names)), at(spec, *names), "field is immutable")
    if not _is_bundle(spec) and _is_bundle(before):
        why = "unable to load root certificates: it must contain a certificate in PEM format"
        faults.invalid("spec.conversion.webhookClientConfig.caBundle", "<value omitted>", why)


def _approval(definition: Unstructured) -> str:
    text = definition.metadata.annotations.get(_APPROVAL, "")
    if text.startswith("unapproved"):
        return "bypassed"
    return "approved" if _URL.fullmatch(text) else "invalid" if text else "missing"


def _stored_versions(stored: list[str], versions: Sequence[Json], faults: FieldErrors) -> None:
    """Check that the definition keeps every version in which objects can be stored."""
    path, names, known = "status.storedVersions", {version["name"] for version in versions}, set(stored)
    if not stored:
        faults.invalid(path, stored, "must have at least one stored version")
    for version in versions if stored else ():
        if version["storage"] and version["name"] not in known:
            faults.invalid(path, stored, f"must have the storage version {version['name']}")
        known.discard(version["name"])
    for number, name in enumerate(stored):
        if name not in names:
            advice = f"to remove it, first write all objects again and remove it from {path}"
            faults.invalid(f"{path}[{number}]", name, f"must appear in spec.versions; {advice}")


def _warnings(spec: Json) -> Iterator[str]:
    for _, schema, _ in _parts(spec["versions"], "schema"):
        yield from schema_warnings(schema.get("openAPIV3Schema", {}))


def _is_bundle(spec: Json) -> bool:
    """Return whether the ``caBundle`` of the conversion webhook is absent or contains a certificate."""
    text = at(spec, "conversion", "webhook", "clientConfig", "caBundle")
    if not text or spec["conversion"]["strategy"] != "Webhook":
        return True
    from controlplane.api.rules.x509_checks import has_certificate

    return has_certificate(base64.b64decode(text).decode(errors="replace"))
