"""The API refuses a NetworkPolicy that would isolate no pod because of a typing error."""

from __future__ import annotations

import re
from typing import Any

import pytest

from controlplane.api.codec import read_inner
from controlplane.api.kinds import ServedKinds
from controlplane.kube.errors import InvalidError

POLICIES = ServedKinds().of_resource("networkpolicies")


def policy(**spec: Any) -> Any:
    values = {"metadata": {"name": "a", "namespace": "default"}, "spec": spec}
    return read_inner(POLICIES, {"apiVersion": POLICIES.api_version, "kind": POLICIES.kind, **values})


def selecting(operator: str) -> dict[str, Any]:
    return {"matchExpressions": [{"key": "app", "operator": operator, "values": ["web"]}]}


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"policyTypes": ["Egress", "ingress"]}, "spec.policyTypes[1]"),
        ({"podSelector": selecting("in")}, "spec.podSelector.matchExpressions[0].operator"),
    ],
)
def test_an_invalid_direction_or_selector_is_refused_unless_it_is_already_stored(
    spec: dict[str, Any], field: str
) -> None:
    with pytest.raises(InvalidError, match=re.escape(field)):
        POLICIES.check(policy(**spec))
    POLICIES.check_update(policy(**spec, ingress=[{}]), policy(**spec))


def test_a_valid_policy_is_accepted() -> None:
    POLICIES.check(policy(podSelector=selecting("In"), policyTypes=["Ingress", "Egress"], ingress=[{}]))
