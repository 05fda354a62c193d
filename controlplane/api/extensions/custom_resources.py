"""Pure functions that derive the served kinds from a CustomResourceDefinition.

A definition is served as soon as it is stored, so its status contains ``Established`` from the start. A replica that
gets a request for an unknown kind reads the definitions again (``server.custom_kinds``).
"""

from __future__ import annotations

import dataclasses
import hashlib
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from controlplane.api.columns import Column
from controlplane.api.extensions.admission_rules import check_client, check_review_versions, default_client
from controlplane.api.extensions.custom_schema import check_custom_schema
from controlplane.api.extensions.webhook_client import review_version, url_of
from controlplane.api.kind import EVERYTHING, UNCONVERTED, Conversion, Kind, ScalePaths
from controlplane.api.stored_columns import AGE, custom_cell
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.schema import custom, published
from controlplane.kube.encoding.structural import check
from controlplane.kube.encoding.unstructured import (
    by_schema,
    completed_when_read,
    fields_of,
    forgive_by_schema,
    set_fields,
    to_values,
)
from controlplane.kube.encoding.values import at, fill_in
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label, check_name_subdomain
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "FINALIZER",
    "JsonPathError",
    "carry_over",
    "default_conversion",
    "fill_custom_resource_definition",
    "find",
    "kinds_of",
    "new_definition",
    "parse_path",
    "validate",
    "validate_update",
]


#: Finalizer that keeps a definition until all its objects are deleted.
FINALIZER: Final = "customresourcecleanup.apiextensions.k8s.io"
_PATH_CHARS_MAX: Final = 1024


class JsonPathError(ValueError):
    """The text is not a JSONPath, or uses features that are not supported."""


#: A step of a path. It yields the values that it finds in a value.
Step = Callable[[Any], Iterator[Any]]
_STEP: Final = re.compile(
    r"""\.?(?P<name>(?:[\w$/-]|\\.)+)            # .name, and dots in it as \.
      | \[\s*'(?P<quoted>[^']*)'\s*\]            # ['name']
      | \[\s*(?P<index>-?\d{1,9})\s*\]           # [0]
      | (?P<all>\[\s*\*\s*\]|\.\*)               # [*]
      | \[\?\(\s*@(?P<left>[^=\]]*?)\s*==\s*(?P<quote>["'])(?P<right>.*?)(?P=quote)\s*\)\]   # [?(@.type=="Ready")]
    """,
    re.VERBOSE,
)


def parse_path(text: str) -> tuple[Step, ...]:
    """Parse a JSONPath from a definition, such as ``.status.conditions[?(@.type=="Ready")].status``.

    Raises:
        JsonPathError: the path is invalid or uses features that are not supported.
    """
    if len(text) > _PATH_CHARS_MAX:
        raise JsonPathError(f"is longer than {_PATH_CHARS_MAX} characters")
    steps: list[Step] = []
    rest = text.removeprefix("$")
    while rest:
        match = _STEP.match(rest)
        if match is None or not (steps or rest[0] in ".["):
            raise JsonPathError(f'cannot be read from {rest[:40]!r} on: fields, indexes, [*] and [?(@.a=="b")] can')
        rest = rest[match.end() :]
        if match["index"] is not None:
            steps.append(_item(int(match["index"])))
        elif match["all"] is not None:
            steps.append(_each)
        elif match["right"] is not None:
            steps.append(_filtered(parse_path(match["left"]), match["right"]))
        else:
            name = match["quoted"] if match["quoted"] is not None else re.sub(r"\\(.)", r"\1", match["name"])
            steps.append(_named(name))
    return tuple(steps)


def _named(name: str) -> Step:
    def step(value: Any) -> Iterator[Any]:
        if isinstance(value, Mapping) and name in value:
            yield value[name]

    return step


def _item(index: int) -> Step:
    def step(value: Any) -> Iterator[Any]:
        if isinstance(value, list) and -len(value) <= index < len(value):
            yield value[index]

    return step


def _each(value: Any) -> Iterator[Any]:
    yield from value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()


def _filtered(left: Sequence[Step], right: str) -> Step:
    def step(value: Any) -> Iterator[Any]:
        for item in value if isinstance(value, list) else ():
            if any(str(found) == right for found in find(left, item)):
                yield item

    return step


def find(path: Sequence[Step], value: Any) -> list[Any]:
    """Return all values that a path finds."""
    found = [value]
    for step in path:
        found = [inner for one in found for inner in step(one)]
    return found


