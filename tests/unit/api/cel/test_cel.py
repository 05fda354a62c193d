"""CEL expressions: their values, the messages for wrong ones, and the limits that keep an expression from blocking a
replica.

The values and messages are those of a kube-apiserver 1.34.
"""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.cel.program import STEPS_MAX, CelError, EvaluationError, TooManyStepsError, compile_expression
from controlplane.api.cel.types import BOOL, DYN, INT, STRING, ListSet, ObjectType, Type, list_of, map_of
from controlplane.kube.regex import Steps
from tests.unit.api.support import within

THING = ObjectType(
    "thing",
    lambda: {"i": INT, "s": STRING, "l": list_of(STRING), "li": list_of(INT), "m": map_of(STRING, STRING), "x": DYN},
)
VALUES: dict[str, Any] = {"i": 3, "s": "Hello", "l": ["b", "a"], "li": [3, 1, 2], "m": {"k": "v"}, "x": 5}


def value_of(text: str, self: Any = VALUES, kind: Type = THING) -> Any:
    return compile_expression(text, {"self": kind}).evaluate({"self": self}, Steps(STEPS_MAX))


@pytest.mark.parametrize(
    "text",
    [
        # numbers
        "-7 / 2 == -3 && -7 % 2 == -1 && 7 % -2 == 1",
        "1 < 1.5 && 1u < 2 && 2.0 / 4.0 == 0.5",
        "int('12') == 12 && int(-1.9) == -1 && double('1e3') == 1000.0",
        "string(1.0) == '1' && string(1e21) == '1e+21' && string(1.5) == '1.5'",
        "0x10 == 16 && 9223372036854775807 > -9223372036854775808",
        # text
        r"""'\x41\u00e9\n'.size() == 3 && r'\n'.size() == 2 && '''it's''' == "it's" && size(b'é') == 2""",
        "self.s.charAt(0) == 'H' && self.s.indexOf('l', 3) == 3 && self.s.lastIndexOf('l', 2) == 2",
        "self.s.substring(1, 3) == 'el' && self.s.replace('l', 'L', 1) == 'HeLlo'",
        "'a,b,c'.split(',', 2) == ['a', 'b,c'] && ['a', 'b'].join('-') == 'a-b'",
        "'ÄbC'.lowerAscii() == 'Äbc' && ' a '.trim() == 'a' && strings.quote('a\"b') == '\"a\\\\\"b\"'",
        "self.s.matches('^H.*o$') && self.s.find('l+') == 'll' && self.s.findAll('[a-z]', 2) == ['e', 'l']",
        "'%s is %d, %.1f%%, %x'.format([self.s, 3, 1.25, 255]) == 'Hello is 3, 1.2%, ff'",
        # lists, maps, macros
        "self.li.sum() == 6 && self.li.min() == 1 && self.li.max() == 3 && !self.li.isSorted()",
        "self.li.map(x, x * 2) == [6, 2, 4] && self.li.map(x, x > 1, x) == [3, 2]",
        "self.li.exists_one(x, x > 2) && self.li.filter(x, x > 5).size() == 0",
        "self.li.exists(x, x == 2 || x / 0 == 1) && !self.li.all(x, x == 3 && x / 0 == 1 || x == 9)",
        "self.m.all(k, self.m[k] == 'v') && 'k' in self.m && self.m.k == 'v' && has(self.m.k) && !has(self.m.z)",
        "self.l.all(i, v, i < 2 && v != '') && self.l.transformMap(i, v, v) == {0: 'b', 1: 'a'}",
        "sets.contains(self.l, ['a']) && sets.equivalent([1, 1, 2], [2, 1]) && !sets.intersects([1], [2])",
        "self.li.sort() == [1, 2, 3] && self.li.reverse() == [2, 1, 3] && self.li.slice(1, 3) == [1, 2]",
        "[[1], [2, 1]].flatten().distinct() == [1, 2] && [[[1]], [[2]]].flatten(2) == [1, 2]",
        "lists.range(3) == [0, 1, 2] && self.l.includes('a') && 'a'.includes('a') && !self.li.includes(9)",
        "self.li.sortBy(x, -x) == [3, 2, 1] && ['bb', 'c', 'aa'].sortBy(x, size(x)) == ['c', 'bb', 'aa']",
        # optional values
        "self.?i.orValue(1) == 3 && self.m[?'z'].orValue('none') == 'none' && !optional.none().hasValue()",
        "self.?i.optMap(x, x + 1).value() == 4 && self.l.first().value() == 'b'",
        # types
        "type(self.i) == int && type(self.x) == int && type(self.l) == list",
        "dyn(1) != dyn('a') && dyn(1) != dyn(true) && dyn(1) == dyn(1.0)",
        # time
        "timestamp('2020-01-02T03:04:05.5Z').getHours('+02:00') == 5 && timestamp(0).getDayOfWeek() == 4",
        "timestamp('2020-01-02T00:00:00Z') - duration('24h') == timestamp('2020-01-01T00:00:00Z')",
        "duration('1h2m').getMinutes() == 62 && string(duration('-1.5s')) == '-1.5s'",
        # Kubernetes' extensions
        "quantity('1Gi').isGreaterThan(quantity('1G')) && quantity('1k') == quantity('1000') && !isQuantity('1 G')",
        "quantity('1').add(quantity('500m')).sub(1).asApproximateFloat() == 0.5 && sign(quantity('-1')) == -1",
        "url('https://u@a.b:80/p').getHost() == 'a.b:80' && url('/a?x=1&x=3').getQuery() == {'x': ['1', '3']}",
        "isURL('https://a.b') && !isURL('a.b') && !isURL('https://a b')",
        "ip('::1').isLoopback() && ip('10.0.0.1').family() == 4 && !isIP('10.0.0.01') && !isIP('::ffff:1.2.3.4')",
        "cidr('10.0.0.0/8').containsIP('10.1.1.1') && !cidr('10.0.0.0/8').containsCIDR('0.0.0.0/0')",
        "semver('1.2.3-rc.1').isLessThan(semver('1.2.3')) && semver('v1.2', true).minor() == 2 && !isSemver('1.2')",
        "format.dns1123Label().validate('A_b').hasValue() && format.named('nope').hasValue() == false",
    ],
)
def test_an_expression_has_the_same_value_as_in_kubernetes(text: str) -> None:
    assert value_of(text) is True


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("self.i / 0", "division by zero"),
        ("9223372036854775807 + self.i", "integer overflow"),
        ("self.l[5]", "index out of bounds: 5"),
        ("self.m.zz", "no such key: zz"),
        ("self.x + 'a'", "no such overload"),
        ("self.x.startsWith('a')", "no such overload"),
        ("self.s.charAt(6)", "index out of range: 6"),
        ("[?self.x]", "no such overload"),
        ("{?'a': self.x}", "no such overload"),
        ("self.l.transformMapEntry(i, v, self.x)", "no such overload"),
        ("self.l.transformMapEntry(i, v, dyn(self.l))", "no such overload"),
        ("optional.none().value()", "optional.none() dereference"),
    ],
)
def test_an_expression_that_fails_gives_the_reason(text: str, why: str) -> None:
    with pytest.raises(EvaluationError) as error:
        value_of(text)
    assert str(error.value) == why


