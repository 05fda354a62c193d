"""Reading and adapting the manifests of an application."""

from __future__ import annotations

import json
import ssl
from pathlib import Path

import pytest

from chaos.app.certificates import with_certificates
from chaos.app.manifests import Manifest, application_of
from chaos.app.sources import read_application
from chaos.workload.application import manifest
from controlplane.base.errors import ConfigError
from controlplane.base.security.pki import issued_by, read_certificate
from controlplane.kube.ingress_annotations import REDIRECT
from tests.unit.chaos.app.shop import app, ingress, service, workload

ORDER: Manifest = {"apiVersion": "shop.example.com/v1", "kind": "Order", "metadata": {"name": "first"}}
DEFINITION: Manifest = {
    "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
    "metadata": {"name": "orders.shop.example.com"}, "spec": {"group": "shop.example.com", "names": {"kind": "Order"}},
}  # fmt: skip


def test_definitions_and_configuration_precede_workloads_and_custom_resources() -> None:
    found = app(ORDER, workload("web"), service("web", {"port": 80}), DEFINITION)
    assert [one["kind"] for _, one in found.objects] == ["CustomResourceDefinition", "Service", "Deployment", "Order"]


def test_a_custom_resource_without_a_definition_is_left_out_with_a_note() -> None:
    found = app(ORDER, workload("web"))
    assert len(found.objects) == 1
    assert "were left out: Order first" in found.notes[0]


def test_objects_without_a_namespace_get_the_default_one(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps(workload("a", namespace="")))
    (tmp_path / "b.json").write_text(json.dumps(workload("b", "StatefulSet")))
    names = read_application([str(tmp_path)], "mine").workloads
    assert list(map(str, names)) == ["mine/deployment/a", "shop/statefulset/b"]


def test_foreign_storage_and_ingress_classes_are_replaced() -> None:
    claims = [{"metadata": {"name": "data"}, "spec": {"storageClassName": "gp3"}}]
    entrance = ingress("shop.example", db="/")
    entrance["metadata"]["annotations"] = {"kubernetes.io/ingress.class": "nginx"}
    found = app(workload("db", "StatefulSet", volumeClaimTemplates=claims), entrance)
    assert found.of_kind("StatefulSet")[0]["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "local"
    assert found.of_kind("Ingress")[0]["spec"]["ingressClassName"] == "quarterdeck"
    assert ["gp3" in found.notes[0], "nginx" in found.notes[1]] == [True, True]


@pytest.mark.parametrize(
    ("one", "said"),
    [
        (workload("web", replica=3), 'shop.yaml: Deployment "web": spec.replica'),
        (workload("web", replicas="many"), "spec.replicas"),
        (workload("web") | {"kind": "Deploymnet"}, "has no such kind"),
        ({"kind": "Service"}, "needs apiVersion, kind and metadata.name"),
        (workload("web", replicas=0), "no Deployment, StatefulSet or DaemonSet with pods"),
    ],
)
def test_invalid_input_is_refused_without_a_cluster(one: Manifest, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        app(one)


def test_a_kustomization_without_a_program_says_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "kustomization.yaml").write_text("resources: []")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="neither kubectl nor kustomize is installed"):
        read_application([str(tmp_path)], "default")


def test_an_ingress_does_not_answer_with_a_redirect_in_place_of_the_pods() -> None:
    entrance = ingress("shop.example", web="/")
    entrance["metadata"]["annotations"] = {"nginx.ingress.kubernetes.io/force-ssl-redirect": "true"}
    assert app(workload("web"), entrance).of_kind("Ingress")[0]["metadata"]["annotations"][REDIRECT] == "false"


def test_objects_with_generate_name_get_different_names() -> None:
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"generateName": "migrate-"}}
    jobs = app(job, job, workload("web")).of_kind("Job")
    assert [one["metadata"]["name"] for one in jobs] == ["migrate-00001", "migrate-00002"]


def test_a_workload_without_replicas_is_left_out_with_a_note() -> None:
    assert app(workload("web"), workload("old", replicas=0)).notes == (
        "Deployment old was not tested: it has 0 replicas",
    )


