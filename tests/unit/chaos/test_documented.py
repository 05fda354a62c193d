"""docs/operating/chaos.md mentions every experiment and every fault."""

from __future__ import annotations

from pathlib import Path

from chaos.experiment.file import names
from chaos.faults import REGISTRY
from chaos.run.actions import catalogue

DOCS = (Path(__file__).parents[3] / "docs/operating/chaos.md").read_text()


def test_every_experiment_and_fault_is_documented() -> None:
    in_tables = [line for line in DOCS.splitlines() if line.startswith("|")]
    assert [name for name in (*names(), *REGISTRY) if not any(f"`{name}`" in line for line in in_tables)] == []


def test_the_catalogue_has_them_all() -> None:
    assert {name.replace("-", "_") for name in REGISTRY} < set(catalogue().actions)
