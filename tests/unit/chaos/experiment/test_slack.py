"""What ``--slack`` changes in an experiment."""

from __future__ import annotations

from chaos.experiment.file import read
from chaos.experiment.slack import eased
from chaos.run.actions import catalogue


def test_slack_shrinks_a_flood_and_lists_the_dropped_checks():
    found = eased(read("noisy-program", catalogue()), 30)
    tenant, flood, _ = found.method
    assert (tenant.arguments["pods"], flood.arguments["clients"], flood.arguments["for_s"]) == (10, 10, 5)
    budgets = found.settings.budgets
    assert (budgets["api_p99_s"], budgets["memory_mib"], budgets["elections"]) == (30, 400, None)
    assert "lost sessions and failures of bystanders were not judged" in found.raw["description"]


def test_an_experiment_without_a_flood_keeps_its_method_and_its_counts():
    given = read("manager-kill", catalogue())
    found = eased(given, 30)
    assert found.method == given.method
    assert found.settings.budgets["elections"] == 0
