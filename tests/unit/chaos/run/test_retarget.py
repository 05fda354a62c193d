"""The included experiments judge a user's application by its URLs."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.experiment.file import read
from chaos.run.actions import catalogue
from chaos.run.retarget import retargeted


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
    experiment = retargeted(read(name, catalogue()), has_urls=True)
    assert {"http", "urls"} & set(experiment.settings.workload) == {"urls"}
    assert {key: value for key, value in experiment.settings.budgets.items() if key.startswith("urls_")} == budgets
    assert retargeted(experiment, has_urls=True) == experiment


def test_a_target_without_urls_gets_no_requests() -> None:
    assert retargeted(read("pod-kill", catalogue()), has_urls=False).settings.workload == ("kv", "watch")
