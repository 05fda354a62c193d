"""Sets of field paths, their stored form, and the owner of each field after an update."""

from __future__ import annotations

import json

import pytest

from controlplane.api.patches.managed_fields import (
    UPDATERS_MAX,
    FieldManager,
    applied_fields,
    fields_v1,
    paths_of,
    read_owners,
    shown,
    updated,
    write_owners,
)
from controlplane.kube.encoding.schema import published
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

DEPLOYMENT = published("apps/v1", "Deployment")
CONFIG_MAP = published("v1", "ConfigMap")


def writer(name, *, at=1, operation="Update"):
    return FieldManager(name, operation, frozenset(), "v1", at)


def config_map(**data):
    return applied_fields({"metadata": {"name": "x"}, "data": data}, CONFIG_MAP)


def test_fields_are_named_as_kubernetes_stores_them():
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"app": "web"}, "finalizers": ["a/b"]},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "spec": {
                    "containers": [{"name": "main", "command": ["a", "b"], "ports": [{"containerPort": 80}]}],
                    "volumes": [{"name": "tmp", "emptyDir": {}}],
                }
            },
        },
    }
    assert fields_v1(applied_fields(deployment, DEPLOYMENT)) == {
        "f:metadata": {"f:finalizers": {'v:"a/b"': {}}, "f:labels": {"f:app": {}}},
        "f:spec": {
            "f:selector": {},  # an atomic field: it has one owner as a whole
            "f:template": {
                "f:spec": {
                    "f:containers": {
                        'k:{"name":"main"}': {
                            ".": {},
                            "f:command": {},
                            "f:name": {},
                            "f:ports": {
                                'k:{"containerPort":80,"protocol":"TCP"}': {".": {}, "f:containerPort": {}},
                            },
                        }
                    },
                    "f:volumes": {'k:{"name":"tmp"}': {".": {}, "f:emptyDir": {}, "f:name": {}}},
                }
            },
        },
    }


def test_fields_without_a_schema_are_those_of_mappings_and_lists_are_whole():
    found = applied_fields({"spec": {"a": {"b": 1}, "c": [{"name": "x"}], "d": {}}}, None)
    assert fields_v1(found) == {"f:spec": {"f:a": {"f:b": {}}, "f:c": {}, "f:d": {}}}


def test_a_path_is_shown_as_in_kubernetes_messages():
    tree = {"f:spec": {"f:ports": {'k:{"port":80,"protocol":"TCP"}': {"f:name": {}}}, "f:names": {'v:"x"': {}}}}
    assert sorted(map(shown, paths_of(tree))) == ['.spec.names[="x"]', '.spec.ports[port=80,protocol="TCP"].name']


def test_the_stored_form_is_read_back_however_its_keys_are_ordered():
    tree = {"f:a": {".": {}, 'k:{"z": 1, "b": "x"}': {"f:c": {}}}, "f:d": {}}
    paths = paths_of(tree)
    assert ("f:a", 'k:{"b":"x","z":1}', "f:c") in paths
    assert paths_of(fields_v1(paths)) == paths


@pytest.mark.parametrize(
    ("tree", "why"),
    [({"x:a": {}}, "no step"), ({"f:a": 1}, "a: must be a mapping"), ({"k:{": {}}, "Expecting"), ([], "mapping")],
)
def test_what_is_no_set_of_fields_is_refused(tree, why):
    with pytest.raises(ValueError, match=why):
        paths_of(tree)


def test_an_update_takes_what_it_changes_and_only_that():
    before, after = config_map(a="1", b="2", c="3"), config_map(a="1", b="new", d="4")
    first = FieldManager("first", "Apply", frozenset(before), "v1", 1)
    by_name = {owner.manager: owner for owner in updated([first], writer("second", at=2), before, after)}
    assert by_name["first"].fields == {("f:data", "f:a")}
    assert by_name["first"].time_s == 1
    assert by_name["second"].fields == {("f:data", "f:b"), ("f:data", "f:d")}
    assert by_name["second"].time_s == 2


def test_an_update_that_changes_nothing_leaves_the_record_alone():
    same = config_map(a="1")
    first = FieldManager("first", "Apply", frozenset(same), "v1", 1)
    assert updated([first], writer("second", at=2), same, same) == (first,)


def test_whoever_owns_nothing_any_more_is_forgotten():
    before, after = config_map(a="1"), config_map(a="2")
    owners = updated([FieldManager("first", "Apply", frozenset(before), "v1", 1)], writer("second"), before, after)
    assert [owner.manager for owner in owners] == ["second"]


def test_of_many_updaters_the_oldest_are_merged_into_one():
    owners, values = (), {}
    for number in range(UPDATERS_MAX + 5):
        before, values = config_map(**values), {**values, f"k{number}": ""}
        owners = updated(owners, writer(f"tool-{number}", at=number), before, config_map(**values))
    assert len(owners) == UPDATERS_MAX
    assert owners[0].manager == "ancient-changes"
    assert len(owners[0].fields) == 6
    assert frozenset().union(*(owner.fields for owner in owners)) == config_map(**values).keys()


def test_owners_are_stored_in_the_metadata_and_read_back():
    owners = (
        FieldManager("kubectl", "Apply", frozenset({("f:data", "f:a")}), "v1", 5),
        FieldManager("agent", "Update", frozenset({("f:status", "f:phase")}), "v1", 3, "status"),
    )
    meta = ObjectMeta()
    write_owners(meta, owners)
    assert [(e.manager, e.operation, e.subresource) for e in meta.managedFields] == [
        ("kubectl", "Apply", ""),
        ("agent", "Update", "status"),
    ]
    assert json.loads(meta.managedFields[0].fieldsV1.Raw) == {"f:data": {"f:a": {}}}
    assert read_owners(meta) == owners


@pytest.mark.parametrize("raw", [b"{", b'{"x":{}}', b"[" * 100_000, b"[]"])
def test_a_record_that_cannot_be_read_counts_as_none(raw):
    meta = ObjectMeta()
    write_owners(meta, [FieldManager("a", "Apply", frozenset({("f:data",)}), "v1")])
    meta.managedFields[0].fieldsV1.Raw = raw
    assert read_owners(meta) == ()
