"""The kinds that configure the API are in discovery, and all verbs work on them."""

import base64
import json
import subprocess

from tests.conformance.objects import update
from tests.conformance.support import Watching, unique

CONDITION = {
    "type": "Tried",
    "status": "True",
    "reason": "Conformance",
    "message": "set by a test",
    "lastTransitionTime": "2024-01-02T03:04:05Z",
}


def found_in_discovery(api, group, version, *resources):
    groups = {g["name"]: g for g in api.ok("GET", "/apis")["groups"]}
    assert version in [v["version"] for v in groups[group]["versions"]], f"/apis: {group} without {version}"
    served = {r["name"] for r in api.ok("GET", f"/apis/{group}/{version}")["resources"]}
    assert set(resources) <= served, f"{group}/{version} lacks {set(resources) - served}"
    status, answer = api.request("GET", f"/apis/{group}", raw=True)
    assert status == 200, f"GET /apis/{group}: {status}"
    assert version in [v["version"] for v in json.loads(answer)["versions"]]


def condition_works(api, one, part, kind, *, is_final):
    """Add a condition with a patch of a subresource, and update its message unless it may not change any more."""
    before = api.ok("GET", f"{one}/{part}").get("status", {}).get("conditions", [])
    patch = {"status": {"conditions": [*before, CONDITION | {"type": kind}]}}
    api.ok("PATCH", f"{one}/{part}", patch, content="application/merge-patch+json")
    message = CONDITION["message"] if is_final else "updated"

    def change(found):
        (added,) = (c for c in found["status"]["conditions"] if c["type"] == kind)
        added["message"] = message

    update(api, f"{one}/{part}", change)
    assert message in [c["message"] for c in api.ok("GET", one)["status"]["conditions"]]


