"""Matches regular expressions of users, in the syntax of Go (RE2), in time that is linear in the length of the text.

Python's ``re`` tries one alternative after another. With a pattern such as ``(a+)+$``, the time can grow exponentially
with the length of the text. This module follows all alternatives at once. A state is the set of places in the pattern
that a match may have reached. The transition from a state by a character is cached. Source: Russ Cox, "Regular
Expression Matching Can Be Simple And Fast".

:meth:`Regex.search` only checks whether a text matches, which is fast. :meth:`Regex.find` also returns where, and takes
a step for each place and character.

Go's ``regexp`` judges this module in tests/integration/test_like_go.py. A few patterns that Go refuses are accepted:
nested repetitions of more than 1,000 in total, and the short names of scripts.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from typing import Final

from controlplane.base.event_loop.cooperative import let_others_run

__all__ = ["STEPS_MAX", "Regex", "RegexError", "Steps", "TooManyStepsError", "regex"]

#: The default limit of steps, which takes about a tenth of a second.
STEPS_MAX: Final = 200_000
#: After this many steps, about a millisecond, other tasks may run (``base.event_loop.cooperative``).
_TURN_STEPS: Final = 2_000
#: Limits of one pattern: its parts (with repetitions expanded) and characters, the steps for reading a part, the depth
#: of nested groups, and Go's limit of a repetition count.
_PARTS_MAX: Final = 10_000
_PART_STEPS: Final = 8
_DEPTH_MAX: Final = 50
_REPEAT_MAX: Final = 1_000
#: The steps for looking up a script or the long name of a category.
_CLASS_STEPS: Final = 400
#: The ranges that are compared in the time of one step, and in the time that a class within a class takes.
_STEP_RANGES: Final = 4
_SET_RANGES: Final = 8
#: Maximum number of places and transitions that one pattern caches between texts. When it is exceeded, the cache is
#: cleared.
_REMEMBERED_MAX: Final = 5_000
#: Maximum number of parsed patterns in the cache.
_READY_MAX: Final = 500


class RegexError(ValueError):
    """The pattern is invalid or too large. The message says why, with Go's texts."""


class TooManyStepsError(Exception):
    """The match would exceed the limit of steps."""


class Steps:
    """Counts down the remaining steps of a match. One step takes about half a microsecond."""

    __slots__ = ("_next_turn", "left")

    def __init__(self, left: int = STEPS_MAX) -> None:
        self.left = left
        self._next_turn = left

    def spend(self, steps: int) -> None:
        """Use up steps. Raises TooManyStepsError if too few are left. Other tasks may run from time to time."""
        self.left -= steps
        if self.left <= self._next_turn:
            if self.left < 0:
                raise TooManyStepsError
            self._next_turn = self.left - _TURN_STEPS
            let_others_run()


# -- characters -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Set:
    """A set of characters. It contains the characters of its ranges, of its Unicode class and of other sets, and with
    ``fold`` their other cases. If ``negated``, it contains all other characters."""

    ranges: tuple[tuple[str, str], ...] = ()
    unicode_class: Callable[[str], object] | None = None
    sets: tuple[_Set, ...] = ()
    negated: bool = False
    fold: bool = False

    @property
    def size(self) -> int:
        """The work of :meth:`has`, as a number of ranges."""
        return len(self.ranges) + _SET_RANGES * len(self.sets)

    def has(self, char: str) -> bool:
        found = any(map(self._has, _cases().get(char, char))) if self.fold else self._has(char)
        return (found or any(one.has(char) for one in self.sets)) != self.negated

    def _has(self, char: str) -> bool:
        is_in_range = any(low <= char <= high for low, high in self.ranges)
        return is_in_range or (self.unicode_class is not None and bool(self.unicode_class(char)))


@cache
def _cases() -> dict[str, str]:
    """Map each character that has other cases to all of them. As in Go, none of them is longer than one character."""
    groups: dict[str, str] = {}
    for char in map(chr, chain(range(0x2E00), range(0xA640, 0xAC00), range(0xFB00, 0x1E980))):  # the rest has no case
        simple = next((one for one in (char.casefold(), char.lower()) if len(one) == 1), char)
        if simple != char:
            groups[simple] = groups.get(simple, simple) + char
    return {char: group for group in groups.values() for char in group}


