"""Pure functions that set defaults in the two kinds of webhook configurations, and validate them.

The published schema of these kinds is checked elsewhere. This module checks the rules that the schema does not contain.
The messages are those of Kubernetes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

from controlplane.api.extensions.admission_match import EXPRESSIONS_STEPS_MAX, VERSIONS
from controlplane.api.rules.meta import validate_label_selector
from controlplane.base.regex import Steps
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_subdomain
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "check_client",
    "check_names",
    "check_review_versions",
    "check_rule",
    "default",
    "default_client",
    "fill",
    "mappings",
    "validate",
]

_OPERATIONS: Final = ("*", "CONNECT", "CREATE", "DELETE", "UPDATE")
_SCOPES: Final = ("*", "Cluster", "Namespaced")
_TIMEOUT_S_MAX: Final = 30
#: Maximum number of webhooks in a configuration, and of rules in a webhook.
_WEBHOOKS_MAX: Final = 1_000
_RULES_MAX: Final = 1_000
#: Maximum number of match conditions of a webhook.
_CONDITIONS_MAX: Final = 64


def default(configuration: Unstructured) -> None:
    """Set the defaults of Kubernetes. The configuration is not validated yet, so its fields can have any type."""
    values = fields_of(configuration)
    own: dict[str, Any] = {"failurePolicy": "Fail", "matchPolicy": "Equivalent", "timeoutSeconds": 10}
    own |= {"namespaceSelector": {}, "objectSelector": {}}
    if configuration.kind == "MutatingWebhookConfiguration":
        own["reinvocationPolicy"] = "Never"
    for webhook in mappings(values.get("webhooks")):
        fill(webhook, own)
        default_client(webhook.get("clientConfig"))
        for rule in mappings(webhook.get("rules")):
            fill(rule, {"scope": "*"})
    set_fields(configuration, values)


def default_client(client: Any) -> None:
    """Set the defaults of a ``clientConfig``, which can have any type."""
    if isinstance(client, dict) and isinstance(client.get("service"), dict):
        fill(client["service"], {"port": 443})


def mappings(values: Any) -> Iterator[dict[str, Any]]:
    yield from (one for one in values if isinstance(one, dict)) if isinstance(values, list) else ()


def fill(values: dict[str, Any], defaults: Mapping[str, Any]) -> None:
    for name, value in defaults.items():
        if values.get(name) is None:
            values[name] = value


def validate(configuration: Unstructured, faults: FieldErrors) -> None:
    """Validate a configuration that has no errors so far.

    Its fields then have the types that the schema requires.
    """
    if faults.causes:
        return
    webhooks = fields_of(configuration).get("webhooks") or []
    if len(webhooks) > _WEBHOOKS_MAX:
        faults.invalid("webhooks", len(webhooks), f"must have at most {_WEBHOOKS_MAX} items")
        return
    seen, steps = set(), Steps(EXPRESSIONS_STEPS_MAX)
    for number, webhook in enumerate(webhooks):
        at = f"webhooks[{number}]"
        if webhook["name"] in seen:
            faults.duplicate(f"{at}.name", webhook["name"])
        seen.add(webhook["name"])
        _webhook(webhook, at, faults, steps)


def _webhook(webhook: Mapping[str, Any], at: str, faults: FieldErrors, steps: Steps) -> None:
    name = webhook["name"]
    short = None if name.count(".") >= 2 else "should be a domain with at least three segments separated by dots"
    faults.check(f"{at}.name", name, check_name_subdomain(name) or short)
    for field, allowed in (
        ("failurePolicy", ("Fail", "Ignore")),
        ("matchPolicy", ("Equivalent", "Exact")),
        ("reinvocationPolicy", ("IfNeeded", "Never")),
        ("sideEffects", ("None", "NoneOnDryRun")),
    ):
        if field in webhook:
            faults.one_of(f"{at}.{field}", webhook[field], allowed)
    if not 1 <= webhook["timeoutSeconds"] <= _TIMEOUT_S_MAX:
        why = f"the timeout value must be between 1 and {_TIMEOUT_S_MAX} seconds"
        faults.invalid(f"{at}.timeoutSeconds", webhook["timeoutSeconds"], why)
    check_review_versions(webhook.get("admissionReviewVersions"), f"{at}.admissionReviewVersions", faults)
    _conditions(webhook.get("matchConditions") or (), f"{at}.matchConditions", faults, steps)
    for field in ("namespaceSelector", "objectSelector"):
        validate_label_selector(LabelSelector(**webhook[field]), f"{at}.{field}", faults)
    check_client(webhook.get("clientConfig") or {}, f"{at}.clientConfig", faults)
    rules = webhook.get("rules") or []
    if len(rules) > _RULES_MAX:
        faults.invalid(f"{at}.rules", len(rules), f"must have at most {_RULES_MAX} items")
    for number, rule in enumerate(rules[:_RULES_MAX]):
        check_rule(rule, f"{at}.rules[{number}]", faults)


def check_review_versions(known: Sequence[str] | None, at: str, faults: FieldErrors) -> None:
    """Check that a webhook accepts a supported version of the messages."""
    if not known:  # the schema check accepts missing lists and objects even if they are required
        faults.required(at, f"must specify one of {', '.join(VERSIONS)}")
    elif not set(known) & set(VERSIONS):
        faults.invalid(at, known, f"must include at least one of {', '.join(VERSIONS)}")


def check_rule(rule: Mapping[str, Any], at: str, faults: FieldErrors) -> None:
    for field, what in (
        ("operations", "operations"),
        ("apiGroups", "API groups"),
        ("apiVersions", "API versions"),
        ("resources", ""),
    ):
        said: Sequence[str] = rule.get(field) or ()
        if not said:
            faults.required(f"{at}.{field}")
        elif what and "*" in said and len(said) > 1:
            faults.invalid(f"{at}.{field}", list(said), f"if '*' is present, must not specify other {what}")
    for number, operation in enumerate(rule.get("operations") or ()):
        faults.one_of(f"{at}.operations[{number}]", operation, _OPERATIONS)
    for field in ("apiVersions", "resources"):
        for number, one in enumerate(rule.get(field) or ()):
            if not one:
                faults.required(f"{at}.{field}[{number}]")
    resources = rule.get("resources") or ()
    if "*/*" in resources and len(resources) > 1:
        faults.invalid(f"{at}.resources", list(resources), "if '*/*' is present, must not specify other resources")
    faults.one_of(f"{at}.scope", rule["scope"], _SCOPES)


def _conditions(conditions: Sequence[Mapping[str, Any]], at: str, faults: FieldErrors, steps: Steps) -> None:
    if len(conditions) > _CONDITIONS_MAX:
        faults.invalid(at, len(conditions), f"must have at most {_CONDITIONS_MAX} items")
    elif conditions:
        from controlplane.api.extensions.admission_policy import (
            judge_conditions,  # imported here because it is slow to load and most webhooks have no conditions
        )

        check_names(conditions, "name", "", at, faults)
        judge_conditions(conditions, at, faults, steps)


def check_names(items: Sequence[Mapping[str, Any]], key: str, prefix: str, at: str, faults: FieldErrors) -> None:
    """Check that the names in a list are unique and have the format of label keys."""
    seen = set()
    for number, one in enumerate(items):
        path, said = f"{at}[{number}].{key}", one[key]
        if not said:
            faults.required(path)
        elif said in seen:
            faults.duplicate(path, said)
        else:
            faults.check(path, prefix + said, check_label_key(prefix + said))
        seen.add(said)


def check_client(client: Mapping[str, Any], at: str, faults: FieldErrors) -> None:
    """Validate a ``clientConfig`` that has its defaults."""
    url, service = client.get("url"), client.get("service")
    if (url is None) == (service is None):
        faults.required(at, "exactly one of url or service is required")
    elif url is not None:
        faults.check(f"{at}.url", url, _url_problem(url))
    elif service is not None:
        for field in ("name", "namespace"):
            if not service[field]:
                faults.required(f"{at}.service.{field}")
            else:
                faults.check(f"{at}.service.{field}", service[field], check_name_subdomain(service[field]))
        if not 1 <= service["port"] <= 65_535:
            faults.invalid(f"{at}.service.port", service["port"], "port is not valid: must be between 1 and 65535")
        path = service.get("path") or "/"
        if not path.startswith("/"):
            faults.invalid(f"{at}.service.path", path, "must start with a '/'")
        elif "?" in path or "#" in path or "//" in path:
            faults.invalid(f"{at}.service.path", path, "must have neither empty segments nor '?' or '#'")


def _url_problem(url: str) -> str | None:
    """Return the reason why Kubernetes does not accept a webhook URL, or None if it does."""
    try:
        parts = urlsplit(url)
        _ = parts.port
    except ValueError as error:
        return f"url must be a valid URL: {error}"
    if parts.scheme != "https":
        return "'https' is the only allowed URL scheme"
    if not parts.hostname:
        return "host must be specified"
    if parts.username is not None or parts.password is not None:
        return "user information is not permitted in the URL"
    if "?" in url:
        return "query parameters are not permitted in the URL"
    return "fragments are not permitted in the URL" if "#" in url else None
