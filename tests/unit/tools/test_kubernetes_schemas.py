"""``make kubernetes``: the update of the schemas to another release of Kubernetes."""

from __future__ import annotations

import json
import runpy
import zipfile
from pathlib import Path
from typing import Any

import pytest

from controlplane.kube.encoding.schema import kubernetes_version, published_kinds

PROGRAM = runpy.run_path(str(Path(__file__).parents[3] / "tools" / "kubernetes_schemas.py"))
POD, DEFINITION = (published_kinds()[kind] for kind in ("v1/Pod", "apiextensions.k8s.io/v1/CustomResourceDefinition"))


def of_kind(name: str) -> dict[str, Any]:
    *group, version, kind = name.split("/")
    return {"x-kubernetes-group-version-kind": [{"group": "".join(group), "version": version, "kind": kind}]}


def release(**fields_of_pod: Any) -> dict[str, Any]:
    """Definitions of all current kinds. Only the Pod has fields."""
    found = {name: of_kind(kind) for kind, name in published_kinds().items()}
    found[POD]["properties"] = {"spec": {}, **fields_of_pod}
    return found


def wheel(folder: Path, newer: dict[str, Any]) -> Path:
    with zipfile.ZipFile(folder / "schemas.whl", "w") as archive:
        for version, definitions in ((kubernetes_version(), release(gone={})), ("9.0", newer)):
            archive.writestr(PROGRAM["_SOURCE"].format(version), json.dumps({"$defs": definitions}))
    return folder / "schemas.whl"


def test_an_update_writes_the_release_and_lists_what_needs_work(tmp_path: Path) -> None:
    newer = release(sails={"$ref": "#/$defs/io.k8s.api.ships.v1alpha1.Sails"})
    newer[POD]["required"] = ["spec"]
    newer[DEFINITION]["properties"] = {"neverHeardOf": {}}
    newer["io.k8s.api.ships.v1alpha1.Sails"] = {"type": "string"}
    for version, kind in (("v1", "Ship"), ("v1", "ShipList"), ("v1beta1", "Boat")):
        newer[f"io.k8s.api.ships.{version}.{kind}"] = of_kind(f"ships/{version}/{kind}")
    assert PROGRAM["update"](wheel(tmp_path, newer), "9.0", tmp_path / "out.zip") == [
        "new kind, not served: ships/v1/Ship",
        f"new field, missing in proto/k8s: {POD}.sails",
        f"new field, not used: {DEFINITION}.neverHeardOf",
        f"now required, which may refuse existing manifests: {POD}.spec",
        f"removed field: {POD}.gone",
    ]
    with zipfile.ZipFile(tmp_path / "out.zip") as archive:
        assert json.loads(archive.read("release.json")) == {"version": "9.0"}
        assert "io.k8s.api.ships.v1alpha1.json" in archive.namelist()
        assert "io.k8s.api.ships.v1beta1.json" not in archive.namelist()


def test_an_update_fails_and_writes_nothing_if_a_served_kind_would_disappear(tmp_path: Path) -> None:
    newer = release()
    del newer[POD]
    with pytest.raises(SystemExit, match=r"lacks kinds that are served: v1/Pod\."):
        PROGRAM["update"](wheel(tmp_path, newer), "9.0", tmp_path / "out.zip")
    assert not (tmp_path / "out.zip").exists()
