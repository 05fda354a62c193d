"""Actions for Chaos Toolkit, generated from the tables of faults and actions. Hyphens in the names of faults become
underscores."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from chaos.ctk.calls import function
from chaos.faults import REGISTRY
from chaos.parameters import Parameter
from chaos.run.actions import ACTIONS
from chaos.run.trial import Trial, fault_arguments
from controlplane.base.errors import QuarterdeckError
from controlplane.base.event_loop.cancellation import keep_cancellation

__all__ = ["FUNCTIONS"]


async def _inject(trial: Trial, name: str, arguments: Mapping[str, Any]) -> Any:
    active = await trial.inject(name, arguments)
    if "for_s" in arguments:
        await asyncio.sleep(float(arguments["for_s"]))
        await trial.undo(active)
    return {"victims": list(active.entry.injection.victims), "says": active.entry.injection.says, **active.facts}


async def _or_heal(trial: Trial, work: Awaitable[Any]) -> Any:
    """Undo the injected faults if an action fails or is interrupted. Both end the run (:func:`function`), and Chaos
    Toolkit then plays no rollbacks."""
    try:
        return await work
    except QuarterdeckError, asyncio.CancelledError:
        with keep_cancellation():
            await trial.undo_all()
        raise


def _fault(name: str, params: Mapping[str, Parameter]) -> Callable[..., Any]:
    return function(
        name.replace("-", "_"), REGISTRY[name].doc, params, __name__,
        lambda trial, arguments: _or_heal(trial, _inject(trial, name, arguments)), ends_run=True,
    )  # fmt: skip


def _action(name: str) -> Callable[..., Any]:
    action = ACTIONS[name]
    return function(
        name, action.doc, action.params, __name__,
        lambda trial, arguments: _or_heal(trial, action.do(trial, **arguments)), ends_run=True,
    )  # fmt: skip


FUNCTIONS: dict[str, Callable[..., Any]] = {
    **{func: _fault(func.replace("_", "-"), params) for func, params in fault_arguments().items()},
    **{name: _action(name) for name in ACTIONS},
}
globals().update(FUNCTIONS)
