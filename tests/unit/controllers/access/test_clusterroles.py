"""Aggregated ClusterRoles contain the rules of the roles that they select."""

from __future__ import annotations

from typing import Any

from controlplane.kube.encoding.unstructured import fields_of
from tests.unit.controllers.workload_rig import fleet

READ = {"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}
WRITE = {"apiGroups": [""], "resources": ["pods"], "verbs": ["delete"]}


def role(name: str, **fields: Any) -> dict[str, Any]:
    meta = {"name": name, "labels": fields.pop("labels", {})}
    return {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": meta, **fields}


async def test_a_sum_of_roles_has_their_rules() -> None:
    """Regression: clients that read such a role found no rules."""
    async with fleet(nodes=0) as f:
        selector = {"matchLabels": {"part": "yes"}}
        await f.cluster.apply(role("sum", aggregationRule={"clusterRoleSelectors": [selector]}))
        for name, rules in (("b", [WRITE, READ]), ("a", [READ])):
            await f.cluster.apply(role(name, labels={"part": "yes"}, rules=rules))
        await f.cluster.apply(role("other", rules=[{**READ, "verbs": ["*"]}]))
        await f.live(0.5)
        assert fields_of(await f.cluster.get("clusterroles", "sum", ""))["rules"] == [READ, WRITE]
        await f.cluster.delete("clusterroles", "b", "")
        await f.live(0.5)
        assert fields_of(await f.cluster.get("clusterroles", "sum", ""))["rules"] == [READ]
        view = fields_of(await f.cluster.get("clusterroles", "view", ""))
        assert view["rules"], "those of system:aggregate-to-view"
