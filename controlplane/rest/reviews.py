"""Reviews, such as SubjectAccessReview and TokenReview. Clients create them as objects to ask who they are and what
they may do. The server answers them and never stores them.

``kubectl auth can-i`` and ``whoami`` ask about the caller, and ``create token`` requests a token for a service account.
Programs that serve other users ask about those users, for which they need the role ``system:auth-delegator``.
Agents and kubelets ask about their callers, which the node authorizer allows.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from controlplane.api.access.gate import Access, forbidden
from controlplane.api.access.node_authorizer import node_of
from controlplane.api.access.tokens import ISSUER
from controlplane.api.registry import Kind, KindTable
from controlplane.api.request import Request
from controlplane.api.rules.rbac import Attributes, Rule
from controlplane.api.rules.users import UserInfo
from controlplane.base.errors import Code
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.errors import ApiError, bad_request
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.parameters import RequestTarget, target_of

__all__ = ["REVIEWS", "answer", "find"]

_audit = logging.getLogger("quarterdeck.audit")

_AUTHORIZATION: Final = "authorization.k8s.io/v1"
_AUTHENTICATION: Final = "authentication.k8s.io/v1"


async def answer(access: Access, request: Request, target: RequestTarget, review: Any) -> dict[str, Any]:
    """Answer a review. Returns the review with its status.

    Raises:
        ApiError: the review cannot be read, or the caller is not authenticated or may not create it.
    """
    request.caller = await access.caller(request)
    kind, caller = target.kind, request.caller.user
    if kind.resource not in _OF_ONESELF:
        attributes = Attributes("create", kind.group, kind.resource, namespace=target.namespace)
        if target.name:
            attributes = Attributes("create", "", "serviceaccounts", "token", target.namespace, target.name)
        if not await access.why(caller, attributes):
            raise forbidden(caller, attributes)
    if not isinstance(review, dict):
        raise bad_request(f"the body is no {kind.kind}")
    status = await _ANSWERS[kind.resource](access, caller, target, _mapping(review, "spec"))
    return {"metadata": {}, **review, "apiVersion": kind.api_version, "kind": kind.kind, "status": status}


async def _own_access(
    access: Access, caller: UserInfo, _target: RequestTarget, spec: Mapping[str, Any]
) -> dict[str, Any]:
    return await _allowed(access, caller, _attributes(spec))


async def _access(access: Access, _caller: UserInfo, target: RequestTarget, spec: Mapping[str, Any]) -> dict[str, Any]:
    attributes, groups = _attributes(spec), _texts(spec, "groups")
    if target.namespace and attributes.namespace != target.namespace:
        raise bad_request(f"spec.resourceAttributes.namespace: Invalid value: must be {target.namespace!r}")
    user = UserInfo(_text(spec, "user"), groups)
    if not (user.name or groups):
        raise bad_request("spec.user: Required value: at least one of user or group must be specified")
    return await _allowed(access, user, attributes)


async def _allowed(access: Access, user: UserInfo, attributes: Attributes) -> dict[str, Any]:
    why = await access.why(user, attributes)
    return {"allowed": True, "reason": why} if why else {"allowed": False}


async def _own_rules(
    access: Access, caller: UserInfo, _target: RequestTarget, spec: Mapping[str, Any]
) -> dict[str, Any]:
    rules: list[Rule] = await access.rules(caller, _text(spec, "namespace"))
    return {
        "resourceRules": [rule.as_json() for rule in rules if not rule.urls],
        "nonResourceRules": [rule.as_json() for rule in rules if rule.urls],
        "incomplete": False,
    }


async def _oneself(
    _access: Access, caller: UserInfo, _target: RequestTarget, _spec: Mapping[str, Any]
) -> dict[str, Any]:
    return {"userInfo": _shown(caller)}


async def _token(access: Access, caller: UserInfo, target: RequestTarget, spec: Mapping[str, Any]) -> dict[str, Any]:
    if node := node_of(caller):
        pod = _mapping(spec, "boundObjectRef")
        asked = api_pb2.CreateTokenRequest(
            namespace=target.namespace,
            service_account=target.name,
            for_pod=_text(pod, "name"),
            pod_uid=_text(pod, "uid"),
            audiences=_texts(spec, "audiences"),
        )
        if why := await access.nodes.why_no_token(node, asked):
            text = f'serviceaccounts "{target.name}" is forbidden: {why}'
            raise ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
    token, expires_s = await access.tokens.issue(target.namespace, target.name, spec)
    expires = time_text(expires_s)
    _audit.info("event=token account=%s/%s expires=%s caller=%r", target.namespace, target.name, expires, caller.name)
    return {"token": token, "expirationTimestamp": expires}


async def _whose(access: Access, _caller: UserInfo, _target: RequestTarget, spec: Mapping[str, Any]) -> dict[str, Any]:
    audiences = _texts(spec, "audiences") or (ISSUER,)
    try:
        user, good_for = await access.tokens.user_of(_text(spec, "token"), audiences)
    except ApiError as error:
        if error.code is not Code.UNAUTHENTICATED:
            raise
        return {"authenticated": False, "error": "the token is not from this cluster, or it is no longer valid"}
    return {"authenticated": True, "user": _shown(user), "audiences": good_for}


def _shown(user: UserInfo) -> dict[str, Any]:
    shown = {"username": user.name, "uid": user.uid, "groups": list(user.groups),
             "extra": {name: list(values) for name, values in user.extra.items()}}  # fmt: skip
    return {name: value for name, value in shown.items() if value}


def _attributes(spec: Mapping[str, Any]) -> Attributes:
    """The attributes of the request that an access review asks about."""
    of_resource, of_url = (_mapping(spec, name) for name in ("resourceAttributes", "nonResourceAttributes"))
    if bool(of_resource) == bool(of_url):
        raise bad_request("spec: want exactly one of resourceAttributes and nonResourceAttributes")
    if of_url:
        return Attributes(_text(of_url, "verb"), url=_text(of_url, "path"))
    names = ("verb", "group", "resource", "subresource", "namespace", "name")
    return Attributes(**{name: _text(of_resource, name) for name in names})


def _mapping(values: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = values.get(name) or {}
    if not isinstance(value, Mapping):
        raise bad_request(f"{name}: Invalid value: must be an object")
    return value


def _text(values: Mapping[str, Any], name: str) -> str:
    value = values.get(name) or ""
    if not isinstance(value, str):
        raise bad_request(f"{name}: Invalid value: must be a string")
    return value


def _texts(values: Mapping[str, Any], name: str) -> tuple[str, ...]:
    listed = values.get(name) or []
    if not isinstance(listed, list) or not all(isinstance(one, str) for one in listed):
        raise bad_request(f"{name}: Invalid value: must be a list of strings")
    return tuple(listed)


_Answer = Callable[[Access, UserInfo, RequestTarget, Mapping[str, Any]], Awaitable[dict[str, Any]]]
_ANSWERS: Final[dict[str, _Answer]] = {
    "selfsubjectaccessreviews": _own_access,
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
    if target is None or target.name or target.kind.namespaced != bool(target.namespace):
        return None
    return target
