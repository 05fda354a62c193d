"""A PASS names the data that no check has tested, and a result leaves out the trials that were set aside."""

from __future__ import annotations

from dataclasses import replace

from chaos.history import Mark
from chaos.judge.verdict import judge_history
from chaos.report import render_app
from tests.unit.chaos.causes.support import CHECK, WEB, Run

DB = "shop/deployment/db"


def application(**facts: object) -> Run:
    return Run().workload("web", "m1", "m2").workload("db", "m3", **{"store": "redis", **facts})


def checked(run: Run) -> Run:
    for n, mark in enumerate(run.history.marks):
        if mark.name == "begin":
            run.history.marks[n] = replace(mark, detail={**mark.detail, "app": {**mark.detail["app"], "checked": "y"}})
    return run


def marked(run: Run, name: str, **detail: object) -> Run:
    run.history.marks.append(Mark("run", 1, name, 0, detail))
    return run


def test_a_pass_without_a_check_names_the_workloads_with_data_and_the_uncalled_services() -> None:
    history = marked(application().trial("kill", WEB), "left-out", untested=["No call to shop/mail."]).finished()
    text = render_app(judge_history(history), history)
    assert "Not tested: No call to shop/mail.\nNot tested: The data of deployment/db, because no --check ran" in text


def test_data_is_untested_if_no_checked_fault_hit_it() -> None:
    (sentence,) = checked(application().trial("kill", WEB)).result().untested
    assert sentence == "The data of deployment/db, because no checked fault hit its pods."


def test_a_check_that_outlives_the_only_copy_of_the_data_has_not_read_it() -> None:
    (sentence,) = checked(application().trial("kill", DB).pod(1, "db-0", restarts=1)).result().untested
    assert "still passed after its only pod had lost its files" in sentence


def test_data_on_a_claim_is_tested_only_if_a_connection_reached_its_pod() -> None:
    run = checked(application(claims=["data"]).trial("kill", DB).pod(1, "db-0", restarts=1))
    assert not run.result().untested
    assert "no connection to it was seen" in marked(run, "idle", unreached=[DB]).result().untested[0]


def test_a_trial_that_was_set_aside_neither_appears_nor_clears_a_workload() -> None:
    run = application().trial("rollout", DB).end("db-0", 0, 1).pod(1, "db-1", node="m1", ready=True)
    run.trial("kill", DB).pod(1, "db-1", restarts=1).mark(17, "deviated", text=CHECK)
    assert run.causes() == [("unknown", "")]
    assert marked(run, "attributed", set_aside=[0]).causes() == [("container-data", "db")]
    assert len(run.result().trials) == 1


def test_the_advice_for_a_single_pod_with_data_names_a_late_probe_and_the_use_of_the_claim() -> None:
    run = application(probe_delay_s=10).trial("kill", DB, "db-0").pod(0.1, "db-0", ready=False).fail(0, 10)
    change = run.pod(10, "db-0", ready=True, restarts=1).change()
    assert "initialDelaySeconds from 10 to 0" in change
    assert "to which the program writes its data" in change


def test_urls_that_differ_only_in_their_query_keep_their_numbers() -> None:
    run = application().trial("kill", WEB)
    run.history.ops = [replace(op, key=f"http://web/?…{1 + n % 2}") for n, op in enumerate(run.history.ops)]
    assert [one.url for one in run.result().urls] == ["http://web/?…1", "http://web/?…2"]
