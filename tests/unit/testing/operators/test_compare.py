"""Which differences between a trial and the runs without faults are findings."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest

from controlplane.testing.operators.compare import RightOutcome
from controlplane.testing.operators.faults import FaultPoint
from controlplane.testing.operators.fields import IgnoreRules, contains, flat_fields, masked, shown
from controlplane.testing.operators.records import ComparedObject, Harm, StepState
from tests.unit.testing.operators.support import call, named, run, state


def wrong(references, found, fault="crash", target="create/Pod/a", calls=()):
    right = RightOutcome([run(one) for one in references])
    return [one.text for one in right.discrepancies(1, found, FaultPoint("s", 1, fault, target), calls)]


def comparable(manifest):
    manifest = {"apiVersion": "example.com/v1", "kind": "Page", "metadata": {"name": "a"}} | manifest
    return masked(flat_fields(manifest), lambda uid: None, {"10.0.0.1", "10.0.0.2"})[0]


NOW = 1_800_000_000


def page_state(manifest, at_s=NOW):
    manifest = {"apiVersion": "example.com/v1", "kind": "Page", "metadata": {"name": "a"}} | manifest
    fields, originals = masked(flat_fields(manifest), lambda uid: None)
    return StepState([ComparedObject(named("Page/a"), fields, True, originals)], [], [], period_s=(at_s - 10, at_s))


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
        "Pod/a is deleted once, which never happens without the fault"
    ]


def test_times_addresses_revisions_messages_and_order_are_not_compared() -> None:
    def page(day, host, version, types):
        conditions = [{"type": one, "message": day, "lastTransitionTime": f"2030-01-{day}T10:00:00Z"} for one in types]
        status = {"url": f"http://10.0.0.{host}:80", "secretResourceVersion": version, "conditions": conditions}
        return comparable({"status": status | {"seen": 1_900_000_000 + host}})

    assert page("01", 1, "7", ["A", "B"]) == page("02", 2, "9", ["B", "A"])
    assert page("01", 1, "7", ["A", "B"]) != page("01", 1, "7", ["A"])


@pytest.mark.parametrize(
    ("field", "old", "new"),
    [
        ("spec.size", "1073741824", "2147483648"),
        ("spec.limit", NOW, NOW + 1),
        ("spec.expires", "2031-01-01T10:00:00Z", "2031-01-01T11:00:00Z"),
        ("spec.upstream", "10.1.2.3", "10.1.2.4"),
        ("spec.tenant", "11111111-1111-1111-1111-111111111111", "21111111-1111-1111-1111-111111111111"),
        ("spec.retries", 3, 4),
        ("spec.revision", 3, 4),
        ("spec.nodePort", 30001, 30002),
        ("status.revision", "main", "next"),
        ("status.message", "Hello A", "Hello B"),
    ],
)
def test_a_lost_update_is_found_in_a_value_that_only_looks_variable(field, old, new) -> None:
    top, name = field.split(".")
    before, after = (page_state({top: {name: value}}) for value in (old, new))
    (found,) = RightOutcome([run(before, after)] * 3).discrepancies(
        2, page_state({top: {name: old}}, NOW + 60), None, ()
    )
    assert found.text == f"{field} of Page/a is {json.dumps(old)} instead of {json.dumps(new)}"


def test_a_wrong_size_in_bytes_is_found_beside_a_time() -> None:
    references = [page_state({"data": {"text": f"2147483648 at {NOW - ago}"}}) for ago in (1, 2)]
    assert wrong(references, page_state({"data": {"text": f"2147483648 at {NOW + 50}"}}, NOW + 50)) == []
    assert wrong(references, page_state({"data": {"text": f"1073741824 at {NOW + 50}"}}, NOW + 50)) != []


@pytest.mark.parametrize(
    "value_at",
    [
        lambda now: now,
        lambda now: now * 1000 + 5,
        lambda now: now + 365 * 86_400,
        lambda now: (now // 3600 + 1) * 3600,
        lambda now: f"{datetime.fromtimestamp(now, UTC):%Y-%m-%d %H:%M:%S +0000}",
    ],
)
def test_a_timestamp_is_masked_even_if_the_reference_runs_agree_on_it(value_at) -> None:
    right, later = (page_state({"spec": {"at": value_at(now)}}, now) for now in (NOW - 1, NOW + 500))
    assert wrong([right] * 3, later) == []


def test_a_timestamp_in_a_name_is_masked_even_if_the_reference_runs_agree_on_it() -> None:
    right, later = (state({f"Job/backup-{now}": {}})._replace(period_s=(now, now)) for now in (NOW, NOW + 500))
    assert wrong([right] * 3, later) == []


def test_the_traces_of_an_error_in_a_status_are_no_finding() -> None:
    right = page_state({"status": {"message": "ok", "retries": 0}})
    status = {"message": "ok after status 500", "retries": 1, "lastErrorTime": "2030-01-01T10:00:00Z"}
    assert wrong([right] * 3, page_state({"status": status})) == []


def test_an_outcome_is_right_in_each_field_that_an_alternative_run_reaches() -> None:
    right, other = (state({"Page/a": {"spec.disk": disk, "spec.size": "2"}}) for disk in "12")
    outcome = RightOutcome([run(right), run(right), run(other, is_alternative=True)])
    found = state({"Page/a": {"spec.disk": "2", "spec.size": "1"}})
    assert [one.text for one in outcome.discrepancies(1, found, None, ())] == ["spec.size of Page/a is 1 instead of 2"]


def test_no_alternative_excuses_a_skipped_restart_if_the_operator_has_seen_every_step() -> None:
    """Regression: merged steps need no restart, so an operator that forgot it in a crash has passed."""
    restarted, kept = state({"Pod/a": {}}, again=("Pod/a",)), state({"Pod/a": {}})
    outcome = RightOutcome([run(restarted), run(restarted), run(kept, is_alternative=True)])
    found = outcome.discrepancies(1, kept, FaultPoint("s", 1, "crash", "create/Pod/a"), [call("create", "Pod/a")])
    assert [one.text for one in found] == ["Pod/a is not deleted, which happens once without the fault"]


CLAIM = "PersistentVolumeClaim/a"


def test_no_alternative_excuses_data_that_a_stale_list_destroys() -> None:
    right, replaced = state({CLAIM: {}}), state({CLAIM: {}}, again=(CLAIM,))
    outcome = RightOutcome([run(right), run(right), run(replaced, is_alternative=True)])
    found = outcome.discrepancies(1, replaced, FaultPoint("s", 1, "stale-list", "Page"), [call("delete", CLAIM)])
    assert [one.harm for one in found] == [Harm.LOST_DATA]


@pytest.mark.parametrize(
    ("found", "text"),
    [
        (state({CLAIM: {"metadata.deletionTimestamp": '"<time>"'}}), "is being deleted, but should stay"),
        (state({}, again=(CLAIM,)), "is deleted, but should exist"),
        (state({CLAIM: {}}, again=(CLAIM,)), "is deleted once, which never happens without the fault"),
    ],
)
def test_a_lost_claim_is_the_first_discrepancy(found, text) -> None:
    first, *_ = RightOutcome([run(state({CLAIM: {}, "Pod/a": {}}))] * 2).discrepancies(1, found, None, ())
    assert (first.text, first.harm) == (f"{CLAIM} {text}", Harm.LOST_DATA)


def test_a_claim_that_the_operator_deletes_anyway_may_be_gone_or_be_deleted_twice() -> None:
    """Regression: a StatefulSet had created the claim again in the runs without faults."""
    right = RightOutcome([run(state({CLAIM: {}}, again=(CLAIM,)), calls=[call("delete", CLAIM)])] * 2)
    for found in (state({}, again=(CLAIM,)), state({CLAIM: {}}, again=(CLAIM, CLAIM))):
        assert right.discrepancies(1, found, FaultPoint("s", 1, "crash", "delete/x"), ()) == []
    (kept,) = right.discrepancies(1, state({CLAIM: {}}), FaultPoint("s", 1, "refused", "delete/x"), ())
    assert kept.text == f"{CLAIM} is not deleted, which happens once without the fault"


@pytest.mark.parametrize(("steps", "is_lost"), [((1, 1), False), ((1, 2), True)])
def test_a_repeated_deletion_counts_only_in_the_step_in_which_it_happens(steps, is_lost) -> None:
    def claim(*deleted_in):
        made = state({CLAIM: {}}, again=(CLAIM,) * len(deleted_in))
        return made._replace(deleted_in=deleted_in, created_in=(*deleted_in, 2))

    found = RightOutcome([run(state({}), claim(1))] * 2).discrepancies(2, claim(*steps), None, ())
    assert [one.harm for one in found] == [Harm.LOST_DATA, Harm.REPEATED_WORK] * is_lost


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


@pytest.mark.parametrize(("owner", "harm"), [("the Page", Harm.SURPLUS_OBJECT), ("a deleted Page", Harm.LEAKED_OBJECT)])
def test_a_leftover_with_a_living_owner_is_less_harmful_than_a_leak(owner: str, harm: Harm) -> None:
    found = state({"Secret/a": {"metadata.ownerReferences.Page": f'"<uid of {owner}>"'}})
    assert [one.harm for one in RightOutcome([run(state({}))] * 2).discrepancies(1, found, None, ())] == [harm]
    assert Harm.LEAKED_OBJECT < Harm.SURPLUS_OBJECT
