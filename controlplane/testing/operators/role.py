"""The permissions that an operator has used, as roles."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import yaml

from controlplane.kube.encoding.documents import dump_yaml
from controlplane.testing.operators.records import OperatorCall

__all__ = ["UsedPermission", "permissions_in", "roles_yaml"]


class UsedPermission(NamedTuple):
    """A verb on a resource. The namespace is empty for cluster-scoped kinds and for requests across namespaces."""

    namespace: str
    group: str
    resource: str
    verb: str


def permissions_in(calls: Iterable[OperatorCall]) -> set[UsedPermission]:
    found = set()
    for call in calls:
        verbs = {call.verb}
        if call.verb in ("patch", "update") and call.code == 201:  # it has created the object
            verbs.add("create")
        if call.verb == "watch" and call.may_be_stale:  # a client lists if the server does not stream lists
            verbs.add("list")
        if call.code == 101 and call.verb == "create":  # a WebSocket begins with GET
            verbs.add("get")
        found |= {UsedPermission(call.namespace, call.group, call.resource, verb) for verb in verbs}
    return found


def roles_yaml(permissions: Collection[UsedPermission], name: str = "operator") -> str:
    """Return a Role for each namespace, and a ClusterRole for the requests that no Role can allow."""
    everywhere = {one for one in permissions if not one.namespace}
    roles = []
    for namespace in sorted({one.namespace for one in permissions}):
        own = [one for one in permissions if one.namespace == namespace]
        if rules := _rules(one for one in own if not namespace or one._replace(namespace="") not in everywhere):
            metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
            head = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role" if namespace else "ClusterRole"}
            roles.append(dump_yaml(head | {"metadata": metadata}) + "rules:\n" + "".join(rules))
    return "---\n".join(roles)


def _rules(permissions: Iterable[UsedPermission]) -> list[str]:
    verbs: dict[tuple[str, str], set[str]] = defaultdict(set)
    for one in permissions:
        verbs[one.group, one.resource].add(one.verb)
    resources: dict[tuple[str, tuple[str, ...]], list[str]] = defaultdict(list)
    for (group, resource), used in sorted(verbs.items()):
        resources[group, tuple(sorted(used))].append(resource)
    rules: list[dict[str, Any]] = [
        {"apiGroups": [group], "resources": names, "verbs": list(used)} for (group, used), names in resources.items()
    ]
    return [f"- {yaml.safe_dump(rule, default_flow_style=True, width=10_000)}" for rule in rules]
