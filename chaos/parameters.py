"""The parameters of faults, actions and probes. Each is declared once, with the values that it accepts.

The reader of experiments, Chaos Toolkit's functions and the plan of a fault all check values with these declarations.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.config_file import nearest

__all__ = ["NAME", "WAIT_S_MAX", "Number", "Parameter", "Structure", "Text", "Whole", "Word", "checked"]

#: The pattern of an object's name.
NAME: Final = r"[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?"
WAIT_S_MAX: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter whose value is checked elsewhere. Without a ``default``, the code that uses it has its own."""

    doc: str
    default: Any = field(default=None, kw_only=True)
    is_required: bool = field(default=False, kw_only=True)

    def read(self, value: Any) -> Any:
        """Return the value to use. Raises ConfigError, which says what the value must be."""
        return value


@dataclass(frozen=True, slots=True)
class Number(Parameter):
    """A number from ``low`` to ``high``."""

    low: float
    high: float

    def read(self, value: Any) -> Any:
        if type(value) not in (int, float) or not self.low <= value <= self.high:
            raise ConfigError(f"must be a number from {self.low:.15g} to {self.high:.15g}{_unit_advice(value)}")
        return value


@dataclass(frozen=True, slots=True)
class Whole(Parameter):
    """A whole number from ``low`` to ``high``."""

    low: int
    high: int

    def read(self, value: Any) -> int:
        if type(value) not in (int, float) or not self.low <= value <= self.high or value % 1:
            raise ConfigError(f"must be a whole number from {self.low} to {self.high}{_unit_advice(value)}")
        return int(value)


@dataclass(frozen=True, slots=True)
class Word(Parameter):
    """A word from ``among``."""

    among: Collection[str]

    def read(self, value: Any) -> str:
        word = ("on" if value else "off") if isinstance(value, bool) else value  # YAML reads these words as booleans
        if not isinstance(word, str) or (word not in self.among and word != self.default):
            raise ConfigError(f"must be one of {', '.join(self.among)}")
        return word


@dataclass(frozen=True, slots=True)
class Text(Parameter):
    """A string that matches ``pattern``, which ``form`` describes. A number counts as its digits."""

    pattern: str = r"(?s)\s*\S.*"
    form: str = "a string"

    def read(self, value: Any) -> str:
        if value == "" and self.default == "":
            return ""
        if type(value) not in (str, int, float) or not re.fullmatch(self.pattern, str(value)):
            raise ConfigError(f"must be {self.form}")
        return str(value)


@dataclass(frozen=True, slots=True)
class Structure(Parameter):
    """A list or a mapping of plain values."""

    kind: type[list[Any] | dict[str, Any]]

    def read(self, value: Any) -> Any:
        if isinstance(value, self.kind):
            items = value.values() if isinstance(value, dict) else value
            if not any(isinstance(item, list | dict) for item in items):
                return value
        raise ConfigError(f"must be a {'list' if self.kind is list else 'mapping'} of strings")


def checked(owner: str, given: Mapping[str, Any], declared: Mapping[str, Parameter]) -> dict[str, Any]:
    """Return the values of the parameters of ``owner``, with the declared defaults.

    Raises:
        ConfigError: a parameter is unknown, missing or invalid; the message names it.
    """
    values = {name: one.default for name, one in declared.items() if one.default is not None}
    for name, value in given.items():
        if name not in declared:
            near = nearest(name, declared)
            hint = f"did you mean {near!r}?" if near else f"it has the parameters {', '.join(declared) or 'none'}"
            raise ConfigError(f"{owner}: unknown parameter {name!r}; {hint}")
        try:
            values[name] = declared[name].read(value)
        except ConfigError as error:
            shown = "invalid" if isinstance(value, list | dict) else f"{value!r:.80}"
            raise ConfigError(f"{owner}: {name} is {shown}: {error}") from None
    for name, one in declared.items():
        if one.is_required and name not in given:
            raise ConfigError(f"{owner}: {name} is missing: {one.doc}")
    return values


def _unit_advice(value: Any) -> str:
    return ", without a unit" if isinstance(value, str) and re.fullmatch(r"[\d.]+\s*(%|[A-Za-z]+)", value) else ""
