"""Regular expressions from users: they have Go's syntax and a limited run time."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.kube.regex import Regex, RegexError, Steps, TooManyStepsError, regex

QUANTITY = (
    r"^(\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))(([KMGTPE]i)|[numkMGTPE]|([eE](\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))))?$"
)


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("", ["", "x"], []),
        ("^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", ["a", "a-b", "a9"], ["", "-a", "a-", "A", "a\n"]),
        (QUANTITY, ["1", "-1.5Gi", ".5", "1e3"], ["Gi", "1 Gi", "1.5.5"]),
        ("^(a|bc){2,3}$", ["abc", "bcbcbc"], ["a", "aaaa"]),
        ("^a{2}$|^b{2,}$", ["aa", "bbbb"], ["a", "aaa", "b"]),
        ("^a{,2}$", ["a{,2}"], ["aa"]),
        ("b+", ["abbc"], ["ac"]),
        ("^(?:x*)*$", ["", "xxx"], ["xy"]),
        (r"^\d+\.\w\s\S\D\W$", ["1.a bc-"], ["1xa bc-", "1.a bcd"]),
        ("^.$", ["ä", "\U0001f600"], ["", "\n", "ab"]),
        ("(?s)^.$", ["\n"], []),
        ("(?m)^b$", ["a\nb\nc"], ["ab"]),
        ("^(?i:Ab[^c])d$", ["aBxd"], ["abCd", "abxD"]),
        ("^a(?i)b$", ["aB"], ["AB"]),
        (r"\bfoo\b", ["a foo.", "foo"], ["food", "afoo"]),
        (r"o\B", ["foo"[:2] + "d"], ["fo"]),
        (r"^[[:alpha:]_]+[^[:digit:]]$", ["ab_c", "a-"], ["a1", "1a"]),
        (r"^[]a-c-]+$", ["]b-"], ["d"]),
        (r"^[\]\d\-x]+$", ["]5-x"], ["a"]),
        (r"^\pL\p{Lu}\PN\p{^Nd}$", ["äÖxx"], ["äö--", "aB1x"]),
        (r"^\x41\x{1F600}\101\Qa.b*\E+\z", ["A\U0001f600Aa.b**"], ["A\U0001f600Aaxb*"]),
        ("^(?P<year>[0-9]{4})(?<month>-[0-9]{2})?$", ["2024", "2024-01"], ["24"]),
        (r"^[\w-.]+$", ["a-b.c"], ["a b"]),
        (r"^\p{Han}+\p{letter}$", ["漢字a"], ["abc"]),
        (r"(?i)^[^\p{C}]*$", ["Straße"], ["a\tb"]),
        ("(?i)^kß$", ["\u212aẞ"], ["kss"]),
        ("^(a?){30}a{30}$", ["a" * 30, "a" * 60], ["a" * 29]),
    ],
)
def test_a_pattern_matches_what_go_says_it_does(pattern: str, matching: list[str], others: list[str]) -> None:
    found = Regex(pattern)
    assert [text for text in matching if not found.search(text)] == []
    assert [text for text in others if found.search(text)] == []


@pytest.mark.parametrize(
    "pattern",
    [
        *("(", ")", "a)", "[a", "[z-a]", "[[:nope:]]", "*", "a**", "a{2}{3}", "a{3,2}", "a{1001}", "(?i)*"),
        *("(?=a)", "(?<!a)", r"(a)\1", r"\y", "\\", r"\p{Greke}", r"\p{}\x41", r"\x{110000}"),
        *("((a{100}){100}){100}", "((){1000}){1000}", "a" * 20_000, "(" * 200 + ")" * 200),
    ],
)
def test_what_is_no_pattern_is_refused_with_a_reason(pattern: str) -> None:
    with pytest.raises(RegexError, match=r"[a-z]"):
        Regex(pattern)


@pytest.mark.parametrize("pattern", ["^(a+)+$", "^(a|a)*$", "^(a|aa)+$", "(.*)(.*)(.*)(.*)(.*)[^a]$"])
def test_a_pattern_that_keeps_other_engines_busy_for_ever_costs_little(pattern: str) -> None:
    assert not Regex(pattern).search("a" * 10_000 + "!a")


def test_what_takes_too_long_is_given_up() -> None:
    many = Regex("(a|b)*a(a|b){900}c")
    with pytest.raises(TooManyStepsError):
        many.search("abbaababbbaabab" * 1_000)
    with pytest.raises(TooManyStepsError):
        Regex("a").search("b" * 100, Steps(10))


def test_each_range_of_a_class_costs_steps_when_a_match_is_located() -> None:
    """Regression: this took seconds within the limit of steps."""
    ranges = "".join(chr(0x4E00 + 2 * number) for number in range(2_000))
    with pytest.raises(TooManyStepsError):
        Regex(f"[{ranges}]").find("a" * 20_000)


def test_a_class_within_a_class_costs_more_steps_than_a_range() -> None:
    """Regression: the limit of steps was reached only after seconds."""
    with pytest.raises(TooManyStepsError):
        Regex("(?i)[" + r"\pN" * 3_000 + "]").search("".join(map(chr, range(0x100, 0x180))))


def test_what_is_remembered_of_a_pattern_is_bounded() -> None:
    one = Regex("^[^x]{1,900}$")
    for start in range(0, 0xC000, 800):
        assert one.search("".join(map(chr, range(start + 200, start + 1_000))))
    assert len(one._states) < 5_000


def test_the_end_of_a_named_class_is_not_searched_in_the_whole_pattern() -> None:
    """Regression: that search took 0.2 s for this pattern, and no other task could run meanwhile."""
    assert Regex("[" + "[:x" * 3_000 + "y" * 100 + ":]").search("y")


def test_a_pattern_is_read_once() -> None:
    assert regex("^a$") is regex("^a$")


ATOMS = st.sampled_from(["a", "b", ".", "[ab]", "[^a]", "^", "$", r"\b", "(?:)", r"\w"])


def wider(inner: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    group = inner.map(lambda one: f"(?:{one})")
    return st.one_of(
        st.lists(inner, min_size=2, max_size=3).map("".join),
        st.lists(inner, min_size=2, max_size=3).map(lambda parts: f"(?:{'|'.join(parts)})"),
        st.tuples(group, st.sampled_from(["*", "+", "?", "{2}", "{1,2}", "{2,}"])).map("".join),
    )


@given(st.recursive(ATOMS, wider, max_leaves=5), st.text("ab-\n", max_size=6))
def test_it_agrees_with_the_engine_of_python_where_both_mean_the_same(pattern: str, text: str) -> None:
    assert Regex(pattern).search(text) == bool(re.search(pattern.replace("$", r"\Z"), text))


@pytest.mark.parametrize(
    ("pattern", "text"),
    [
        ("l+", "hello"),
        ("a|ab", "cab"),
        ("(ab|a)*", "aabab"),
        ("a*?b", "caab"),
        ("^b?", "ab"),
        ("x*", "ab"),
        ("b$", "abab"),
        (r"\bb\w{1,2}?", "ab bcd"),
        ("z", "ab"),
        ("(a*)*c", "aaab"),
    ],
)
def test_the_match_that_is_found_is_the_one_that_other_engines_take(pattern: str, text: str) -> None:
    expected = re.search(pattern, text)
    assert regex(pattern).find(text) == (expected and expected.span())


def test_finding_takes_time_that_grows_with_the_text_only() -> None:
    steps = Steps()
    assert regex("(a+)+$").find("a" * 500 + "b", 0, steps) is None
    assert steps.left > 0
    with pytest.raises(TooManyStepsError):
        regex("(a+)+$").find("a" * 100_000 + "b")