@pytest.mark.parametrize(
    ("text", "column", "message"),
    [
        ("self.i == 'a'", 8, "found no matching overload for '_==_' applied to '(int, string)'"),
        ("self.zzz == 1", 5, "undefined field 'zzz'"),
        ("self.s == null", 8, "found no matching overload for '_==_' applied to '(string, null)'"),
        ("self.l.sum() == 'a'", 11, "found no matching overload for 'sum' applied to 'list(string).()'"),
        ("size(self.i) == 1", 5, "found no matching overload for 'size' applied to '(int)'"),
        ("self.s.reverse() == 'a'", 15, "found no matching overload for 'reverse' applied to 'string.()'"),
        ("foo == 1", 1, "undeclared reference to 'foo' (in container '')"),
        ("self.i in [1, 'a']", 15, "expected type 'int' but found 'string'"),
        ("self.l.all(x, x)", 15, "expected type 'bool' but found 'string'"),
        ("self.l.all(x.y, true)", 13, "argument must be a simple name"),
        ("has(self)", 5, "invalid argument to has() macro"),
        ("self.s.matches('(a')", 16, "invalid matches argument"),
        ("timestamp('x') == timestamp(0)", 11, "invalid timestamp argument"),
        ("duration('1s0') == duration('0')", 10, "invalid duration argument"),
        ("self.i > 9223372036854775808", 10, "invalid int literal"),
        ("for == 1", 1, "reserved identifier: for"),
        ("self.i == 1 2", 13, "Syntax error: extraneous input '2' expecting <EOF>"),
    ],
)
def test_an_invalid_expression_is_refused_before_it_runs(text: str, column: int, message: str) -> None:
    with pytest.raises(CelError) as error:
        compile_expression(text, {"self": THING}, BOOL)
    dots = "." * (column - 1)
    assert str(error.value) == f"ERROR: <input>:1:{column}: {message}\n | {text}\n | {dots}^"


