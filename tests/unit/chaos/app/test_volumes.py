"""An application cannot write to the user's directories through its volumes."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from chaos.app.manifests import Manifest
from chaos.app.volumes import with_own_volumes
from chaos.workload.application import manifest
from tests.unit.chaos.app.shop import app, workload

FOLDER = Path("/cluster/host-paths")


def mounting(source: Manifest, *, is_read_only: bool = False) -> Manifest:
    one = workload("db")
    spec = one["spec"]["template"]["spec"]
    spec["volumes"] = [{"name": "data", **source}]
    spec["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data", "readOnly": is_read_only}]
    return one


@pytest.mark.parametrize("path", ["/srv/db", "/", "/srv/../../etc", ".."])
def test_a_writable_host_path_moves_into_the_folder(path: str) -> None:
    found = with_own_volumes(app(mounting({"hostPath": {"path": path, "type": "Directory"}})), FOLDER)
    source = found.pod_specs[0]["volumes"][0]["hostPath"]
    assert (Path(source["path"]).resolve().parent, source["type"]) == (FOLDER, "DirectoryOrCreate")
    assert "was replaced by an empty one" in found.notes[0]


def test_a_read_only_host_path_stays() -> None:
    given = app(mounting({"hostPath": {"path": "/etc/ssl"}}, is_read_only=True))
    assert with_own_volumes(given, FOLDER) == given


@pytest.mark.parametrize("kind", ["hostPath", "local", "nfs"])
def test_a_persistent_volume_moves_into_the_folder(kind: str) -> None:
    volume = manifest("PersistentVolume", "db", {kind: {"path": "/srv/db"}, "mountOptions": ["hard"]})
    spec = with_own_volumes(app(workload("db"), volume), FOLDER).of_kind("PersistentVolume")[0]["spec"]
    assert list(spec) == ["hostPath"]
    assert Path(spec["hostPath"]["path"]).parent == FOLDER


def test_a_file_without_a_type_is_replaced_by_a_file(tmp_path: Path) -> None:
    (tmp_path / "localtime").touch()
    found = with_own_volumes(app(mounting({"hostPath": {"path": str(tmp_path / "localtime")}})), FOLDER)
    assert found.pod_specs[0]["volumes"][0]["hostPath"]["type"] == "FileOrCreate"


@pytest.mark.parametrize(("name", "created"), [("", "DirectoryOrCreate"), (".s.PGSQL.5432", "FileOrCreate")])
def test_the_socket_of_a_database_is_replaced_even_if_it_is_read_only(tmp_path: Path, name: str, created: str) -> None:
    os.mknod(tmp_path / ".s.PGSQL.5432", stat.S_IFSOCK)
    found = with_own_volumes(app(mounting({"hostPath": {"path": str(tmp_path / name)}}, is_read_only=True)), FOLDER)
    source = found.pod_specs[0]["volumes"][0]["hostPath"]
    assert (Path(source["path"]).parent, source["type"]) == (FOLDER, created)


@pytest.mark.parametrize(
    ("name", "mount"), [("missing", {}), ("", {"subPath": "missing"}), ("", {"subPathExpr": "$(A)"})]
)
def test_a_read_only_mount_creates_no_folder_on_the_host(tmp_path: Path, name, mount) -> None:
    one = mounting({"hostPath": {"path": str(tmp_path / name)}}, is_read_only=True)
    one["spec"]["template"]["spec"]["containers"][0]["volumeMounts"][0] |= mount
    assert Path(with_own_volumes(app(one), FOLDER).pod_specs[0]["volumes"][0]["hostPath"]["path"]).parent == FOLDER
