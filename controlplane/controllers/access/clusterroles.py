"""The ClusterRole aggregation controller. It copies rules into each role that has an ``aggregationRule``, from the
roles that the rule selects.

Authorization does not depend on these copies, because it evaluates the selectors itself (``api.rules.rbac``). The
copies are for users and clients that read the role.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from controlplane.api.rules.rbac import GROUP, selects
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["ClusterRoleAggregation"]

_KIND: Final = KindInfo(Unstructured, "ClusterRole", f"{GROUP}/v1", "clusterroles", "unstructured", False)
#: Delay before a reconcile, so that roles that change together are aggregated together.
_GATHER_S: Final = 0.1


class ClusterRoleAggregation(Controller):
    """Aggregate ClusterRoles. The keys are the names of aggregated roles."""

    name = "clusterrole-aggregation"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._roles = env.caches.of(_KIND.as_type)
        self._roles.on_change(self._changed)

    def keys(self) -> Iterable[str]:
        return [role.metadata.name for role in self._roles.list() if _selectors(fields_of(role)) is not None]

    def _changed(self, _old: Unstructured | None, _new: Unstructured | None) -> None:
        for name in self.keys():
            self.enqueue(name, _GATHER_S)

    async def reconcile(self, key: str) -> float | None:
        role = self._roles.get(key, "")
        fields = {} if role is None else fields_of(role)
        selectors = _selectors(fields)
        if role is None or selectors is None:
            return None
        rules: list[Any] = []
        for other in sorted(self._roles.list(), key=lambda one: one.metadata.name):
            chosen = any(selects(selector, other.metadata.labels) for selector in selectors)
            if chosen and other.metadata.name != key:
                rules += [rule for rule in fields_of(other).get("rules") or () if rule not in rules]
        if rules != (fields.get("rules") or []):
            changed = Unstructured()
            changed.CopyFrom(role)
            set_fields(changed, {**fields, "rules": rules})
            await self.env.client.update(changed)
        return None


def _selectors(fields: Mapping[str, Any]) -> list[Mapping[str, Any]] | None:
    """The selectors of the roles to aggregate, or None if the role has no ``aggregationRule``."""
    rule = fields.get("aggregationRule")
    return rule.get("clusterRoleSelectors") or [] if isinstance(rule, dict) else None