def kinds_of(definition: Unstructured) -> tuple[Kind, ...]:
    """Return a kind for each served version, the storage version first.

    If the definition is being deleted, the storage version is always served, so that its objects can be deleted.

    Raises:
        ValueError, and others: the definition is invalid, because it was written to the store directly.
    """
    spec = fields_of(definition)["spec"]
    names, group = spec["names"], spec["group"]
    if not all(isinstance(text, str) and text for text in (group, names["plural"], names["kind"])):
        raise ValueError("its names are no text")
    is_going = definition.metadata.HasField("deletionTimestamp")
    stored = next(version["name"] for version in spec["versions"] if version.get("storage"))
    text = definition.fields.text
    served = [
        version
        for version in sorted(spec["versions"], key=lambda version: not version.get("storage"))
        if version.get("served") or (is_going and version.get("storage"))
    ]

    def kind_of(version: Mapping[str, Any]) -> Kind:
        kind = _kind(version, names, group, stored, text, namespaced=spec["scope"] == "Namespaced")
        warning = version.get("deprecationWarning") or f"{kind.api_version} {kind.kind} is deprecated"
        return dataclasses.replace(
            kind, is_terminating=is_going, deprecation=warning if version.get("deprecated") else ""
        )

    if at(spec, "conversion", "strategy") != "Webhook":
        return tuple(map(kind_of, served))
    conversion = _conversion(definition.metadata.name, spec["conversion"]["webhook"])
    for kind in map(kind_of, spec["versions"]):
        conversion.versions[kind.api_version] = dataclasses.replace(
            kind, conversion=conversion, stored_version=kind.api_version
        )
    unconverted = dataclasses.replace(kind_of({"name": UNCONVERTED}), conversion=conversion, from_stored=None)
    conversion.versions[unconverted.api_version] = unconverted
    # Objects get the defaults of their stored version before the conversion, and no defaults after it.
    return tuple(
        dataclasses.replace(
            conversion.versions[f"{group}/{version['name']}"], stored_version=f"{group}/{stored}", from_stored=None
        )
        for version in served
    )


def _conversion(name: str, webhook: Mapping[str, Any]) -> Conversion:
    client = webhook["clientConfig"]
    version = review_version(webhook["conversionReviewVersions"])
    return Conversion(name, url_of(client), str(client.get("caBundle") or ""), version)


def _kind(
    version: Mapping[str, Any], names: Mapping[str, Any], group: str, stored: str, text: bytes, *, namespaced: bool
) -> Kind:
    """Build the kind for a version. ``text`` is the JSON text of the whole definition."""
    parts = version.get("subresources") or {}
    node = (version.get("schema") or {}).get("openAPIV3Schema") or {"x-kubernetes-preserve-unknown-fields": True}
    schema = custom(node)
    schema.digest = zlib.crc32(text, zlib.crc32(version["name"].encode()))  # much faster than encoding the schema
    default, judge = by_schema(lambda: schema)
    rules: dict[str, Any] = {}
    if b'"x-kubernetes-validations"' in text:
        # imported here because it is slow to load and most definitions have no rules
        from controlplane.api.extensions.custom_rules import asked_of

        rules["ask_rules"] = asked_of(node)
    return Kind(
        f"{group}/{version['name']}",
        names["kind"],
        names["plural"],
        tuple(names.get("shortNames") or ()),
        namespaced,
        Unstructured,
        "unstructured",
        selectable=dict(map(_selectable, version.get("selectableFields") or ())),
        singular=names.get("singular", ""),
        categories=tuple(names.get("categories") or ()),
        prefix=f"{group}/{names['plural']}",
        status_metadata=(),
        desired=(EVERYTHING,),
        any_finalizers=True,
        stored_version=f"{group}/{stored}",
        versioned_updates=True,
        from_stored=completed_when_read(default),
        forgive=forgive_by_schema(lambda: schema),
        with_status=parts.get("status") is not None,
        scale=_scale(parts.get("scale")),
        columns=tuple(map(_column, version.get("additionalPrinterColumns") or ())) or None,
        schema=lambda: schema,
        default=default,
        validate=judge,
        validate_status=judge,
        **rules,
    )


def _scale(said: Mapping[str, str] | None) -> ScalePaths | None:
    if said is None:
        return None
    replicas, status_replicas, selector = (
        tuple(said.get(name, "").removeprefix(".").split(".")) if said.get(name) else ()
        for name in ("specReplicasPath", "statusReplicasPath", "labelSelectorPath")
    )
    return ScalePaths(replicas, status_replicas, selector)