def hook(name, events, key="helm.sh/hook", **annotations):
    metadata = {"name": name, "annotations": {key: events, **annotations}}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata}


@pytest.mark.parametrize(
    ("job", "runs"),
    [
        *((hook("a", events), False) for events in ("test", "test-success", "pre-delete", "pre-upgrade,post-rollback")),
        *((hook("a", events), True) for events in ("pre-install", "post-upgrade, post-install")),
        (hook("a", "PostDelete", "argocd.argoproj.io/hook"), False),
        (hook("a", "PreSync", "argocd.argoproj.io/hook"), True),
    ],
)
def test_only_the_hooks_of_an_installation_are_kept(job, runs) -> None:
    found = app(workload("web"), job)
    assert (bool(found.of_kind("Job")), bool(found.notes)) == (runs, not runs)


def test_two_different_copies_of_an_object_get_a_note_and_equal_ones_do_not() -> None:
    assert app(workload("web"), workload("web")).notes == ()
    found = app(workload("web"), workload("web", replicas=5))
    assert [one["spec"]["replicas"] for _, one in found.objects] == [5]
    assert "Deployment web differs" in found.notes[0]


def exported(one, *owner, **metadata):
    owners = [{"apiVersion": "apps/v1", "kind": owner[0], "name": owner[1], "uid": "1"}] if owner else []
    one["metadata"] |= {"uid": "2", "resourceVersion": "7", "ownerReferences": owners, **metadata}
    return one | {"status": {"fieldOfALaterRelease": 1}}


def test_an_export_loses_derived_objects_and_assigned_fields() -> None:
    entrance = service("web", {"port": 80, "nodePort": 30001})
    entrance["spec"] |= {"clusterIP": "10.9.9.9", "clusterIPs": ["10.9.9.9"]}
    bound = {"pv.kubernetes.io/bind-completed": "yes"}
    found = app(
        exported(workload("web"), "HelmRelease", "absent"),
        exported(workload("web-1", "ReplicaSet") | {"apiVersion": "apps/v1"}, "Deployment", "web"),
        exported(manifest("Pod", "web-2-a", {}), "ReplicaSet", "web-2"),
        exported(entrance),
        exported(manifest("Service", "headless", {"clusterIP": "None"})),
        exported(manifest("Service", "kubernetes", {})),
        exported(manifest("PersistentVolume", "pvc-1", {}), annotations={"pv.kubernetes.io/provisioned-by": "ebs"}),
        exported(manifest("PersistentVolumeClaim", "data", {"volumeName": "pvc-1"}), annotations=bound),
    )
    entrance, headless, claim, web = (one for _, one in found.objects)
    assert (entrance, web) == (service("web", {"port": 80}), workload("web"))
    assert (headless["spec"], claim["spec"], claim["metadata"]["annotations"]) == ({"clusterIP": "None"}, {}, {})


def test_a_custom_resource_is_an_application_if_a_prerequisite_defines_its_kind() -> None:
    with pytest.raises(ConfigError, match="--install"):
        app(ORDER)
    assert application_of([("order.yaml", ORDER)], "default", [DEFINITION]).may_generate


def test_a_certificate_without_cert_manager_gets_its_secret() -> None:
    spec = {"secretName": "tls", "dnsNames": ["*.shop.example"]}
    wanted = manifest("Certificate", "web", spec) | {"apiVersion": "cert-manager.io/v1"}
    (secret,) = with_certificates(app(workload("web"), wanted), 1_700_000_000_000).of_kind("Secret")
    certificate, authority = (secret["stringData"][name].encode() for name in ("tls.crt", "ca.crt"))
    assert (secret["metadata"]["name"], read_certificate(certificate).names) == ("tls", ("*.shop.example",))
    assert issued_by(authority, ssl.PEM_cert_to_DER_cert(certificate.decode()))


def test_a_load_balancer_on_port_80_does_not_take_the_address_of_the_ingresses() -> None:
    balanced = service("web", {"port": 80})
    balanced["spec"] |= {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]}
    [adapted] = app(workload("web"), balanced).of_kind("Service")
    assert adapted["spec"] == {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]}
