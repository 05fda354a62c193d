"""An expression is refused with a documented error, or has a value, within its limit of steps. Its cost can be
estimated, and its value becomes JSON or is refused.

An input is the text of an expression. If it begins with a zero byte, each pair of the other bytes selects the next
value, operator or function of an expression instead. Mutations of a text seldom reach a function with unusual values.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress

from controlplane.api.cel.cost import estimated_cost
from controlplane.api.cel.kubernetes import KUBERNETES
from controlplane.api.cel.library import LIBRARY
from controlplane.api.cel.objects import as_json
from controlplane.api.cel.operators import OPERATORS
from controlplane.api.cel.program import STEPS_MAX, CelError, EvaluationError, TooManyStepsError, compile_expression
from controlplane.api.cel.schemas import conversion_of, type_of
from controlplane.api.cel.types import DYN
from controlplane.kube.regex import Steps
from tests.fuzz.support import STEPS_S
from tests.unit.api.support import within

_ITEM = {"type": "object", "properties": {"k": {"type": "string"}}}
_SCHEMA = {
    "type": "object",
    "properties": {
        "i": {"type": "integer"},
        "s": {"type": "string", "maxLength": 10},
        "nulls": {"type": "array", "items": {"type": "integer", "nullable": True}},
        "set": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
        "keyed": {
            "type": "array",
            "items": _ITEM,
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["k"],
        },
        "m": {"type": "object", "additionalProperties": {"type": "string"}},
    },
}
_OBJECT = {"i": 3, "s": "Hello", "nulls": [1, None], "set": ["b", "a"], "keyed": [{"k": "a"}], "m": {"k": "v"}}
_TYPES = {"self": type_of(_SCHEMA), "x": DYN}
_VARIABLES = {"self": conversion_of(_SCHEMA)(_OBJECT), "x": _OBJECT}

_VALUES = (
    *("0", "1", "-1", "9223372036854775807", "-9223372036854775808", "1u", "18446744073709551615u"),
    *("0.5", "1e308", "double('NaN')", "double('-inf')", "true", "false", "null", "int", "b'\\xff'"),
    *("''", "'k'", "'é,\\x00'", "'%s'", "'%.2f %x'", "'(a|b)*'", "'-23:59'", "'Asia/Tokyo'", "'1e99'", "'::1'"),
    *("[]", "{}", "[2, 1]", "optional.none()", "x", "self", *(f"self.{name}" for name in _OBJECT)),
    *("timestamp('0000-12-31T23:30:00-01:00')", "timestamp('9999-12-31T23:00:00+01:00')", "timestamp(0)"),
    *("duration('1h')", "duration('-2562047h')", "quantity('1Ei')", "url('https://a:1/?b')", "semver('1.2.3-a')"),
    *("ip('::1')", "cidr('10.0.0.0/8')", "format.uri()", "format.byte()", "format.datetime()"),
)
#: Each ``$`` stands for an expression.
_FORMS = (
    *(f"($ {sign} $)" for sign in ("+", "-", "*", "/", "%", "==", "!=", "<", ">=", "in", "&&", "||")),
    *("(-$)", "(!$)", "($ ? $ : $)", "[$]", "[$, $]", "[?$]", "{$: $}", "{'k': $}", "{?$: $}", "$[$]", "$[?$]"),
    *("$.k", "$.?k", "has($.k)", "Object{k: $}", "Object{?k: $}", "JSONPatch{value: $}", "cel.bind(x, $, $)"),
    *(f"$.{macro}(x, $)" for macro in ("all", "exists_one", "filter", "map", "sortBy", "optMap", "optFlatMap")),
    *(f"$.{macro}(i, x, $)" for macro in ("exists", "transformList", "transformMap", "transformMapEntry")),
)


def _calls() -> Iterator[str]:
    for functions in (OPERATORS, LIBRARY, KUBERNETES):
        for name, overloads in functions.items():
            for overload in overloads if name[0].isalpha() else ():
                arguments = ", ".join("$" * (len(overload.takes) - overload.method))
                yield f"$.{name}({arguments})" if overload.method else f"{name}({arguments})"


_CALLS = tuple(dict.fromkeys(_calls()))
_PARTS = (_VALUES, _FORMS, _CALLS)
_PARTS_MAX = 30
_TEXTS = (
    "-7 / 2 == -3 && 1u < 2 || 0x10 % self.i > 1.5e3 ? [1, ?optional.of(2)][0] : {'a-b': 1}.`a-b`",
    r"""'\x41\u00e9\101\n' + r'\n' + '''it's''' + string(b"\303\251") // comment""",
    "self.set.all(a, self.keyed.exists(b, b.k == a)) && self.m.transformMapEntry(k, v, {v: k}).size() == 1",
    "self.s.findAll('[a-z]+', 2) + '%s %.1f %x'.format([x, 1.25, 255]).split(' ', 2)",
    "timestamp('2020-01-02T03:04:05.5+01:00').getHours('Europe/Berlin') + duration('1h2.5m').getMinutes()",
    "[quantity('1.5e3').add(quantity('1Gi')).asApproximateFloat(), double('1e3'), double(int('12'))]",
    "url('https://u@[::1]:80/p?x=1').getQuery().size() + semver('v1.2-rc.1+b', true).minor()",
    "cidr('10.0.0.0/8').containsIP('10.1.1.1') && format.date().validate('2020-02-30').hasValue()",
    "Object{spec: Object.spec{?a: x.?m.k, b: cel.bind(y, lists.range(9), y.map(z, [y, y]).flatten(2))}}",
)
SEEDS = [
    *(text.encode() for text in _TEXTS),
    *(bytes((0, 4, number, 3, 1, 3, 17, 3, 1)) for number in range(len(_FORMS))),
    *(bytes((0, 5, number, 3, 17, 3, 1, 3, 1)) for number in range(len(_CALLS))),
]
WORDS = (*_VALUES, *(piece for part in (*_FORMS, *_CALLS) for piece in part.split("$") if piece))


def _composed(choices: bytes) -> str:
    """Build an expression in prefix order. Half of the choices hide the type of their part from the checker."""
    pairs = zip(choices[: 2 * _PARTS_MAX : 2], choices[1::2], strict=False)

    def part() -> str:
        kind, number = next(pairs, (0, 0))
        parts = _PARTS[kind % len(_PARTS)]
        text = re.sub(r"\$", lambda _: part(), parts[number % len(parts)])
        return f"dyn({text})" if kind // len(_PARTS) % 2 else text

    return part()


def check(data: bytes) -> None:
    text = _composed(data[1:]) if data.startswith(b"\0") else data.decode(errors="replace")
    try:
        with within(STEPS_S):
            program = compile_expression(text, _TYPES, constructs=True, binds=True)
    except CelError:
        return
    with within(STEPS_S), suppress(TooManyStepsError):
        assert estimated_cost(text, _SCHEMA, Steps(STEPS_MAX)) >= 0
    with within(STEPS_S), suppress(EvaluationError, TooManyStepsError):
        steps = Steps(STEPS_MAX)
        plain = as_json(program.evaluate(_VARIABLES, steps), steps)
        assert json.loads(json.dumps(plain, allow_nan=False, ensure_ascii=False).encode()) == plain
