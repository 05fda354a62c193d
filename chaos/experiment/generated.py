"""Generates experiments for three test machines from seeds. The module has no side effects.

An experiment has one main fault, which may take a machine or a link out of service. Up to two further steps overlap it.
They leave the other replicas alone, so the cluster always keeps its majority.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from chaos.cluster.selectors import pick
from controlplane.base.rand import Rand, SeededRand

__all__ = ["MACHINES", "DrawnStep", "draw_steps", "experiment_of"]

MACHINES: Final = 3
_BUDGETS: Final = {"served_s": 3, "served_hung_s": 8, "diagnosed_s": 15, "downtime": True, "pods_restarted": None}
#: A fault with the first duration is long enough for the diagnosis. ``qd status`` is asked after the second one.
_LASTING_S, _ASKED_S = 15.0, 9.5
_ROLES: Final = ("address-holder", "address-holder", "leader", "other-machine")

_Action = tuple[str, dict[str, Any]]


@dataclass(frozen=True, slots=True)
class DrawnStep:
    """An action of an experiment. ``at_s`` counts from the main fault; None: the action ends before that fault."""

    action: str
    arguments: Mapping[str, Any]
    at_s: float | None = 0.0

    def __str__(self) -> str:
        return " ".join([self.action, *(f"{name}={value}" for name, value in self.arguments.items())])


def draw_steps(seed: int) -> list[DrawnStep]:
    """Return the steps of a seed, in the order of their times."""
    rand = SeededRand(seed)
    kinds: list[Callable[[Rand], _Action]] = [*[_link] * 5, *[_disk] * 2, *[_process] * 3, _settings, _power]
    action, arguments = pick(kinds, rand)(rand)
    for_s = pick([_LASTING_S, _LASTING_S, float(rand.randint(2, 9))], rand)
    steps = [DrawnStep(action, {"target": pick(_ROLES, rand), **arguments, "for_s": for_s})]
    for _ in range(rand.randint(0, 2)):
        further = _further(rand, steps[0], round(0.5 + rand.random() * (min(for_s, _ASKED_S) - 1.5), 1))
        steps += [further] if all(further.action != one.action for one in steps) else []
    return sorted(steps, key=lambda step: -1.0 if step.at_s is None else step.at_s)


def _link(rand: Rand) -> _Action:
    defects: list[dict[str, Any]] = [
        *[{}] * 3,
        {"percent": pick([20, 40, 70], rand)},
        {"flap_s": pick([1, 2, 3], rand)},
        {"frames": "large"},
        {"frames": pick(["tcp", "udp", "icmp", "arp", "election"], rand)},
    ]
    peer, direction = pick(["all", "all", "machines", "next", "previous"], rand), pick(["in", "out", "both"], rand)
    return "bad_link", {"peer": peer, "direction": direction, **pick(defects, rand)}


def _disk(rand: Rand) -> _Action:
    return "bad_disk", {"state": pick(["hung", "slow", "full", "read-only"], rand)}


def _process(
    rand: Rand, among: Sequence[str] = ("command", "replica", "manager", "agent", "ingress", "all")
) -> _Action:
    return "bad_process", {"process": pick(among, rand), "state": pick(["frozen", "killed"], rand)}


def _settings(rand: Rand) -> _Action:
    return "lose_settings", {"settings": pick(["rules", "routes", "address"], rand)}


def _power(rand: Rand) -> _Action:
    return pick(["pull_plug", "shutdown"], rand), {}


def _further(rand: Rand, main: DrawnStep, at_s: float) -> DrawnStep:
    def fault(drawn: _Action, target: str) -> DrawnStep:
        left_s = round(main.arguments["for_s"] - at_s, 1)
        return DrawnStep(drawn[0], {"target": target, **drawn[1], "for_s": left_s}, at_s)

    faults = [fault(_settings(rand), "node"), fault(_process(rand, ("manager", "ingress")), "victim")]
    faults.append(fault(_link(rand), "victim"))
    of_owner = [
        DrawnStep("rollout", {}, at_s),
        DrawnStep("machine_backup", {}, at_s),
        DrawnStep("drain", {"target": "node"}, None),
        DrawnStep("machine_join", {}, None),
    ]
    return pick([*faults, *faults, *of_owner], rand)


def experiment_of(steps: Sequence[DrawnStep], seed: int) -> dict[str, Any]:
    """Return the content of an experiment file that plays some steps of a seed."""
    method, now_s = [], 0.0
    timed = [step for step in steps if step.at_s is not None]
    for step in steps:
        arguments = dict(step.arguments)
        if arguments.get("target") == "victim" and not any(one.at_s == 0 for one in timed):
            arguments["target"] = "address-holder"  # the main fault has been left out
        method.append(_activity("action", step.action, str(step), arguments))
        if step.at_s is not None:
            method[-1] |= {"background": True, "pauses": {"before": round(step.at_s - now_s, 1)}}
            now_s = step.at_s
    if any(step.arguments.get("for_s") == _LASTING_S for step in timed):
        pauses = {"before": round(_ASKED_S - now_s, 1)}
        method.append(_activity("probe", "status_problems", "the owner runs qd status", {}) | {"pauses": pauses})
    settings = {"machines": MACHINES, "workload": ["kv", "watch", "fleet"], "budgets": dict(_BUDGETS)}
    return {
        "title": "; ".join(map(str, steps)),
        "description": f"`qd chaos soak --machines` has drawn these steps from seed {seed}.",
        "tags": ["machines"],
        "method": method,
        "rollbacks": [_activity("probe", "fleet_whole", "the cluster becomes whole", {})],
        "extensions": [{"name": "quarterdeck", "steady_s": 1, **settings}],
    }


def _activity(kind: str, func: str, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    provider = {"type": "python", "module": f"chaos.ctk.{kind}s", "func": func, "arguments": arguments}
    return {"type": kind, "name": name, "provider": provider}
