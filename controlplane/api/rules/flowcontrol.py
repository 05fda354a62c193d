"""Defaults and validation of FlowSchemas and PriorityLevelConfigurations."""

from __future__ import annotations

from typing import Any

from controlplane.kube.encoding.values import at, fill_in

__all__ = ["fill_flow_schema", "fill_priority_level"]


def fill_flow_schema(values: dict[str, Any]) -> None:
    fill_in(values.get("spec"), {"matchingPrecedence": 1000})


def fill_priority_level(values: dict[str, Any]) -> None:
    spec = values.get("spec")
    fill_in(at(spec, "exempt"), {"lendablePercent": 0, "nominalConcurrencyShares": 0})
    fill_in(at(spec, "limited"), {"lendablePercent": 0, "nominalConcurrencyShares": 30})
    fill_in(at(spec, "limited", "limitResponse", "queuing"), {"handSize": 8, "queueLengthLimit": 50, "queues": 64})
