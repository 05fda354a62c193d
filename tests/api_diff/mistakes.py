"""Changes of valid samples: mistakes that people make, and values that are merely different."""

from __future__ import annotations

import random
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from tests.api_diff.values import ABSENT, FREE_MAPS, Object, Place, brief, changed, shown, value_at, walk


@dataclass(frozen=True)
class Change:
    """One change of a sample. `mistake` names its sort, and `second` is another change that is made with it."""

    mistake: str
    place: Place
    value: Any
    second: Change | None = None

    def __str__(self) -> str:
        text = f"{self.mistake}: {shown(self.place)} = {brief(self.value)}" if self.place else self.mistake
        return f"{text} and {self.second}" if self.second else text

    def applied(self, obj: Object) -> Object:
        """Return the changed object.

        Raises:
            LookupError: the object lacks a list on the way.
        """
        result: Object = changed(obj, self.place, self.value) if self.place else obj
        return self.second.applied(result) if self.second else result


UNCHANGED: Final = Change("the valid sample", (), None)
#: The two changes of a pair are at most so far apart, because fields that depend on each other are usually close.
_NEIGHBOURS: Final = 150
#: Most limits on the length of a list are below this.
_MANY: Final = 65


#: Special mistakes for strings of a certain form: the sort, the form, and the values to try.
TEXT_MISTAKES: Final[tuple[tuple[str, str, tuple[Any, ...]], ...]] = (
    ("quantity", r"\d+(m|k|Mi|Gi|Ti)?",
     ("1GB", "1gi", "-1", "0", "0.5", 1.5, "1e3", "2048Mi", "1500m", "0.1m", "9Pi")),
    ("percentage", r"\d+%", ("0%", "101%", "-5%", "12.5%", "25", "25 %", 0, -1, 3)),
    ("address", r"[\d.]{7,}", ("192.0.2.256", "192.0.02.1", "192.0.2.1/32", "2001:db8::1", "127.0.0.1", "0.0.0.0")),
    ("network", r"[\d.]+/\d+", ("198.51.100.0", "198.51.100.1/24", "198.51.100.0/33", "2001:db8::/64", "0.0.0.0/0")),
    ("path", r"/.*|.+/.+", ("relative/path", "/absolute", "../up", "/a/../b", "/a//b", "/a/*", "a/b/c")),
    ("host", r"[a-z*.]+\.(com|io)", ("192.0.2.1", "a.*.example.com", "example.com.", "example.com:80", "*")),
    ("time", r"\d{4}-.*Z",
     ("2025-01-01", "2025-01-01 00:00:00", "2025-01-01T01:00:00+01:00", "2025-01-01T00:00:00.5Z")),
    ("time zone", r"Europe/.*", ("Local", "UTC", "CET", "europe/berlin", "+01:00")),
    (
        "schedule",
        r"[\d*]+( \S+){4}",
        ("@daily", "@every 5m", "* * * *", "0 * * * * *", "60 * * * *", "0 0 * * 7", "*/0 * * * *", "0 0 ? * MON-FRI",
         "TZ=UTC 0 0 * * *", "0 0 L * *", "5-1 * * * *", "@reboot"),
    ),
    ("URL", r"https://.*", ("http://hooks.invalid/", "https://hooks.invalid/?a=b", "https://me@hooks.invalid/")),
)  # fmt: skip


