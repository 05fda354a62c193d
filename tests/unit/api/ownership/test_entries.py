"""Sets of field paths, their stored form, and the owner of each field after an update."""

from __future__ import annotations

import json

import pytest

from controlplane.api.ownership.entries import OwnerEntry, after_update, read_entries, write_entries
from controlplane.api.ownership.fields import applied_fields, compare, shown, up_to_atomic
from controlplane.kube.encoding.schema import published
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

DEPLOYMENT = published("apps/v1", "Deployment")
CONFIG_MAP = published("v1", "ConfigMap")


def fields_v1(fields):
    meta = ObjectMeta()
    write_entries(meta, [OwnerEntry("a", "Apply", "v1", fields=fields)])
    return json.loads(meta.managedFields[0].fieldsV1.Raw)


def entries_in(raw):
    meta = ObjectMeta()
    meta.managedFields.add(manager="a", operation="Apply", apiVersion="v1", fieldsType="FieldsV1").fieldsV1.Raw = raw
    return read_entries(meta)


def paths_of(tree):
    return entries_in(json.dumps(tree).encode())[0].fields


def data_fields(*names):
    return frozenset(("f:data", f"f:{name}") for name in names)


def updated(entries, manager, time_s, before, after, api_version="v1"):
    difference = compare({"data": before}, {"data": after}, CONFIG_MAP)
    return after_update(entries, OwnerEntry(manager, "Update", api_version, time_s=time_s), difference)


def test_fields_are_named_as_kubernetes_stores_them():
    deployment = {
        "metadata": {"labels": {"app": "web"}, "finalizers": ["a/b"]},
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


def test_without_a_schema_mappings_are_fields_too_and_lists_are_atomic():
    found = applied_fields({"a": {"b": 1}, "c": [{"name": "x"}], "d": {}}, None)
    assert fields_v1(found) == {"f:a": {".": {}, "f:b": {}}, "f:c": {}, "f:d": {}}


def test_a_field_inside_a_value_that_has_become_atomic_stands_for_the_whole_value():
    fields = paths_of({"f:spec": {"f:replicas": {}, "f:selector": {"f:matchLabels": {"f:a": {}}}}})
    assert fields_v1(up_to_atomic(fields, DEPLOYMENT)) == {"f:spec": {"f:replicas": {}, "f:selector": {}}}


def test_a_path_is_shown_as_in_kubernetes_messages():
    tree = {"f:spec": {"f:ports": {'k:{"port":80,"protocol":"TCP"}': {"f:name": {}}}, "f:names": {'v:"x"': {}}}}
    assert sorted(map(shown, paths_of(tree))) == ['.spec.names[="x"]', '.spec.ports[port=80,protocol="TCP"].name']


def test_the_stored_form_is_read_back_however_its_keys_are_ordered():
    tree = {"f:a": {".": {}, 'k:{"z": 1, "b": "x"}': {"f:c": {}}}, "f:d": {}}
    paths = paths_of(tree)
    assert ("f:a", 'k:{"b":"x","z":1}', "f:c") in paths
    assert paths_of(fields_v1(paths)) == paths


@pytest.mark.parametrize(
    "raw",
    [
        b"{",
        b"[]",
        b'{"x":{}}',
        b'{"f:a":1}',
        b'{"k:{":{}}',
        b'{"k:1":{}}',
        b"[" * 9_999,
        b'{"f:a":' * 99 + b"{}" + b"}" * 99,
    ],
    ids=lambda raw: raw[:12].decode(),
)
def test_invalid_entries_count_as_none(raw):
    assert entries_in(raw) == []


def test_steps_of_an_unknown_form_are_ignored():
    assert paths_of({"f:a": {}, "z:b": {"f:c": {}}}) == {("f:a",)}


def test_an_update_takes_only_the_fields_that_it_changes():
    first = OwnerEntry("first", "Apply", "v1", time_s=1, fields=data_fields(*"abc"))
    assert updated([first], "second", 2, {"a": "1", "b": "2", "c": "3"}, {"a": "1", "b": "new", "d": "4"}) == [
        first._replace(fields=data_fields("a")),
        OwnerEntry("second", "Update", "v1", time_s=2, fields=data_fields(*"bd")),
    ]


def test_an_update_that_only_removes_fields_keeps_its_time():
    first = OwnerEntry("first", "Update", "v1", time_s=1, fields=data_fields(*"ab"))
    assert updated([first], "first", 2, {"a": "1", "b": "2"}, {"a": "1"}) == [first._replace(fields=data_fields("a"))]


def test_a_manager_without_fields_loses_its_entry():
    first = OwnerEntry("first", "Apply", "v1", fields=data_fields("a"))
    assert [entry.manager for entry in updated([first], "second", 1, {"a": "1"}, {"a": "2"})] == ["second"]


def test_beyond_ten_updaters_the_oldest_of_each_version_are_merged():
    entries, values = [], {}
    for number in range(15):
        before, values = values, {**values, f"k{number}": ""}
        entries = updated(entries, f"tool-{number}", number + 1, before, values, "v2" if number == 1 else "v1")
    by_name = {entry.manager: entry for entry in entries}
    assert by_name.keys() == {"ancient-changes", *(f"tool-{number}" for number in (1, *range(7, 15)))}
    assert by_name["ancient-changes"].fields == data_fields("k0", "k2", "k3", "k4", "k5", "k6")
    assert by_name["ancient-changes"].time_s == 7


def test_entries_are_stored_in_kubernetes_order_and_read_back():
    entries = [
        OwnerEntry("kubectl", "Apply", "v1", "", 5, data_fields("a")),
        OwnerEntry("scaler", "Update", "v1", "scale", 0, data_fields("b")),
        OwnerEntry("agent", "Update", "v1", "status", 3, data_fields("c")),
    ]
    meta = ObjectMeta()
    write_entries(meta, reversed(entries))
    assert [one.HasField("time") for one in meta.managedFields] == [True, False, True]
    assert read_entries(meta) == entries