def _unicode_class(name: str) -> Callable[[str], object] | None:
    """Return the test for a general category or a script, or None if the name is neither."""
    name = re.sub("[ _-]", "", name).capitalize()
    if _CATEGORY.fullmatch(name):
        return lambda char: unicodedata.category(char).startswith(name)
    if not (name.isascii() and name.isalpha()):
        return None
    import regex as tables  # few patterns need it. It gets only the name, and single characters

    for kind in ("",) if name in ("Any", "Ascii", "Assigned") else ("General_Category=", "Script="):
        with suppress(tables.error):
            return tables.compile(rf"\p{{{kind}{name}}}").match
    return None


def _ranges(text: str, *, negated: bool = False) -> _Set:
    """Create a set from pairs of characters. ``azAZ`` means a to z and A to Z."""
    return _Set(tuple(zip(text[::2], text[1::2], strict=True)), negated=negated)


_WORD: Final = _ranges("azAZ09__")
_PERL: Final = {
    "d": _ranges("09"), "D": _ranges("09", negated=True),
    "s": _ranges("\t\n\f\r  "), "S": _ranges("\t\n\f\r  ", negated=True),
    "w": _WORD, "W": _ranges("azAZ09__", negated=True),
}  # fmt: skip
_POSIX: Final = {
    "alnum": "azAZ09", "alpha": "azAZ", "ascii": "\0\x7f", "blank": "\t\t  ", "cntrl": "\0\x1f\x7f\x7f", "digit": "09",
    "graph": "!~", "lower": "az", "print": " ~", "punct": "!/:@[`{~", "space": "\t\r  ", "upper": "AZ",
    "word": "azAZ09__", "xdigit": "09afAF",
}  # fmt: skip
_CATEGORY: Final = re.compile("C[cfnos]?|L[lmotu]?|M[cen]?|N[dlo]?|P[cdefios]?|S[ckmo]?|Z[lps]?")
_CONTROL: Final = {"a": "\a", "f": "\f", "t": "\t", "n": "\n", "r": "\r", "v": "\v"}


# -- the pattern as a graph -----------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Place:
    """A place in the pattern that a match may reach.

    If ``takes`` is set, the match continues at ``then`` if the next character is in that set. If ``when`` is set, it
    continues if the condition holds for the characters before and after the place. Each of these is empty at its end of
    the text. If neither is set, it continues at all places of ``then``. The last place has an empty ``then``.
    """

    then: tuple[int, ...] = ()
    takes: _Set | None = None
    when: Callable[[str, str], bool] | None = None


#: A part of a pattern. Called with the number of the place that follows it, it creates its own places and returns the
#: number of the first one.
_Part = Callable[[int], int]

#: Tokens of the syntax.
_BOUNDS: Final = re.compile(r"(?a)([*+?])|\{(0|[1-9]\d*)(?:(,)(0|[1-9]\d*)?)?\}")
_FLAGS: Final = re.compile(r"\?([imsU]*)(?:-([imsU]+))?([:)])")
_NAME: Final = re.compile(r"(?a)\?P?<\w+>")
_LITERAL: Final = re.compile(r"(?s)\\Q(.*?)(?:\\E|\Z)")
#: The name is limited, or a pattern with thousands of ``[:`` would be searched thousands of times.
_NAMED_CLASS: Final = re.compile(r"(?s)\[:(\^?)(.{0,64}?):\]")
_PERL_CLASS: Final = re.compile(r"\\([dDsSwW])")
_UNICODE_CLASS: Final = re.compile(r"\\([pP])(?:\{(\^?)([^}]*)\}|([^{]))")
_CODE: Final = re.compile(r"\\(?:x\{([0-9A-Fa-f]+)\}|x([0-9A-Fa-f]{2})|(0[0-7]{0,2}|[1-7][0-7]{1,2}))")


