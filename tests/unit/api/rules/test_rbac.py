"""Roles and bindings: the permissions that they grant by Kubernetes' rules."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.access.default_roles import DEFAULTS
from controlplane.api.rules.rbac import GROUP, RbacPolicy, parse_binding, parse_role, parse_rules
from controlplane.kube.errors import InvalidError
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster

ALICE = UserInfo("alice", ("devs",))
READ_PODS = {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "pods/log"]}


def policy_of(*manifests: dict[str, Any]) -> RbacPolicy:
    roles, bindings = [], []
    for one in manifests:
        meta = one["metadata"]
        where = meta.get("namespace", ""), meta["name"]
        if one["kind"].endswith("Role"):
            roles.append(parse_role(*where, meta.get("labels", {}), one))
        else:
            bindings.append(parse_binding(*where, one))
    return RbacPolicy(roles, bindings)


def role(name: str, *rules: Any, namespace: str = "", **fields: Any) -> dict[str, Any]:
    meta = {"name": name, "namespace": namespace, "labels": fields.pop("labels", {})}
    return {"kind": "Role" if namespace else "ClusterRole", "metadata": meta, "rules": list(rules), **fields}


def bound(role: str, *subjects: dict[str, str], namespace: str = "", kind: str = "ClusterRole") -> dict[str, Any]:
    return {
        "kind": "RoleBinding" if namespace else "ClusterRoleBinding",
        "metadata": {"name": f"to-{role}", "namespace": namespace},
        "roleRef": {"kind": kind, "name": role},
        "subjects": list(subjects or ({"kind": "User", "name": "alice"},)),
    }


def test_without_a_binding_nobody_may_do_anything() -> None:
    assert not policy_of(role("reader", READ_PODS)).why(ALICE, Attributes("get", resource="pods"))


def test_a_cluster_role_bound_in_a_namespace_applies_only_there() -> None:
    policy = policy_of(role("reader", READ_PODS), bound("reader", namespace="a"))
    why = policy.why(ALICE, Attributes("get", resource="pods", namespace="a", name="x"))
    assert why == 'RBAC: allowed by RoleBinding "to-reader/a" of ClusterRole "reader" to User "alice"'
    assert not policy.why(ALICE, Attributes("get", resource="pods", namespace="b"))
    assert not policy.why(ALICE, Attributes("list", resource="pods")), "all namespaces"
    assert not policy.why(UserInfo("bob"), Attributes("get", resource="pods", namespace="a"))


def test_a_role_applies_only_in_its_namespace() -> None:
    """A ClusterRoleBinding that names a Role must not resolve to the ClusterRole of the same name."""
    everything = role("r", {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]})
    policy = policy_of(everything, role("r", READ_PODS, namespace="a"), bound("r", namespace="a", kind="Role"))
    assert policy.why(ALICE, Attributes("get", resource="pods", namespace="a"))
    assert not policy.why(ALICE, Attributes("delete", resource="pods", namespace="a"))
    assert not policy_of(everything, bound("r", kind="Role")).why(ALICE, Attributes("get", resource="pods"))


@pytest.mark.parametrize(
    ("rule", "asked", "allowed"),
    [
        (READ_PODS, Attributes("get", resource="pods", subresource="log"), True),
        (READ_PODS, Attributes("get", resource="pods", subresource="exec"), False),
        (READ_PODS, Attributes("get", "metrics.k8s.io", "pods"), False),
        (READ_PODS, Attributes("watch", resource="pods"), False),
        ({**READ_PODS, "resourceNames": ["x"]}, Attributes("get", resource="pods", name="x"), True),
        ({**READ_PODS, "resourceNames": ["x"]}, Attributes("get", resource="pods", name="y"), False),
        ({**READ_PODS, "resourceNames": ["x"]}, Attributes("list", resource="pods"), False),
        ({**READ_PODS, "resourceNames": "x"}, Attributes("get", resource="pods", name="y"), False),
        ({**READ_PODS, "resources": ["*/log"]}, Attributes("get", resource="pods", subresource="log"), True),
        ({**READ_PODS, "resources": ["*/log"]}, Attributes("get", resource="pods"), False),
        ({**READ_PODS, "resources": ["*"]}, Attributes("get", resource="nodes", subresource="status"), True),
        ({"verbs": ["get"], "nonResourceURLs": ["/healthz/*"]}, Attributes("get", url="/healthz/etcd"), True),
        ({"verbs": ["get"], "nonResourceURLs": ["/healthz/*"]}, Attributes("get", url="/metrics"), False),
        ({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}, Attributes("get", url="/metrics"), False),
    ],
)
def test_a_rule_allows_what_it_names(rule: dict[str, Any], asked: Attributes, allowed: bool) -> None:
    assert bool(policy_of(role("r", rule), bound("r")).why(ALICE, asked)) is allowed


def test_groups_and_service_accounts_are_subjects() -> None:
    account = {"kind": "ServiceAccount", "name": "robot"}
    policy = policy_of(role("r", READ_PODS), bound("r", {"kind": "Group", "name": "devs"}, account, namespace="a"))
    asked = Attributes("get", resource="pods", namespace="a")
    assert policy.why(UserInfo("carol", ("devs",)), asked)
    assert policy.why(UserInfo("system:serviceaccount:a:robot"), asked), "of the binding's own namespace"
    assert not policy.why(UserInfo("system:serviceaccount:b:robot"), asked)
    assert not policy.why(UserInfo("devs"), asked), "a user is no group"


def test_an_aggregated_role_has_the_rules_of_those_it_selects() -> None:
    def summed(name: str, label: str, **labels: str) -> dict[str, Any]:
        selectors = {"clusterRoleSelectors": [{"matchExpressions": [{"key": label, "operator": "Exists"}]}]}
        return role(name, labels=labels, aggregationRule=selectors)

    part = role("part", READ_PODS, labels={"inner": "yes"})
    # The two aggregated roles include each other.
    policy = policy_of(
        summed("outer", "middle", inner="yes"), summed("mid", "inner", middle="yes"), part, bound("outer")
    )
    assert policy.why(ALICE, Attributes("get", resource="pods"))
    assert not policy.why(ALICE, Attributes("delete", resource="pods"))


def test_malformed_rules_and_subjects_grant_nothing() -> None:
    odd: list[Any] = [None, 5, [], {"verbs": "get"}, {"verbs": [7], "apiGroups": [""], "resources": ["pods"]}]
    assert not any(rule.allows(Attributes("get", resource="pods")) for rule in parse_rules(odd))
    assert parse_rules({"verbs": ["*"]}) == ()
    assert (
        parse_binding(
            "", "b", {"roleRef": 3, "subjects": [None, {"kind": "User"}, {"kind": "Dog", "name": "x"}]}
        ).subjects
        == ()
    )


def test_a_user_with_every_permission_is_recognized_by_a_single_check() -> None:
    policy = policy_of(*DEFAULTS)
    assert policy.may_everything(UserInfo("x", ("system:masters",)))
    assert policy.why(UserInfo("x", ("system:masters",)), Attributes("get", url="/metrics"))
    assert not policy.may_everything(UserInfo("x", ("quarterdeck:users", "system:authenticated")))
    assert not policy.may_everything(UserInfo("system:serviceaccount:a:robot", ("system:authenticated",)))


def test_the_default_roles_have_the_permissions_that_kubernetes_documents() -> None:
    def may(name: str, verb: str, resource: str, group: str = "", part: str = "") -> bool:
        policy = policy_of(*DEFAULTS, bound(name, namespace="a"))
        return bool(policy.why(ALICE, Attributes(verb, group, resource, part, "a")))

    assert may("view", "list", "deployments", "apps")
    assert may("view", "list", "events")
    assert may("view", "list", "events", "events.k8s.io")
    assert not may("view", "get", "secrets")
    assert not may("view", "create", "pods")
    assert may("edit", "get", "secrets")
    assert may("edit", "create", "pods", part="exec")
    assert may("edit", "list", "deployments", "apps"), "what view has"
    assert not may("edit", "create", "rolebindings", "rbac.authorization.k8s.io")
    assert may("admin", "create", "rolebindings", "rbac.authorization.k8s.io")
    assert may("admin", "create", "pods"), "what edit has"
    assert not may("admin", "update", "namespaces")


def test_a_user_cannot_grant_permissions_that_they_lack() -> None:
    policy = policy_of(role("r", READ_PODS, {"verbs": ["get"], "nonResourceURLs": ["/a/*"]}), bound("r"))

    def lacking(**rule: Any) -> list[dict[str, Any]]:
        return [one.as_json() for one in policy.lacking(ALICE, "", parse_rules([{**READ_PODS, **rule}]))]

    assert lacking() == []
    assert lacking(verbs=["get", "delete"], resources=["pods"]) == [
        {"verbs": ["delete"], "apiGroups": [""], "resources": ["pods"]}
    ]
    assert lacking(verbs=["*"], resources=["pods"])
    assert lacking(apiGroups=["*"], resources=["pods"])
    assert lacking(resources=["*"])
    assert lacking(resourceNames=["x"]) == []
    urls = parse_rules([{"verbs": ["get"], "nonResourceURLs": ["/a/b", "/*"]}])
    assert [one.urls for one in policy.lacking(ALICE, "", urls)] == [("/*",)]


def test_one_name_gives_no_right_to_grant_all_names() -> None:
    policy = policy_of(role("r", {**READ_PODS, "resourceNames": ["x"]}), bound("r"))
    assert policy.lacking(ALICE, "", parse_rules([READ_PODS]))
    assert not policy.lacking(ALICE, "", parse_rules([{**READ_PODS, "resourceNames": ["x"]}]))


def test_a_role_too_long_to_compare_is_refused_at_once() -> None:
    many = [f"v{number}" for number in range(1_000)]
    with pytest.raises(ValueError, match="more than 20000 permissions"):
        policy_of().lacking(ALICE, "", parse_rules([{"verbs": many, "apiGroups": many, "resources": many}]))


def test_an_aggregated_role_is_computed_once_for_all_its_bindings() -> None:
    """Regression: a thousand bindings to ``admin`` blocked the event loop for two seconds, and the leader lost its
    term."""
    selector = {"clusterRoleSelectors": [{"matchLabels": {"to": "all"}}]}
    policy = policy_of(role("reader", READ_PODS, labels={"to": "all"}), role("all", aggregationRule=selector))
    first = policy.rules_of_role("", "all")
    assert first == parse_rules([READ_PODS])
    assert policy.rules_of_role("", "all") is first


@pytest.mark.parametrize("kind", ["RoleBinding", "ClusterRoleBinding"])
async def test_the_role_of_a_binding_is_immutable(kind: str) -> None:
    """Otherwise a caller who may only change the subjects of a binding could give them another role."""
    cluster = await Cluster().start()
    ref = {"apiGroup": GROUP, "kind": "ClusterRole", "name": "view"}
    meta = {"name": "b", **({"namespace": "default"} if kind == "RoleBinding" else {})}
    binding = {"apiVersion": f"{GROUP}/v1", "kind": kind, "metadata": meta, "roleRef": ref}
    await cluster.apply(binding)
    with pytest.raises(InvalidError, match=r"roleRef: Invalid value: \{.*edit.*\}: cannot change roleRef"):
        await cluster.apply({**binding, "roleRef": {**ref, "name": "edit"}})
    subjects = [{"kind": "User", "name": "alice", "apiGroup": GROUP}]
    assert (await cluster.apply({**binding, "subjects": subjects})).outcome == api_pb2.ApplyResponse.CONFIGURED
