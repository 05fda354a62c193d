"""The roles and bindings that every cluster has, with the names and rules of Kubernetes.

See https://kubernetes.io/docs/reference/access-authn-authz/rbac/#default-roles-and-role-bindings. The roles of
Kubernetes' own controllers are missing, because the controllers are not API users here. Only the role for people on
call is not one of Kubernetes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from controlplane.api.registry import BUILT_IN
from controlplane.api.rules.rbac import GROUP
from controlplane.base.security.identity import ADMINS
from controlplane.kube import backups
from controlplane.kube.users import AUTHENTICATED

__all__ = ["DEFAULTS", "ON_CALL", "OWN_GROUP"]

ON_CALL: Final = "quarterdeck:on-call"
#: The API group of permissions for which there are no objects. See ``transport.authorization``.
OWN_GROUP: Final = "quarterdeck.dev"

_UNAUTHENTICATED: Final = "system:unauthenticated"

_API_VERSION: Final = f"{GROUP}/v1"
_READ: Final = ("get", "list", "watch")
_WRITE: Final = ("create", "delete", "deletecollection", "patch", "update")
_AGGREGATE: Final = "rbac.authorization.k8s.io/aggregate-to-"


def _rule(verbs: Sequence[str], group: str, *resources: str) -> dict[str, Any]:
    return {"verbs": list(verbs), "apiGroups": [group], "resources": list(resources)}


def _urls(*urls: str) -> dict[str, Any]:
    return {"verbs": ["get"], "nonResourceURLs": list(urls)}


def _role(name: str, *rules: Mapping[str, Any], part_of: str = "", sum_of: str = "") -> dict[str, Any]:
    labels = {"kubernetes.io/bootstrapping": "rbac-defaults"}
    if part_of:
        labels[_AGGREGATE + part_of] = "true"
    role: dict[str, Any] = {"apiVersion": _API_VERSION, "kind": "ClusterRole"}
    role["metadata"] = {"name": name, "labels": labels}
    if sum_of:
        role["aggregationRule"] = {"clusterRoleSelectors": [{"matchLabels": {_AGGREGATE + sum_of: "true"}}]}
    return {**role, "rules": list(rules)}


def _binding(name: str, role: str, *groups: str) -> dict[str, Any]:
    meta = {"name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}}
    return {
        "apiVersion": _API_VERSION, "kind": "ClusterRoleBinding", "metadata": meta,
        "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": GROUP, "kind": "Group", "name": group} for group in groups],
    }  # fmt: skip


def _kinds(role: str) -> Iterator[dict[str, Any]]:
    """The rules that a role gets from the declarations of the kinds."""
    for kind in BUILT_IN:
        scale = (f"{kind.resource}/scale",) if kind.scale is not None else ()
        if kind.readers == role:
            status = (f"{kind.resource}/status",) if kind.has_status else ()
            yield _rule(_READ, kind.group, kind.resource, *scale, *status)
        if kind.writers == role:
            yield _rule(_WRITE, kind.group, kind.resource, *scale)


_INTO_PODS: Final = ("pods/attach", "pods/exec", "pods/portforward", "pods/proxy")

_VIEW: Final = (*_kinds("view"), _rule(_READ, "", "bindings", "pods/log"), _rule(_READ, "metrics.k8s.io", "pods"))

_EDIT: Final = (
    *_kinds("edit"),
    _rule((*_READ, *_WRITE), "", *_INTO_PODS, "services/proxy"),
    _rule(("impersonate",), "", "serviceaccounts"),
    _rule(("create",), "", "pods/eviction", "serviceaccounts/token"),
    _rule(_WRITE, "apps", "deployments/rollback"),
)

_ADMIN: Final = (*_kinds("admin"), _rule(("create",), "authorization.k8s.io", "localsubjectaccessreviews"))

_ON_CALL: Final = (
    *(_rule(_READ, kind.group, kind.resource) for kind in BUILT_IN if kind.resource != "secrets"),
    _rule(_READ, "", "pods/log"),
    _rule(_READ, "metrics.k8s.io", "nodes", "pods"),
    _rule(_READ, backups.GROUP, "objectbackups", "volumebackups"),
    _rule(("get",), OWN_GROUP, "diagnoses", "timelines"),
)

_ISSUER_URLS: Final = ("/.well-known/openid-configuration", "/openid/v1/jwks")

#: Extension API servers bind this Role to learn how to authenticate their callers.
_AUTHENTICATION_READER: Final = {
    "apiVersion": _API_VERSION,
    "kind": "Role",
    "metadata": {
        "name": "extension-apiserver-authentication-reader",
        "namespace": "kube-system",
        "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
    },
    "rules": [{**_rule(_READ, "", "configmaps"), "resourceNames": ["extension-apiserver-authentication"]}],
}

DEFAULTS: Final = (
    _role(
        "cluster-admin",
        {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]},
        {"verbs": ["*"], "nonResourceURLs": ["*"]},
    ),
    # Each of these three roles includes the rules of the next one. Operators of custom resources add rules to them by
    # these labels. The rules listed here have no effect; they are only informative.
    _role("admin", *_ADMIN, *_EDIT, *_VIEW, sum_of="admin"),
    _role("edit", *_EDIT, *_VIEW, sum_of="edit", part_of="admin"),
    _role("view", *_VIEW, sum_of="view", part_of="edit"),
    _role(ON_CALL, *_ON_CALL),
    _role("system:aggregate-to-admin", *_ADMIN, part_of="admin"),
    _role("system:aggregate-to-edit", *_EDIT, part_of="edit"),
    _role("system:aggregate-to-view", *_VIEW, part_of="view"),
    _role(
        "system:basic-user",
        _rule(("create",), "authorization.k8s.io", "selfsubjectaccessreviews", "selfsubjectrulesreviews"),
        _rule(("create",), "authentication.k8s.io", "selfsubjectreviews"),
    ),
    _role(
        "system:discovery",
        _urls("/api", "/api/*", "/apis", "/apis/*", "/healthz", "/livez", "/openapi", "/openapi/*", "/readyz",
              "/version", "/version/"),
    ),
    _role("system:public-info-viewer", _urls("/healthz", "/livez", "/readyz", "/version", "/version/")),
    # For programs that must identify and authorize their own callers, such as metrics servers.
    _role(
        "system:auth-delegator",
        _rule(("create",), "authentication.k8s.io", "tokenreviews"),
        _rule(("create",), "authorization.k8s.io", "subjectaccessreviews"),
    ),
    _role("system:service-account-issuer-discovery", _urls(*_ISSUER_URLS, *(f"{url}/" for url in _ISSUER_URLS))),
    _AUTHENTICATION_READER,
    _binding("cluster-admin", "cluster-admin", ADMINS),
    _role("system:cluster-trust-bundle-discovery", _rule(_READ, "certificates.k8s.io", "clustertrustbundles")),
    _binding("system:cluster-trust-bundle-discovery", "system:cluster-trust-bundle-discovery",
             "system:serviceaccounts"),
    _binding("system:basic-user", "system:basic-user", AUTHENTICATED),
    _binding("system:discovery", "system:discovery", AUTHENTICATED),
    _binding("system:public-info-viewer", "system:public-info-viewer", AUTHENTICATED, _UNAUTHENTICATED),
    _binding(
        "system:service-account-issuer-discovery", "system:service-account-issuer-discovery", "system:serviceaccounts"
    ),
)  # fmt: skip
