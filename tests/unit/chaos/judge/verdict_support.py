"""Helpers that ``test_verdict`` shares with other test files."""

from __future__ import annotations

from typing import Any

from tests.unit.chaos.stories import Story

UNTOUCHED = {"pods_watched": 6, "pods_restarted": 0, "pods_replaced_without_need": 0, "processes_ended": 0}
OBSERVED: dict[str, dict[str, Any]] = {
    "leader-kill": {"leader_before": "r1", "leader_after": "r2", "term_before": 3, "term_after": 4, "leader_s": 0.08},
    "node-kill": {"node": "node-1", "pods_killed": 2, "replaced_s": 2.5},
    "scaling": {"pods_wanted": 30, "pods_ready": 30, "scaled_s": 4.0, "pods_on_new_nodes": {"node-4": 5, "node-5": 6}},
    "disaster": {
        "snapshot_hash": "a", "restored_hash": "a", "snapshot_digest": "b", "served_digest": "b", "keys": 9,
        "restored_revision": 2000, "revision_before_loss": 50, "snapshot_revision": 40, "first_write_s": 1.5,
    },
}  # fmt: skip


def played(trial: str = "leader-kill", *, before: int = 30, after: int = 30, **observed: object) -> Story:
    made = Story()
    made.mark("begin", trial)
    made.steady(before)
    made.mark("fault", trial)
    made.steady(3)
    made.mark("recovered", trial)
    made.steady(after)
    made.mark("observed", trial, **{**UNTOUCHED, **OBSERVED[trial], **observed})
    return made


def tried(
    *,
    budgets: dict[str, Any] | None = None,
    fault: bool = True,
    proof: dict[str, Any] | None = None,
    **observed: object,
) -> Story:
    """A trial of an experiment with budgets of its own."""
    made = Story()
    made.mark("begin", "isolate", title="Isolate", seed="7", budgets=budgets or {}, workload=["kv", "watch", "http"])
    made.steady(30)
    if fault:
        made.mark("fault", "isolate", id="f1", fault="partition", victims=["r1"], says="cut r1 off")
    made.steady(3)
    if proof is not None:
        made.mark("healed", "isolate", id="f1", proof=proof)
    made.mark("recovered", "isolate")
    made.steady(30)
    made.mark("observed", "isolate", **{**UNTOUCHED, **observed})
    return made