def operations(api, group, version, plural, kind, spec, ns=None, subresources=(), condition="Tried"):
    """Run all verbs on a kind. Read, patch and update a condition through each of the ``subresources``."""
    label = unique("label")
    path = f"/apis/{group}/{version}" + (f"/namespaces/{ns}" if ns else "") + f"/{plural}"

    def new():
        return {
            "apiVersion": f"{group}/{version}",
            "kind": kind,
            "metadata": {"name": unique("conf"), "labels": {"conf": label}},
            "spec": spec,
        }

    start = api.ok("GET", f"{path}?labelSelector=conf%3D{label}")
    assert start["items"] == []
    assert start["kind"] == f"{kind}List"
    watching = Watching(
        api, f"{path}?watch=1&labelSelector=conf%3D{label}&resourceVersion={start['metadata']['resourceVersion']}"
    )
    made = api.ok("POST", path, new())
    one = f"{path}/{made['metadata']['name']}"
    assert api.ok("GET", one)["metadata"]["uid"] == made["metadata"]["uid"]
    assert [o["metadata"]["name"] for o in api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"]] == [
        made["metadata"]["name"]
    ]
    assert made["metadata"]["name"] in [
        o["metadata"]["name"] for o in api.ok("GET", f"/apis/{group}/{version}/{plural}")["items"]
    ]

    patched = api.ok(
        "PATCH", one, {"metadata": {"annotations": {"patched": "yes"}}}, content="application/merge-patch+json"
    )
    assert patched["metadata"]["annotations"]["patched"] == "yes"
    updated = update(api, one, lambda found: found["metadata"]["annotations"].update(updated="yes"))
    assert updated["metadata"]["annotations"].items() >= {"patched": "yes", "updated": "yes"}.items()
    watching.wait("ADDED")
    watching.wait("MODIFIED", lambda o: o["metadata"].get("annotations", {}).get("updated") == "yes")

    for part in subresources:
        condition_works(api, one, part, "Approved" if part == "approval" else condition, is_final=condition == "Denied")

    api.ok("DELETE", one)
    api.wait(lambda: api.request("GET", one)[0] == 404, 20, f"{one} gone")
    watching.wait("DELETED")
    watching.ended = True
    for _ in range(2):
        api.ok("POST", path, new())
    assert len(api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"]) == 2
    api.ok("DELETE", f"{path}?labelSelector=conf%3D{label}")
    api.wait(lambda: api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"] == [], 20, f"{path} emptied")
    found_in_discovery(api, group, version, plural, *(f"{plural}/{s}" for s in subresources))


def test_flow_schema(api):
    """[sig-api-machinery] API priority and fairness should support FlowSchema API operations"""
    rule = {
        "subjects": [{"kind": "User", "user": {"name": "conf-nobody"}}],
        "resourceRules": [
            {"verbs": ["get"], "apiGroups": ["conf.example"], "resources": ["nothing"], "namespaces": ["*"]}
        ],
    }
    operations(
        api,
        "flowcontrol.apiserver.k8s.io",
        "v1",
        "flowschemas",
        "FlowSchema",
        {"matchingPrecedence": 9000, "priorityLevelConfiguration": {"name": "global-default"}, "rules": [rule]},
        subresources=["status"],
    )


def test_priority_level_configuration(api):
    """[sig-api-machinery] API priority and fairness should support PriorityLevelConfiguration API operations"""
    spec = {"type": "Limited", "limited": {"nominalConcurrencyShares": 2, "limitResponse": {"type": "Reject"}}}
    operations(
        api,
        "flowcontrol.apiserver.k8s.io",
        "v1",
        "prioritylevelconfigurations",
        "PriorityLevelConfiguration",
        spec,
        subresources=["status"],
    )


def test_validating_admission_policy(api):
    """[sig-api-machinery] ValidatingAdmissionPolicy should support ValidatingAdmissionPolicy API operations"""
    rules = [{"apiGroups": ["conf.example"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["nothing"]}]
    operations(
        api,
        "admissionregistration.k8s.io",
        "v1",
        "validatingadmissionpolicies",
        "ValidatingAdmissionPolicy",
        {"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "true"}]},
        subresources=["status"],
    )


def test_validating_admission_policy_binding(api):
    """[sig-api-machinery] ValidatingAdmissionPolicy should support ValidatingAdmissionPolicyBinding API operations"""
    operations(
        api,
        "admissionregistration.k8s.io",
        "v1",
        "validatingadmissionpolicybindings",
        "ValidatingAdmissionPolicyBinding",
        {"policyName": unique("absent"), "validationActions": ["Deny"]},
    )


def test_mutating_admission_policy(api):
    """[sig-api-machinery] MutatingAdmissionPolicy should support MutatingAdmissionPolicy API operations"""
    rules = [{"apiGroups": ["conf.example"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["nothing"]}]
    change = {
        "patchType": "ApplyConfiguration",
        "applyConfiguration": {"expression": 'Object{metadata: Object.metadata{labels: {"a": "b"}}}'},
    }
    operations(
        api,
        "admissionregistration.k8s.io",
        "v1",
        "mutatingadmissionpolicies",
        "MutatingAdmissionPolicy",
        {"matchConstraints": {"resourceRules": rules}, "reinvocationPolicy": "Never", "mutations": [change]},
    )


def test_mutating_admission_policy_binding(api):
    """[sig-api-machinery] MutatingAdmissionPolicy should support MutatingAdmissionPolicyBinding API operations"""
    operations(
        api,
        "admissionregistration.k8s.io",
        "v1",
        "mutatingadmissionpolicybindings",
        "MutatingAdmissionPolicyBinding",
        {"policyName": unique("absent")},
    )


def signing_request(folder, subject="/CN=conf"):
    key, request = folder / "key.pem", folder / "request.pem"
    subprocess.run(
        [
            "openssl",
            "req",
            "-new",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            key,
            "-out",
            request,
            "-subj",
            subject,
        ],
        check=True,
        capture_output=True,
    )
    return base64.b64encode(request.read_bytes()).decode()


def test_certificate_signing_request(api, tmp_path):
    """[sig-auth] Certificates API should support CSR API operations"""
    spec = {
        "request": signing_request(tmp_path),
        "signerName": "conf.example/tried",
        "usages": ["digital signature", "key encipherment", "server auth"],
    }
    operations(
        api,
        "certificates.k8s.io",
        "v1",
        "certificatesigningrequests",
        "CertificateSigningRequest",
        spec,
        subresources=["approval", "status"],
    )


def test_cluster_trust_bundle(api, tmp_path):
    """[sig-auth] CRUD Tests certificates.k8s.io/v1 ClusterTrustBundles"""
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            tmp_path / "key",
            "-out",
            tmp_path / "ca",
            "-subj",
            "/CN=ca",
            "-days",
            "2",
        ],
        check=True,
        capture_output=True,
    )
    operations(
        api,
        "certificates.k8s.io",
        "v1",
        "clustertrustbundles",
        "ClusterTrustBundle",
        {"trustBundle": (tmp_path / "ca").read_text()},
    )


def test_storage_version_migration(api):
    """[sig-api-machinery] StorageVersionMigration CRUD Tests storagemigration.k8s.io/v1 StorageVersionMigration"""
    resource = {"group": "conf.example", "resource": "nothing"}
    operations(
        api,
        "storagemigration.k8s.io",
        "v1",
        "storageversionmigrations",
        "StorageVersionMigration",
        {"resource": resource},
    )
