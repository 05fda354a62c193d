"""Pure functions that evaluate the parts of a checked CEL expression. ``program`` combines them."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from controlplane.api.cel.functions import Function, run_chosen
from controlplane.api.cel.library import sorted_by
from controlplane.api.cel.syntax import Uint
from controlplane.api.cel.types import BOOL, EvaluationError, Optional, Type, list_of, map_of, type_name

__all__ = [
    "LOOPS",
    "PLAINLY",
    "PLAIN_TYPES",
    "Frame",
    "Loop",
    "Run",
    "as_optional",
    "call",
    "decide",
    "direct",
    "field_of",
    "has",
    "item_of",
    "map_key",
    "optional_item",
    "optional_item_at",
    "plainly",
    "truth",
]

#: The remaining steps, followed by one slot for each variable, including the variables of macros.
Frame = list[Any]
Run = Callable[[Frame], Any]

# -- values --------------------------------------------------------------------------------------------------------


def truth(value: Any) -> bool:
    if type(value) is not bool:
        raise EvaluationError("no such overload")
    return value


def as_optional(value: Any) -> Optional:
    if not isinstance(value, Optional):
        raise EvaluationError("no such overload")
    return value


def decide(decisive: bool, terms: tuple[Run, ...], frame: Frame) -> bool:
    """Evaluate ``&&`` or ``||``. ``decisive`` is the value of a term that determines the result alone."""
    error = None
    for term in terms:
        try:
            if truth(term(frame)) is decisive:
                return decisive
        except EvaluationError as wrong:
            error = error or wrong
    if error is not None:
        raise error
    return not decisive


def _found(of: Any, key: Any) -> Any:
    """Return an item of a map or list."""
    if isinstance(of, dict):
        try:
            return of[map_key(key)]
        except KeyError as error:
            raise EvaluationError(f"no such key: {key}") from error
    if not isinstance(of, list):
        raise EvaluationError("no such overload")
    if type(key) is float and key.is_integer():
        key = int(key)
    if isinstance(key, bool) or not isinstance(key, int):
        raise EvaluationError(f"unsupported index type '{type_name(key)}' in list")
    if not 0 <= key < len(of):
        raise EvaluationError(f"index out of bounds: {key}")
    return of[key]


def map_key(key: Any) -> Any:
    if not isinstance(key, str | int | float):
        raise EvaluationError(f"unsupported key type: {type_name(key)}")
    return key


def field_of(of: Run, name: str, frame: Frame) -> Any:
    value = of(frame)
    if value is None:
        raise EvaluationError(f"no such key: {name}")
    if not isinstance(value, dict):
        raise EvaluationError("no such overload")
    try:
        return value[name]
    except KeyError as error:
        raise EvaluationError(f"no such key: {name}") from error


def has(of: Run, name: str, frame: Frame) -> bool:
    value = of(frame)
    if isinstance(value, Optional):
        value = value.value if value.there else {}
    if not isinstance(value, dict):
        raise EvaluationError("no such overload")
    return name in value


def item_of(of: Run, key: Run, frame: Frame) -> Any:
    return _found(of(frame), key(frame))


def optional_item(of: Run, name: str, frame: Frame) -> Optional:
    return optional_item_at(of, lambda frame: name, frame)


def optional_item_at(of: Run, key: Run, frame: Frame) -> Optional:
    value = of(frame)
    if isinstance(value, Optional):
        if not value.there:
            return value
        value = value.value
    if not isinstance(value, dict | list):
        raise EvaluationError("no such overload")
    wanted = key(frame)
    is_there = (
        map_key(wanted) in value if isinstance(value, dict) else isinstance(wanted, int) and 0 <= wanted < len(value)
    )
    return Optional(True, _found(value, wanted)) if is_there else Optional()


def direct(function: Callable[..., Any], runs: list[Run]) -> Run:
    """Call an operator without selecting an overload, because its function accepts values of all types."""
    if len(runs) == 1:
        (only,) = runs
        return lambda frame: function(frame[0], only(frame))
    if len(runs) == 2:
        one, other = runs
        return lambda frame: function(frame[0], one(frame), other(frame))
    return lambda frame: function(frame[0], *[run(frame) for run in runs])


#: Operators that are the same as in Python for values of the types in PLAIN_TYPES.
PLAINLY: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "_==_": operator.eq,
    "_!=_": operator.ne,
    "_<_": operator.lt,
    "_<=_": operator.le,
    "_>_": operator.gt,
    "_>=_": operator.ge,
}
PLAIN_TYPES: Final = frozenset({"int", "uint", "double", "string", "bool"})
_PLAIN_CLASSES: Final = frozenset({int, Uint, float, str, bool})


def plainly(operation: Callable[[Any, Any], Any], general: Callable[..., Any], one: Run, other: Run) -> Run:
    """Compare with Python's ``operation``. A conversion to ``dyn`` can disguise a huge list as a plain value, so
    collections go to the ``general`` function, which spends steps."""

    def run(frame: Frame) -> Any:
        first = one(frame)
        if type(first) not in _PLAIN_CLASSES:
            return general(frame[0], first, other(frame))
        try:
            return operation(first, other(frame))
        except TypeError as error:  # a value is null, which is possible in a list of any type
            raise EvaluationError("no such overload") from error

    return run


def call(functions: list[Function], runs: list[Run], frame: Frame) -> Any:
    return run_chosen(functions, frame[0], [run(frame) for run in runs])


# -- loops ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Loop:
    """A macro that iterates over a list or map.

    Attributes:
        over: evaluates the list or map.
        places: slots of the loop variables.
        when: condition for the items that are used; None if all are used.
        term: evaluates the expression for an item.
        steps: cost of one iteration.
    """

    over: Run
    places: tuple[int, ...]
    when: Run | None
    term: Run
    steps: int

    def rounds(self, frame: Frame) -> Iterator[Any]:
        """Set the loop variables for each item.

        With one variable, this yields the item, or the key of a map. With two variables, it yields the index or key.
        """
        over, steps, place = self.over(frame), frame[0], self.places[0]
        if not isinstance(over, list | dict):
            raise EvaluationError("no such overload")
        if len(self.places) == 2:
            for key, value in over.items() if isinstance(over, dict) else enumerate(over):
                steps.spend(self.steps)
                frame[place], frame[self.places[1]] = key, value
                if self.when is None or truth(self.when(frame)):
                    yield key
            return
        when, cost, spend = self.when, self.steps, steps.spend
        for item in over:
            spend(cost)
            frame[place] = item
            if when is None or truth(when(frame)):
                yield item


def _until(decisive: bool, loop: Loop, frame: Frame) -> bool:
    """Evaluate ``all`` or ``exists``.

    As with ``&&`` and ``||``, one item can decide the result even if another fails.
    """
    error, term = None, loop.term
    for _ in loop.rounds(frame):
        try:
            if truth(term(frame)) is decisive:
                return decisive
        except EvaluationError as wrong:
            error = error or wrong
    if error is not None:
        raise error
    return not decisive


def _exists_one(loop: Loop, frame: Frame) -> bool:
    return sum(truth(loop.term(frame)) for _ in loop.rounds(frame)) == 1


def _filtered(loop: Loop, frame: Frame) -> list[Any]:
    return [item for item in loop.rounds(frame) if truth(loop.term(frame))]


def _mapped(loop: Loop, frame: Frame) -> list[Any]:
    return [loop.term(frame) for _ in loop.rounds(frame)]


def _sorted(loop: Loop, frame: Frame) -> list[Any]:
    return sorted_by(frame[0], [(loop.term(frame), item) for item in loop.rounds(frame)])


def _mapped_values(loop: Loop, frame: Frame) -> dict[Any, Any]:
    return {key: loop.term(frame) for key in loop.rounds(frame)}


def _mapped_entries(loop: Loop, frame: Frame) -> dict[Any, Any]:
    found: dict[Any, Any] = {}
    for _ in loop.rounds(frame):
        entries = loop.term(frame)
        if not isinstance(entries, dict):
            raise EvaluationError("no such overload")
        frame[0].spend(len(entries))
        for key, value in entries.items():
            if key in found:
                raise EvaluationError(f"insert failed: key '{key}' already exists")
            found[key] = value
    return found


@dataclass(frozen=True, slots=True)
class _Macro:
    """A macro that iterates.

    ``gives`` returns the type of the result from the types of the first variable, the expression and the collection.
    ``asks`` is true if the expression must be a boolean.
    """

    run: Callable[[Loop, Frame], Any]
    gives: Callable[[Type, Type, Type], Type]
    asks: bool = False


def _gives_bool(name: Type, term: Type, over: Type) -> Type:
    return BOOL


_ONE: Final = _Macro(_exists_one, _gives_bool, asks=True)
LOOPS: Final = {
    "all": _Macro(partial(_until, False), _gives_bool, asks=True),
    "exists": _Macro(partial(_until, True), _gives_bool, asks=True),
    "exists_one": _ONE,
    "existsOne": _ONE,
    "filter": _Macro(_filtered, lambda name, term, over: list_of(name), asks=True),
    "map": _Macro(_mapped, lambda name, term, over: list_of(term)),
    "sortBy": _Macro(_sorted, lambda name, term, over: list_of(name)),
    "transformList": _Macro(_mapped, lambda name, term, over: list_of(term)),
    "transformMap": _Macro(_mapped_values, lambda name, term, over: map_of(name, term)),
    "transformMapEntry": _Macro(_mapped_entries, lambda name, term, over: term),
}
