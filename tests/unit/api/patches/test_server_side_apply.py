"""The rules of server-side apply on plain values. ``test_server_apply`` covers the server's part."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.api.ownership.entries import OwnerEntry, after_update
from controlplane.api.ownership.fields import applied_fields, compare, schema_errors, shown
from controlplane.api.patches.server_side_apply import server_side_apply
from controlplane.kube.encoding.schema import Schema, published
from controlplane.kube.errors import ConflictError

DEPLOYMENT = published("apps/v1", "Deployment")


class Applied:
    """An object and its field owners, with the result of the last operation."""

    def __init__(self, live=None, schema=DEPLOYMENT):
        self.live, self.owners, self.schema, self.now_s = live or {}, (), schema, 0

    def apply(self, manager, config, *, force=False):
        self.now_s += 1
        applier = OwnerEntry(manager, "Apply", "apps/v1", time_s=self.now_s)
        self.live, self.owners = server_side_apply(self.live, config, self.owners, applier, self.schema, force=force)
        return self.live

    def update(self, manager, live):
        self.now_s += 1
        writer = OwnerEntry(manager, "Update", "apps/v1", time_s=self.now_s)
        self.live, self.owners = live, after_update(self.owners, writer, compare(self.live, live, self.schema))

    def of(self, manager):
        return sorted(shown(path) for owner in self.owners if owner.manager == manager for path in owner.fields)


def deployment(*, containers=(), **spec):
    if containers:
        spec["template"] = {"spec": {"containers": list(containers)}}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}


def test_a_missing_object_is_created_and_belongs_to_the_applier():
    it = Applied()
    assert it.apply("a", deployment(replicas=3)) == deployment(replicas=3)
    assert it.of("a") == [".spec.replicas"]


def test_a_field_left_out_is_removed():
    it = Applied()
    it.apply("a", deployment(replicas=3, paused=True))
    assert it.apply("a", deployment(paused=True)) == deployment(paused=True)


def test_a_field_left_out_stays_if_another_manager_owns_it_too():
    it = Applied()
    it.apply("a", deployment(replicas=3, paused=True))
    it.apply("b", deployment(replicas=3))
    assert it.of("b") == [".spec.replicas"]
    assert it.apply("a", deployment(paused=True))["spec"] == {"replicas": 3, "paused": True}
    assert it.apply("b", deployment())["spec"] == {"paused": True}


def test_a_field_that_an_update_took_is_not_removed_by_its_first_owner():
    it = Applied()
    it.apply("a", deployment(replicas=3, paused=True))
    it.update("autoscaler", deployment(replicas=5, paused=True))
    assert it.apply("a", deployment(paused=True))["spec"] == {"replicas": 5, "paused": True}


def test_changing_a_field_of_another_manager_is_a_conflict():
    it = Applied()
    it.apply("kubectl", deployment(replicas=3))
    with pytest.raises(ConflictError) as raised:
        it.apply("b", deployment(replicas=4))
    error = raised.value
    assert error.message == 'Apply failed with 1 conflict: conflict with "kubectl": .spec.replicas'
    assert [(c.reason, c.message, c.field) for c in error.causes] == [
        ("FieldManagerConflict", 'conflict with "kubectl"', ".spec.replicas")
    ]


def test_several_conflicts_are_grouped_by_manager():
    it = Applied()
    it.apply("a", deployment(replicas=3, paused=True))
    it.update("z", {**it.live, "spec": {**it.live["spec"], "minReadySeconds": 7}})
    with pytest.raises(ConflictError) as raised:
        it.apply("b", deployment(replicas=4, paused=False, minReadySeconds=0))
    assert raised.value.message == (
        'Apply failed with 3 conflicts: conflicts with "a":\n- .spec.paused\n- .spec.replicas\n'
        'conflicts with "z" using apps/v1:\n- .spec.minReadySeconds'
    )


def test_force_takes_the_field_over():
    it = Applied()
    it.apply("a", deployment(replicas=3, paused=True))
    assert it.apply("b", deployment(replicas=4), force=True)["spec"] == {"replicas": 4, "paused": True}
    assert (it.of("a"), it.of("b")) == ([".spec.paused"], [".spec.replicas"])


def test_items_of_a_keyed_list_belong_to_their_applier():
    main, helper = {"name": "main", "image": "m"}, {"name": "helper", "image": "h"}
    it = Applied()
    it.apply("a", deployment(containers=[main]))
    it.apply("b", deployment(containers=[helper]))
    assert it.live == deployment(containers=[main, helper])
    newer = {"name": "main", "image": "m2"}
    assert it.apply("a", deployment(containers=[newer])) == deployment(containers=[newer, helper])
    assert it.apply("b", deployment()) == deployment(containers=[newer])


def test_an_item_left_out_is_removed_even_if_an_update_changed_one_of_its_fields():
    main, helper = {"name": "main", "image": "m"}, {"name": "helper", "image": "h"}
    it = Applied()
    it.apply("a", deployment(containers=[main, helper]))
    it.update("z", deployment(containers=[main, {"name": "helper", "image": "newer"}]))
    assert it.apply("a", deployment(containers=[main])) == deployment(containers=[main])
    assert it.of("z") == []


def test_the_applier_decides_the_order_of_a_list():
    one, two, others = ({"name": name} for name in ("one", "two", "others"))
    it = Applied(deployment(containers=[one, others, two]))
    new = {"name": "new"}
    it.apply("a", deployment(containers=[two, new, one]))
    assert it.live == deployment(containers=[others, two, new, one])
    assert it.apply("a", deployment(containers=[two, new, one])) == deployment(containers=[others, two, new, one])


def test_an_empty_mapping_belongs_to_its_applier_until_another_manager_fills_it():
    it = Applied()
    it.apply("a", {"metadata": {"name": "web", "labels": {}}, "spec": {"replicas": 1}})
    del it.live["metadata"]["labels"]  # protobuf messages drop empty mappings
    labelled = {"metadata": {"name": "web", "labels": {"x": "y"}}}
    with pytest.raises(ConflictError, match=r'conflict with "a": \.metadata\.labels$'):
        it.apply("b", labelled)
    it.apply("b", labelled, force=True)
    assert it.of("a") == [".spec.replicas"]


def test_an_atomic_mapping_or_list_has_one_owner():
    def selecting(**labels):
        return deployment(selector={"matchLabels": labels})

    it = Applied()
    it.apply("a", selecting(app="web"))
    with pytest.raises(ConflictError, match=r'conflict with "a": \.spec\.selector$'):
        it.apply("b", selecting(tier="front"))
    assert it.apply("b", selecting(tier="front"), force=True) == selecting(tier="front")
    assert it.of("a") == []


def test_a_set_has_an_owner_for_each_item():
    def held(*finalizers):
        return {"metadata": {"name": "web", "finalizers": list(finalizers)}}

    it = Applied()
    it.apply("a", held("x/a", "x/b"))
    it.apply("b", held("x/b", "x/c"))
    assert sorted(it.live["metadata"]["finalizers"]) == ["x/a", "x/b", "x/c"]
    assert sorted(it.apply("a", held())["metadata"]["finalizers"]) == ["x/b", "x/c"]


@pytest.mark.parametrize(
    ("config", "error"),
    [
        (deployment(containers=[{"name": "x"}, {"name": "x"}]), 'containers: duplicate entries for key [name="x"]'),
        (deployment(containers=[None]), "containers: element 0 is null"),
        (deployment(replica=1), ".spec.replica: field not declared in schema"),
        (deployment(replicas="1"), '.spec.replicas: expected integer, got "1"'),
    ],
)
def test_a_configuration_that_does_not_fit_the_schema_has_an_error(config, error):
    (found,) = schema_errors(config, DEPLOYMENT)
    assert error in found


def test_stored_items_with_duplicate_keys_are_kept_until_that_key_is_applied():
    env = [{"name": "A", "value": "1"}, {"name": "A", "value": "2"}, {"name": "B", "value": "3"}]
    it = Applied(deployment(containers=[{"name": "x", "env": env}]))
    it.apply("a", deployment(containers=[{"name": "x", "image": "i"}]))
    assert it.live["spec"]["template"]["spec"]["containers"][0]["env"] == env
    once = [{"name": "A", "value": "9"}]
    it.apply("a", deployment(containers=[{"name": "x", "env": once}]), force=True)
    assert it.live["spec"]["template"]["spec"]["containers"][0]["env"] == [*once, env[2]]


def test_a_mapping_is_removed_with_its_last_owned_field():
    it = Applied()
    it.apply("a", deployment(replicas=1, strategy={"type": "RollingUpdate"}))
    it.live["spec"]["strategy"]["rollingUpdate"] = {"maxSurge": 1}  # a default value, which has no owner
    assert it.apply("a", deployment(replicas=1))["spec"] == {"replicas": 1}


# -- any configuration ----------------------------------------------------------------------------------------------

NAMED = {"type": "object", "properties": {name: {"type": "integer"} for name in ("x", "y")} | {"name": {}}}
ANY = Schema(
    {
        "type": "object",
        "properties": {
            "always": {"type": "integer"},
            "map": {"type": "object", "additionalProperties": {"type": "object", "additionalProperties": {}}},
            "whole": {"type": "object", "x-kubernetes-map-type": "atomic", "additionalProperties": {}},
            "set": {"type": "array", "items": {}, "x-kubernetes-list-type": "set"},
            "list": {
                "type": "array",
                "items": NAMED,
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"],
            },
        },
    }
)
values, names = st.integers(0, 2), st.sampled_from("abc")
fields = st.fixed_dictionaries({}, optional={"x": values, "y": values})
configs = st.fixed_dictionaries(
    {},
    optional={
        "map": st.dictionaries(names, st.dictionaries(names, values, min_size=1, max_size=2), min_size=1, max_size=2),
        "whole": st.dictionaries(names, values, max_size=2),
        "set": st.lists(names, unique=True, max_size=3),
        "list": st.dictionaries(names, fields, max_size=3).map(
            lambda found: [{"name": name, **rest} for name, rest in found.items()]
        ),
    },
)


@settings(max_examples=100)
@given(st.lists(st.tuples(st.sampled_from(["a", "b", "c"]), configs), min_size=1, max_size=6))
def test_applying_again_changes_nothing_and_every_field_has_an_owner(steps):
    it = Applied(schema=ANY)
    for manager, part in steps:
        config = {"always": 1, **part}  # the common field keeps a manager from being forgotten as one that owns nothing
        it.apply(manager, config, force=True)
        live, owners = it.live, it.owners
        assert content(it.apply(manager, config)) == content(live)
        assert {one.manager: one.fields for one in it.owners} == {one.manager: one.fields for one in owners}
        owned = frozenset().union(*(owner.fields for owner in owners))
        assert owned >= applied_fields(config, ANY) | applied_fields(content(live), ANY)


def content(value):
    """A value without the mappings and lists that are empty, or null because they have lost their content."""
    if isinstance(value, dict):
        inner = {name: content(one) for name, one in value.items()}
        return {name: one for name, one in inner.items() if one not in (None, {}, [])}
    return [content(item) for item in value] if isinstance(value, list) else value
