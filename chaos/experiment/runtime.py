"""Reads the key ``runtime`` of an experiment: when its probes judge, and when its rollbacks run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from chaos.experiment.reader import ValueReader

__all__ = ["FREQUENCY_S_MIN", "Strategies", "read_runtime"]

FREQUENCY_S_MIN: Final = 0.05
_MOMENTS: Final = {
    "default": ("before", "after"),
    "before-method-only": ("before",),
    "during-method-only": ("during",),
    "after-method-only": ("after",),
    "continuously": ("before", "during", "after"),
    "continously": ("before", "during", "after"),  # Chaos Toolkit still accepts this spelling
    "skip": (),
}
_ROLLBACKS: Final = ("default", "always", "never", "deviated")


@dataclass(frozen=True, slots=True)
class Strategies:
    """``moments`` says when the steady-state probes judge. During the faults, they are asked with pauses of
    ``every_s``, and with ``fail_fast`` the first bad answer ends the faults."""

    moments: tuple[str, ...] = _MOMENTS["default"]
    every_s: float = 1.0
    fail_fast: bool = False
    rollbacks: str = "default"


def read_runtime(reader: ValueReader, value: Any, *, runs_commands: bool) -> Strategies:
    """Read the strategies. Raises ConfigError."""
    runtime = reader.section(value, "runtime", ("hypothesis", "rollbacks", "python"))
    if runtime.get("python") and runs_commands:
        reader.refuse("runtime.python", "only `chaos run` installs packages; install them, and remove this key")
    reader.ignore(runtime, "runtime", "python")
    where = "runtime.hypothesis"
    hypothesis = reader.section(runtime.get("hypothesis"), where, ("strategy", "frequency", "fail_fast"))
    rollbacks = reader.section(runtime.get("rollbacks"), "runtime.rollbacks", ("strategy",))
    found = Strategies(
        _MOMENTS[reader.one_of(hypothesis.get("strategy", "default"), f"{where}.strategy", _MOMENTS)],
        reader.number(hypothesis.get("frequency", 1), f"{where}.frequency", FREQUENCY_S_MIN),
        reader.yes_or_no(hypothesis.get("fail_fast", False), f"{where}.fail_fast"),
        reader.one_of(rollbacks.get("strategy", "default"), "runtime.rollbacks.strategy", _ROLLBACKS),
    )
    if "during" not in found.moments:
        reader.ignore(hypothesis, where, "frequency", "fail_fast")
    return found