class _Parser:
    """A recursive-descent parser for patterns. After the whole pattern is read, the places are created from the end to
    the beginning."""

    def __init__(self, text: str, steps: Steps) -> None:
        self._text = text
        self._steps = steps
        self._at = 0
        self._depth = 0
        self._flags = frozenset[str]()
        self._parts_left = _PARTS_MAX
        self.places = [_Place()]

    def parse(self) -> int:
        """Parse the pattern. Return the number of its first place."""
        if len(self._text) > _PARTS_MAX:
            raise RegexError(f"expression too large: it has more than {_PARTS_MAX} characters")
        self._steps.spend(len(self._text) * _PART_STEPS)
        whole = self._either()
        if self._at < len(self._text):
            raise RegexError(f"unexpected ): `{self._text}`")
        return whole(0)

    def _place(self, place: _Place) -> int:
        self.places.append(place)
        return len(self.places) - 1

    def _make(self, part: _Part, then: int) -> int:
        """Create the places of a part. Empty parts are counted too, because nested repetitions multiply their
        number.
        """
        self._steps.spend(_PART_STEPS)
        self._parts_left -= 1
        if self._parts_left < 0:
            raise RegexError(f"expression too large: it has more than {_PARTS_MAX} parts")
        return part(then)

    def _take(self, text: str) -> bool:
        """If the given text comes next, skip it. Return whether it did."""
        found = self._text.startswith(text, self._at)
        self._at += len(text) * found
        return found

    def _token(self, syntax: re.Pattern[str]) -> re.Match[str] | None:
        found = syntax.match(self._text, self._at)
        if found is not None:
            self._at = found.end()
        return found

    def _either(self) -> _Part:
        parts = [self._sequence()]
        while self._take("|"):
            parts.append(self._sequence())
        return lambda then: self._place(_Place(tuple(self._make(part, then) for part in parts)))

    def _sequence(self) -> _Part:
        parts: list[_Part] = []
        while self._at < len(self._text) and self._text[self._at] not in "|)":
            start = self._at
            parts += self._one()
            bounds = self._token(_BOUNDS)
            if bounds is not None:
                if not parts:
                    raise RegexError(f"missing argument to repetition operator: `{bounds[0]}`")
                lazy = self._take("?") != ("U" in self._flags)
                if self._token(_BOUNDS) is not None:
                    raise RegexError(f"invalid nested repetition operator: `{self._text[start : self._at]}`")
                parts.append(self._repeated(parts.pop(), bounds, lazy=lazy))

        def make(then: int) -> int:
            for part in reversed(parts):
                then = self._make(part, then)
            return then

        return make

    def _repeated(self, part: _Part, bounds: re.Match[str], *, lazy: bool) -> _Part:
        sign, low, comma, high = bounds.groups()
        least = int(low[:9]) if low else int(sign == "+")
        most = {"*": None, "+": None, "?": 1}[sign] if sign else int(high[:9]) if high else None if comma else least
        if max(least, most or 0) > _REPEAT_MAX or (most is not None and most < least):
            raise RegexError(f"invalid repeat count: `{bounds[0]}`")

        def make(then: int) -> int:
            if most is None:
                again = self._place(_Place())
                first = self._make(part, again)
                self.places[again].then = _preferred(first, then, lazy=lazy)
                if least:
                    then = first
                else:  # as in Go, x* is (x+)? if x can match the empty text, so that this match keeps its preference
                    then = self._place(_Place(self.places[again].then)) if self._skips(first, again) else again
            else:
                end = then
                for _ in range(most - least):
                    then = self._place(_Place(_preferred(self._make(part, then), end, lazy=lazy)))
            for _ in range(least - (most is None)):
                then = self._make(part, then)
            return then

        return make

    def _skips(self, start: int, end: int) -> bool:
        """Whether a match can get from one place to another without taking a character."""
        waiting, seen = [start], {start}
        while waiting and end not in seen:
            if (place := self.places[waiting.pop()]).takes is None:
                waiting += set(place.then) - seen
                seen.update(place.then)
        self._steps.spend(len(seen))
        return end in seen

    def _one(self) -> list[_Part]:
        """Parse one element. Return its parts. A following repetition applies to the last one. The list is empty if the
        element only sets flags."""
        literal = self._token(_LITERAL)
        if literal is not None:
            return [self._takes(self._same(char)) for char in literal[1]]
        for text, of_text, of_lines in _CONDITIONS:
            if self._take(text):
                return [self._where(of_lines if "m" in self._flags else of_text)]
        if self._take("."):
            return [self._takes(_Set((() if "s" in self._flags else (("\n", "\n"),)), negated=True))]
        if self._take("("):
            return self._group()
        if self._take("["):
            return [self._takes(self._class())]
        if self._token(_BOUNDS):
            raise RegexError(f"missing argument to repetition operator: `{self._text[self._at - 1]}`")
        return [self._takes(self._escaped_class() or self._same(self._char()))]

    def _takes(self, chars: _Set) -> _Part:
        return lambda then: self._place(_Place((then,), takes=chars))

    def _where(self, when: Callable[[str, str], bool]) -> _Part:
        return lambda then: self._place(_Place((then,), when=when))

    def _same(self, char: str) -> _Set:
        return _Set(((char, char),), fold="i" in self._flags)

    def _group(self) -> list[_Part]:
        before = self._flags
        flags = self._token(_FLAGS)
        if flags is not None:
            self._flags = (before | set(flags[1])) - set(flags[2] or "")
            if flags[3] == ")":
                return []  # the flags apply to the rest of the surrounding group
        elif not self._token(_NAME) and self._take("?"):
            raise RegexError(f"invalid or unsupported Perl syntax: `(?{self._text[self._at : self._at + 1]}`")
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise RegexError(f"expression nests too deeply: more than {_DEPTH_MAX} groups")
        inside = self._either()
        if not self._take(")"):
            raise RegexError(f"missing closing ): `{self._text}`")
        self._depth -= 1
        self._flags = before
        return [inside]

    def _class(self) -> _Set:
        start = self._at - 1
        negated = self._take("^")
        ranges: list[tuple[str, str]] = []
        sets: list[_Set] = []
        first = True
        while first or not self._take("]"):
            first = False
            if self._at >= len(self._text):
                raise RegexError(f"missing closing ]: `{self._text[start:]}`")
            named = self._token(_NAMED_CLASS)
            if named is not None:
                if named[2] not in _POSIX:
                    raise RegexError(f"invalid character class range: `{named[0]}`")
                sets.append(self._folded(_ranges(_POSIX[named[2]], negated=bool(named[1]))))
            elif escaped := self._escaped_class():
                sets.append(escaped)
            else:
                low = high = self._char()
                if self._text.startswith("-", self._at) and self._text[self._at + 1 : self._at + 2] not in ("]", ""):
                    self._at += 1
                    high = self._char()
                if high < low:
                    raise RegexError(f"invalid character class range: `{self._text[start : self._at]}`")
                ranges.append((low, high))
        return _Set(tuple(ranges), sets=tuple(sets), negated=negated, fold="i" in self._flags)

    def _folded(self, chars: _Set) -> _Set:
        return replace(chars, fold="i" in self._flags)

    def _escaped_class(self) -> _Set | None:
        r"""Parse a class such as ``\d`` or ``\p{Han}``, if one comes next."""
        if perl := self._token(_PERL_CLASS):
            return self._folded(_PERL[perl[1]])
        if (unicode := self._token(_UNICODE_CLASS)) is None:
            return None
        name = unicode[4] or unicode[3]
        self._steps.spend(0 if _CATEGORY.fullmatch(name) else _CLASS_STEPS)
        if (has := _unicode_class(name)) is None:
            raise RegexError(f"invalid character class range: `{unicode[0][:100]}`")
        return self._folded(_Set(unicode_class=has, negated=(unicode[1] == "P") != bool(unicode[2])))

    def _char(self) -> str:
        """Parse one character or its escape sequence, inside or outside a character class."""
        start = self._at
        if not self._take("\\"):
            self._at += 1
            return self._text[start]
        self._at = start
        if code := self._token(_CODE):
            number = int(code[1] or code[2] or code[3], 8 if code[3] else 16)
            if number <= 0x10FFFF:
                return chr(number)
        else:
            char = self._text[start + 1 : start + 2]
            self._at = start + 2
            if char in _CONTROL or (char.isascii() and char and not char.isalnum()):
                return _CONTROL.get(char, char)
        raise RegexError(f"invalid escape sequence: `{self._text[start : self._at]}`")


