"""Which differences between a trial and the runs without faults are findings."""

from __future__ import annotations

import pytest

from controlplane.testing.operators.compare import RightOutcome
from controlplane.testing.operators.faults import FaultPoint
from controlplane.testing.operators.fields import IgnoreRules, contains, flat_fields, masked, shown
from tests.unit.testing.operators.support import call, named, run, state


def wrong(references, found, fault="crash", target="create/Pod/a", calls=()):
    right = RightOutcome([run(one) for one in references])
    return [one.text for one in right.discrepancies(1, found, FaultPoint("s", 1, fault, target), calls)]


def comparable(manifest):
    manifest = {"apiVersion": "example.com/v1", "kind": "Page", "metadata": {"name": "a"}} | manifest
    return masked(flat_fields(manifest), lambda uid: "<uid>")


def test_missing_extra_and_different_objects_are_reported() -> None:
    right = state({"Page/a": {"status.phase": '"Ready"'}, "Secret/a": {}})
    assert wrong([right, right], state({"Page/a": {}, "Pod/a": {}})) == [
        "Pod/a is left over",
        "Secret/a is missing",
        'status.phase of Page/a is not set instead of "Ready"',
    ]


def test_a_field_with_random_values_must_only_exist() -> None:
    references = [state({"Secret/a": {"data.token": value}}) for value in "12"]
    assert wrong(references, state({"Secret/a": {"data.token": "3"}})) == []
    assert len(wrong(references, state({"Secret/a": {}}))) == 1


def test_objects_with_random_names_are_counted() -> None:
    references = [state({f"Pod/web-{suffix}": {}}) for suffix in ("abcde", "fghij")]
    assert wrong(references, state({"Pod/web-klmno": {}})) == []
    assert wrong(references, state({"Pod/web-klmno": {}, "Pod/web-pqrst": {}})) == [
        "there are 2 of Pod/web-* instead of 1"
    ]


def test_random_keys_hide_only_their_own_mapping() -> None:
    references = [state({"Page/a": {f"status.pods.{key}.up": "true", "status.phase": "1"}}) for key in "xy"]
    found = state({"Page/a": {"status.pods.z.up": "true", "status.phase": "2"}})
    assert wrong(references, found) == ["status.phase of Page/a is 2 instead of 1"]


def test_an_object_that_is_silently_replaced_is_reported() -> None:
    right, replaced = state({"Secret/a": {}}), state({"Secret/a": {}}, again=("Secret/a",))
    assert "Secret/a is created twice instead of once" in wrong([right, right], replaced)
    assert wrong([right, replaced], replaced) == []
    assert wrong([right, right], replaced, "restore") == []


def test_fewer_deletions_count_only_if_the_operator_has_seen_every_step() -> None:
    right, found = state({"Pod/a": {}}, again=("Pod/a",)), state({"Pod/a": {}})
    assert wrong([right, right], found, "crash", calls=[call("create", "Pod/a")]) != []
    assert wrong([right, right], found, "missed-state", calls=[call("create", "Pod/a")]) == []


def test_after_a_stale_list_only_the_operators_own_deletions_count() -> None:
    right, replaced = state({"Pod/a": {}}), state({"Pod/a": {}}, again=("Pod/a",))
    assert wrong([right, right], replaced, "stale-list") == []
    assert wrong([right, right], replaced, "stale-list", calls=[call("delete", "Pod/a")]) == [
        "Pod/a is deleted once instead of never"
    ]


def test_times_addresses_revisions_messages_and_order_are_not_compared() -> None:
    def page(day, host, version, types):
        conditions = [{"type": one, "message": day, "lastTransitionTime": f"2030-01-{day}T10:00:00Z"} for one in types]
        status = {"url": f"http://10.0.0.{host}:80", "secretResourceVersion": version, "conditions": conditions}
        return comparable({"status": status | {"seen": 1_900_000_000 + host}})

    assert page("01", 1, "7", ["A", "B"]) == page("02", 2, "9", ["B", "A"])
    assert page("01", 1, "7", ["A", "B"]) != page("01", 1, "7", ["A"])


def test_the_observed_generation_is_compared_with_the_objects_own() -> None:
    def page(generation, observed):
        return comparable({"metadata": {"generation": generation}, "status": {"observedGeneration": observed}})

    assert page(2, 2) == page(5, 5) != page(5, 4)


def test_secret_values_are_compared_but_not_shown() -> None:
    one, other = (
        comparable({"apiVersion": "v1", "kind": "Secret", "data": {"key": data}}) for data in ("YQ==", "Yg==")
    )
    assert one != other
    assert "YQ==" not in str(one)
    assert shown(one["data.key"]) == "a secret value"


@pytest.mark.parametrize(
    ("pattern", "is_ignored"),
    [
        ("status.seen", True),
        ("status", True),
        ("status.se", False),
        ("Page:status.*", True),
        ("page/a:status.seen", True),
        ("Page/b:status.seen", False),
    ],
)
def test_a_pattern_ignores_a_field_and_everything_below_it(pattern: str, is_ignored: bool) -> None:
    assert (IgnoreRules([pattern]).filter(named("Page/a"), {"status.seen[0]": "1"}) == {}) is is_ignored


def test_a_pattern_without_a_field_ignores_the_object() -> None:
    rules = IgnoreRules(["ConfigMap/cache-*"])
    assert rules.has_object(named("ConfigMap/cache-1"))
    assert not rules.has_object(named("Secret/cache-1"))


def test_a_wanted_condition_may_be_anywhere_in_its_list() -> None:
    conditions = [{"type": "A", "status": "False"}, {"type": "Ready", "status": "True"}]
    assert contains(conditions, [{"type": "Ready", "status": True}])
    assert not contains(conditions, [{"type": "A", "status": "True"}])


def test_two_spellings_of_a_quantity_are_equal() -> None:
    """Regression: an operator in Go had rewritten 2000m as 2, and that was reported as a finding."""
    assert comparable({"spec": {"cpu": "2000m", "memory": "1024Mi"}}) == comparable(
        {"spec": {"cpu": "2", "memory": "1Gi"}}
    )
    assert comparable({"spec": {"cpu": "200m"}}) != comparable({"spec": {"cpu": "2"}})
