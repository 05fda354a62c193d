"""The catalogue of everything that an experiment may name."""

from __future__ import annotations

from chaos.faults import REGISTRY
from chaos.run.actions import catalogue


def test_every_fault_is_an_action() -> None:
    assert {name.replace("-", "_") for name in REGISTRY} < set(catalogue().actions)
