"""Helpers that ``test_follower`` shares with other test files."""

from __future__ import annotations

from pathlib import Path

from controlplane.network.kernel import MachineNetwork
from controlplane.network.plan import NetworkPlan, Uplink
from tests.unit.network.plan_support import UPLINK


class FakeMachine(MachineNetwork):
    """Records the plans instead of applying them."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.plans: list[NetworkPlan] = []
        self.problems: list[str] = []

    def uplink(self, host: str) -> Uplink:
        return UPLINK

    def apply(self, plan: NetworkPlan) -> list[str]:
        self.plans.append(plan)
        return self.problems
