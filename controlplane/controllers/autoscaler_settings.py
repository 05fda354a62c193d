"""The settings of the pod autoscaler, with the names and defaults of kube-controller-manager's flags."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

import click

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import parse_seconds

__all__ = ["SYNC_PERIOD_MAX_S", "SYNC_PERIOD_MIN_S", "AutoscalerSettings", "autoscaler_options"]


SYNC_PERIOD_MIN_S: Final = 1
SYNC_PERIOD_MAX_S: Final = 3600


class _Flag(NamedTuple):
    """The flag for a field of the settings. A field whose name ends in ``_s`` is a duration."""

    field: str
    least: int
    most: int
    help: str

    @property
    def parameter(self) -> str:
        return f"horizontal_pod_autoscaler_{self.field.removesuffix('_s')}"

    @property
    def name(self) -> str:
        return f"--{self.parameter.replace('_', '-')}"

    def text(self, value: float) -> str:
        return f"{value:f}".rstrip("0").rstrip(".") + ("s" if self.field.endswith("_s") else "")

    def parse(self, text: str) -> float:
        try:
            value = parse_seconds(text) if self.field.endswith("_s") else float(text)
        except ValueError as error:
            raise ConfigError(f"{self.name}: {error}") from error
        if not self.least <= value <= self.most:
            raise ConfigError(f"{self.name} {text}: want {self.text(self.least)} to {self.text(self.most)}")
        return value


_FLAGS: Final = (
    _Flag("sync_period_s", SYNC_PERIOD_MIN_S, SYNC_PERIOD_MAX_S, "Time between two decisions of a pod autoscaler."),
    _Flag("downscale_stabilization_s", 0, 86_400, "Pods are removed only if they were not needed for this long."),
    _Flag("tolerance", 0, 100, "A metric may differ from its target by this fraction without any scaling."),
    _Flag("initial_readiness_delay_s", 0, 86_400, "A pod that is unready since this soon after its start never ran."),
    _Flag("cpu_initialization_period_s", 0, 86_400, "For this long after a pod's start, CPU counts only while ready."),
)


@dataclass(frozen=True, slots=True)
class AutoscalerSettings:
    """The timers and the tolerance of all HorizontalPodAutoscalers that do not set their own."""

    sync_period_s: float = 15
    downscale_stabilization_s: float = 300
    tolerance: float = 0.1
    initial_readiness_delay_s: float = 30
    cpu_initialization_period_s: float = 300

    @classmethod
    def parse(cls, options: Mapping[str, str]) -> Self:
        """Parse the arguments that a command with :func:`autoscaler_options` gets. Raises ConfigError."""
        return cls(**{flag.field: flag.parse(options[flag.parameter]) for flag in _FLAGS})

    def flags(self) -> list[str]:
        """Return the command-line arguments for the settings that differ from the defaults."""
        changed = [flag for flag in _FLAGS if getattr(self, flag.field) != getattr(AutoscalerSettings(), flag.field)]
        return [word for flag in changed for word in (flag.name, flag.text(getattr(self, flag.field)))]


def autoscaler_options[F: Callable[..., Any]](command: F) -> F:
    """Add the flags to a command."""
    for flag in reversed(_FLAGS):
        default = flag.text(getattr(AutoscalerSettings(), flag.field))
        variable = f"QUARTERDECK_{flag.parameter.upper()}"
        command = click.option(flag.name, default=default, envvar=variable, help=flag.help)(command)
    return command