def _selectable(said: Mapping[str, str]) -> tuple[str, Callable[[Any], str]]:
    path = parse_path(said["jsonPath"])

    def read(obj: Any) -> str:
        found = find(path, to_values(obj))
        return _shown(found[0]) if found else ""

    return said["jsonPath"].removeprefix("."), read


def _column(said: Mapping[str, Any]) -> Column:
    path, form = parse_path(said["jsonPath"]), said["type"]
    if said["jsonPath"] == ".metadata.creationTimestamp":
        read: Callable[[Mapping[str, Any]], Any] = AGE.read
    else:

        def read(values: Mapping[str, Any]) -> Any:
            return custom_cell(find(path, values), form)

    return Column(said["name"], read, form, int(said.get("priority", 0)), said.get("description", ""))


def _shown(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def default_conversion(definition: Unstructured) -> None:
    """Set the defaults of a conversion webhook. The definition is not validated yet."""
    if b'"clientConfig"' in definition.fields.text:
        values = fields_of(definition)
        default_client(at(values, "spec", "conversion", "webhook", "clientConfig"))
        set_fields(definition, values)


def new_definition(definition: Unstructured) -> None:
    """Set the initial status of a definition, and the finalizer that keeps it until all its objects are deleted."""
    if FINALIZER not in definition.metadata.finalizers:
        definition.metadata.finalizers.append(FINALIZER)
    _accept(definition, [])


def carry_over(new: Unstructured, old: Unstructured) -> None:
    """Update the status after a change of a definition.

    New names are accepted immediately. ``storedVersions`` keeps every version that was ever the storage version.
    """
    if new.fields != old.fields or not old.HasField("status"):
        _accept(new, (fields_of(old).get("status") or {}).get("storedVersions", []))


def _accept(definition: Unstructured, stored: Sequence[str]) -> None:
    values = fields_of(definition)
    spec = values.get("spec")
    if not isinstance(spec, Mapping) or not isinstance(spec.get("versions"), list):
        return  # the validation will refuse this definition
    storage = [one.get("name") for one in spec["versions"] if isinstance(one, Mapping) and one.get("storage")]
    since_s = definition.metadata.creationTimestamp.seconds
    status = values.get("status", {})
    status["acceptedNames"] = spec.get("names")
    status["storedVersions"] = list(dict.fromkeys([*stored, *storage]))
    status["conditions"] = status.get("conditions") or [
        _condition("NamesAccepted", "NoConflicts", "no conflicts found", since_s),
        _condition("Established", "InitialNamesAccepted", "the initial names have been accepted", since_s),
    ]
    set_fields(definition, {**values, "status": status})


def _condition(type: str, reason: str, message: str, since_s: int) -> dict[str, str]:
    at = time_text(since_s)
    return {"type": type, "status": "True", "reason": reason, "message": message, "lastTransitionTime": at}


#: Digests of valid specs, the oldest first. Most writes of a definition change only its status or metadata.
_faultless: Final[dict[bytes, None]] = {}
_FAULTLESS_MAX: Final = 1_000


def validate(definition: Unstructured, faults: FieldErrors) -> None:
    """Validate a definition against its published schema and the rules that the schema does not contain."""
    published_schema = published("apiextensions.k8s.io/v1", "CustomResourceDefinition")
    assert published_schema is not None
    values = fields_of(definition)
    faults.causes += check(published_schema, _without_schemas(values)).faults.causes
    if faults.causes:
        return
    spec = values["spec"]
    names, group = spec.get("names") or {}, spec.get("group") or ""
    for field in ("plural", "kind"):
        if not names.get(field):
            faults.required(f"spec.names.{field}")
        else:
            faults.check(f"spec.names.{field}", names[field], check_name_label(names[field].lower()))
    faults.check(
        "spec.group",
        group,
        check_name_subdomain(group) or (None if "." in group else "should be a domain with at least one dot"),
    )
    if definition.metadata.name != f"{names.get('plural')}.{group}":
        faults.invalid("metadata.name", definition.metadata.name, 'must be spec.names.plural+"."+spec.group')
    faults.one_of("spec.scope", spec.get("scope") or "", ("Cluster", "Namespaced"))
    _validate_conversion(spec.get("conversion") or {}, faults)
    versions = spec.get("versions") or []
    if sum(bool(version.get("storage")) for version in versions) != 1:
        faults.invalid("spec.versions", "", "must have exactly one version marked as storage version")
    if len({version.get("name") for version in versions}) != len(versions):
        faults.invalid("spec.versions", "", "must contain unique version names")
    if not faults.causes and "status" in values:
        _validate_stored_versions(values["status"].get("storedVersions") or [], versions, faults)
    digest = hashlib.sha256(definition.fields.text).digest()
    if digest in _faultless:
        return
    for number, version in enumerate(versions):
        _validate_version(version, f"spec.versions[{number}]", faults)
    if not faults.causes:
        _faultless[digest] = None
        if len(_faultless) > _FAULTLESS_MAX:
            del _faultless[next(iter(_faultless))]


def _validate_conversion(conversion: Mapping[str, Any], faults: FieldErrors) -> None:
    strategy, webhook = conversion.get("strategy", "None"), conversion.get("webhook") or {}
    faults.one_of("spec.conversion.strategy", strategy, ("None", "Webhook"))
    path = "spec.conversion.webhook"
    if strategy != "Webhook":
        if webhook.get("clientConfig") is not None or webhook.get("conversionReviewVersions"):
            faults.forbidden(path, "should not be set when strategy is not set to Webhook")
        return
    if webhook.get("clientConfig") is None:
        faults.required(f"{path}.clientConfig", "required when strategy is set to Webhook")
    else:
        check_client(webhook["clientConfig"], f"{path}.clientConfig", faults)
    check_review_versions(webhook.get("conversionReviewVersions"), f"{path}.conversionReviewVersions", faults)


def _validate_stored_versions(stored: list[str], versions: Sequence[Mapping[str, Any]], faults: FieldErrors) -> None:
    """Check that the definition keeps every version in which objects can be stored."""
    path, names = "status.storedVersions", {version.get("name") for version in versions}
    storage = next(version.get("name") for version in versions if version.get("storage"))
    if storage not in stored:
        faults.invalid(path, ", ".join(stored), f"must have the storage version {storage}")
    for number, name in enumerate(stored):
        if name not in names:
            advice = f"to remove it, first write all objects again and remove it from {path}"
            faults.invalid(f"{path}[{number}]", name, f"must appear in spec.versions; {advice}")


def _without_schemas(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a definition without the schemas that :func:`check_custom_schema` validates.

    An empty schema replaces each of them. They are almost all of the text of a large definition.
    """
    spec = values.get("spec")
    versions = spec.get("versions") if isinstance(spec, Mapping) else None
    if not isinstance(spec, Mapping) or not isinstance(versions, list):
        return dict(values)
    short = [
        {**version, "schema": {**schema, "openAPIV3Schema": {}}}
        if isinstance(version, Mapping)
        and isinstance(schema := version.get("schema"), Mapping)
        and schema.get("openAPIV3Schema")
        else version
        for version in versions
    ]
    return {**values, "spec": {**spec, "versions": short}}


def validate_update(new: Unstructured, old: Unstructured, faults: FieldErrors) -> None:
    """Refuse changes of the scope and the kind, which are necessary to find and read stored objects."""
    if faults.causes:
        return
    spec, before = fields_of(new)["spec"], fields_of(old).get("spec") or {}
    for path, now, was in (
        ("spec.scope", spec["scope"], before.get("scope")),
        ("spec.names.kind", spec["names"]["kind"], (before.get("names") or {}).get("kind")),
    ):
        if now != was:
            faults.invalid(path, now, "field is immutable")


def _validate_version(version: Mapping[str, Any], at: str, faults: FieldErrors) -> None:
    faults.check(f"{at}.name", version.get("name"), check_name_label(version.get("name") or ""))
    node = (version.get("schema") or {}).get("openAPIV3Schema")
    if not node:
        faults.required(f"{at}.schema.openAPIV3Schema", "schemas are required")
    else:
        faults.causes += check_custom_schema(node, f"{at}.schema.openAPIV3Schema").causes
    for field in ("additionalPrinterColumns", "selectableFields"):
        for number, said in enumerate(version.get(field) or ()):
            path = said.get("jsonPath") or ""
            try:
                parse_path(path)
            except JsonPathError as error:
                faults.invalid(f"{at}.{field}[{number}].jsonPath", path, str(error))
    scale = (version.get("subresources") or {}).get("scale")
    for field, top in (("specReplicasPath", ".spec."), ("statusReplicasPath", ".status.")):
        if scale is not None and not str(scale.get(field, "")).startswith(top):
            faults.invalid(
                f"{at}.subresources.scale.{field}", scale.get(field, ""), f"should be a json path under {top[:-1]}"
            )


def fill_custom_resource_definition(values: dict[str, Any]) -> None:
    names = at(values, "spec", "names")
    if isinstance(kind := at(names, "kind"), str):
        fill_in(names, {"listKind": f"{kind}List", "singular": kind.lower()})
    fill_in(values.get("spec"), {"conversion": {"strategy": "None"}})
