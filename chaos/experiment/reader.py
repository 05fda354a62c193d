"""Reads the plain values of an experiment file, and names their place in errors."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.config_file import Section, nearest

__all__ = ["ValueReader", "near"]

#: The parts of a regular expression that depend on the surrounding text.
_ANCHOR = re.compile(r"(?<![\[\\])[\^$]|\\[AZzbB]|\(\?<?[=!]")
_REMARKS = ("name", "title", "description", "comment")


class ValueReader:
    """Reads parts of one file. Every method raises ConfigError for an invalid value and names its place."""

    def __init__(self, file: str, source: Section | None) -> None:
        self._file = file
        self._source = source
        #: The places of keys that are accepted, but have no effect.
        self.ignored: list[str] = []

    def ignore(self, value: Mapping[str, Any], where: str, *keys: str) -> None:
        self.ignored += [f"{where}.{key}".lstrip(".") for key in keys if value.get(key) not in (None, {}, [])]

    def section(self, value: Any, where: str, allowed: Sequence[str]) -> dict[str, Any]:
        """Read an optional mapping. Remarks in it are ignored, and other unknown keys are refused."""
        found = self.mapping(value or {}, where)
        self.keys({key: None for key in found if key not in _REMARKS}, where, allowed)
        self.ignore(found, where, *(key for key in _REMARKS if key not in allowed))
        return found

    def one_of(self, value: Any, where: str, among: Iterable[str]) -> str:
        if str(value) not in among:
            self.refuse(where, f"{value!r}: unknown{near(str(value), among)}")
        return str(value)

    def refuse(self, where: str, why: str) -> Any:
        if self._source is not None:  # it adds the line
            steps = re.findall(r"\[(\d{1,9})\]|([^.[]+)", where)
            raise self._source.invalid(why, *(key or int(index) for index, key in steps))
        raise ConfigError(f"{self._file}: {f'{where}: ' if where else ''}{why}")

    def mapping(self, value: Any, where: str) -> dict[str, Any]:
        if not isinstance(value, dict):
            self.refuse(where, f"must be a mapping, not {kind(value)}")
        return {str(key): item for key, item in value.items()}

    def items(self, value: Any, where: str) -> list[Any]:
        if value is not None and not isinstance(value, list):
            self.refuse(where, f"must be a list, not {kind(value)}")
        return value or []

    def text(self, value: Any, where: str) -> str:
        if not isinstance(value, str) or not value.strip():
            self.refuse(where, "must be a string")
        return str(value).strip()

    def pattern(self, value: Any, where: str) -> str:
        """Read a regular expression. One that matches every text is refused, because it would check nothing."""
        if isinstance(value, list | dict | None):
            self.refuse(where, "must be a regular expression; put it in quotes")
        try:
            matches_empty = re.match(str(value), "")
        except (re.error, OverflowError, RecursionError) as error:
            return str(self.refuse(where, f"{value!r:.80} is not a regular expression: {error}"))
        if matches_empty and not _ANCHOR.search(str(value)):
            self.refuse(where, f"{value!r:.80}: matches every text, because it may match no characters; add ^ and $")
        return str(value)

    def number(self, value: Any, where: str, low: float = 0.0, high: float = 86_400.0) -> float:
        if isinstance(value, bool) or not isinstance(value, int | float) or not low <= value <= high:
            self.refuse(where, f"{value!r:.80}: must be a number from {low:g} to {high:g}")
        return float(value)

    def whole(self, value: Any, where: str, low: int, high: int) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            self.refuse(where, f"{value!r}: must be a whole number from {low} to {high}")
        return int(value)

    def yes_or_no(self, value: Any, where: str) -> bool:
        if not isinstance(value, bool):
            self.refuse(where, f"{value!r}: must be true or false")
        return bool(value)

    def bounds(self, value: Any, where: str) -> tuple[float, float]:
        if isinstance(value, list):
            if len(value) != 2:
                self.refuse(where, "must be a number, or [shortest, longest]")
            low, high = (self.number(item, where) for item in value)
            if low > high:
                self.refuse(where, f"[{low:g}, {high:g}]: the first number must be the smaller one")
            return low, high
        only = self.number(value, where)
        return only, only

    def keys(self, value: Mapping[str, Any], where: str, allowed: Iterable[str]) -> None:
        for key in value:
            if key not in allowed:
                self.refuse(f"{where}.{key}" if where else key, f"unknown field{near(key, allowed)}")


def near(name: str, among: Iterable[str]) -> str:
    found = list(among)
    close = nearest(name, found)
    return f"; did you mean {close!r}?" if close else f"; there are: {', '.join(found) or 'none'}"


def kind(value: Any) -> str:
    names: Sequence[tuple[type, str]] = (
        (dict, "a mapping"),
        (list, "a list"),
        (str, "a text"),
        (bool, "true or false"),
    )
    return next((text for each, text in names if isinstance(value, each)), "nothing" if value is None else "a number")
