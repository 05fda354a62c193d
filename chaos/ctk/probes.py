"""Probes for Chaos Toolkit, generated from the table of probes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from chaos.ctk.calls import function
from chaos.run.probes import COUNT_PODS, PROBES, require_api
from chaos.run.trial import Trial

__all__ = ["FUNCTIONS"]


def _probe(name: str) -> Callable[..., Any]:
    probe = PROBES[name]

    async def ask(trial: Trial, arguments: Mapping[str, Any]) -> Any:
        if name in COUNT_PODS and not trial.wanted:  # without the API, no pod is seen and none is wanted
            await require_api(trial)
        return await probe.ask(trial, **arguments)

    return function(name, probe.doc, probe.params, __name__, ask)


FUNCTIONS: dict[str, Callable[..., Any]] = {name: _probe(name) for name in PROBES}
globals().update(FUNCTIONS)
