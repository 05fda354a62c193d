"""Reading and adapting the manifests of an application."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from chaos.app.manifests import Manifest, read_application
from controlplane.base.errors import ConfigError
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
    assert "Order first was not applied" in found.notes[0]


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


def test_a_helm_chart_is_refused_with_the_command_that_renders_it(tmp_path: Path) -> None:
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: shop}")
    with pytest.raises(ConfigError, match="helm template"):
        read_application([str(tmp_path)], "default")


def test_a_subfolder_that_was_not_read_is_named(tmp_path: Path) -> None:
    (tmp_path / "web.yaml").write_text(json.dumps(workload("web")))
    (database := tmp_path / "database").mkdir()
    (database / "db.yaml").write_text(json.dumps(workload("db")))
    assert read_application([str(tmp_path)], "shop").notes == (
        f"subfolders are read only if you name them: {database}",
    )
    assert read_application([str(tmp_path), str(database)], "shop").notes == ()


def test_a_load_balancer_on_port_80_does_not_take_the_address_of_the_ingresses() -> None:
    balanced = service("web", {"port": 80})
    balanced["spec"] |= {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]}
    [adapted] = app(workload("web"), balanced).of_kind("Service")
    assert adapted["spec"] == {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]}
