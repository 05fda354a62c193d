"""Reviews, such as SubjectAccessReview and TokenReview. Clients create them as objects to ask who they are and what
they may do. The server answers them and never stores them.

``kubectl auth can-i`` and ``whoami`` ask about the caller, and ``create token`` requests a token for a service account.
Programs that serve other users ask about those users, for which they need the role ``system:auth-delegator``.
Agents and kubelets ask about their callers, which the node authorizer allows.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from controlplane.api.access.gate import Access, forbidden
from controlplane.api.access.node_authorizer import node_of
from controlplane.api.access.token_keys import LIFE_S_MAX
from controlplane.api.access.tokens import LIFE_S, LIFE_S_MIN
from controlplane.api.kind import invalid
from controlplane.api.ownership.managers import manager_of
from controlplane.api.ownership.recording import FieldWriter, record_create
from controlplane.api.registry import Kind, KindTable
from controlplane.api.request import Request
from controlplane.api.rules.authorization import AccessReview, unreadable_selectors, validate_access_review
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.security.identity import ADMINS
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.jsonpb import MessageReader, time_text, to_json
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.errors import ApiError, bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.k8s import authentication_v1_pb2 as authentication
from controlplane.pb.k8s import authorization_v1_pb2 as authorization
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.request_parsing import RequestTarget, target_of

__all__ = ["REVIEWS", "answer", "find"]

_audit = logging.getLogger("quarterdeck.audit")

_AUTHORIZATION: Final = "authorization.k8s.io/v1"
_AUTHENTICATION: Final = "authentication.k8s.io/v1"
#: Kubernetes refuses longer lifetimes of tokens.
_REQUESTED_S_MAX: Final = 1 << 32


@dataclass(frozen=True, slots=True)
class _Question:
    """The circumstances of a review."""

    access: Access
    request: Request
    target: RequestTarget

    @property
    def caller(self) -> UserInfo:
        return self.request.caller.user


async def answer(
    access: Access, request: Request, target: RequestTarget, sent: Any, manager: str = ""
) -> dict[str, Any]:
    """Answer a review. Returns the review with its status. ``manager`` is the field manager that the request names.

    Raises:
        ApiError: the review cannot be read or is invalid, or the caller is not authenticated or may not create it.
    """
    request.caller = await access.caller(request)
    kind, caller = target.kind, request.caller.user
    if kind.resource not in _OF_ONESELF:
        attributes = Attributes("create", kind.group, kind.resource, namespace=target.namespace)
        if target.name:
            attributes = Attributes("create", "", "serviceaccounts", "token", target.namespace, target.name)
        if not await access.why(caller, attributes):
            raise forbidden(caller, attributes)
    review = _read(sent, target, request)
    writer = FieldWriter(manager or manager_of(request.headers), access.tokens.now_s(), "token" if target.name else "")
    await call_cooperatively(review.ByteSize(), _record_owner, kind, review, writer)
    await _ANSWERS[kind.resource](_Question(access, request, target), review)
    return {"kind": kind.kind, "apiVersion": kind.api_version, **answer_json(review)}


def _read(sent: Any, target: RequestTarget, request: Request) -> Any:
    """Convert the body of a request to the message of its kind, without a status."""
    kind = target.kind
    if not isinstance(sent, dict):
        raise bad_request(f"the body is not a valid {kind.kind}: it must be an object")
    for field, wanted in (("apiVersion", kind.api_version), ("kind", kind.kind)):
        if sent.get(field) not in (None, "", wanted):
            raise bad_request(f"the {field} of the object does not match the path ({wanted})")
    review = getattr(authentication if kind.api_version == _AUTHENTICATION else authorization, kind.kind)()
    reader = MessageReader(unknown=request.warnings.unknown, like_go=True)
    reader.read({name: value for name, value in sent.items() if name not in ("apiVersion", "kind")}, review)
    if reader.faults:
        problems = ", ".join(f"{cause.field}: {cause.message}" for cause in reader.faults)
        raise bad_request(f'{kind.kind} in version "{kind.version}" cannot be handled as a {kind.kind}: {problems}')
    request.warnings.check(kind)
    meta = review.metadata
    if target.namespace and meta.namespace not in ("", target.namespace):
        raise bad_request("the namespace of the provided object does not match the namespace sent on the request")
    meta.namespace = target.namespace
    for name in ("uid", "selfLink", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"):
        meta.ClearField(name)
    review.ClearField("status")
    if isinstance(review, authentication.TokenRequest) and not review.spec.HasField("expirationSeconds"):
        review.spec.expirationSeconds = LIFE_S
    return review


def _record_owner(kind: Kind, review: Any, writer: FieldWriter) -> None:
    """Set the ``managedFields`` that Kubernetes shows in the answer, although nothing is stored."""
    obj = api_pb2.Unstructured(api_version=kind.api_version, kind=kind.kind, metadata=review.metadata)
    set_fields(obj, to_json(review))
    record_create(kind, obj, writer)
    review.metadata.CopyFrom(obj.metadata)


async def _access(question: _Question, review: AccessReview) -> None:
    faults = FieldErrors()
    validate_access_review(review, faults)
    if faults.causes:
        raise invalid(replace(question.target.kind, kind=""), "", faults)  # Kubernetes names only the group
    user, url, resource = question.caller, review.spec.nonResourceAttributes, review.spec.resourceAttributes
    if not isinstance(review, authorization.SelfSubjectAccessReview):
        user = UserInfo(review.spec.user, tuple(review.spec.groups))
    names = ("verb", "group", "resource", "subresource", "namespace", "name")
    attributes = Attributes(**{name: getattr(resource, name) for name in names})
    if review.spec.HasField("nonResourceAttributes"):
        attributes = Attributes(url.verb, url=url.path)
    why = await question.access.why(user, attributes)
    review.status.allowed, review.status.evaluationError = bool(why), "; ".join(unreadable_selectors(review))
    if ADMINS not in user.groups:  # Kubernetes gives no reason for this group
        review.status.reason = why


async def _own_rules(question: _Question, review: authorization.SelfSubjectRulesReview) -> None:
    if not review.spec.namespace:
        raise bad_request("no namespace on request: set spec.namespace")
    rules = await question.access.rules(question.caller, review.spec.namespace)
    review.ClearField("metadata")
    review.ClearField("spec")
    for rule in rules:
        verbs = sorted(rule.verbs)
        if rule.resources:
            groups, resources, names = map(sorted, (rule.groups, rule.resources, rule.names))
            review.status.resourceRules.add(verbs=verbs, apiGroups=groups, resources=resources, resourceNames=names)
        if rule.urls:
            review.status.nonResourceRules.add(verbs=verbs, nonResourceURLs=rule.urls)


async def _oneself(question: _Question, review: authentication.SelfSubjectReview) -> None:
    review.ClearField("metadata")
    review.metadata.creationTimestamp.seconds = question.access.tokens.now_s()
    _describe(question.caller, review.status.userInfo)


async def _token(question: _Question, review: authentication.TokenRequest) -> None:
    access, target, meta, spec = question.access, question.target, review.metadata, review.spec
    if not spec.audiences:
        spec.audiences.extend(access.tokens.audiences)
    faults = FieldErrors()
    if meta.name not in ("", target.name):
        faults.invalid("metadata.name", meta.name, "must match the service account name if specified")
    faults.between("spec.expirationSeconds", spec.expirationSeconds, LIFE_S_MIN, _REQUESTED_S_MAX)
    if faults.causes:
        raise invalid(target.kind, target.name if meta.name not in ("", target.name) else "", faults)
    if spec.expirationSeconds > LIFE_S_MAX:
        shortened = f"requested expiration of {spec.expirationSeconds} seconds shortened to {LIFE_S_MAX} seconds"
        question.request.warnings.warn([shortened])
        spec.expirationSeconds = LIFE_S_MAX
    await _restrict_node(question, spec)
    meta.name, meta.uid = target.name, await access.tokens.account_uid(target.namespace, target.name)
    if spec.attestations:
        faults.invalid("spec.attestations", "(set)", "attestations are not supported; remove the field")
        raise invalid(target.kind, "", faults)
    token, expires_s = await access.tokens.issue(target.namespace, target.name, to_json(spec))
    if access.tokens.before_handing_out is not None:
        await access.tokens.before_handing_out(question.request, target.namespace, target.name)
    meta.creationTimestamp.seconds = expires_s - spec.expirationSeconds
    review.status.token, review.status.expirationTimestamp.seconds = token, expires_s
    expires, caller = time_text(expires_s), question.caller.name
    _audit.info("event=token account=%s/%s expires=%s caller=%r", target.namespace, target.name, expires, caller)


async def _restrict_node(question: _Question, spec: authentication.TokenRequestSpec) -> None:
    """Refuse the request of a node for a token that is not bound to one of its pods."""
    if node := node_of(question.caller):
        target, bound = question.target, spec.boundObjectRef
        asked = api_pb2.CreateTokenRequest(
            namespace=target.namespace,
            service_account=target.name,
            for_pod=bound.name if bound.kind == "Pod" else "",
            pod_uid=bound.uID,
            audiences=() if spec.audiences == question.access.tokens.audiences else spec.audiences,
        )
        if why := await question.access.nodes.why_no_token(node, asked):
            text = f'serviceaccounts "{target.name}" is forbidden: {why}'
            raise ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")


async def _whose(question: _Question, review: authentication.TokenReview) -> None:
    if not review.spec.token:
        raise bad_request("token is required for TokenReview in authentication")
    try:
        user, audiences = await question.access.user_of_token(review.spec.token, review.spec.audiences)
    except ApiError as error:
        if error.code is not Code.UNAUTHENTICATED:
            raise
        review.status.error = "invalid bearer token"
        return
    review.status.authenticated = True
    review.status.audiences.extend(audiences)
    _describe(user, review.status.user)


def _describe(user: UserInfo, into: authentication.UserInfo) -> None:
    into.username, into.uid = user.name, user.uid
    into.groups.extend(user.groups)
    for name, values in user.extra.items():
        into.extra[name].items.extend(values)


#: The functions that complete a review, by its resource.
_ANSWERS: Final[dict[str, Callable[[_Question, Any], Awaitable[None]]]] = {
    "selfsubjectaccessreviews": _access,
    "selfsubjectrulesreviews": _own_rules,
    "subjectaccessreviews": _access,
    "localsubjectaccessreviews": _access,
    "selfsubjectreviews": _oneself,
    "tokenrequests": _token,
    "tokenreviews": _whose,
}
_OF_ONESELF: Final = frozenset({"selfsubjectaccessreviews", "selfsubjectrulesreviews", "selfsubjectreviews"})


def _review(api_version: str, kind: str) -> Kind:
    resource, namespaced = f"{kind.lower()}s", kind.startswith("Local")
    return Kind(api_version, kind, resource, (), namespaced, api_pb2.Unstructured, "unstructured")


#: All kinds of reviews. Their only verb is create.
REVIEWS: Final = KindTable(
    (
        _review(_AUTHENTICATION, "SelfSubjectReview"),
        _review(_AUTHENTICATION, "TokenReview"),
        _review(_AUTHORIZATION, "LocalSubjectAccessReview"),
        _review(_AUTHORIZATION, "SelfSubjectAccessReview"),
        _review(_AUTHORIZATION, "SelfSubjectRulesReview"),
        _review(_AUTHORIZATION, "SubjectAccessReview"),
    )
)
_TOKEN_REQUEST: Final = _review(_AUTHENTICATION, "TokenRequest")


def find(api_version: str, parts: Sequence[str]) -> RequestTarget | None:
    """The target of a POST to this path, or None if it is not a review. The target of a TokenRequest is the service
    account."""
    match api_version, *parts:
        case "v1", "namespaces", namespace, "serviceaccounts", name, "token":
            return RequestTarget(_TOKEN_REQUEST, namespace, name)
    target = target_of(REVIEWS, api_version, parts)
    if target is None or target.name or target.subresource or target.kind.namespaced != bool(target.namespace):
        return None
    return target
