"""Which requests match a webhook's rules, and which webhook answers are valid."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from controlplane.api.extensions.admission_match import denial, find, read_answer, webhook_of
from controlplane.api.kinds import ServedKinds

KINDS = ServedKinds()


def covers(kind: str, subresource: str = "", operation: str = "CREATE", **rule: Any) -> bool:
    said = {"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"], **rule}
    entry = {"name": "a", "clientConfig": {"url": "https://a"}, "rules": [said], "admissionReviewVersions": ["v1"]}
    webhook = webhook_of(entry, mutates=False)
    return bool(find([webhook], operation, KINDS.of_resource(kind), subresource, KINDS))


@pytest.mark.parametrize(
    ("resources", "covered"),
    [
        (["*"], {"pods", "nodes"}),
        (["*/*"], {"pods", "nodes", "pods/status"}),
        (["pods"], {"pods"}),
        (["pods/*"], {"pods", "pods/status"}),
        (["*/status"], {"pods/status"}),
        (["pods/status", "nodes"], {"pods/status", "nodes"}),
        (["pod", "services"], set()),
    ],
)
def test_a_subresource_is_covered_only_if_it_is_named(resources: list[str], covered: set[str]) -> None:
    asked = [("pods", ""), ("nodes", ""), ("pods", "status")]
    found = {"/".join(filter(None, one)) for one in asked if covers(*one, resources=resources)}
    assert found == covered


def test_group_version_operation_and_scope_must_fit() -> None:
    assert covers("deployments", apiGroups=["apps"], apiVersions=["v1"])
    assert not covers("deployments", apiGroups=[""])
    assert not covers("deployments", apiVersions=["v1beta1"])
    assert covers("pods", operations=["UPDATE", "CREATE"])
    assert not covers("pods", operations=["UPDATE", "DELETE"])
    assert covers("pods", scope="Namespaced")
    assert not covers("pods", scope="Cluster")
    assert covers("namespaces", scope="Cluster")


def test_a_v1beta1_response_needs_neither_uid_nor_patch_type() -> None:
    patch = base64.b64encode(b'[{"op": "remove", "path": "/data"}]').decode()
    body = json.dumps({"response": {"allowed": True, "patch": patch}}).encode()
    assert read_answer(body, "1", "v1beta1", mutating=True).patch == [{"op": "remove", "path": "/data"}]
    with pytest.raises(ValueError, match="expected webhook response of"):
        read_answer(body, "1", "v1", mutating=True)


@pytest.mark.parametrize(
    ("response", "why"),
    [
        ({"patch": "W10="}, "response.patch but not response.patchType"),
        ({"patchType": "JSONPatch"}, "response.patchType but not response.patch"),
        ({"patch": "W10=", "patchType": "Merge"}, 'invalid response.patchType of "Merge"'),
        ({"patch": "%", "patchType": "JSONPatch"}, "not a JSON patch in base64"),
        ({"patch": 7, "patchType": "JSONPatch"}, "not a JSON patch in base64"),
        ({"patch": "e30=", "patchType": "JSONPatch"}, "must be a list"),
        ({"status": "no"}, "must be an object"),
    ],
)
def test_a_response_with_an_unreadable_patch_is_invalid(response: dict[str, Any], why: str) -> None:
    review = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview"}
    body = json.dumps({**review, "response": {"uid": "1", "allowed": True, **response}}).encode()
    with pytest.raises(ValueError, match=why):
        read_answer(body, "1", "v1", mutating=True)


def test_a_denial_keeps_the_field_causes_of_the_webhook() -> None:
    cause = {"field": "spec.a", "message": "no", "reason": "FieldValueInvalid"}
    error = denial("a", {"reason": "Invalid", "code": 422, "details": {"causes": [cause, 7]}})
    assert error.message == 'admission webhook "a" denied the request: Invalid'
    assert [(one.field, one.message) for one in error.causes] == [("spec.a", "no")]
