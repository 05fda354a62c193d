"""Helpers that ``test_node_env`` shares with other test files."""

import math


def amount(quantity):
    """Parse a quantity of a node's CPU or memory."""
    units = {"m": 0.001, "Ki": 1024, "Mi": 1024**2, "Gi": 1024**3}
    unit = next((unit for unit in units if quantity.endswith(unit)), "")
    return float(quantity.removesuffix(unit)) * units.get(unit, 1)


def between(api, node, what, value):
    """Check that a container's default limit is between the node's allocatable amount and its capacity."""
    status = api.get("node", node)["status"]
    return math.ceil(amount(status["allocatable"][what])) <= int(value) <= math.ceil(amount(status["capacity"][what]))
