"""Makes the safeguards of chaostoolkit-addons trip if they cannot measure.

The addon compares the missing answer of a failed probe with the tolerance. That may pass, or raise a TypeError which
silently ends the safeguard. No answer fails every form of tolerance, and probes of other providers fail in the same
way. So this module wraps the addon's two functions that ask a probe and judge its answer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

__all__ = ["make_safeguards_strict"]

log = logging.getLogger("chaostoolkit")

_ASK: Final = "execute_activity"
_JUDGE: Final = "interrupt_experiment_on_unhealthy_probe"


@cache
def make_safeguards_strict() -> None:
    """Wrap the addon's functions once, if the addon is installed."""
    if find_spec("chaosaddons") is None:
        return
    addon = import_module("chaosaddons.controls.safeguards")
    if hasattr(addon, _ASK) and hasattr(addon, _JUDGE):
        setattr(addon, _ASK, partial(_ask, getattr(addon, _ASK)))
        setattr(addon, _JUDGE, partial(_judge, getattr(addon, _JUDGE)))
    else:
        log.warning("With this release of chaostoolkit-addons, a failing safeguard may not trip: use `qd chaos run`")


def _ask(ask: Callable[..., Mapping[str, Any]], *given: Any, **named: Any) -> Mapping[str, Any]:
    try:
        return ask(*given, **named)
    except Exception as error:  # noqa: BLE001 - the HTTP provider passes on most errors of its library
        return {"status": "failed", "output": None, "exception": [repr(error)]}


def _judge(
    judge: Callable[..., None], guard: Any, probe: Mapping[str, Any], run: Mapping[str, Any], *more: Any, **named: Any
) -> None:
    if run.get("status") == "failed":
        why = "".join(run.get("exception", ())).strip()
    else:
        try:
            judge(guard, probe, run, *more, **named)
        except Exception as error:  # noqa: BLE001 - a tolerance may be any code of the user
            why = f"its tolerance does not fit its answer: {error!r}"
        else:
            return
    log.error("Safeguard '%s' cannot measure: %s", probe.get("name"), why)
    guard.interrupt_now(probe.get("name"), run)
