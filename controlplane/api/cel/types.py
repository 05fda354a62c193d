"""The types and values of CEL, including those of Kubernetes.

Values are plain Python values where an equivalent exists: ``int``, ``float``, ``str``, ``bytes``, ``bool``, ``None``,
``list`` and ``dict``. This module defines the other values. The type ``dyn`` stands for values whose type is known only
at run time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Any, Final

from controlplane.api.cel.syntax import INT_MAX, INT_MIN, Uint
from controlplane.kube.regex import Steps

__all__ = [
    "BOOL",
    "BYTES",
    "DOUBLE",
    "DURATION",
    "DYN",
    "INT",
    "NULL",
    "STRING",
    "TIMESTAMP",
    "Cidr",
    "Duration",
    "EvaluationError",
    "ListMap",
    "ListSet",
    "ObjectType",
    "Optional",
    "Quantity",
    "Semver",
    "StringFormat",
    "Timestamp",
    "Type",
    "TypeBindings",
    "TypeOf",
    "Url",
    "classes_of",
    "list_of",
    "map_of",
    "signature",
    "type_name",
    "whole",
]


class EvaluationError(Exception):
    """An expression has no value for these variables. The message is the same as in Google's implementation."""


# -- types ----------------------------------------------------------------------------------------------------------


#: Names of some types in error messages.
_SHORT: Final = {
    "google.protobuf.Duration": "duration",
    "google.protobuf.Timestamp": "timestamp",
    "null_type": "null",
}


@dataclass(frozen=True, slots=True)
class Type:
    """A type. ``of`` contains the item type of a ``list``, or the key and value types of a ``map``.

    A capital letter as the name stands for any type. The same letter stands for the same type everywhere in a
    signature.
    """

    name: str
    of: tuple[Type, ...] = ()

    def __str__(self) -> str:
        if self.name in _SHORT:
            return _SHORT[self.name]
        return f"{self.name}({', '.join(map(str, self.of))})" if self.of else self.name

    def field(self, name: str) -> Type | None:
        """Return the type of a field of an object, or None if there is no such field."""
        return None


