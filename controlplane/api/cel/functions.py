"""Declarations of CEL functions, used by ``operators``, ``library`` and ``kubernetes``.

Each function is declared with the types of its arguments, so that an expression can be checked before it runs. If a
name has several overloads, the values select one at run time. Functions receive the remaining steps, and spend some of
them if their work depends on the size of the arguments or the result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from controlplane.api.cel.types import EvaluationError, Type, classes_of, signature
from controlplane.kube.regex import Steps

__all__ = [
    "CHARS_A_STEP",
    "ITEMS_A_STEP",
    "READ_STEPS",
    "Function",
    "Functions",
    "counted",
    "run_chosen",
    "spend_chars",
]

#: Number of characters that are processed, and of items that are copied, in the time of one step.
CHARS_A_STEP: Final = 32
_CALL_STEPS: Final = 4
#: Cost of parsing a short string, such as a number, timestamp or address.
READ_STEPS: Final = 12
ITEMS_A_STEP: Final = 8

#: Receives the remaining steps, then the arguments.
Run = Callable[..., Any]
_Declared = TypeVar("_Declared", bound=Run)


@dataclass(frozen=True, slots=True)
class Function:
    """An overload of a function.

    ``takes`` contains the types of the arguments, and ``classes`` the Python classes of their values (None: any class).
    The first argument of a method is the value that the method is called on.
    """

    takes: tuple[Type, ...]
    classes: tuple[frozenset[type] | None, ...]
    gives: Type
    method: bool
    run: Run


class Functions(dict[str, list[Function]]):
    """Function names and their overloads."""

    def function(self, name: str, *signatures: str) -> Callable[[_Declared], _Declared]:
        """Declare a function with a signature such as ``int, int -> int`` for each overload."""
        return self._declare(name, signatures, method=False)

    def method(self, name: str, *signatures: str) -> Callable[[_Declared], _Declared]:
        """Declare a method. The first type in its signature is that of the value that it is called on."""
        return self._declare(name, signatures, method=True)

    def _declare(self, name: str, signatures: tuple[str, ...], *, method: bool) -> Callable[[_Declared], _Declared]:
        def declare(run: _Declared) -> _Declared:
            for one in signatures:
                said, _, gives = one.partition("->")
                takes = signature(said)
                found = Function(takes, tuple(map(classes_of, takes)), signature(gives)[0], method, run)
                self.setdefault(name, []).append(found)
            return run

        return declare


def run_chosen(functions: Sequence[Function], steps: Steps, values: list[Any]) -> Any:
    """Call the first overload that accepts the values.

    Raises:
        EvaluationError: no overload accepts them.
    """
    steps.spend(_CALL_STEPS)
    for function in functions:
        for wanted, value in zip(function.classes, values, strict=True):
            if wanted is not None and type(value) not in wanted:
                break
        else:
            return function.run(steps, *values)
    raise EvaluationError("no such overload")


def spend_chars(steps: Steps, *texts: str | bytes) -> None:
    """Spend the steps for processing strings."""
    steps.spend(2 + sum(map(len, texts)) // CHARS_A_STEP)


def counted(steps: Steps, items: list[Any]) -> list[Any]:
    """Return the items after spending the steps for an iteration over them."""
    steps.spend(1 + len(items))
    return items
