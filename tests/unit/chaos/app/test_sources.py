"""Folders and charts as people keep them."""

from __future__ import annotations

import json
import subprocess

import pytest

from chaos.app import sources
from chaos.app.sources import ChartOptions, read_application
from controlplane.base.errors import ConfigError
from tests.unit.chaos.app.shop import workload


def folder(top, files):
    for name, content in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return [str(top)]


def test_subfolders_are_read_and_the_files_of_other_tools_are_skipped(tmp_path) -> None:
    files = {
        "a/b/c/db.yml": workload("db"), "web.yaml": workload("web"), "old/web.yaml": workload("web", replicas=9),
        "._web.yaml": "\0\5", ".git/a.yaml": workload("hidden"), "values.yaml": {"kind": "Deployment"},
        "docker-compose.yml": {"services": {}}, "skaffold.yaml": {"apiVersion": "skaffold/v4", "kind": "Config"},
        "playbook.yaml": "- hosts: all",
    }  # fmt: skip
    found = read_application(folder(tmp_path, files), "shop")
    assert {name.name: one["spec"]["replicas"] for name, one in found.workloads.items()} == {"db": 2, "web": 2}
    assert found.notes[-1].endswith("skaffold.yaml and 1 more")


@pytest.mark.parametrize("text", ["apiVersion: v1\n\tkind: Service", "{kind: Service, metadata: {name: a}}"])
def test_a_damaged_manifest_in_a_subfolder_is_an_error_unless_the_top_has_a_workload(tmp_path, text) -> None:
    with pytest.raises(ConfigError, match=r"bad\.yaml"):
        read_application(folder(tmp_path, {"a/web.yaml": workload("web"), "a/bad.yaml": text}), "shop")
    (note,) = read_application(folder(tmp_path, {"complete.yaml": workload("web")}), "shop").notes
    assert note.startswith("no subfolder was read")


def test_a_base_is_read_only_through_its_overlay_and_two_overlays_are_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sources, "_kustomize", lambda place: json.dumps(workload(place.name)))
    files = {"base/kustomization.yaml": "resources: [web.yaml]", "dev/kustomization.yaml": "resources: [../base]"}
    assert [one.name for one in read_application(folder(tmp_path, files), "shop").workloads] == ["dev"]
    with pytest.raises(ConfigError, match="overlays of the same base"):
        read_application(folder(tmp_path, {"prod/kustomization.yaml": "bases: [../base]"}), "shop")


def test_a_folder_with_too_many_files_is_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sources, "_ENTRIES_MAX", 1)
    with pytest.raises(ConfigError, match="more than 1 files"):
        read_application(folder(tmp_path, {"a": "", "b": ""}), "shop")


def test_values_without_a_chart_are_refused(tmp_path) -> None:
    with pytest.raises(ConfigError, match="need a Helm chart"):
        read_application(folder(tmp_path, {"web.yaml": workload("web")}), "shop", ChartOptions(settings=["a=b"]))


@pytest.mark.needs("helm", "kubernetes-helm from conda-forge")
def test_the_chart_of_helm_create_is_read_with_its_values_and_without_its_test(tmp_path) -> None:
    chart = tmp_path / "my charts" / "shop"
    chart.parent.mkdir()
    subprocess.run(["helm", "create", chart], check=True, capture_output=True)
    folder(tmp_path, {"mine.yaml": "replicaCount: 3"})
    found = read_application([str(chart)], "mine", ChartOptions([str(tmp_path / "mine.yaml")], ["image.tag=x"]))
    assert {str(name): one["spec"]["replicas"] for name, one in found.workloads.items()} == {"mine/deployment/shop": 3}
    assert found.images == ["nginx:x"]
    with pytest.raises(ConfigError, match="helm template") as raised:
        read_application([str(chart)], "mine", ChartOptions(settings=["password=hunter2", "image=null"]))
    assert "hunter2" not in str(raised.value)
