"""The warnings about runs without faults, and whether the operator has worked in them."""

from __future__ import annotations

import dataclasses

import pytest

from controlplane.api.patches.json_patch import FailedTestError, json_patch
from controlplane.testing.operators.health import health_of
from controlplane.testing.operators.scenario import Scenario, ScenarioCondition, apply_step
from tests.unit.testing.operators.support import call, run, state

SCENARIO = Scenario("create", (apply_step([{"kind": "Page", "metadata": {"name": "a", "labels": {"app": "a"}}}]),))
FINALIZER = call("patch", "Page/a", group="example.com")
STATUS = FINALIZER._replace(resource="pages/status")
CREATED = call("create", "Secret/a", code=201)
NO_KIND = '2030-01-01T10:00:00Z\tERROR\tReconciler error\t{"error": "no matches for kind \\"Route\\""}\n'


def failed(verb, reference, code, **fields):
    return call(verb, reference, code=code, changed=False, **{"message": "because"} | fields)


def health(*calls, status=("status.phase", '"Done"'), scenario=SCENARIO, **fields):
    written = [status] * (STATUS in calls) + [("metadata.finalizers", '["a"]')] * (FINALIZER in calls)
    page = state({"Page/a": {"metadata.labels.app": '"a"'} | dict(written)})
    return health_of(scenario, [run(page, calls=[call("watch", "Page", 0), *calls], **fields)] * 3)


def warnings(*calls, **fields):
    return list(health(CREATED, *calls, **fields).warnings.values())


@pytest.mark.parametrize(
    ("calls", "log", "has_worked"),
    [
        ([], "", False),
        ([call("create", "Secret/own", 0), call("create", "Event/a", is_noise=True)], "", False),
        ([STATUS], "", True),
        ([FINALIZER], "", False),
        ([FINALIZER._replace(verb="update")], "", True),  # the object has no finalizer, so its spec has changed
        ([FINALIZER, FINALIZER._replace(verb="delete")], "", True),
        ([FINALIZER, STATUS, failed("create", "Pod/a", 422)], "", False),
        ([CREATED, failed("create", "Pod/a", 422)], "", True),
        ([STATUS, failed("create", "Event/a", 422, is_noise=True)], "", True),
        ([STATUS], NO_KIND * 3, False),
        ([STATUS], "ERROR no metrics\n" * 3, True),
        ([STATUS], 'ERROR Reconciler error {"error": "no cloud"}\n' * 3, False),
        ([FINALIZER], "ERROR no cloud\n", False),
    ],
)
def test_a_write_to_the_users_object_is_work_only_if_nothing_fails(calls, log, has_worked) -> None:
    assert health(*calls, log=log).has_worked is has_worked


@pytest.mark.parametrize(
    "status",
    [
        ("status.conditions[Ready].status", '"False"'),
        ("status.conditions[Stalled].status", '"True"'),
        ("status.phase", '"Failed"'),
        ("status.state", '"pending"'),
        ("status.lastError", '"no cloud"'),
    ],
)
def test_a_failure_status_does_not_count_as_work(status) -> None:
    """Regression: an operator that only reported a missing Secret has passed without a warning."""
    found = health(FINALIZER, STATUS, failed("get", "Secret/key", 404), status=status)
    assert not found.has_worked
    assert list(found.warnings.values()) == ["{} of Page/a is {}".format(*status)]
    assert health(CREATED, STATUS, status=status).has_worked


def test_a_finalizer_is_work_if_the_user_checks_the_outcome() -> None:
    checked = dataclasses.replace(SCENARIO, checks=(ScenarioCondition(command="./check-the-cloud"),))
    assert health(FINALIZER, scenario=checked).has_worked


@pytest.mark.parametrize(
    "calls",
    [
        [failed("patch", "Pod/a", 422)],
        [failed("create", "Pod/a", 404)],
        [failed("patch", "Pod/a", 404, message='namespaces "b" not found')],
        [failed("patch", "Page/a", 404, resource="pages/status")],
        [failed("update", "Pod/a", 409)] * 5,
    ],
)
def test_a_request_that_never_succeeds_is_reported_with_the_apis_message(calls) -> None:
    (text,) = warnings(*calls)
    assert text.endswith(f"fails with status {calls[0].code} and never succeeds: {calls[0].message}")


def test_ordinary_errors_and_recoveries_are_not_reported() -> None:
    ordinary = [failed("get", "Pod/a", 404), failed("create", "Pod/b", 409), failed("delete", "Pod/c", 404)] * 9
    recovered = [*[failed("update", "Pod/d", 409)] * 9, failed("update", "Pod/d", 500), call("update", "Pod/d")]
    log = "ERROR the object has been modified\n" * 9 + "ERROR once\n" + 'INFO ok {"error": null}\n' * 9
    assert warnings(*ordinary, *recovered, failed("update", "Pod/e", 409), log=log) == []


