"""Parser for CEL expressions.

Operators are represented as calls. Their names are those of Google's implementation, which also appear in its messages:
the addition of two values is a call of ``_+_``. A chain of ``&&`` or ``||`` is a single call of any length, because
rules with hundreds of terms are common. Macros are represented like other calls. Source: "Syntax" in the language
definition of CEL.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

__all__ = [
    "Call",
    "CelError",
    "CelFault",
    "Construction",
    "Index",
    "ListOf",
    "Literal",
    "MapOf",
    "Name",
    "Node",
    "Select",
    "Uint",
    "parse",
]

#: Maximum length of an expression. _DEPTH_MAX limits the nesting depth, and _CHAIN_MAX limits the number of consecutive
#: operators without parentheses.
_CHARS_MAX: Final = 100_000
#: Maximum total length of the lines that error messages quote. At least one error is always shown.
_SHOWN_CHARS_MAX: Final = 20_000
_DEPTH_MAX: Final = 40
_CHAIN_MAX: Final = 200
INT_MIN: Final = -(1 << 63)
INT_MAX: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class CelFault:
    """An error in an expression. ``at`` is the position of the character, starting at 0."""

    at: int
    message: str


class CelError(ValueError):
    """The expression is invalid. The message shows each error below its line, as Kubernetes does."""

    def __init__(self, text: str, faults: list[CelFault]) -> None:
        most = max(1, _SHOWN_CHARS_MAX // (len(text) + 1))
        more = [f"and {len(faults) - most} more"] if len(faults) > most else []
        super().__init__("\n".join([*(_shown(text, fault) for fault in faults[:most]), *more]))
        self.faults = tuple(faults)


def _shown(text: str, fault: CelFault) -> str:
    before = text[: fault.at]
    column = fault.at - (before.rfind("\n") + 1)
    number = before.count("\n")
    line = text.split("\n")[number]
    return f"ERROR: <input>:{number + 1}:{column + 1}: {fault.message}\n | {line}\n | {'.' * column}^"


class Uint(int):
    """An unsigned integer. It is a different type from ``int``, but can be compared with it."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Node:
    """A node of the syntax tree. ``at`` is the position that errors about the node show."""

    at: int


@dataclass(frozen=True, slots=True)
class Literal(Node):
    value: Any


@dataclass(frozen=True, slots=True)
class Name(Node):
    name: str


@dataclass(frozen=True, slots=True)
class Select(Node):
    """A field access: ``of.field`` or ``of.?field``."""

    of: Node
    field: str
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Index(Node):
    """An index access: ``of[key]`` or ``of[?key]``."""

    of: Node
    key: Node
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Call(Node):
    """A call: ``name(args)`` or ``target.name(args)``."""

    name: str
    args: tuple[Node, ...]
    target: Node | None = None


@dataclass(frozen=True, slots=True)
class ListOf(Node):
    """A list such as ``[a, ?b]``.

    ``optional`` contains the indexes of items that are left out if they have no value.
    """

    items: tuple[Node, ...]
    optional: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class MapOf(Node):
    """A map such as ``{key: value, ?key: value}``. ``optional`` contains the indexes of optional entries."""

    entries: tuple[tuple[Node, Node], ...]
    optional: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class Construction(Node):
    """An object such as ``Object.spec{name: value, ?name: value}``. ``optional`` contains the indexes of optional
    fields."""

    type_name: str
    fields: tuple[tuple[Name, Node], ...]
    optional: frozenset[int] = frozenset()