def _preferred(once_more: int, on: int, *, lazy: bool) -> tuple[int, int]:
    """Return the two places that can follow a repetition. The preferred one comes first."""
    return (on, once_more) if lazy else (once_more, on)


def _starts(before: str, after: str) -> bool:
    return not before


def _ends(before: str, after: str) -> bool:
    return not after


def _starts_line(before: str, after: str) -> bool:
    return before in ("", "\n")


def _ends_line(before: str, after: str) -> bool:
    return after in ("", "\n")


def _at_word(before: str, after: str) -> bool:
    return (bool(before) and _WORD.has(before)) != (bool(after) and _WORD.has(after))


def _not_at_word(before: str, after: str) -> bool:
    return not _at_word(before, after)


#: Conditions between two characters, for the whole text, and for its lines if the flag ``m`` is set.
_CONDITIONS: Final = (
    ("^", _starts, _starts_line),
    ("$", _ends, _ends_line),
    ("\\A", _starts, _starts),
    ("\\z", _ends, _ends),
    ("\\b", _at_word, _at_word),
    ("\\B", _not_at_word, _not_at_word),
)


# -- matching -------------------------------------------------------------------------------------------------------


class _State:
    """A set of places that a match may have reached, the character before them, and the cached transitions by the next
    character."""

    __slots__ = ("before", "moves", "places")

    def __init__(self, places: frozenset[int], before: str) -> None:
        self.places = places
        self.before = before
        self.moves: dict[str, _State | None] = {}


