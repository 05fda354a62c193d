"""Each cause is named if its effect was recorded, and a property of the manifest alone is never a cause."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from chaos.judge.findings import Verdict
from controlplane.base.errors import ConfigError
from tests.unit.chaos.causes.support import CHECK, NO_CPU, REFUSED, TIMEOUT, WEB, Run, drained, refusal, rollout


def test_an_application_without_failures_passes_whatever_its_manifests_lack() -> None:
    result = rollout(unprobed="main", empty_dirs=("data",), grace_s=1).result()
    assert (result.verdict, result.trials[0].causes) == (Verdict.PASS, ())


def test_a_killed_single_replica_is_the_cause() -> None:
    run = Run().workload("web", "m1").trial("kill", WEB, "web-0").fail(0, 4)
    run.pod(0.5, "web-0", ready=False).pod(4, "web-0", ready=True, restarts=1)
    assert run.causes() == [("single-replica", "web")]
    assert run.change().startswith("spec.replicas: 2; but only if it keeps no data")
    assert run.result().trials[0].downtime_s == pytest.approx(4, abs=0.3)


def test_an_unplug_blames_the_workload_that_lost_all_pods_and_has_a_service() -> None:
    run = Run().workload("web", "m1", "m2").workload("db", "m1").workload("worker", "m1", service=False)
    run.trial("unplug", "m1").fail(0, 6, TIMEOUT).pod(7, "db-1", node="m2", ready=True)
    assert run.causes() == [("single-replica", "db")]


def test_a_workload_whose_absence_did_no_harm_is_not_blamed() -> None:
    run = Run().workload("mail", "m1").workload("db", "m1").trial("kill", "shop/deployment/mail", "mail-0")
    run.pod(5, "mail-0", restarts=1).trial("unplug", "m1").fail(0, 6)
    assert run.causes() == [("single-replica", "db")]


@pytest.mark.parametrize(
    ("facts", "change"),
    [
        ({}, "topologySpreadConstraints"),
        ({"pinned_by": ("nodeName",)}, "remove spec.template.spec.nodeName"),
        ({"pinned_by": ("nodeSelector",)}, "remove spec.template.spec.nodeSelector"),
        ({"pinned_by": ("affinity.podAffinity",)}, "remove spec.template.spec.affinity.podAffinity"),
        ({"claims": ("data",)}, "share the claim data"),
    ],
)
def test_replicas_on_one_node_name_the_field_that_keeps_them_there(facts: dict[str, Any], change: str) -> None:
    run = Run().workload("web", "m1", "m1", **facts).trial("unplug", "m1").fail(0, 8)
    assert run.causes() == [("one-node", "web")]
    assert change in run.change()


@pytest.mark.parametrize(
    ("facts", "cause"),
    [
        ({"kind": "BarePod"}, "bare-pod"),
        ({"kind": "StatefulSet"}, "single-replica"),
        ({"kind": "StatefulSet", "claims": ("data",), "own_claims": True}, "volume-on-node"),
        ({"pinned_by": ("nodeSelector",)}, "pinned"),
    ],
)
def test_the_only_pod_on_a_dead_node(facts: dict[str, Any], cause: str) -> None:
    assert Run().workload("db", "m1", **facts).trial("unplug", "m1").fail(0, 15).causes() == [(cause, "db")]


@pytest.mark.parametrize(
    ("nodes", "facts", "cause"),
    [
        (2, {"strategy": "Recreate"}, "recreate"),
        (2, {"max_unavailable": "100%"}, "max-unavailable"),
        (1, {"max_unavailable": "1"}, "max-unavailable"),
        (1, {"kind": "StatefulSet", "max_unavailable": ""}, "single-replica"),
    ],
)
def test_a_rollout_without_a_ready_pod(nodes: int, facts: dict[str, Any], cause: str) -> None:
    run = Run().workload("web", *["m1", "m2"][:nodes], **facts)
    run.trial("rollout", f"shop/{facts.get('kind', 'Deployment').lower()}/web")
    for n in range(nodes):
        run.end(f"web-{n}", 0.1, 1.2)
    assert run.pod(3, "web-2", node="m3", ready=True).fail(0.3, 3).causes() == [(cause, "web")]


@pytest.mark.parametrize("error", [REFUSED, TIMEOUT])
def test_failures_after_a_new_pod_is_ready_blame_its_probe(error: str) -> None:
    assert rollout(unprobed="main").fail(1.2, 7, error).causes() == [("no-readiness-probe", "web")]
    assert rollout(readiness="tcpSocket").fail(1.2, 7, error).causes() == [("early-readiness-probe", "web")]


def test_a_restarted_container_without_a_probe_is_blamed_for_failures_after_a_kill() -> None:
    run = Run().workload("web", "m1", "m2", unprobed="main").trial("kill", WEB, "web-0")
    assert run.pod(0.4, "web-0", restarts=1).fail(0, 5).causes() == [("no-readiness-probe", "web")]


def test_a_liveness_probe_that_kills_a_starting_container_explains_a_stuck_rollout() -> None:
    run = Run().workload("web", "m1", "m2").trial("rollout", WEB).pod(0.2, "web-2", node="m3")
    run.pod(4, "web-2", killed_by="liveness").mark(14, "deviated", what="the method", text="not within 14 s")
    assert run.causes() == [("probe-kills-start", "web")]
    assert "startupProbe" in run.change()


@pytest.mark.parametrize("unprobed", ["", "main"])
def test_requests_that_break_when_containers_exit_were_dropped_at_sigterm(unprobed: str) -> None:
    run = rollout(exit_code=143, unprobed=unprobed).drop(2.4).drop(3.4)
    assert run.causes() == [("dropped-at-sigterm", "web")]
    assert "preStop" in run.change()


def test_requests_that_break_at_sigkill_blame_the_grace_period() -> None:
    run = rollout(exit_code=137, grace_s=1).drop(2.4)
    assert (run.causes(), run.change()[-33:]) == ([("short-grace-period", "web")], "terminationGracePeriodSeconds: 30")


def test_a_drain_blames_the_pod_that_ended_nearest_to_the_failure() -> None:
    run = Run().workload("web", "m1", "m2").workload("api", "m1", "m2").trial("drain", "m1")
    assert run.end("web-0", 0.1, 1.3).end("api-0", 0.1, 1.2, 143).drop(1.1).causes() == [("dropped-at-sigterm", "api")]


def test_a_drain_does_not_blame_a_workload_whose_rollout_failed_no_request() -> None:
    run = rollout().workload("api", "m1", "m2").trial("drain", "m1").end("web-3", 0.1, 1.2).end("api-0", 0.1, 1.4)
    assert run.drop(1.1).causes() == [("dropped-at-sigterm", "api")]


def blocked(run: Run, *budgets: str) -> Run:
    run.mark(10, "blocked", node="m1", pods=["shop/web-0"], budgets=[f"shop/{name}" for name in budgets])
    return run.mark(10, "deviated", what="the method", text="a budget keeps web-0")


@pytest.mark.parametrize("rule", ["minAvailable: 2", "minAvailable: 100%", "maxUnavailable: 0"])
def test_a_budget_that_requires_all_pods_blocks_a_drain(rule: str) -> None:
    run = blocked(Run().workload("web", "m1", "m2").budget("all", rule, 2, 2).trial("drain", "m1"), "all")
    assert run.causes() == [("blocking-budget", "all")]
    assert run.change().startswith("spec.maxUnavailable: 1")


def test_a_budget_that_waits_for_a_pending_pod_is_not_the_cause() -> None:
    run = Run().workload("web", "m1", "m1", pinned_by=("nodeSelector",)).budget("web", "maxUnavailable: 1", 2, 1)
    run.trial("drain", "m1").end("web-1", 0.1, 1)
    run.pod(0.2, "web-2", unschedulable=refusal("didn't match Pod's node affinity/selector"))
    assert blocked(run, "web").causes() == [("one-node", "web")]


def test_two_budgets_of_one_pod_block_a_drain() -> None:
    run = Run().workload("web", "m1", "m2").budget("a", "minAvailable: 1", 2, 1).budget("b", "minAvailable: 1", 2, 1)
    assert blocked(run.trial("drain", "m1"), "a", "b").causes() == [("overlapping-budgets", "b")]


def test_a_replacement_that_fits_nowhere_fails_the_trial_although_all_requests_succeed() -> None:
    run = drained(NO_CPU, "m1", "m2", "m3", requests="cpu: 1200m")
    assert (run.result().verdict, run.causes()) == (Verdict.FAIL, [("no-room", "web")])
    assert "cpu: 1200m" in run.change()


def test_a_replacement_that_fits_only_on_the_returned_node_fails_the_trial() -> None:
    """Regression: the scheduler bound the pod before the end of the drain was marked, and the trial passed."""
    assert drained(NO_CPU, "m1", "m2").pod(14.9, "web-9", unschedulable="", node="m1").causes() == [("no-room", "web")]


def test_a_replacement_that_finds_a_node_later_passes() -> None:
    assert drained(NO_CPU, "m1", "m2").pod(2, "web-9", unschedulable="", node="m3").result().verdict is Verdict.PASS


@pytest.mark.parametrize("reason", ["didn't match pod anti-affinity rules", "didn't have free ports for the pod"])
def test_one_pod_on_each_node_passes_unless_another_workload_takes_the_room(reason: str) -> None:
    assert drained(refusal(reason), "m1", "m2", "m3").result().verdict is Verdict.PASS
    assert drained(refusal(reason), "m1", "m2").causes() == [("no-room", "web")]


def test_one_pod_on_each_node_passes_while_the_lost_node_is_only_suspect() -> None:
    message = (
        "0/3 nodes are available: 1 node(s) had untolerated taint {quarterdeck.dev/suspect: }, "
        "2 node(s) didn't match pod anti-affinity rules."
    )
    assert drained(message, "m1", "m2", "m3").result().verdict is Verdict.PASS


def test_a_replica_may_wait_for_its_own_volume_while_another_serves() -> None:
    message, own = refusal("didn't match PersistentVolume's node affinity"), {"claims": ("data",), "own_claims": True}
    assert drained(message, "m1", "m2", kind="StatefulSet", **own).result().verdict is Verdict.PASS
    assert drained(message, "m1", kind="StatefulSet", **own).causes() == [("volume-on-node", "web")]


def test_a_rollout_whose_extra_pod_fits_nowhere_needs_no_surge() -> None:
    run = Run().workload("web", "m1", "m2", "m3").trial("rollout", WEB)
    run.pod(0.2, "web-3", unschedulable=refusal("didn't match pod anti-affinity rules", 3))
    assert run.mark(14, "deviated", what="the method", text="not within 14 s").causes() == [("no-surge-room", "web")]


@pytest.mark.parametrize(
    ("facts", "cause"),
    [
        ({"empty_dirs": ("orders",)}, ("empty-dir", "web")),
        ({}, ("container-data", "web")),
        ({"host_paths": ("orders",)}, ("host-path", "web")),
        ({"claims": ("data",), "init_writers": ("seed",), "empty_dirs": ("tmp",)}, ("overwritten-data", "web")),
        ({"claims": ("data",)}, ("unknown", "")),
    ],
)
def test_a_failed_check_after_a_rollout(facts: dict[str, Any], cause: tuple[str, str]) -> None:
    assert rollout(**facts).mark(16, "deviated", what="the method", text=CHECK).causes() == [cause]


def test_an_empty_dir_survives_a_restart_and_is_not_blamed_for_it() -> None:
    run = Run().workload("web", "m1", "m2", empty_dirs=("tmp",)).trial("kill", WEB, "web-0").pod(1, "web-0", restarts=1)
    assert run.mark(16, "deviated", text=CHECK).causes() == [("container-data", "web")]


def test_scratch_space_whose_loss_passed_the_check_is_not_blamed() -> None:
    run = rollout(empty_dirs=("tmp",)).workload("db", "m3", empty_dirs=("data",)).trial("restore", "shop")
    run.end("db-0", 1, 2).end("web-2", 1, 2).end("web-3", 1, 2)
    assert run.mark(16, "deviated", text=CHECK).causes() == [("empty-dir", "db")]


def test_a_job_that_runs_again_after_a_restore_overwrites_the_data() -> None:
    run = Run().workload("db", "m1", claims=("data",)).trial("restore", "shop").end("db-0", 1, 2)
    run.pod(5, "seed-1", workload="shop/job/seed", node="m1")
    assert run.mark(16, "deviated", text=CHECK).causes() == [("overwritten-data", "seed")]


def test_failures_that_coincide_with_nothing_are_unknown_and_name_the_commonest_error() -> None:
    run = rollout(unprobed="main", strategy="Recreate").fail(10, 12, "status 500").fail(12.1, 12.2)
    (cause,) = run.result().trials[0].causes
    assert cause.id == "unknown"
    assert "status 500" in cause.evidence
    assert "report.html" in cause.change


def test_a_long_failure_after_an_unplug_is_not_blamed_on_the_replacement() -> None:
    run = Run().workload("web", "m1", "m2", unprobed="main").trial("unplug", "m1").fail(0, 9, TIMEOUT)
    assert run.pod(6, "web-2", node="m3", ready=True).causes() == [("unknown", "")]


def test_an_unknown_cause_points_at_pods_that_lost_their_readiness_by_themselves() -> None:
    run = Run().workload("web", "m2", "m3").trial("unplug", "m1").fail(0, 9, TIMEOUT).pod(5, "web-0", ready=False)
    assert run.causes() == [("unknown", "")]
    assert run.change().startswith("at deployment/web, whose pods lost their readiness")


def test_kubernetes_notes_name_only_the_differences_that_apply() -> None:
    assert rollout(pre_stop=True).result().kubernetes == []
    assert "preStop sleep: deployment/web" in rollout().result().kubernetes[0]
    assert "300 s" in Run().workload("web", "m1", "m2").trial("unplug", "m1").result().kubernetes[0]


def test_a_passed_drain_that_left_no_ready_pod_gets_a_note_about_kubernetes() -> None:
    run = Run().workload("web", "m1", pre_stop=True).trial("drain", "m1").end("web-0", 0.1, 2)
    (note,) = run.pod(1, "web-1", node="m2", ready=True).result().kubernetes
    assert note.endswith("served until their replacements were Ready: deployment/web.")


def test_a_damaged_record_is_refused_with_its_field() -> None:
    run = rollout()
    run.history.objects[0] = replace(run.history.objects[0], facts={"replicas": "many"})
    with pytest.raises(ConfigError, match="Deployment web is damaged: replicas"):
        run.result()


def test_downtime_excludes_the_time_before_the_fault() -> None:
    """Regression: the judge added the steady period to an outage that began at the fault."""
    run = Run().workload("web", "m1", "m2").trial("kill", WEB, "web-0").fail(0, 1)
    run.history.marks[0].detail["budgets"]["urls_downtime_s"] = 1.5
    assert run.result().verdict is Verdict.PASS


def test_requests_that_break_at_sigterm_are_blamed_on_it_although_the_server_exits_later() -> None:
    run = Run().workload("web", "m1", "m2").trial("drain", "m1").end("web-0", 0.1, 5)
    assert run.drop(1.8).causes() == [("dropped-at-sigterm", "web")]


def test_dropped_requests_are_explained_although_a_busy_node_reports_the_exit_late() -> None:
    run = Run().workload("web", "m1", "m2").trial("rollout", WEB).end("web-0", 1, 8).drop(4)
    assert run.causes() == [("dropped-at-sigterm", "web")]