def test_a_set_can_be_joined_with_optional_lists() -> None:
    assert value_of("size(self + [optional.of([1]), optional.of([1])])", ListSet(["a"]), DYN) == 2


def test_a_timestamp_whose_local_year_is_zero_is_shown_in_utc() -> None:
    assert value_of("string(timestamp('0000-12-31T23:30:00-01:00'))") == "0001-01-01T00:30:00Z"


MANY = [str(number) for number in range(100_000)]
#: A list with 2**30 items at its lowest level, which the checker takes for an integer.
HUGE_AS_INT = "([1] + dyn([1]" + ".map(a, dyn([a, a]))" * 30 + "))[1]"


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("self.all(a, a != '')", MANY),
        ("self.all(a, a in self)", MANY),
        ("self.all(a, self.exists(b, a == b))", MANY),
        ("self.map(a, self + self).size() > 0", MANY),
        ("self.map(a, 'a'.replace('', 'bbbbbbbbbbbbbbbbbb')).size() > 0", MANY),
        ("self.all(a, self == self)", MANY[:3_000]),
        ("self.all(a, a.matches('(a|b)*(c|1)*' + a))", MANY),
        ("self.join(',').findAll('1*2').size() > 0", MANY),
        ("'aaaaaaaaaaaaaaaa'" + ".replace('a', 'aaaaaaaaaa')" * 8 + ".size() > 0", []),
        ("self.map(a, self.map(b, self.map(c, [a, b, c]))).size() > 0", MANY[:300]),
        ("(self + [[1]]" + ".map(a, [a, a])" * 39 + ").size() > 0", ListSet(["1"])),
        (f"{HUGE_AS_INT} == {HUGE_AS_INT}", []),
        ("self.all(a, self.transformMapEntry(i, v, {v: i}).size() > 0)", MANY),
        ("self.transformMapEntry(i, v, dyn(self) == 1 ? {v: i} : {}).size() > 0", MANY * 3),
    ],
)  # fmt: skip
def test_a_long_running_expression_is_stopped_quickly(text: str, values: Any) -> None:
    with within(3), pytest.raises(TooManyStepsError):  # without the limit it would take minutes
        value_of(text, values, DYN)


def test_last_index_of_searches_the_text_in_one_pass() -> None:
    """Regression: Python searches backwards in quadratic time, which blocked a replica for minutes."""
    part = "b" + "a" * 200_000
    with within(3):
        assert value_of("self[0].lastIndexOf(self[1]) == -1", ["a" * 400_000, part], DYN) is True
    assert value_of("'abcab'.lastIndexOf('ab') == 3 && 'abcab'.lastIndexOf('ab', 2) == 0 && 'ab'.lastIndexOf('') == 2")


def test_an_error_that_repeats_many_times_gives_a_short_message() -> None:
    """Regression: the answer to a rule of 40 kB had a gigabyte."""
    with pytest.raises(CelError) as error:
        compile_expression("[" + "a," * 9_000 + "a]", {})
    assert len(str(error.value)) < 200_000
    assert str(error.value).endswith("and 9000 more")


@pytest.mark.parametrize(
    "text", ["(" * 5_000 + "1" + ")" * 5_000, "1" + "+1" * 5_000, "!" * 5_000 + "true", "[" * 900, "a" * 200_000]
)
def test_an_expression_that_is_too_deep_or_too_long_is_refused(text: str) -> None:
    with pytest.raises(CelError):
        compile_expression(text, {})


@pytest.mark.parametrize(
    "text",
    [
        "type(1) != string && type([1]) == type(['a']) && type(optional.none()) == optional_type",
        "{'a-b': 1}.`a-b` == 1 && !has({'a-b': 1}.`a/b`)",
        "9007199254740993 <= 9007199254740992.0 && dyn(9007199254740993) == 9007199254740992.0",
        """'%s %f'.format([[1, b'b', duration('1m')], double('NaN')]) == '[1, b"b", duration("60s")] NaN'""",
    ],
)
def test_types_quoted_fields_and_mixed_values_behave_as_in_kubernetes(text: str) -> None:
    assert compile_expression(text, {}).evaluate({}, Steps(1000)) is True
