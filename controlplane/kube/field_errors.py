"""Collects the errors of an object, worded as in Kubernetes. This module does no I/O and reads no clock."""

from __future__ import annotations

import json
from collections.abc import Callable, Hashable, Iterable, Sized
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.kube.errors import FieldCause

__all__ = ["FieldErrors", "once_per_value"]

#: Limits of the values that one rule remembers.
_VALUES_MAX: Final = 512
_VALUE_BYTES_MAX: Final = 1_024


@dataclass(slots=True)
class FieldErrors:
    """A list of field errors, with one method for each kind of error.

    ``warnings`` are problems that do not refuse the object. ``by_control_plane`` tells a rule that the caller is the
    control plane itself.
    """

    causes: list[FieldCause] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    by_control_plane: bool = False

    def required(self, path: str, hint: str = "") -> None:
        """Add an error: the field is missing."""
        self._add(path, f"Required value: {hint}" if hint else "Required value", "FieldValueRequired")

    def invalid(self, path: str, value: object, allowed: str) -> None:
        """Add an error: the value is not allowed. ``allowed`` describes the allowed values."""
        shown = f'"{value}"' if isinstance(value, str) else str(value)
        if isinstance(value, dict):
            shown = json.dumps(value, separators=(",", ":"))
        self._add(path, f"Invalid value: {shown}: {allowed}", "FieldValueInvalid")

    def unsupported(self, path: str, value: str, supported: Iterable[str]) -> None:
        """Add an error: the value is not one of a fixed set."""
        names = ", ".join(f'"{s}"' for s in supported)
        self._add(path, f'Unsupported value: "{value}": supported values: {names}', "FieldValueNotSupported")

    def duplicate(self, path: str, value: object) -> None:
        """Add an error: the value appears twice in its list."""
        self._add(path, f'Duplicate value: "{value}"', "FieldValueDuplicate")

    def forbidden(self, path: str, why: str) -> None:
        """Add an error: the field may not be set, or not be changed."""
        self._add(path, f"Forbidden: {why}", "FieldValueForbidden")

    def too_long(self, path: str, limit: int) -> None:
        """Add an error: the value has more than ``limit`` bytes."""
        self._add(path, f"Too long: may not be more than {limit} bytes", "FieldValueTooLong")

    def too_many(self, path: str, count: int, limit: int) -> None:
        """Add an error: the list or map has more than ``limit`` items."""
        self._add(path, f"Too many: {count}: must have at most {limit} items", "FieldValueTooMany")

    def not_found(self, path: str, value: object) -> None:
        """Add an error: the value names something that the object does not have."""
        self._add(path, f'Not found: "{value}"', "FieldValueNotFound")

    def present(self, path: str, value: object, hint: str = "") -> bool:
        """Add an error if ``value`` is empty. Return whether it is not."""
        if not value:
            self.required(path, hint)
        return bool(value)

    def required_name(self, path: str, value: str, check: Callable[[str], str | None]) -> None:
        """Add an error if ``value`` is empty, or else if ``check`` finds a problem."""
        if self.present(path, value):
            self.check(path, value, check(value))

    def required_one_of(self, path: str, value: str, supported: tuple[str, ...]) -> None:
        """Add an error if ``value`` is empty, or else if it is not one of ``supported``."""
        if self.present(path, value):
            self.one_of(path, value, supported)

    def unique(self, path: str, value: Hashable, seen: set[Any]) -> bool:
        """Add an error if ``value`` is in ``seen``, and else add it there. Return whether it was new."""
        if value in seen:
            self.duplicate(path, value)
            return False
        seen.add(value)
        return True

    def at_most_bytes(self, path: str, value: str | bytes, limit: int) -> None:
        """Add an error if ``value`` has more than ``limit`` bytes."""
        if len(value.encode() if isinstance(value, str) else value) > limit:
            self.too_long(path, limit)

    def at_most_items(self, path: str, items: Sized, limit: int) -> bool:
        """Add an error if there are more than ``limit`` items. Return whether there are not."""
        if len(items) > limit:
            self.too_many(path, len(items), limit)
        return len(items) <= limit

    def check(self, path: str, value: object, problem: str | None) -> None:
        """Add an error if ``problem`` is not None."""
        if problem is not None:
            self.invalid(path, value, problem)

    def one_of(self, path: str, value: str, supported: tuple[str, ...]) -> None:
        """Add an error unless ``value`` is one of ``supported``."""
        if value not in supported:
            self.unsupported(path, value, supported)

    def at_least(self, path: str, value: int, low: int) -> None:
        """Add an error if ``value`` is below ``low``."""
        if value < low:
            self.invalid(path, value, f"must be greater than or equal to {low}")

    def between(self, path: str, value: int, low: int, high: int) -> None:
        """Add an error unless ``value`` is in [low, high]."""
        if not low <= value <= high:
            self.invalid(path, value, f"must be between {low} and {high}, inclusive")

    def _add(self, path: str, message: str, reason: str) -> None:
        self.causes.append(FieldCause(path, message, reason))


def once_per_value[MessageT: Message](
    rule: Callable[[MessageT, str, FieldErrors], None],
) -> Callable[[MessageT, str, FieldErrors], None]:
    """Decorate a rule so that it skips values that have passed it before. Use it for parts that many objects share,
    such as the resources of a container. Whether a value passes must not depend on its path or on anything else."""
    passed: set[bytes] = set()

    @wraps(rule)
    def check(message: MessageT, path: str, faults: FieldErrors) -> None:
        value = message.SerializeToString()
        if value in passed:
            return
        found = FieldErrors()
        rule(message, path, found)
        faults.causes += found.causes
        faults.warnings += found.warnings
        if not found.causes and not found.warnings and len(value) <= _VALUE_BYTES_MAX:
            if len(passed) >= _VALUES_MAX:
                passed.clear()
            passed.add(value)

    return check