def test_a_kind_that_is_not_served_is_reported_unless_the_operator_only_probes_for_it() -> None:
    probe = failed("get", "", 404, resource="", name="/apis/policy/v1beta1")
    assert warnings(unserved=[probe]) == []
    assert "/apis/policy/v1beta1, which the API does not serve" in warnings(unserved=[probe] * 3)[0]
    assert len(warnings(unserved=[probe._replace(resource="poddisruptionbudgets")])) == 1


def test_a_repeated_error_in_the_log_is_reported() -> None:
    assert warnings(log=NO_KIND * 4) == ['the operator logs an error 4 times: no matches for kind "Route"']


def test_pending_pods_and_unbound_claims_are_reported_with_their_reasons() -> None:
    status = {"phase": "Pending", "conditions": [{"message": "unbound claim"}]}
    pod = {"kind": "Pod", "metadata": {"name": "a"}, "spec": {"storageClassName": "fast"}, "status": status}
    pending, unbound = warnings(objects=[pod, pod | {"kind": "PersistentVolumeClaim"}])
    assert pending == "Pod/a stays Pending: unbound claim"
    assert unbound.startswith("PersistentVolumeClaim/a is not bound (its storage class is fast)")


def test_a_step_that_gets_only_a_finalizer_is_reported() -> None:
    assert "changes nothing after step 1 (apply Page/a)" in str(health(FINALIZER).warnings)
    assert health(FINALIZER, STATUS).warnings == {}


INVALID = failed("create", "Pod/a", 422)


@pytest.mark.parametrize(
    ("calls", "changes", "text"),
    [
        ([INVALID], {}, "`create Pod/a`"),
        ([STATUS._replace(code=400, changed=False), FINALIZER], {}, "`patch Page/a/status`"),
        ([INVALID._replace(verb="update"), call("delete", "Pod/a"), call("create", "Pod/a")], {}, ""),
        ([INVALID._replace(is_noise=True), INVALID._replace(code=404)], {}, ""),
        ([INVALID], {"is_guess": True}, ""),
        ([INVALID], {"ignore": ("Pod/a",)}, ""),
    ],
)
def test_a_write_that_is_always_invalid_is_named_although_other_writes_succeed(calls, changes, text) -> None:
    assert health(CREATED, *calls, scenario=dataclasses.replace(SCENARIO, **changes)).invalid_write == text


RESIZE = failed("patch", "Pod/a", 422, resource="pods/resize")


@pytest.mark.parametrize(
    "calls",
    [
        [RESIZE, call("delete", "Pod/a"), call("create", "Pod/a")],
        [RESIZE, call("create", "Pod/a", resource="pods/eviction")],
        [failed("update", "Pod/a", 422), call("create", "Pod/a", resource="pods/eviction")],
        [failed("update", "Pod/a", 422), call("deletecollection", "Pod")],
    ],
)
def test_a_refused_write_is_excused_if_the_operator_removes_the_object(calls) -> None:
    assert health(CREATED, *calls).invalid_write == ""


def test_a_failed_test_of_a_json_patch_does_not_count_as_invalid() -> None:
    with pytest.raises(FailedTestError) as refusal:
        json_patch({"a": 1}, [{"op": "test", "path": "/a", "value": 2}])
    assert health(CREATED, failed("patch", "Pod/a", 422, message=refusal.value.message)).invalid_write == ""


def test_a_refused_dry_run_does_not_count_as_invalid() -> None:
    assert health(CREATED, INVALID._replace(is_dry_run=True)).invalid_write == ""


@pytest.mark.parametrize("other", [call("delete", "Pod/b"), call("deletecollection", "Pod", namespace="other")])
def test_removing_other_objects_does_not_excuse_an_invalid_write(other) -> None:
    assert health(CREATED, RESIZE, other).invalid_write == "`patch Pod/a/resize`"


def test_a_write_that_is_invalid_in_only_some_runs_is_not_named() -> None:
    runs = [run(state({}), calls=[CREATED, *calls]) for calls in ([INVALID], [INVALID], [])]
    assert health_of(SCENARIO, runs).invalid_write == ""


def test_a_resource_outside_the_watched_namespaces_is_named_as_the_obstacle() -> None:
    runs = [run(state({"Page/a": {}}), calls=[call("watch", "Page", 0, group="example.com", namespace="own")])] * 3
    assert health_of(SCENARIO, runs).obstacle == "Page/a is in namespace default, but the operator watches only own"
    assert health().obstacle == ""
