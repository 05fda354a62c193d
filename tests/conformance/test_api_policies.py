"""Validating and mutating admission policies."""

import time

import pytest

from tests.conformance.support import pod, unique

ROOT = "/apis/admissionregistration.k8s.io"
DEPLOYMENTS = {
    "resourceRules": [
        {"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["deployments"]}
    ]
}


@pytest.fixture
def policy(api, ns):
    """A function that creates a policy and binds it to the test's namespace. The test's end deletes both."""
    made = []

    def make(kind, version, spec, **binding):
        plural, name = kind.lower()[:-1] + "ies", unique("conf")
        for path, more, spec_ in (
            (plural, "", {"failurePolicy": "Fail", "matchConstraints": DEPLOYMENTS, **spec}),
            (
                f"{kind.lower()}bindings",
                "Binding",
                {
                    "policyName": name,
                    "matchResources": {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": ns}}},
                    **binding,
                },
            ),
        ):
            api.ok(
                "POST",
                f"{ROOT}/{version}/{path}",
                {
                    "apiVersion": f"admissionregistration.k8s.io/{version}",
                    "kind": f"{kind}{more}",
                    "metadata": {"name": name},
                    "spec": spec_,
                },
            )
            made.append(f"{ROOT}/{version}/{path}/{name}")
        return name

    yield make
    for path in made:
        api.request("DELETE", path)


def deploy(api, ns, replicas, dry="", **meta):
    spec = {
        "replicas": replicas,
        "selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod("x", "exec sleep 60")["spec"]},
    }
    return api.request(
        "POST",
        f"/apis/apps/v1/namespaces/{ns}/deployments{dry}",
        {"metadata": {"name": unique("web"), **meta}, "spec": spec},
    )


def counts(api, ns, done):
    """Wait until the policy is in effect, on other replicas too."""
    api.wait(lambda: done(*deploy(api, ns, 0, "?dryRun=All")), 30, "the policy counts")
    time.sleep(1.5)


def test_deployment(api, ns, policy):
    """[sig-api-machinery] ValidatingAdmissionPolicy should validate against a Deployment"""
    policy(
        "ValidatingAdmissionPolicy",
        "v1",
        {
            "validations": [
                {
                    "expression": "object.spec.replicas > 1",
                    "messageExpression": "'wants more than 1 replica, got ' + string(object.spec.replicas)",
                },
                {
                    "expression": "namespaceObject.metadata.name == 'absent' || object.spec.replicas != 3",
                    "message": "not three",
                },
            ]
        },
        validationActions=["Deny"],
    )
    counts(api, ns, lambda status, answer: status == 422 and "wants more than 1 replica, got 0" in answer["message"])
    assert deploy(api, ns, 2)[0] == 201
    status, answer = deploy(api, ns, 1)
    assert status == 422
    assert "wants more than 1 replica, got 1" in answer["message"]
    assert "not three" in deploy(api, ns, 3)[1]["message"]


def test_variables(api, ns, policy):
    """[sig-api-machinery] ValidatingAdmissionPolicy should allow expressions to refer variables."""
    variables = [
        {"name": "replicas", "expression": "object.spec.replicas"},
        {"name": "oddReplicas", "expression": "variables.replicas % 2 == 1"},
    ]
    policy(
        "ValidatingAdmissionPolicy",
        "v1",
        {
            "variables": variables,
            "validations": [
                {"expression": "variables.replicas > 1"},
                {"expression": "variables.oddReplicas", "message": "odd only"},
            ],
        },
        validationActions=["Deny"],
    )
    counts(api, ns, lambda status, answer: status == 422 and "variables.replicas > 1" in answer["message"])
    assert deploy(api, ns, 3)[0] == 201
    assert "odd only" in deploy(api, ns, 2)[1]["message"]


def test_mutated(api, ns, policy):
    """[sig-api-machinery] MutatingAdmissionPolicy should mutate a Deployment"""
    change = {
        "patchType": "ApplyConfiguration",
        "applyConfiguration": {"expression": "Object{spec: Object.spec{replicas: object.spec.replicas + 100}}"},
    }
    policy(
        "MutatingAdmissionPolicy",
        "v1",
        {
            "matchConditions": [{"name": "new", "expression": "oldObject == null"}],
            "reinvocationPolicy": "Never",
            "mutations": [change],
        },
    )
    counts(api, ns, lambda status, answer: answer["spec"]["replicas"] == 100)
    status, answer = deploy(api, ns, 1, "?dryRun=All")
    assert (status, answer["spec"]["replicas"]) == (201, 101)


def test_annotated(api, ns, policy):
    """[sig-api-machinery] MutatingAdmissionPolicy should mutate a Deployment with annotations"""
    change = {
        "patchType": "JSONPatch",
        "jsonPatch": {
            "expression": "[JSONPatch{op: 'add', path: '/metadata/annotations', value: {'my-annotation': 'myValue'}}]"
        },
    }
    policy(
        "MutatingAdmissionPolicy",
        "v1",
        {
            "matchConditions": [{"name": "bare", "expression": "!has(object.metadata.annotations)"}],
            "reinvocationPolicy": "Never",
            "mutations": [change],
        },
    )
    counts(api, ns, lambda status, answer: "my-annotation" in answer["metadata"].get("annotations", {}))
    assert deploy(api, ns, 0)[1]["metadata"]["annotations"]["my-annotation"] == "myValue"
    assert deploy(api, ns, 0, annotations={"a": "b"})[1]["metadata"]["annotations"] == {"a": "b"}
