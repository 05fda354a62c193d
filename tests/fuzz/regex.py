"""A pattern is refused with a documented error, or matches within its limit of steps. Both ways to match agree with
each other, and with Python's ``re`` where a pattern means the same there.

An input is a pattern and a text.
"""

from __future__ import annotations

import re
import warnings

from controlplane.kube.regex import Regex, RegexError, TooManyStepsError
from tests.fuzz.support import CUT, STEPS_S, text_and_rest
from tests.unit.api.support import within

_EXAMPLES = {
    "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$": "a-b",
    "(a|bc){2,3}?d*": "xabcbcd",
    r"(?m)^\bb\w{1,2}\B.$": "a\nbcde\n",
    r"(?is)[^a\d]+?.|\W": "aB\n1",
    "(?:a*|b)+c": "aabc",
    r"(?P<n>[[:alpha:]_]+)[^[:^digit:]\s]\z": "ab_1",
    r"(?U)\A\pL\p{^Han}[\PN\p{Lu}]+": "äÖxx",
    r"(?i:kß)\x41\x{1F600}\101\Qa.b*\E+": "\u212aẞA\U0001f600Aa.b**",
    "(a|b)*a(a|b){900}c": "abba",
}
SEEDS = [pattern.encode() + CUT + text.encode() for pattern, text in _EXAMPLES.items()]
WORDS = ("(?:", "(?i)", "(?-s:", "{2}", "{0,}", "{1000}", "*?", "[^", "[:word:]", r"\b", r"\B", r"\p{Greek}", r"\x{")

#: Python reads ``{,2}``, ``[[:alpha:]]``, ``\s`` and others differently.
_COMMON = re.compile(r"(?:[a-z0-9A-Z .|()^$*+?:-]|\\[dDwWbB.n]|\{[0-3](?:,[0-3]?)?\}|\[\^?(?:[a-z0-9_-]|\\[dDwW])+\])*")
#: Python's time is exponential in these numbers.
_REPETITIONS_MAX = 3
_CHARS_MAX = 8
_PATTERN_CHARS_MAX = 40


def _in_python(pattern: str) -> re.Pattern[str] | None:
    """Return the pattern for Python's engine, or None if that would read it differently or take too long."""
    if len(pattern) > _PATTERN_CHARS_MAX or sum(map(pattern.count, "*+{")) > _REPETITIONS_MAX:
        return None
    if not _COMMON.fullmatch(pattern):
        return None
    if not re.match(r"\(\?[is]*m[is]*\)", pattern):
        if re.search(r"\(\?[-ims]*m", pattern):
            return None
        pattern = pattern.replace("$", r"\Z")
    try:
        with warnings.catch_warnings(action="error"):
            return re.compile(pattern, re.ASCII)
    except re.PatternError, FutureWarning:
        return None


def check(data: bytes) -> None:
    pattern, rest = text_and_rest(data)
    text = rest.decode(errors="replace")
    try:
        with within(STEPS_S):
            ours = Regex(pattern)
            is_found = ours.search(text)
            span = ours.find(text)
    except RegexError, TooManyStepsError:
        return
    assert is_found == (span is not None)
    theirs = _in_python(pattern)
    if theirs is None or not text.isascii():
        return
    span = ours.find(text[:_CHARS_MAX])
    match = theirs.search(text[:_CHARS_MAX])
    assert (span and span[0]) == (match and match.start())
    if not re.search(r"\)[*+{]", pattern):  # the engines differ in when they stop repeating an empty group
        assert span == (match and match.span())
