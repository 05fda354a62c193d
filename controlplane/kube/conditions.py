"""Read and set the conditions in the status of an object."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["conditions_of", "set_condition", "true_conditions"]


def conditions_of(values: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the conditions of an object that is given as plain values. Malformed items are left out."""
    status = values.get("status")
    found = status.get("conditions") if isinstance(status, dict) else None
    return [one for one in found if isinstance(one, dict)] if isinstance(found, list) else []


def true_conditions(values: Mapping[str, Any]) -> list[str]:
    """Return the types of the conditions whose status is True."""
    return [str(one.get("type")) for one in conditions_of(values) if one.get("status") == "True"]


def set_condition(status: Any, kind: str, value: str, reason: str, message: str, now_s: int) -> Any:
    """Set a condition in a status message, and return it. Its transition time changes only with its value."""
    condition = next((one for one in status.conditions if one.type == kind), None) or status.conditions.add(type=kind)
    if condition.status != value:
        condition.lastTransitionTime.seconds = now_s
    condition.status, condition.reason, condition.message = value, reason, message
    return condition
