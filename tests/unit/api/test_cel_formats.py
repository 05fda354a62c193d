"""Rules in CEL see the values of a schema's formats as Kubernetes does, and have the documented length."""

from __future__ import annotations

import pytest

from tests.manual.limits import _SECTIONS
from tests.unit.api.admission.admission_policies_support import policy, refused
from tests.unit.api.support import Cluster


@pytest.mark.parametrize(("text", "same"), [("5 millis", "5ms"), ("1d12h", "36h"), ("2 Weeks", "336h")])
async def test_a_rule_reads_every_valid_duration_of_a_schema(cluster: Cluster, text: str, same: str) -> None:
    field = {
        "type": "string",
        "format": "duration",
        "x-kubernetes-validations": [{"rule": f"self == duration('{same}')"}],
    }
    schema = {"type": "object", "properties": {"every": {**field, "default": text}}}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    names = {"plural": "timers", "kind": "Timer"}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "timers.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": names, "versions": [version]},
    }
    assert not await refused(cluster, definition)
    schema["properties"]["every"]["default"] = "5m"
    assert "failed rule" in await refused(cluster, definition)


async def test_an_expression_of_a_policy_may_be_about_as_long_as_the_manual_says(cluster: Cluster) -> None:
    limit = int(_SECTIONS["CEL"]["characters of an expression"])
    assert not await refused(cluster, policy(f"'{'a' * (limit - 100)}' != ''"))
    assert "shorten it" in await refused(cluster, policy(f"'{'a' * limit}' != ''"))