_TOKEN: Final = re.compile(
    r"""(?s)(?P<space>(?:[\t\n\f\r\ ]|//[^\n]*)+)
      | (?P<text>(?P<prefix>[rRbB]{0,2})(?P<quote>\"\"\"|'''|"|'))
      | (?P<double>(?:\d+\.\d+|\.\d+)(?:[eE][+-]?\d+)?|\d+[eE][+-]?\d+)
      | (?P<int>0x[0-9a-fA-F]+|\d+)(?P<uint>[uU]?)
      | (?P<name>[_a-zA-Z][_a-zA-Z0-9]*)
      | `(?P<field>[-_./a-zA-Z0-9\ ]+)`
      | (?P<sign>&&|\|\||==|!=|<=|>=|[-+*/%!<>?:.,()\[\]{}])
    """,
    re.VERBOSE | re.ASCII,
)
_ESCAPE: Final = re.compile(
    r"\\(?:([abfnrtv\\?\"'`])|[xX]([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|([0-3][0-7]{2}))|\\|[^\\]+"
)
_CONTROL: Final = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_RESERVED: Final = frozenset(
    {
        *("as", "break", "const", "continue", "else", "for", "function", "if", "import"),
        *("let", "loop", "package", "namespace", "return", "var", "void", "while"),
    }
)
_WORDS: Final = {"true": True, "false": False, "null": None}
#: Binary operators and their precedence.
_TIGHTNESS: Final = {
    **dict.fromkeys(("==", "!=", "<", "<=", ">", ">=", "in"), 1),
    **dict.fromkeys(("+", "-"), 2),
    **dict.fromkeys(("*", "/", "%"), 3),
}


@dataclass(frozen=True, slots=True)
class _Token:
    kind: str
    text: str
    at: int
    value: Any = None


def parse(text: str) -> Node:
    """Parse an expression.

    Raises:
        CelError: the expression is invalid or too large.
    """
    if len(text) > _CHARS_MAX:
        raise CelError(text[:40], [CelFault(0, f"expression code point size exceeds limit: {_CHARS_MAX}")])
    return _Parser(text).whole()


