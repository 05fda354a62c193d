"""The included experiments judge a user's application by its URLs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from chaos.cluster.target import DEFAULT_TARGET, Target, TargetUrl, WorkloadName
from chaos.experiment.file import names, read
from chaos.run.actions import catalogue
from chaos.run.retarget import check_budgets, retargeted, unused_budgets
from controlplane.base.errors import ConfigError

CART = Target((WorkloadName("shop", "Deployment", "cart"),), (TargetUrl("http://cart/"),))


@pytest.mark.parametrize(
    ("name", "budgets"),
    [
        ("leader-kill", {"urls_failed": 0}),
        ("drain-under-load", {"urls_failed": 0}),
        ("pod-kill", {"urls_downtime_s": 0.0, "urls_failing_s": 5.0}),
        ("container-kill", {"urls_downtime_s": 0.0}),
        ("node-cut-off", {"urls_failed": None}),
    ],
)
def test_the_budget_of_the_urls_depends_on_the_faults(name: str, budgets: dict[str, Any]) -> None:
    experiment = retargeted(read(name, catalogue()), CART)
    assert {"http", "urls"} & set(experiment.settings.workload) == {"urls"}
    assert {key: value for key, value in experiment.settings.budgets.items() if key.startswith("urls_")} == budgets
    assert retargeted(experiment, CART) == experiment


def test_a_target_without_urls_gets_no_requests() -> None:
    workload = retargeted(read("pod-kill", catalogue()), replace(CART, urls=())).settings.workload
    assert workload == ("kv", "watch", "plain")


def test_several_replicas_may_fail_a_short_series_of_requests_after_an_abrupt_fault() -> None:
    """Regression: nftables chooses endpoints at random, so five requests in a row often went to the dead one of two
    pods. That counted as downtime."""
    budgets = retargeted(read("pod-kill", catalogue()), replace(CART, is_replicated=True)).settings.budgets
    assert (budgets["urls_downtime_s"], budgets["urls_failing_s"]) == (0.8, 5.0)


def test_the_default_target_keeps_its_load() -> None:
    experiment = read("pod-kill", catalogue())
    assert retargeted(experiment, DEFAULT_TARGET) is experiment


@pytest.mark.parametrize(
    ("target", "budgets", "unused"),
    [
        (DEFAULT_TARGET, ["requests_failed", "urls_failed"], ["urls_failed"]),
        (CART, ["requests_failed", "urls_failed"], ["requests_failed"]),
        (CART, ["requests_failed"], []),
        (replace(CART, urls=()), ["requests_failed"], ["requests_failed"]),
    ],
)
def test_the_target_decides_which_budgets_are_unused(target: Target, budgets: list[str], unused: list[str]) -> None:
    found = read("pod-kill", catalogue())
    found = replace(found, settings=replace(found.settings, budgets=dict.fromkeys(budgets, 0)))
    assert [text.split()[0] for text in unused_budgets(found, target)] == unused


def test_a_run_refuses_a_budget_that_nothing_would_check() -> None:
    found = read("pod-kill", catalogue())
    check_budgets(
        replace(found, settings=replace(found.settings, budgets={"requests_failed": 0})), replace(CART, urls=())
    )
    with pytest.raises(ConfigError, match=r"api_p99_s \(needs the load api or dns\)"):
        check_budgets(replace(found, settings=replace(found.settings, budgets={"api_p99_s": 1})), DEFAULT_TARGET)


def test_included_experiments_use_all_their_budgets() -> None:
    known = catalogue()
    assert [(name, text) for name in names() for text in unused_budgets(read(name, known), DEFAULT_TARGET)] == []


def test_a_named_url_gets_requests_although_the_experiment_has_no_http_load() -> None:
    """Regression: with ``workload: [kv, lock]``, ``--url`` silently got no load."""
    found = read("leader-kill", catalogue())
    found = replace(found, settings=replace(found.settings, workload=("kv", "lock")))
    target = replace(CART, has_named_urls=True)
    experiment = retargeted(found, target)
    assert experiment.settings.workload == ("kv", "lock", "urls")
    assert experiment.settings.budgets["urls_failed"] == 0
    assert retargeted(experiment, target) == experiment
    assert retargeted(found, CART) is found
