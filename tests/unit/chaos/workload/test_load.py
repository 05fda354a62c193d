"""The time limits of the load's clients."""

from __future__ import annotations

from dataclasses import asdict

from chaos.cli import _rates
from chaos.workload.load import Rates


def test_slack_multiplies_every_timeout_of_the_clients() -> None:
    """Renewals of leases gave up after three times a second despite ``--slack 3``, and failed the verdict."""
    usual = {name: value for name, value in asdict(Rates()).items() if name.endswith("_s")}
    eased = asdict(_rates(Rates().writes, 3))
    assert "renewal_s" in usual
    assert {name: eased[name] for name in usual} == {name: 3 * value for name, value in usual.items()}
