"""The status of a ValidatingAdmissionPolicy reports the type errors of its expressions."""

from __future__ import annotations

from controlplane.kube.encoding.unstructured import to_values
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.admissionregistration_v1_pb2 import ValidatingAdmissionPolicy
from tests.unit.api.admission.admission_policies_support import MAPS, policy
from tests.unit.controllers.real_api_support import replica

DEPLOYMENTS = [{**MAPS, "apiGroups": ["apps"], "resources": ["deployments"]}]


async def warnings_of(made, manifest) -> dict[str, str]:
    await made.cluster.apply(manifest)
    await made.live(0.3)
    stored = await made.client.get(info_of(ValidatingAdmissionPolicy).as_type, "p", namespace="")
    status = to_values(stored)["status"]
    assert status["observedGeneration"] == stored.metadata.generation
    return {one["fieldRef"]: one["warning"] for one in status["typeChecking"].get("expressionWarnings", ())}


async def test_warnings_follow_each_generation() -> None:
    right = policy(
        "object.spec.replicas > 1 && object.metadata.labels.a == object.metadata.namespace",
        "oldObject == null || object.spec.template.spec.containers.all(c, c.resources.limits.cpu == '1')",
        rules=DEPLOYMENTS,
    )
    wrong = {"expression": "object.spec.replicas > '1'", "messageExpression": "'has ' + object.spec.replicas"}
    async with replica() as made:
        assert await warnings_of(made, right) == {}
        found = await warnings_of(made, policy(wrong, rules=DEPLOYMENTS))
        assert "overload for '_>_' applied to '(int, string)'" in found["spec.validations[0].expression"]
        assert "overload for '_+_' applied to '(string, int)'" in found["spec.validations[0].messageExpression"]
        assert await warnings_of(made, policy(wrong, rules=[{**MAPS, "resources": ["*"]}])) == {}


async def test_custom_kinds_variables_and_parameters_have_types() -> None:
    schema = {"type": "object", "properties": {"count": {"type": "integer"}}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "boats", "kind": "Boat"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    }
    manifest = policy(
        "object.count > size(object.metadata.labels)",
        "variables.boat.masts < 3",
        "params.data.limit > 1",
        rules=[{**MAPS, "apiGroups": ["example.com"], "resources": ["boats"]}],
        variables=[{"name": "boat", "expression": "object"}],
        paramKind={"apiVersion": "v1", "kind": "ConfigMap"},
    )
    async with replica() as made:
        await made.cluster.apply(definition)
        await made.live(0.3)
        field, parameter = (await warnings_of(made, manifest)).values()
    assert field.startswith("example.com/v1, Kind=Boat: ERROR: <input>:1:15: undefined field 'masts'")
    assert "applied to '(string, int)'" in parameter
