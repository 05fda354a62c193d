"""A proposed change is valid and safe for its workload, and a cause that the evidence does not support is unknown."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from chaos.history import Mark
from controlplane.base.errors import ConfigError
from tests.unit.chaos.causes.support import CHECK, NO_CPU, WEB, Run, drained, rollout

UNKNOWN = [("unknown", "")]


@pytest.mark.parametrize(
    ("fault", "facts"), [("kill", {}), ("rollout", {"strategy": "Recreate"}), ("rollout", {"max_unavailable": "1"})]
)
@pytest.mark.parametrize(
    "data",
    [{"claims": ("a",)}, {"host_paths": ("a",)}, {"empty_dirs": ("a",)}, {"store": "redis"}, {"open_file": "/a.db"}],
)
def test_no_change_adds_a_pod_to_a_program_with_data(fault: str, facts: dict[str, Any], data: dict[str, Any]) -> None:
    run = Run().workload("web", "m1", **data, **facts).trial(fault, WEB, "web-0")
    (cause,) = run.pod(0.1, "web-0", ready=False).fail(0.2, 4).result().trials[0].causes
    assert (cause.change.partition(":")[0], cause.patch) == ("do not just raise spec.replicas", {})


def test_scratch_space_does_not_prevent_a_second_replica() -> None:
    run = Run().workload("web", "m1", empty_dirs=("tmp",), scratch_dirs=("tmp",)).trial("kill", WEB, "web-0")
    assert run.fail(0, 4).change().startswith("spec.replicas: 2")


@pytest.mark.parametrize("facts", [{}, {"empty_dirs": ("data",)}])
def test_downtime_and_lost_data_of_one_workload_get_the_same_change(facts: dict[str, Any]) -> None:
    """Regression: one report advised a second replica and a claim, so that two servers ran on one data folder."""
    run = Run().workload("web", "m1", **facts).trial("kill", WEB, "web-0").fail(0, 4).pod(4, "web-0", restarts=1)
    run.trial("rollout", WEB).pod(1, "web-1", node="m2", ready=True).end("web-0", 1, 2).mark(16, "deviated", text=CHECK)
    (killed,), (rolled,) = (trial.causes for trial in run.result().trials)
    assert killed.change == rolled.change
    assert "Recreate" in killed.change


def test_several_pods_of_a_database_get_a_warning_and_no_shared_claim() -> None:
    run = rollout(store="postgres", empty_dirs=("data",))
    assert "has 2 pods, and it runs postgres" in run.result().warnings[0]
    assert run.mark(16, "deviated", text=CHECK).change().endswith("cannot share one claim")


def test_the_loss_of_a_primary_is_a_failover_that_its_operator_controls() -> None:
    run = Run().workload("db", "m1", "m2", operated_by="cluster/db").pod(-4, "db-0", labels=("app=db",))
    run.trial("unplug", "m1").fail(0, 8).pod(8, "db-1", labels=("app=db",))
    assert run.causes() == [("failover", "db")]
    assert run.change().startswith("through the settings of cluster/db")


def test_a_pinned_database_is_blamed_for_its_volume() -> None:
    run = Run().workload("db", "m1", claims=("data",), pinned_by=("nodeSelector",)).trial("unplug", "m1")
    assert run.fail(0, 15).causes() == [("volume-on-node", "db")]


def test_a_pinned_daemon_set_is_not_given_replicas() -> None:
    run = Run().workload("web", "m1", kind="DaemonSet", pinned_by=("nodeSelector",)).trial("unplug", "m1")
    assert run.fail(0, 15).change() == "remove spec.template.spec.nodeSelector, or let it allow several nodes"


@pytest.mark.parametrize("facts", [{"pinned_by": ("nodeSelector",)}, {"claims": ("data",)}])
def test_a_pod_that_moved_to_another_node_was_not_tied_to_its_node(facts: dict[str, Any]) -> None:
    run = Run().workload("web", "m1", **facts).trial("unplug", "m1").fail(0, 6)
    assert run.pod(6, "web-1", node="m2", ready=True).causes() == [("single-replica", "web")]


def test_a_pod_that_answered_while_it_was_drained_is_still_needed() -> None:
    run = Run().workload("web", "m1").trial("drain", "m1").end("web-0", 0.1, 5).pod(4, "web-1", node="m2", ready=True)
    assert run.trial("unplug", "m2").fail(0, 6).causes() == [("single-replica", "web")]


def test_label_values_in_a_spread_constraint_stay_strings() -> None:
    run = Run().workload("web", "m1", "m1", labels=("app=web", "version=1")).trial("unplug", "m1")
    assert "{matchLabels: {app: web, version: '1'}}" in run.fail(0, 8).change()


@pytest.mark.parametrize(("kind", "pods", "limit"), [("Deployment", 1, "25%"), ("DaemonSet", 3, "1")])
def test_max_unavailable_is_not_blamed_if_it_keeps_a_pod(kind: str, pods: int, limit: str) -> None:
    run = Run().workload("web", *["m1", "m2", "m3"][:pods], kind=kind, replicas=1, max_unavailable=limit)
    run.trial("rollout", f"shop/{kind.lower()}/web")
    for n in range(pods):
        run.pod(1, f"web-{n}", ready=False)
    assert run.fail(1, 4).causes() == UNKNOWN


def test_a_workload_that_wants_two_replicas_is_not_a_single_replica() -> None:
    assert Run().workload("web", "m1", replicas=2).trial("kill", WEB, "web-0").fail(0, 4).causes() == UNKNOWN


@pytest.mark.parametrize(
    ("kind", "surges", "change"),
    [
        ("StatefulSet", False, "lower resources.requests"),
        ("Deployment", False, "lower resources.requests"),
        ("DaemonSet", True, "spec.updateStrategy.rollingUpdate: {maxSurge: 0"),
    ],
)
def test_max_surge_is_proposed_only_for_a_rollout_with_a_surge(kind: str, surges: bool, change: str) -> None:
    run = Run().workload("web", "m1", "m2", kind=kind, surges=surges).trial("rollout", f"shop/{kind.lower()}/web")
    run.pod(0.2, "web-2", unschedulable=NO_CPU).mark(14, "deviated", text="not within 14 s")
    assert run.change().startswith(change)


def test_a_pod_that_waits_for_a_claim_does_not_lack_room() -> None:
    message = "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims."
    assert drained(message, "m1", "m2").causes() == UNKNOWN


@pytest.mark.parametrize(
    ("facts", "change"),
    [
        ({"grace_s": 4}, "terminationGracePeriodSeconds: 35"),
        ({"grace_s": 10, "pre_stop": True, "pre_stop_s": 60}, "terminationGracePeriodSeconds: 90"),
        ({"pre_stop": True}, "make lifecycle.preStop last 5 s"),
    ],
)
def test_a_proposed_pre_stop_hook_has_one_handler_and_fits_the_grace_period(facts: dict[str, Any], change: str) -> None:
    assert change in rollout(**facts).drop(2.4).change()


def test_an_early_sigkill_does_not_blame_the_grace_period() -> None:
    assert rollout(exit_code=137).drop(2.4).causes() == [("dropped-at-sigterm", "web")]


def test_a_proposed_readiness_probe_also_suits_a_server_without_http() -> None:
    assert "tcpSocket" in rollout(unprobed="main").fail(1.2, 7).change()
    assert "httpGet: {path: /a" in rollout(unprobed="main", answers="http:/a").fail(1.2, 7).change()


def test_a_failed_check_after_the_restore_of_a_claim_does_not_blame_another_workload() -> None:
    run = Run().workload("web", "m1").workload("db", "m1", claims=("data",)).trial("restore", "shop")
    assert run.end("web-0", 1, 2).end("db-0", 1, 2).mark(16, "deviated", text=CHECK).causes() == UNKNOWN


def test_a_job_that_ran_again_is_not_blamed_if_an_empty_dir_was_lost_too() -> None:
    run = Run().workload("db", "m1", empty_dirs=("data",)).trial("restore", "shop").end("db-0", 1, 2)
    run.pod(5, "migrate-1", workload="shop/job/migrate", node="m1")
    assert run.mark(16, "deviated", text=CHECK).causes() == UNKNOWN


def test_unexplained_requests_do_not_hide_an_unexplained_failed_check() -> None:
    run = rollout(claims=("data",)).fail(10, 12).mark(16, "deviated", text=CHECK)
    assert [cause.evidence == CHECK for cause in run.result().trials[0].causes] == [True, False]


def test_a_trial_that_was_cut_short_before_its_check_clears_no_workload() -> None:
    run = rollout(empty_dirs=("data",)).mark(16, "deviated", text=CHECK)
    run.trial("restore", "shop").end("web-2", 1, 2).end("web-3", 1, 2)
    marks = [mark for mark in run.history.marks if (mark.act, mark.name) != ("restore shop", "observed")]
    run.history = replace(run.history, marks=marks)
    assert [cause.id for cause in run.result().trials[0].causes] == ["empty-dir"]


@pytest.mark.parametrize(("name", "detail"), [("left-out", "items"), ("blocked", "pods")])
def test_a_damaged_mark_is_refused_with_its_detail(name: str, detail: str) -> None:
    run = rollout()
    run.history.marks.append(Mark("run", 1, name, 0, {detail: 5}))
    with pytest.raises(ConfigError, match=f"damaged: {detail} is 5"):
        run.result()


def test_a_broker_without_files_is_advised_to_cluster_and_needs_no_claim() -> None:
    change = Run().workload("web", "m1", store="nats").trial("kill", WEB, "web-0").fail(0, 4).change()
    assert ("clustering" in change, "Claim" in change) == (True, False)