class Regex:
    """A parsed pattern.

    Raises:
        RegexError: the pattern is invalid.
        TooManyStepsError: parsing the pattern exceeds ``steps``.
    """

    def __init__(self, pattern: str, steps: Steps | None = None) -> None:
        parser = _Parser(pattern, steps or Steps())
        self._first = parser.parse()
        self._places = parser.places
        self._forget()

    def _forget(self) -> None:
        self._start = _State(frozenset((self._first,)), "")
        self._states = {(self._start.places, ""): self._start}
        self._remembered = 0

    def search(self, text: str, steps: Steps | None = None) -> bool:
        """Return whether the pattern matches anywhere in the text.

        Raises:
            TooManyStepsError: the search exceeds ``steps``.
        """
        steps = steps or Steps()
        steps.spend(len(text) // 4 + 1)
        try:
            state = self._start
            for char in text:
                moved = state.moves[char] if char in state.moves else self._move(state, char, steps)
                if moved is None:
                    return True
                state = moved
            return (state.moves[""] if "" in state.moves else self._move(state, "", steps)) is None
        finally:
            if self._remembered > _REMEMBERED_MAX:
                self._forget()

    def find(self, text: str, at: int = 0, steps: Steps | None = None) -> tuple[int, int] | None:
        """Return the start and end of the first match at or after ``at``. If several matches start there, return the
        one that Go returns.

        Raises:
            TooManyStepsError: the search exceeds ``steps``.
        """
        steps = steps or Steps()
        seen: set[tuple[int, int]] = set()  # places that led to no match, which need not be tried again
        for start in range(at, len(text) + 1):
            waiting = [(self._first, start)]
            while waiting:
                here = waiting.pop()
                if here in seen:
                    continue
                seen.add(here)
                place, end = self._places[here[0]], here[1]
                steps.spend(4 if place.takes is None else 4 + place.takes.size // _STEP_RANGES)
                if place.takes is not None:
                    if end < len(text) and place.takes.has(text[end]):
                        waiting.extend((then, end + 1) for then in reversed(place.then))
                elif not place.then:
                    return start, end
                elif place.when is None or place.when(text[end - 1 : end] if end else "", text[end : end + 1]):
                    waiting.extend((then, end) for then in reversed(place.then))
        return None

    def _move(self, state: _State, char: str, steps: Steps) -> _State | None:
        """Return the state after a character, or None if the text matches. At the end of the text, ``char`` is
        empty.
        """
        after = {self._first}  # a match may also begin here
        waiting, seen = list(state.places), set(state.places)
        found, ranges = False, 0
        while waiting and not found:
            place = self._places[waiting.pop()]
            if place.takes is not None:
                ranges += place.takes.size
                if char and place.takes.has(char):
                    after.update(place.then)
            elif not place.then:
                found = True
            elif place.when is None or place.when(state.before, char):
                new = [one for one in place.then if one not in seen]
                seen.update(new)
                waiting.extend(new)
        steps.spend(5 + 2 * len(seen) + ranges // _STEP_RANGES)
        self._remembered += 1 + len(after)
        # Only the class of the previous character matters, which keeps the number of states small.
        before = char if char in ("", "\n") else "w" if _WORD.has(char) else " "
        key = (frozenset(after), before)
        moved = None if found else self._states.setdefault(key, _State(*key))
        state.moves[char] = moved
        return moved


_ready: Final[dict[str, Regex]] = {}


def regex(pattern: str, steps: Steps | None = None) -> Regex:
    """Return the parsed pattern, from the cache if possible."""
    found = _ready.get(pattern)
    if found is None:
        found = Regex(pattern, steps)
        if len(_ready) >= _READY_MAX:
            _ready.clear()
        _ready[pattern] = found
    return found
