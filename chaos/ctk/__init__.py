"""Quarterdeck's extension for Chaos Toolkit: it provides the same actions and probes for Chaos Toolkit's own ``chaos
run`` and ``discover``.

Chaos Toolkit needs plain synchronous functions, so each function here wraps the asynchronous function of our engine.
All of them share the undo list in the cluster's folder: ``heal`` (or ``qd chaos heal``) undoes what an action has
injected. There is no load and no verdict here; only ``qd chaos run`` has them.

Start with ``calls``, which creates the wrappers. Experiments name the modules ``actions`` and ``probes``.
``endings`` undoes the faults when a run ends, and ``safeguards`` makes a safeguard trip if it cannot measure.
"""

from __future__ import annotations

from importlib import metadata
from typing import Any

from chaos.ctk import actions, probes
from chaos.ctk.endings import attach

__all__ = ["discover"]

attach()  # Chaos Toolkit imports this package while it validates the experiment, before any safeguard runs


def discover(discover_system: bool = True) -> dict[str, Any]:
    """Return the available actions and probes in the format of ``chaoslib``. ``discover_system`` has no influence on
    them, because the probes examine the running system."""
    return {
        "extension": "chaos.ctk",
        "version": metadata.version("quarterdeck"),
        "target": {"type": "quarterdeck"} if discover_system else {},
        "activities": [
            *_activities("action", actions.FUNCTIONS), *_activities("probe", probes.FUNCTIONS),
        ],
    }  # fmt: skip


def _activities(kind: str, functions: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        {
            "type": kind,
            "name": name,
            "mod": function.__module__,
            "doc": function.__doc__,
            # All arguments are optional. With the type string, `chaos init` lets users leave out each of them.
            "arguments": [
                {"name": each, "type": "string", "default": None} for each in function.__signature__.parameters
            ],
        }
        for name, function in functions.items()
    ]