def mistakes_for(value: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yield wrong, doubtful or merely different replacements for the value of a field with this name."""
    yield "removed", ABSENT
    yield "null", None
    if isinstance(value, bool):
        yield from (("other value", not value), ("wrong type", str(value).lower()))
    elif isinstance(value, int | float):
        yield from (("zero", 0), ("negative", -1), ("other value", value + 1), ("other value", value - 1))
        yield from (("too large", number) for number in (101, 65_536, 1_000_001, 2**31 - 1, 2**31, 2**63))
        yield from (("wrong type", str(value)), ("wrong type", value + 0.5))
    elif isinstance(value, str):
        yield from (("empty", ""), ("wrong type", 7), ("blank at the end", f"{value} "), ("other value", f"{value}x"))
        yield "wrong case", value.upper() if value.islower() else value.lower()
        forms = [(sort, values) for sort, form, values in TEXT_MISTAKES if re.fullmatch(form, value)]
        yield from ((sort, one) for sort, values in forms for one in values)
        is_enum = re.fullmatch(r"[A-Z][A-Za-z]+", value) and name != "name"
        if not is_enum:
            yield from (("bad name", text) for text in ("Bad_Name", "two words", "1st", "a.b", "-dash", "a/b", "é"))
            yield from (("too long", "a" * length) for length in (53, 64, 254, 1025))
    elif isinstance(value, list):
        yield "empty", []
        if value:
            yield from (("duplicate entry", [*value, value[0]]), ("wrong type", value[0]))
            yield "empty entry", [*value, type(value[0])()]
            if isinstance(value[0], str):
                yield "wildcard entry", [*value, "*"]
            if _numbered(value[0], 1) != value[0]:
                yield "other entry", [*value, _numbered(value[0], 1)]
            yield "many entries", [*value, *(_numbered(value[0], number) for number in range(_MANY))]
            if len(value) > 1:
                yield "other order", value[::-1]
    elif isinstance(value, dict):
        yield from (("empty", {}), ("wrong type", [value]))
        if value:
            first, inner = next(iter(value.items()))
            if name in FREE_MAPS or name == "selector":
                keys = (
                    "other",
                    "Bad Key",
                    "a/b/c",
                    "Example.com/key",
                    "example.com/key",
                    "kubernetes.io/key",
                    "k" * 64,
                    "..",
                    "",
                )
                yield from (("other key", {**value, key: inner}) for key in keys)
            else:
                rest = {key: one for key, one in value.items() if key != first}
                yield "misspelt field", {first[0].upper() + first[1:]: inner, **rest}


def _numbered(item: Any, number: int) -> Any:
    """Return an item of a list with another name, if it has one."""
    if isinstance(item, dict) and isinstance(item.get("name"), str):
        return {**item, "name": f"{item['name']}{number}"}
    return f"{item}{number}" if isinstance(item, str) else item


class Vocabulary:
    """The fields and constants that occur anywhere in the samples, by the name of the field that holds them.

    Borrowing from other samples gives the combinations that exclude each other, such as two sources of one volume, or
    the `type` of one Service with the fields of another.
    """

    def __init__(self, samples: Iterable[Object]) -> None:
        self._fields: dict[str, Object] = defaultdict(dict)
        self._constants: dict[str, dict[str, None]] = defaultdict(dict)
        for sample in samples:
            for place, value in walk(sample):
                if isinstance(value, dict):
                    for name, inner in value.items():
                        self._fields[self._holder(sample, place)].setdefault(name, inner)
                elif isinstance(value, str) and re.fullmatch(r"[A-Z][a-z][A-Za-z]+", value):
                    self._constants[self._holder(sample, place, depth=2)][value] = None

    @staticmethod
    def _holder(sample: Object, place: Place, depth: int = 1) -> str:
        """A name for the type at a place. Places near the top, and `spec`, mean something else in each kind."""
        names = [step for step in place if isinstance(step, str)]
        if names[-2:] == ["template", "spec"] or (sample["kind"], names) == ("Pod", ["spec"]):
            return "pod"
        name = re.sub(r"\w+Probe|postStart|preStop", "handler", ".".join(names[-depth:]))
        name = re.sub("initContainers|ephemeralContainers", "containers", name)
        is_shared = sample["kind"] == "Pod" or "template" in names
        return name if is_shared and names[-1:] != ["spec"] else f"{sample['kind']}.{name}"

    def changes(self, sample: Object, place: Place, value: Any) -> Iterator[Change]:
        if isinstance(value, dict) and place and place[-1] not in ("metadata", *FREE_MAPS):
            for name, inner in self._fields[self._holder(sample, place)].items():
                if name not in value:
                    yield Change("borrowed field", (*place, name), inner)
        elif isinstance(value, str) and re.fullmatch(r"[A-Z][a-z][A-Za-z]+", value):
            for constant in self._constants[self._holder(sample, place, depth=2)]:
                if constant != value:
                    yield Change("other constant", place, constant)


def changes_of(sample: Object, vocabulary: Vocabulary, part: Place = ()) -> Iterator[Change]:
    """Yield every change of a part of a sample, always in the same order."""
    for place, value in walk(value_at(sample, part), part):
        if place and place[0] not in ("apiVersion", "kind"):
            name = next(step for step in reversed(place) if isinstance(step, str))
            for mistake, new in mistakes_for(value, name):
                if new != value or type(new) is not type(value):
                    yield Change(mistake, place, new)
            yield from vocabulary.changes(sample, place, value)


def pairs_of(changes: Sequence[Change], rng: random.Random) -> Iterator[Change]:
    """Yield one pair for every ten changes. They show which errors hide others, and rules about two fields."""
    usable = [change for change in changes if change.mistake != "wrong type"]  # which ends the request at once
    for _ in range(len(usable) // 10):
        index = rng.randrange(len(usable))
        first, second = usable[index], rng.choice(usable[index : index + _NEIGHBOURS])
        if first.place != second.place[: len(first.place)] and second.place != first.place[: len(second.place)]:
            yield replace(second, second=first)  # the later place first, because a removal moves the items after it
