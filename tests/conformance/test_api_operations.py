"""The kinds that configure the API are in discovery, and all verbs work on them."""

import base64
import subprocess

from tests.conformance.api_operations_support import operations
from tests.conformance.support import unique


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
