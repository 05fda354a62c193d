"""The order of the admission steps, the flag that switches them off, and the simple steps."""

import base64
from contextlib import nullcontext

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from controlplane.api.request import AuthenticatedCaller
from controlplane.base.errors import ConfigError
from controlplane.kube.admission_plugins import PLUGINS, parse_plugins
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ApiError
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.users import UserInfo
from tests.unit.api.support import Cluster, config_map, node, pod

ANN = AuthenticatedCaller(UserInfo("ann"), limited=False, record="ann")


def manifest(api_version, kind, name="one", **fields):
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


def test_the_steps_have_the_names_and_the_order_of_the_admission_flag():
    reviewers = [name for name in PLUGINS if "Admission" in name]
    named = [step.plugin for step in Cluster().api.chain.steps if step.plugin]
    assert named == [name for name in PLUGINS if name not in reviewers]


def test_the_flag_refuses_a_misspelt_plugin_and_accepts_plugins_that_never_run():
    assert parse_plugins(" ServiceAccount,AlwaysDeny,") == {"ServiceAccount", "AlwaysDeny"}
    with pytest.raises(ConfigError, match="there is no 'ServiceAccounts'; there are NamespaceLifecycle, "):
        parse_plugins("ServiceAccounts")


async def refuses_a_missing_namespace(cluster):
    await cluster.create(config_map("one", namespace="missing"))


async def refuses_a_missing_account(cluster):
    wanted = pod("one")
    wanted.spec.serviceAccountName = "missing"
    await cluster.create(wanted)


async def refuses_a_missing_priority_class(cluster):
    wanted = pod("one")
    wanted.spec.priorityClassName = "missing"
    await cluster.create(wanted)


async def refuses_a_missing_runtime_class(cluster):
    wanted = pod("one")
    wanted.spec.runtimeClassName = "missing"
    await cluster.create(wanted)


async def refuses_an_insecure_pod(cluster):
    await cluster.apply(
        {
            **manifest("v1", "Namespace"),
            "metadata": {"name": "default", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}},
        }
    )
    await cluster.create(pod("one"))


async def refuses_a_pod_without_limits(cluster):
    limits = [{"type": "Pod", "max": {"cpu": "1"}}]
    await cluster.apply(manifest("v1", "LimitRange", spec={"limits": limits}))
    await cluster.create(pod("one"))


async def refuses_a_pod_above_the_quota(cluster):
    await cluster.apply(manifest("v1", "ResourceQuota", spec={"hard": {"pods": "0"}}))
    status = {"hard": {"pods": "0"}, "used": {"pods": "0"}}
    await cluster.patch("resourcequotas", "one", {"status": status}, subresource="status")
    await cluster.create(pod("one"))


async def refuses_a_certificate_for_masters(cluster):
    subject = x509.Name.from_rfc4514_string("CN=eve,O=system:masters")
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    pem = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()).public_bytes(
        serialization.Encoding.PEM
    )
    spec = {
        "request": base64.b64encode(pem).decode(),
        "signerName": "kubernetes.io/kube-apiserver-client",
        "usages": ["client auth"],
    }
    await cluster.apply(manifest("certificates.k8s.io/v1", "CertificateSigningRequest", spec=spec))


@pytest.mark.parametrize("is_disabled", [False, True])
@pytest.mark.parametrize(
    ("plugin", "write"),
    [
        ("NamespaceLifecycle", refuses_a_missing_namespace),
        ("LimitRanger", refuses_a_pod_without_limits),
        ("ServiceAccount", refuses_a_missing_account),
        ("PodSecurity", refuses_an_insecure_pod),
        ("Priority", refuses_a_missing_priority_class),
        ("RuntimeClass", refuses_a_missing_runtime_class),
        ("CertificateSubjectRestriction", refuses_a_certificate_for_masters),
        ("ResourceQuota", refuses_a_pod_above_the_quota),
    ],
)
async def test_a_plugin_refuses_a_write_unless_it_is_disabled(plugin, write, is_disabled):
    cluster = await Cluster(disabled_plugins=(plugin,) if is_disabled else ()).start()
    with nullcontext() if is_disabled else pytest.raises(ApiError, match=r"is forbidden|not found"):
        await write(cluster)


async def test_without_plugins_new_objects_are_stored_as_they_were_sent():
    cluster = await Cluster(disabled_plugins=PLUGINS).start()
    cluster.api = cluster.api.acting_as(ANN)
    spec = (await cluster.create(pod("one"))).spec
    assert (spec.serviceAccountName, spec.volumes, spec.tolerations, spec.HasField("priority")) == ("", [], [], False)
    assert not (await cluster.create(node("one"))).spec.taints
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    stored = (await cluster.apply(manifest("v1", "PersistentVolumeClaim", spec=claim))).object.unstructured
    assert "storageClassName" not in fields_of(stored)["spec"]
    assert not stored.metadata.finalizers


async def test_a_node_that_a_client_creates_is_tainted_as_not_ready():
    cluster = await Cluster().start()
    assert not (await cluster.create(node("of-an-agent"))).spec.taints
    cluster.api = cluster.api.acting_as(ANN)
    taints = (await cluster.create(node("of-a-kubelet"))).spec.taints
    assert [(one.key, one.effect) for one in taints] == [("node.kubernetes.io/not-ready", "NoSchedule")]


async def test_the_annotation_of_mirror_pods_does_not_skip_the_check_of_the_account():
    cluster = await Cluster().start()
    wanted = pod("one", node="n1")
    wanted.metadata.annotations[MIRROR_ANNOTATION] = "x"
    wanted.spec.serviceAccountName = "default"
    with pytest.raises(ApiError, match="a mirror pod may not reference service accounts"):
        await cluster.create(wanted)


async def test_an_account_can_limit_its_pods_to_the_secrets_that_it_lists():
    cluster = await Cluster().start()
    account = manifest("v1", "ServiceAccount", secrets=[{"name": "listed"}])
    account["metadata"]["annotations"] = {"kubernetes.io/enforce-mountable-secrets": "true"}
    await cluster.apply(account)
    wanted = pod("one")
    wanted.spec.serviceAccountName = "one"
    secret = wanted.spec.volumes.add(name="v").volumeSource.secret
    secret.secretName = "other"
    with pytest.raises(ApiError, match='Secret "other" is not allowed'):
        await cluster.create(wanted)
    secret.secretName = "listed"
    await cluster.create(wanted)
