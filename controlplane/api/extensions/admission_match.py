"""Pure functions for admission webhooks: match them with requests, build the messages to them and parse their answers.

The messages have the format of ``admission.k8s.io/v1``. The identical version ``v1beta1`` is used for webhooks that
support nothing newer.
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from controlplane.api.extensions.webhook_client import VERSIONS, review_version, url_of
from controlplane.api.kind import Kind
from controlplane.base.errors import Code
from controlplane.kube.encoding.documents import load_json
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ApiError, FieldCause
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.users import UserInfo
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "EXPRESSIONS_STEPS_MAX",
    "GROUP",
    "VERSIONS",
    "AdmissionRequest",
    "Match",
    "Webhook",
    "WebhookAnswer",
    "denial",
    "find",
    "read_answer",
    "request_of",
    "review_of",
    "rule_of",
    "selector_of",
    "text_of",
    "webhook_of",
    "webhooks_of",
]

#: The budget for checking all expressions of a configuration or policy, which takes about 0.2 s.
EXPRESSIONS_STEPS_MAX: Final = 400_000
#: Webhooks are never called for kinds of this group, so that a broken configuration can always be repaired or deleted.
GROUP: Final = "admissionregistration.k8s.io"

Labels = Mapping[str, str]
Selector = Callable[[Labels], bool]


class MatchRule(NamedTuple):
    """An entry of ``rules``."""

    operations: frozenset[str]
    groups: frozenset[str]
    versions: frozenset[str]
    resources: frozenset[tuple[str, str]]
    scope: str

    def covers(self, operation: str, kind: Kind, subresource: str) -> bool:
        """Return whether the rule matches an operation on a kind or on one of its subresources."""
        return (
            not self.operations.isdisjoint((operation, "*"))
            and not self.groups.isdisjoint((kind.group, "*"))
            and not self.versions.isdisjoint((kind.version, "*"))
            and self.scope in ("*", "Namespaced" if kind.namespaced else "Cluster")
            and any(name in (kind.resource, "*") and part in (subresource, "*") for name, part in self.resources)
        )


@dataclass(frozen=True, slots=True)
class Webhook:
    """A webhook of a configuration.

    If the webhook is behind a Service, ``url`` has the host name that its certificate must contain. ``ca`` is PEM text
    in base64. A selector that is None matches everything. ``conditions`` are CEL expressions that must be true for a
    request.
    """

    name: str
    mutates: bool
    url: str
    ca: str
    rules: tuple[MatchRule, ...]
    fails_open: bool
    is_exact: bool
    is_called_again: bool
    timeout_s: float
    version: str
    of_namespaces: Selector | None
    of_objects: Selector | None
    conditions: tuple[str, ...]
    has_side_effects: bool = False

    @property
    def address(self) -> str:
        """The URL of a call, which tells the webhook its timeout."""
        return f"{self.url}?timeout={self.timeout_s:g}s"


class Match(NamedTuple):
    """A webhook that matches a request, and the version of the kind in which it receives the object."""

    webhook: Webhook
    kind: Kind


def webhook_of(said: Mapping[str, Any], *, mutates: bool) -> Webhook:
    """Parse an entry of ``webhooks``.

    Missing fields get the defaults of Kubernetes, because older releases stored none.

    Raises:
        AttributeError, KeyError, TypeError, ValueError: the entry is invalid, because it was written to the store
            directly.
    """
    client = said["clientConfig"]
    return Webhook(
        name=said["name"],
        mutates=mutates,
        url=url_of(client),
        ca=str(client.get("caBundle") or ""),
        rules=tuple(map(rule_of, said.get("rules") or ())),
        fails_open=said.get("failurePolicy") == "Ignore",
        is_exact=said.get("matchPolicy") == "Exact",
        is_called_again=said.get("reinvocationPolicy") == "IfNeeded",
        timeout_s=float(said.get("timeoutSeconds") or 10),
        version=review_version(said["admissionReviewVersions"]),
        of_namespaces=selector_of(said.get("namespaceSelector")),
        of_objects=selector_of(said.get("objectSelector")),
        conditions=tuple(one["expression"] for one in said.get("matchConditions") or ()),
        has_side_effects=said.get("sideEffects") != "None",
    )


def webhooks_of(configuration: Unstructured) -> Sequence[Mapping[str, Any]]:
    """Return the entries of a configuration as they are stored."""
    found = fields_of(configuration).get("webhooks")
    return found if isinstance(found, list) else ()


def rule_of(said: Mapping[str, Any]) -> MatchRule:
    return MatchRule(
        frozenset(said["operations"]),
        frozenset(said["apiGroups"]),
        frozenset(said["apiVersions"]),
        frozenset((name, part) for name, _, part in (resource.partition("/") for resource in said["resources"])),
        said.get("scope") or "*",
    )


def selector_of(said: Mapping[str, Any] | None) -> Selector | None:
    """Return a function that matches labels, or None for an empty selector.

    Raises TypeError or ValueError if it is invalid.
    """
    return partial(selector_matches_labels, LabelSelector(**said)) if said else None


def find(
    webhooks: Iterable[Webhook], operation: str, kind: Kind, subresource: str, kinds: Iterable[Kind]
) -> tuple[Match, ...]:
    """Return the webhooks whose rules match an operation, in order. ``kinds`` are all served kinds.

    If a rule names only another version of the kind, the webhook receives the object in that version, unless its
    ``matchPolicy`` is ``Exact``.
    """
    others = [one for one in kinds if one.qualified == kind.qualified and one.version != kind.version]
    found = []
    for webhook in webhooks:
        versions = (kind,) if webhook.is_exact else (kind, *others)
        seen_as = next((one for one in versions if _asks(webhook, operation, one, subresource)), None)
        if seen_as is not None:
            found.append(Match(webhook, seen_as))
    return tuple(found)


def _asks(webhook: Webhook, operation: str, kind: Kind, subresource: str) -> bool:
    return any(rule.covers(operation, kind, subresource) for rule in webhook.rules)


# -- requests -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AdmissionRequest:
    """The properties of a request that do not depend on the webhook.

    ``object_kind`` is the kind of the object in the request if it differs from ``kind``, such as ``PodExecOptions``.
    """

    operation: str
    kind: Kind
    subresource: str
    namespace: str
    name: str
    user: UserInfo
    dry_run: bool = False
    field_manager: str = ""
    object_kind: str = ""


#: API groups of objects that only subresources use. Kinds that are not listed are in the core group.
_GROUPS: Final = {"Eviction": "policy", "Scale": "autoscaling"}
_OPTIONS: Final = {"CREATE": "CreateOptions", "UPDATE": "UpdateOptions", "DELETE": "DeleteOptions"}


def review_of(match: Match, asked: AdmissionRequest, uid: str, new: bytes, old: bytes) -> bytes:
    """Build the AdmissionReview for a webhook. ``new`` and ``old`` are objects encoded by :func:`text_of`."""
    request = {"uid": uid, **request_of(match.kind, asked)}
    review = {"kind": "AdmissionReview", "apiVersion": f"admission.k8s.io/{match.webhook.version}", "request": request}
    version = "/".join(filter(None, (request["kind"]["group"], request["kind"]["version"])))
    head = b'{"apiVersion":"%b",' % version.encode()
    objects = (text if text == b"null" else head + text[1:] for text in (new, old))
    return b'%b,"object":%b,"oldObject":%b}}' % (json.dumps(review, separators=(",", ":")).encode()[:-2], *objects)


def text_of(values: Any) -> bytes:
    """Encode an object as JSON without its apiVersion. This is slow for large objects."""
    said = None if values is None else {key: value for key, value in values.items() if key != "apiVersion"}
    return json.dumps(said, separators=(",", ":")).encode()


def request_of(kind: Kind, asked: AdmissionRequest) -> dict[str, Any]:
    """Build an AdmissionRequest without its objects. ``kind`` is in the version that the webhook receives."""
    request: dict[str, Any] = {
        "kind": _kind(kind, asked),
        "resource": _resource(kind),
        "requestKind": _kind(asked.kind, asked),
        "requestResource": _resource(asked.kind),
        "name": asked.name,
        "operation": asked.operation,
        "userInfo": _user(asked.user),
        "dryRun": asked.dry_run,
        "options": None,
    }
    if asked.subresource:
        request["subResource"] = request["requestSubResource"] = asked.subresource
    if asked.namespace:
        request["namespace"] = asked.namespace
    if asked.operation in _OPTIONS:
        options: dict[str, Any] = {"kind": _OPTIONS[asked.operation], "apiVersion": "meta.k8s.io/v1"}
        options |= {"fieldManager": asked.field_manager} if asked.field_manager else {}
        options |= {"dryRun": ["All"]} if asked.dry_run else {}
        request["options"] = options
    return request


def _kind(kind: Kind, asked: AdmissionRequest) -> dict[str, str]:
    if asked.object_kind:
        return {"group": _GROUPS.get(asked.object_kind, ""), "version": "v1", "kind": asked.object_kind}
    return {"group": kind.group, "version": kind.version, "kind": kind.kind}


def _resource(kind: Kind) -> dict[str, str]:
    return {"group": kind.group, "version": kind.version, "resource": kind.resource}


def _user(user: UserInfo) -> dict[str, Any]:
    told: dict[str, Any] = {"username": user.name, "groups": list(user.groups)}
    if user.uid:
        told["uid"] = user.uid
    if user.extra:
        told["extra"] = {key: list(values) for key, values in user.extra.items()}
    return told


# -- answers --------------------------------------------------------------------------------------------------------


class WebhookAnswer(NamedTuple):
    """The answer of a webhook.

    ``patch`` is a JSON patch. ``status`` explains a denial, in the format of Kubernetes' Status.
    """

    allowed: bool
    patch: Sequence[Any]
    status: Mapping[str, Any]
    warnings: Sequence[str]


def read_answer(body: bytes, uid: str, version: str, *, mutating: bool) -> WebhookAnswer:
    """Parse the answer of a webhook.

    Raises:
        ValueError: the answer is invalid or belongs to another request. The message is that of Kubernetes, if it has
            one.
    """
    try:
        said = load_json(body, [])
    except ApiError as error:
        raise ValueError(error.message) from error
    said = said if isinstance(said, dict) else {}
    response = said.get("response")
    if not isinstance(response, dict):
        raise ValueError("webhook response was absent")
    if version == "v1":
        wanted, got = "admission.k8s.io/v1, Kind=AdmissionReview", f"{said.get('apiVersion')}, Kind={said.get('kind')}"
        if got != wanted:
            raise ValueError(f"expected webhook response of {wanted}, got {got:.200}")
        if response.get("uid") != uid:
            raise ValueError(f'expected response.uid="{uid}", got "{response.get("uid", "")!s:.200}"')
    status, warnings = response.get("status") or {}, response.get("warnings") or ()
    if not isinstance(status, dict) or not isinstance(warnings, list | tuple):
        raise ValueError("response.status must be an object, response.warnings a list")
    patch = _patch(response, version, mutating=mutating)
    return WebhookAnswer(
        response.get("allowed") is True, patch, status, [one for one in warnings if isinstance(one, str)]
    )


def _patch(response: Mapping[str, Any], version: str, *, mutating: bool) -> Sequence[Any]:
    patch, form = response.get("patch"), response.get("patchType")
    if not mutating:
        if version == "v1" and (patch or form):
            raise ValueError(f"validating webhook may not return response.{'patch' if patch else 'patchType'}")
        return ()
    if not patch:
        if form and version == "v1":
            raise ValueError("webhook returned response.patchType but not response.patch")
        return ()
    if form is None and version == "v1":
        raise ValueError("webhook returned response.patch but not response.patchType")
    if form not in (None, "JSONPatch"):
        raise ValueError(f'invalid response.patchType of "{form!s:.200}"')
    try:
        found = load_json(base64.b64decode(patch, validate=True))
    except (ApiError, TypeError, binascii.Error) as error:
        raise ValueError(f"response.patch is not a JSON patch in base64: {error}") from error
    if not isinstance(found, list):
        raise ValueError("response.patch must be a list of operations")
    return found


def denial(name: str, status: Mapping[str, Any]) -> ApiError:
    """Build the error for a request that a webhook denied, with the HTTP code and the reason from the webhook."""
    code, reason, message = status.get("code"), status.get("reason"), status.get("message")
    text = f'admission webhook "{name}" denied the request'
    explained = f"{text}: {message or reason}" if message or reason else f"{text} without explanation"
    return ApiError(
        Code.PERMISSION_DENIED,
        explained,
        reason=reason if isinstance(reason, str) else "",
        causes=tuple(_causes(status.get("details"))),
        http_code=code if isinstance(code, int) and 400 <= code <= 599 else 400,
    )


def _causes(details: Any) -> Iterator[FieldCause]:
    causes = details.get("causes") if isinstance(details, dict) else None
    for cause in causes if isinstance(causes, list) else ():
        if isinstance(cause, dict):
            yield FieldCause(*(str(cause.get(name) or "") for name in ("field", "message", "reason")))