class ObjectType(Type):
    """The type of an object with fields. Two instances are different types, even if they have the same fields.

    ``keys`` maps field names in expressions to names in the value, where they differ.
    """

    __slots__ = ("_fields", "_made", "keys")

    keys: Mapping[str, str]
    _fields: Callable[[], Mapping[str, Type]]
    _made: Mapping[str, Type] | None

    def __init__(
        self, name: str, fields: Callable[[], Mapping[str, Type]], keys: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(name)
        object.__setattr__(self, "_fields", fields)
        object.__setattr__(self, "_made", None)
        object.__setattr__(self, "keys", keys or {})

    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other

    def field(self, name: str) -> Type | None:
        """Return the type of a field, or None if there is no such field.

        The types of all fields are created on first use, because most rules use few parts of a schema.
        """
        made = self._made
        if made is None:
            made = self._fields()
            object.__setattr__(self, "_made", made)
        return made.get(name)


BOOL: Final = Type("bool")
BYTES: Final = Type("bytes")
DOUBLE: Final = Type("double")
DURATION: Final = Type("google.protobuf.Duration")
DYN: Final = Type("dyn")
INT: Final = Type("int")
NULL: Final = Type("null_type")
STRING: Final = Type("string")
TIMESTAMP: Final = Type("google.protobuf.Timestamp")


def list_of(item: Type) -> Type:
    return Type("list", (item,))


def map_of(key: Type, value: Type) -> Type:
    return Type("map", (key, value))


_LONG: Final = {"duration": DURATION, "timestamp": TIMESTAMP}
_WORD: Final = re.compile(r"[A-Za-z_.]+|[(),]")


@cache
def signature(text: str) -> tuple[Type, ...]:
    """Parse the types in a signature, such as ``map(K, V), K``."""
    words = _WORD.findall(text)

    def read() -> tuple[Type, ...]:
        found: list[Type] = []
        while words and words[0] != ")":
            word = words.pop(0)
            if word == "(":
                found.append(Type(found.pop().name, read()))
                words.pop(0)
            elif word != ",":
                found.append(_LONG.get(word) or Type(word))
        return tuple(found)

    return read()


def _is_open(kind: Type) -> bool:
    """Return whether a type is a placeholder that the rest of the expression determines."""
    return kind.name[0] == "?"


class TypeBindings:
    """The types that open types stand for."""

    def __init__(self) -> None:
        self._known: dict[str, Type] = {}
        self._count = 0

    def new(self) -> Type:
        """Create an open type, which can still become any type."""
        self._count += 1
        return Type(f"?{self._count}")

    def fresh(self, types: tuple[Type, ...]) -> tuple[Type, ...]:
        """Return a signature in which new open types replace the capital letters."""
        letters: dict[str, Type] = {}

        def made(kind: Type) -> Type:
            if len(kind.name) == 1:
                return letters.setdefault(kind.name, self.new())
            return Type(kind.name, tuple(map(made, kind.of))) if kind.of else kind

        return tuple(map(made, types))

    def known(self, kind: Type) -> Type:
        """Replace open types by the types that they stand for. An open type that is still unknown becomes ``dyn``."""
        while _is_open(kind):
            if kind.name not in self._known:
                return DYN
            kind = self._known[kind.name]
        return Type(kind.name, tuple(map(self.known, kind.of))) if kind.of else kind

    def fits(self, wanted: tuple[Type, ...], given: tuple[Type, ...]) -> bool:
        """Return whether arguments of the types ``given`` are allowed for ``wanted``.

        Open types are bound only if they are.
        """
        before = len(self._known)
        if len(wanted) == len(given) and all(map(self._fits, wanted, given, strict=False)):
            return True
        while len(self._known) > before:
            self._known.popitem()  # the newest binding
        return False

    def _fits(self, wanted: Type, given: Type) -> bool:
        wanted, given = self._bound(wanted), self._bound(given)
        if wanted is given:
            return True
        for one, other in ((wanted, given), (given, wanted)):
            if _is_open(one):
                self._known[one.name] = other
                return True
        if DYN in (wanted, given) or wanted.name == given.name == "type":  # any two types can be compared
            return True
        for one, other in ((wanted, given), (given, wanted)):
            if one == NULL:
                return (
                    isinstance(other, ObjectType) or other.name in ("null_type", "optional_type") or "." in other.name
                )
        if isinstance(wanted, ObjectType) or isinstance(given, ObjectType):
            return wanted == given
        return (
            wanted.name == given.name
            and len(wanted.of) == len(given.of)
            and all(map(self._fits, wanted.of, given.of, strict=False))
        )

    def _bound(self, kind: Type) -> Type:
        while _is_open(kind) and kind.name in self._known:
            kind = self._known[kind.name]
        return kind


# -- values ---------------------------------------------------------------------------------------------------------


class ListSet(list[Any]):
    """A list of type ``set``: the order is ignored, and concatenation removes duplicates."""

    def key_of(self, item: Any, steps: Steps | None = None) -> Hashable:
        """Return the value that identifies an item. ``steps`` is the budget if an expression created the item."""
        return _hashable(item, steps)


class ListMap(list[Any]):
    """A list of type ``map``: the items are identified by their keys."""

    def __init__(self, items: Iterable[Any], keys: tuple[str, ...]) -> None:
        super().__init__(items)
        self.keys = keys

    def key_of(self, item: Any, steps: Steps | None = None) -> Hashable:
        """Return the value that identifies an item. ``steps`` is the budget if an expression created the item."""
        return tuple(_hashable(item.get(key), steps) for key in self.keys) if isinstance(item, dict) else ()


def _hashable(value: Any, steps: Steps | None) -> Hashable:
    # A value can contain another value many times. Then it is far larger than the expression that created it.
    if steps is not None and isinstance(value, dict | list):
        steps.spend(1 + len(value))
    if isinstance(value, Optional):
        return Optional(value.there, _hashable(value.value, steps))
    if isinstance(value, dict):
        return frozenset((key, _hashable(item, steps)) for key, item in value.items())
    return tuple(_hashable(item, steps) for item in value) if isinstance(value, list) else value


@dataclass(frozen=True, slots=True)
class Optional:
    """An optional value. ``value`` has a meaning only if ``there`` is true."""

    there: bool = False
    value: Any = None


@dataclass(frozen=True, slots=True)
class TypeOf:
    """A type that is used as a value, such as ``type(1)`` or ``int``."""

    name: str


@dataclass(frozen=True, slots=True, order=True)
class Duration:
    nanos: int

    def __str__(self) -> str:
        whole, rest = divmod(abs(self.nanos), 10**9)
        text = f"{whole}.{rest:09}".rstrip("0").rstrip(".")
        return f"{'-' if self.nanos < 0 else ''}{text}s"


_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True, order=True)
class Timestamp:
    """A point in time, in nanoseconds since 1970.

    ``offset_s`` is the offset of the time zone in which it was written.
    """

    nanos: int
    offset_s: int = field(default=0, compare=False)

    @property
    def moment(self) -> datetime:
        """The time as a ``datetime``, which has a precision of one microsecond."""
        return _EPOCH + timedelta(microseconds=self.nanos // 1000)

    def __str__(self) -> str:
        fraction = f"{self.nanos % 10**9:09}".rstrip("0")
        zone = timezone(timedelta(seconds=self.offset_s))
        second, sign, offset = re.split(
            "([+-])(?=..:..$)", self.moment.astimezone(zone).replace(microsecond=0).isoformat()
        )
        return f"{second}{'.' * bool(fraction)}{fraction}{sign + offset if self.offset_s else 'Z'}"


@dataclass(frozen=True, slots=True, order=True)
class Quantity:
    """A quantity in billionths of a unit."""

    nano: int


@dataclass(frozen=True, slots=True)
class Url:
    scheme: str
    host: str
    hostname: str
    port: str
    path: str
    query: str


@dataclass(frozen=True, slots=True)
class Cidr:
    """An address and its network."""

    ip: IPv4Address | IPv6Address
    network: IPv4Network | IPv6Network

    def __str__(self) -> str:
        return f"{self.ip}/{self.network.prefixlen}"


@dataclass(frozen=True, slots=True)
class Semver:
    """A semantic version. ``rank`` orders pre-releases. Build metadata after ``+`` is ignored."""

    numbers: tuple[int, int, int]
    rank: tuple[Any, ...]

    @property
    def order(self) -> tuple[Any, ...]:
        return (self.numbers, self.rank)


@dataclass(frozen=True, slots=True)
class StringFormat:
    """A named string format. ``check`` returns an error text, or None for a valid string."""

    name: str
    check: Callable[[str], str | None]


_NAMES: Final[dict[type, str]] = {
    bool: "bool",
    bytes: "bytes",
    Cidr: "net.CIDR",
    dict: "map",
    Duration: "google.protobuf.Duration",
    float: "double",
    StringFormat: "kubernetes.NamedFormat",
    int: "int",
    IPv4Address: "net.IP",
    IPv6Address: "net.IP",
    list: "list",
    ListMap: "list",
    ListSet: "list",
    type(None): "null_type",
    Optional: "optional_type",
    Quantity: "kubernetes.Quantity",
    Semver: "kubernetes.Semver",
    str: "string",
    Timestamp: "google.protobuf.Timestamp",
    TypeOf: "type",
    Uint: "uint",
    Url: "kubernetes.URL",
}


_CLASSES: Final = {name: frozenset(one for one in _NAMES if _NAMES[one] == name) for name in _NAMES.values()}


def classes_of(kind: Type) -> frozenset[type] | None:
    """Return the Python classes for the values of a type, or None if values can have any class."""
    return _CLASSES.get(kind.name)


def type_name(value: Any) -> str:
    """Return the name of a value's type. Subclasses of ``dict`` that compute their values are maps, too."""
    return _NAMES.get(type(value)) or ("map" if isinstance(value, dict) else "dyn")


def whole(number: int) -> int:
    """Return the number if it is in the range of ``int`` in CEL.

    Raises:
        EvaluationError: the number is outside the range.
    """
    if INT_MIN <= number <= INT_MAX:
        return number
    raise EvaluationError("integer overflow")
