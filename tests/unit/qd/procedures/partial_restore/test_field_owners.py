"""Imported and restored objects keep the owners of their fields."""

import pytest
import yaml

from controlplane.api.codec import from_dict
from controlplane.api.ownership.upgrade import new_uid
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.recovery.resources import Contents, find_kind, object_of
from tests.unit.recovery.resources_support import file_of, stored

NEW_UID, OLD_UID = new_uid(SeededRand(1)), "11111111-1111-4111-8111-111111111111"


def saved_with(uid):
    entry = {"manager": "helm", "operation": "Apply", "apiVersion": "v1", "fieldsType": "FieldsV1"}
    entries = [{**entry, "fieldsV1": {"f:data": {"f:a": {}}}}]
    meta = {"name": "kept", "namespace": "default", "uid": uid, "managedFields": entries}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta, "data": {"a": "b"}}


def managers(rig):
    return [entry.manager for entry in rig.get(ConfigMap, "kept").metadata.managedFields]


def test_an_import_restores_the_owners_and_a_second_one_changes_nothing(rig, tmp_path):
    (tmp_path / "all.yaml").write_text(yaml.safe_dump(saved_with(NEW_UID)))
    rig.ok("snapshot", "import", str(tmp_path))
    assert rig.ok("snapshot", "import", str(tmp_path)) == "configmap/kept unchanged\n"
    assert managers(rig) == ["helm"]


@pytest.mark.parametrize(("uid", "is_restored"), [(NEW_UID, True), (OLD_UID, False)])
def test_a_restore_keeps_the_owners_unless_an_earlier_release_created_the_object(rig, tmp_path, uid, is_restored):
    saved = file_of(tmp_path / "a.qdsnap", stored(from_dict(saved_with(uid))))
    rig.ok("snapshot", "restore", str(saved), "--namespace", "default")
    assert ("helm" in managers(rig)) == is_restored


def test_the_resource_of_a_custom_object_comes_from_its_exported_definition():
    which, definition = object_of(
        {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": "ships.sea.dev"},
            "spec": {"group": "sea.dev", "scope": "Namespaced", "names": {"kind": "Ship", "plural": "ships"}},
        }
    )
    _, ship = object_of({"apiVersion": "sea.dev/v1", "kind": "Ship", "metadata": {"name": "ahoy"}})
    assert find_kind(Contents({which: definition}), ship).resource == "ships.v1.sea.dev"
    assert find_kind(Contents(), ship) is None