class _Parser:
    """A recursive descent parser with one token of lookahead."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = self._read()
        self._next = 0
        self._depth = 0

    def _fail(self, at: int, message: str) -> CelError:
        return CelError(self._text, [CelFault(at, message)])

    # -- tokens -----------------------------------------------------------------------------------------------------

    def _read(self) -> list[_Token]:
        tokens, at = [], 0
        while at < len(self._text):
            found = _TOKEN.match(self._text, at)
            if found is None:
                raise self._fail(at, f"Syntax error: token recognition error at: '{self._text[at]}'")
            start, at = at, found.end()
            if found["quote"]:
                value, at = self._string(found)
                tokens.append(_Token("value", self._text[start:at], start, value))
            elif found["double"]:
                tokens.append(_Token("value", found[0], start, float(found[0])))
            elif found["int"]:
                tokens.append(_Token("uint" if found["uint"] else "int", found["int"], start))
            elif found["field"]:
                tokens.append(_Token("field", found["field"], start))
            elif found["name"] in _WORDS:
                tokens.append(_Token("value", found[0], start, _WORDS[found[0]]))
            elif not found["space"]:
                is_name = found["name"] and found[0] != "in"
                tokens.append(_Token("name" if is_name else "sign", found[0], start))
        tokens.append(_Token("end", "<EOF>", len(self._text)))
        return tokens

    def _string(self, opening: re.Match[str]) -> tuple[str | bytes, int]:
        """Return the value of a string literal, and the position after it."""
        quote, prefix = opening["quote"], opening["prefix"].lower()
        if prefix not in ("", "r", "b", "rb", "br"):
            raise self._fail(opening.start(), f"Syntax error: token recognition error at: '{opening[0]}'")
        raw, start = "r" in prefix, opening.end()
        end = start
        while not self._text.startswith(quote, end):
            end += 2 if self._text[end : end + 1] == "\\" and not raw else 1
            if end >= len(self._text) or (len(quote) == 1 and self._text[end - 1] == "\n"):
                what = self._text[opening.start() : opening.start() + 40]
                raise self._fail(opening.start(), f"Syntax error: token recognition error at: '{what}'")
        said, is_bytes = self._text[start:end], "b" in prefix
        if raw or "\\" not in said:
            return (said.encode() if is_bytes else said), end + len(quote)
        parts: list[bytes] = []
        for part in _ESCAPE.finditer(said):
            control, code, short, long, octal = part.groups()
            number = int(code or short or long or octal or "0", 8 if octal else 16)
            if part[0] == "\\" or number > 0x10FFFF or 0xD800 <= number < 0xE000:
                raise self._fail(start + part.start(), "Syntax error: unable to unescape string")
            if control:
                parts.append(_CONTROL.get(control, control).encode())
            elif code or short or long or octal:
                parts.append(bytes((number,)) if is_bytes and (code or octal) else chr(number).encode())
            else:
                parts.append(part[0].encode())
        whole = b"".join(parts)
        return (whole if is_bytes else whole.decode()), end + len(quote)

    @property
    def _token(self) -> _Token:
        return self._tokens[self._next]

    def _take(self, *signs: str) -> _Token | None:
        """Consume and return the next token if it is one of these signs, else return None."""
        token = self._tokens[self._next]
        if token.kind != "sign" or token.text not in signs:
            return None
        self._next += 1
        return token

    def _want(self, sign: str) -> _Token:
        token = self._take(sign)
        if token is None:
            raise self._fail(self._token.at, f"Syntax error: mismatched input '{self._token.text}' expecting '{sign}'")
        return token

    # -- the grammar ------------------------------------------------------------------------------------------------

    def whole(self) -> Node:
        node = self._expression()
        if self._token.kind != "end":
            raise self._fail(self._token.at, f"Syntax error: extraneous input '{self._token.text}' expecting <EOF>")
        return node

    def _expression(self) -> Node:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise self._fail(self._token.at, f"expression recursion limit exceeded: {_DEPTH_MAX}")
        node = self._chain("||", "_||_")
        if sign := self._take("?"):
            yes = self._chain("||", "_||_")
            self._want(":")
            node = Call(sign.at, "_?_:_", (node, yes, self._expression()))
        self._depth -= 1
        return node

    def _chain(self, sign: str, name: str) -> Node:
        """Parse terms that are separated by ``||`` or ``&&``."""
        terms, first = [], None
        while True:
            terms.append(self._chain("&&", "_&&_") if sign == "||" else self._binary(1))
            if (found := self._take(sign)) is None:
                return Call(first.at, name, tuple(terms)) if first else terms[0]
            first = first or found

    def _binary(self, least: int) -> Node:
        """Parse terms and the operators between them whose precedence is at least ``least``."""
        node = self._unary()
        for _ in range(_CHAIN_MAX):
            sign = self._tokens[self._next]
            level = _TIGHTNESS.get(sign.text, 0) if sign.kind == "sign" else 0
            if level < least:
                return node
            self._next += 1
            name = "@in" if sign.text == "in" else f"_{sign.text}_"
            node = Call(sign.at, name, (node, self._binary(level + 1)))
        raise self._fail(self._token.at, f"expression recursion limit exceeded: {_CHAIN_MAX}")

    def _unary(self) -> Node:
        signs = []
        while sign := self._take("!", "-"):
            signs.append(sign)
            if len(signs) > _CHAIN_MAX or sign.text != signs[0].text:
                raise self._fail(sign.at, f"Syntax error: extraneous input '{sign.text}'")
        if signs and signs[0].text == "-" and self._token.kind in ("int", "value"):
            number = self._primary(negative=len(signs) % 2 == 1)
            return self._member(number)
        node = self._member(self._primary())
        return Call(signs[0].at, f"{signs[0].text}_", (node,)) if len(signs) % 2 else node

    def _member(self, node: Node) -> Node:
        for _ in range(_CHAIN_MAX):
            if sign := self._take("."):
                optional = self._take("?") is not None
                name = self._token
                if name.kind not in ("name", "field"):
                    raise self._fail(name.at, f"Syntax error: no viable alternative at input '.{name.text}'")
                self._next += 1
                if not optional and name.kind == "name" and (opening := self._take("(")):
                    node = Call(opening.at, name.text, self._arguments(")"), node)
                else:
                    node = Select(sign.at, node, name.text, optional)
            elif sign := self._take("["):
                optional = self._take("?") is not None
                node = Index(sign.at, node, self._expression(), optional)
                self._want("]")
            elif self._token.text == "{" and (type_name := _dotted_name(node)):
                node = self._construction(type_name)
            else:
                return node
        raise self._fail(self._token.at, f"expression recursion limit exceeded: {_CHAIN_MAX}")

    def _arguments(self, closing: str) -> tuple[Node, ...]:
        found: list[Node] = []
        while not self._take(closing):
            if found:
                self._want(",")
            found.append(self._expression())
        return tuple(found)

    def _primary(self, *, negative: bool = False) -> Node:
        token = self._token
        self._next += 1
        if token.kind == "value":
            if negative and not isinstance(token.value, float):
                return Call(token.at - 1, "-_", (Literal(token.at, token.value),))
            return Literal(token.at, -token.value if negative else token.value)
        if token.kind in ("int", "uint"):
            return self._number(token, negative=negative)
        if token.kind == "name":
            if opening := self._take("("):
                return Call(opening.at, token.text, self._arguments(")"))
            if token.text in _RESERVED:
                raise self._fail(token.at, f"reserved identifier: {token.text}")
            return Name(token.at, token.text)
        match token.text:
            case "(":
                node = self._expression()
                self._want(")")
                return node
            case "[":
                return self._list(token.at)
            case "{":
                return self._map(token.at)
            case "." if self._token.kind == "name":
                return self._primary()
        raise self._fail(token.at, f"Syntax error: mismatched input '{token.text}' expecting an expression")

    def _number(self, token: _Token, *, negative: bool) -> Node:
        digits = token.text
        number = int(digits, 16) if digits.startswith("0x") else int(digits) if len(digits) < 50 else INT_MAX * 4
        if token.kind == "uint":
            if number > 2 * INT_MAX + 1:
                raise self._fail(token.at, "invalid uint literal")
            return Literal(token.at, Uint(number))
        number = -number if negative else number
        if not INT_MIN <= number <= INT_MAX:
            raise self._fail(token.at, "invalid int literal")
        return Literal(token.at, number)

    def _list(self, at: int) -> Node:
        items: list[Node] = []
        optional = set()
        while not self._take("]"):
            if self._take("?"):
                optional.add(len(items))
            items.append(self._expression())
            if not self._take(","):
                self._want("]")
                break
        return ListOf(at, tuple(items), frozenset(optional))

    def _map(self, at: int) -> Node:
        entries: list[tuple[Node, Node]] = []
        optional = set()
        while not self._take("}"):
            if self._take("?"):
                optional.add(len(entries))
            key = self._expression()
            self._want(":")
            entries.append((key, self._expression()))
            if not self._take(","):
                self._want("}")
                break
        return MapOf(at, tuple(entries), frozenset(optional))

    def _construction(self, type_name: str) -> Node:
        at = self._want("{").at
        fields: list[tuple[Name, Node]] = []
        optional = set()
        while not self._take("}"):
            if self._take("?"):
                optional.add(len(fields))
            name = self._token
            if name.kind not in ("name", "field"):
                raise self._fail(name.at, f"Syntax error: mismatched input '{name.text}' expecting a field name")
            self._next += 1
            self._want(":")
            fields.append((Name(name.at, name.text), self._expression()))
            if not self._take(","):
                self._want("}")
                break
        return Construction(at, type_name, tuple(fields), frozenset(optional))


def _dotted_name(node: Node) -> str:
    """Return a name such as ``a.b``, or an empty string if the node is something else."""
    if isinstance(node, Select) and not node.optional and (before := _dotted_name(node.of)):
        return f"{before}.{node.field}"
    return node.name if isinstance(node, Name) else ""
