"""Estimate the cost of a rule in the worst case, in the units of Kubernetes.

Kubernetes refuses a definition whose rules could be too expensive for the largest values that its schema allows.
Where the size of a value is unknown here, it counts as zero. So an estimate can be lower than that of Kubernetes, but
it is not higher. The evaluation has its own limit (``program``).

The work of an estimate is charged to ``steps``, so the functions raise TooManyStepsError.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from controlplane.api.cel import syntax
from controlplane.api.cel.schemas import Node, spelled
from controlplane.kube.regex import Steps

__all__ = ["estimated_cost", "occurrences_max"]

#: The size of the largest request, which bounds all values that their schema does not bound.
_REQUEST_BYTES: Final = 3 * 1024 * 1024
#: The minimum and maximum length of the JSON text of strings with these formats.
_FORMAT_BYTES: Final = {"date": (12, 12), "date-time": (21, 32), "duration": (3, 32)}
_NEW_LIST: Final = 10
_NEW_MAP: Final = 30
#: The macros that iterate: the cost of each round besides its terms, and the cost of the start and the result.
_LOOPS: Final = {"all": (3, 1), "exists": (4, 1), "exists_one": (2, 2), "filter": (13, 11), "map": (12, 11)}
_COMPARISONS: Final = frozenset({"_==_", "_!=_", "_<_", "_<=_", "_>_", "_>=_"})
_STRING_COPIES: Final = frozenset({"lowerAscii", "substring", "trim", "upperAscii"})
_PARSERS: Final = frozenset({"cidr", "ip", "isCIDR", "isIP", "isQuantity", "quantity", "url"})
_LIST_SCANS: Final = frozenset({"indexOf", "isSorted", "lastIndexOf", "max", "min", "sum"})


@dataclass(frozen=True, slots=True)
class _Estimate:
    """The cost of an expression, and the maximum size and the schema of its value."""

    cost: int
    size: int = 0
    schema: Node = field(default_factory=dict)

    @property
    def type(self) -> str:
        return str(self.schema.get("type", ""))


_STRING: Final = {"type": "string"}
_LIST: Final = {"type": "array"}
#: Kubernetes takes the keys of a map to be empty.
_KEY: Final = {"type": "string", "maxLength": 0}


def estimated_cost(text: str, schema: Node, steps: Steps) -> int:
    """Estimate one evaluation of a valid expression. ``schema`` is that of ``self`` and ``oldSelf``."""
    return _estimate(syntax.parse(text), {"self": schema, "oldSelf": schema}, steps).cost


def occurrences_max(schema: Node, steps: Steps) -> int:
    """Return how many values of a schema fit into one request."""
    return _REQUEST_BYTES // (_bytes_min(schema, steps) + 1)


def _bytes_min(schema: Node, steps: Steps) -> int:
    """Return the length of the shortest JSON text of a value."""
    steps.spend(1 + len(schema.get("required", ())))
    match schema.get("type"):
        case "object" if not _values_of(schema):
            fields = schema.get("properties", {})
            needed = (name for name in set(schema.get("required", ())) if name in fields)
            return 2 + sum(len(name) + _bytes_min(fields[name], steps) + 4 for name in needed if _is_sent(fields[name]))
        case "string":
            return _FORMAT_BYTES.get(schema.get("format", ""), (2,))[0]
        case "array" | "object":
            return 2
    return 4 if schema.get("type") == "boolean" else 1


def _is_sent(schema: Node) -> bool:
    return "default" not in schema and ("type" in schema or "x-kubernetes-int-or-string" in schema)


def _values_of(schema: Node) -> Node:
    """Return the schema of the items of a list, or of the values of a map. It is empty for other types."""
    inner = schema.get("items") or schema.get("additionalProperties")
    return inner if isinstance(inner, Mapping) else {}


def _size_max(schema: Node, steps: Steps) -> int:
    """Return the maximum number of bytes in a string, or of items in a list or map. It is zero for other types."""
    if schema.get("type") == "string" or "x-kubernetes-int-or-string" in schema:
        if schema.get("format") in _FORMAT_BYTES:
            return _FORMAT_BYTES[schema["format"]][1]
        if "maxLength" in schema:
            return max(0, int(schema["maxLength"])) * (1 if schema.get("format") == "byte" else 4)
        steps.spend(len(schema.get("enum", ())) // 4)
        return max((len(str(one)) for one in schema.get("enum", ())), default=_REQUEST_BYTES - 2)
    if not (inner := _values_of(schema)):
        return 0
    word, overhead = ("maxItems", 1) if schema.get("type") == "array" else ("maxProperties", 6)
    return (
        max(0, int(schema[word])) if word in schema else (_REQUEST_BYTES - 2) // (_bytes_min(inner, steps) + overhead)
    )


def _value(cost: int, schema: Node, steps: Steps) -> _Estimate:
    return _Estimate(cost, _size_max(schema, steps), schema)


def _scan(size: int) -> int:
    """Return the cost of reading a string."""
    return -(-size // 10)


def _estimate(node: syntax.Node, scope: Mapping[str, Node], steps: Steps) -> _Estimate:
    match node:
        case syntax.Literal(value=str() | bytes() as text):
            return _Estimate(0, len(text), _STRING)
        case syntax.Name(name=name):
            return _value(1, scope.get(name, {}), steps)
        case syntax.Select():
            of = _estimate(node.of, scope, steps)
            fields = of.schema.get("properties", {})
            steps.spend(1 if node.field in fields else len(fields))
            name = node.field if node.field in fields else next((n for n in fields if node.field in spelled(n)), "")
            return _value(
                of.cost + bool(of.schema), {} if node.optional else fields.get(name) or _values_of(of.schema), steps
            )
        case syntax.Index():
            of = _estimate(node.of, scope, steps)
            return _value(
                of.cost + _estimate(node.key, scope, steps).cost + 1,
                {} if node.optional else _values_of(of.schema),
                steps,
            )
        case syntax.ListOf(items=items):
            return _Estimate(_NEW_LIST + sum(_estimate(item, scope, steps).cost for item in items), len(items), _LIST)
        case syntax.MapOf():
            return _Estimate(_NEW_MAP)
        case syntax.Call(name="has", args=(syntax.Select(of=holder),)):
            return _Estimate(_estimate(holder, scope, steps).cost)
        case syntax.Call(name=name, target=syntax.Node() as target, args=(syntax.Name(), _, *_)) if name in _LOOPS:
            return _loop(node, _estimate(target, scope, steps), scope, steps)
        case syntax.Call():
            parts = [_estimate(one, scope, steps) for one in (node.target, *node.args) if one is not None]
            if node.name == "_?_:_":
                return _Estimate(parts[0].cost + max(parts[1].cost, parts[2].cost), max(parts[1].size, parts[2].size))
            own = _call(node.name, parts, steps)
            return _Estimate(own.cost + sum(part.cost for part in parts), own.size, own.schema)
    return _Estimate(0)


def _loop(node: syntax.Call, over: _Estimate, scope: Mapping[str, Node], steps: Steps) -> _Estimate:
    variables: Any = node.args[:1] if node.name in ("map", "filter") else node.args[:-1]
    inner = {**scope, **{variable.name: _KEY if over.type == "object" else {} for variable in variables}}
    if over.type == "array" or len(variables) == 2:
        inner[variables[-1].name] = _values_of(over.schema)
    each, once = _LOOPS[node.name]
    each += sum(_estimate(term, inner, steps).cost for term in node.args[len(variables) :])
    cost = over.cost + once + over.size * each
    return _Estimate(cost, over.size, _LIST) if node.name in ("map", "filter") else _Estimate(cost)


def _call(name: str, parts: list[_Estimate], steps: Steps) -> _Estimate:
    """Estimate a call without its arguments. The target of a method is the first part."""
    first, second, *_ = (*parts, _Estimate(0), _Estimate(0))
    if name in ("_&&_", "_||_"):
        return _Estimate(0)
    if name in _COMPARISONS and (name in ("_==_", "_!=_") or first.type == "string"):
        return _Estimate(_scan(min(first.size, second.size)))
    if name in ("value", "orValue"):
        return _Estimate(1, first.size)
    if name == "@in" and second.type == "array":
        return _Estimate(second.size)
    if name == "_+_" and first.type == second.type == "array":
        return _Estimate(1, first.size + second.size, _LIST)
    if name in _LIST_SCANS and first.type == "array":
        item = _values_of(first.schema)
        return _Estimate(first.size * (1 + (_scan(_size_max(item, steps)) if item.get("type") == "string" else 0)))
    return _string_call(name, first.size, second.size) if first.type == "string" and _is_text(first) else _Estimate(1)


def _is_text(value: _Estimate) -> bool:
    return value.schema.get("format") not in _FORMAT_BYTES


def _string_call(name: str, size: int, argument: int) -> _Estimate:
    if name == "_+_":
        return _Estimate(_scan(size + argument), size + argument, _STRING)
    if name in ("find", "findAll", "matches"):
        return _Estimate(_scan(size + 1) * -(-argument // 4))
    if name == "contains":
        return _Estimate(_scan(size) * _scan(argument))
    if name in ("endsWith", "startsWith"):
        return _Estimate(_scan(argument))
    if name in _STRING_COPIES:
        return _Estimate(_scan(size), size, _STRING)
    if name in ("replace", "split"):
        return _Estimate(_scan(2 * size))
    return _Estimate(_scan(size) if name in _PARSERS or name in _LIST_SCANS else 1)
