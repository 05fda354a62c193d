"""Pure functions that parse YAML and JSON text into plain values, within limits.

The parsers follow the tools of Kubernetes instead of the defaults of Python: duplicate keys are errors, dates remain
strings, and base-60 numbers and ``NaN`` are not accepted. The size of the text, the nesting depth, the length of
numbers and the expansion of aliases are limited before any recursive function processes the input.

JSON is not quite a subset of YAML: it escapes characters beyond U+FFFF as surrogate pairs, which YAML refuses.
Therefore JSON documents are parsed as JSON.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NoReturn

import yaml

from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.text import TextError, decode_text
from controlplane.kube.encoding.yaml_limits import check_yaml
from controlplane.kube.errors import ApiError, bad_request

__all__ = [
    "DEPTH_MAX",
    "DOCUMENT_BYTES_MAX",
    "FALSE_BLANK",
    "DocumentError",
    "dump_yaml",
    "load_json",
    "load_settings",
    "load_yaml_documents",
    "refuse_constant",
    "sorted_json",
]

#: Maximum nesting depth of lists and mappings in a document. The fields of our kinds are nested at most about 15 levels
#: deep.
DEPTH_MAX: Final = 64
#: Maximum size of a text that is parsed.
DOCUMENT_BYTES_MAX: Final = 4 * 1024 * 1024
#: Maximum length of a number. The longest number that any field accepts has 20 digits. Python's own limit does not
#: apply to hexadecimal numbers.
_NUMBER_CHARS_MAX: Final = 100
#: No field accepts integers from this value on.
_INTEGER_MAX: Final = 1 << 63


class DocumentError(ApiError):
    """The text cannot be parsed (INVALID_ARGUMENT, reason BadRequest).

    The message contains the position and the cause.
    """

    def __init__(self, message: str) -> None:
        super().__init__(Code.INVALID_ARGUMENT, message, reason="BadRequest")


def load_json(text: str | bytes, repeated: list[str] | None = None, *, keep_floats: bool = False) -> Any:
    """Parse one JSON document.

    With ``repeated``, duplicate keys are not errors: their paths are added to the list, and the last value counts.
    As in Go, invalid UTF-8 and halves of surrogate pairs then become U+FFFD. With ``keep_floats``, ``3.0`` is not an
    integer.

    Raises:
        DocumentError: the text is not JSON, has a duplicate key (without ``repeated``), or is too large or too deep.
    """
    _check_size(len(text))
    doubtful: list[tuple[dict[str, Any], list[str]]] = []

    def last_pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        let_others_run()
        found = dict(pairs)
        if len(found) != len(pairs):
            counts = Counter(name for name, _ in pairs)
            doubtful.append((found, [name for name, count in counts.items() if count > 1]))
        return found

    options = _JSON if repeated is None else {**_JSON, "object_pairs_hook": last_pairs}
    if keep_floats:
        options = {**options, "parse_float": _float}
    if repeated is not None and isinstance(text, bytes):
        text = text.decode(errors="replace")
    if repeated is not None and isinstance(text, str) and _SURROGATE.search(text):
        text = _ESCAPE.sub(lambda found: found[1] or "\ufffd", text)
    try:
        value = parse_json(text, **options)
        escape = b"\\u" if isinstance(text, bytes) else "\\u"
        if repeated is None and (not text.isascii() or escape in text):  # type: ignore[operator]
            value = _whole(value)
        if repeated is not None and doubtful:
            repeated += _paths(value, {id(found): names for found, names in doubtful}, "")
        return value
    except (ValueError, RecursionError) as error:
        raise DocumentError(f"not valid JSON: {error}") from error


def sorted_json(values: Any) -> bytes:
    """Write JSON with sorted keys and no spaces, so that equal values have equal bytes. Raises ApiError."""
    let_others_run()
    try:
        return _SORTED.encode(values).encode()
    except UnicodeEncodeError as error:
        raise bad_request(f"a string in the object is not valid Unicode: {error.reason}") from error
    except ValueError as error:
        raise bad_request(f"the object has a number that JSON cannot represent: {error}") from error


_SORTED: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
_SURROGATE: Final = re.compile(r"\\u[dD][89a-fA-F]")
#: An escaped backslash or a surrogate pair in the first group, or else half of a pair.
_ESCAPE: Final = re.compile(r"(?i)(\\\\|\\ud[89ab][\da-f]{2}\\ud[c-f][\da-f]{2})|\\ud[89a-f][\da-f]{2}")


def _paths(value: Any, repeated: Mapping[int, list[str]], path: str) -> Iterator[str]:
    """Yield the paths of duplicate keys. ``repeated`` maps the id of each mapping that has some to their names."""
    if isinstance(value, dict):
        yield from (f"{path}{name}" for name in repeated.get(id(value), ()))
        for name, inner in value.items():
            yield from _paths(inner, repeated, f"{path}{name}.")
    elif isinstance(value, list):
        for number, inner in enumerate(value):
            yield from _paths(inner, repeated, f"{path.removesuffix('.')}[{number}].")


def _unique_pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    let_others_run()
    found = dict(pairs)
    if len(found) != len(pairs):
        seen: set[str] = set()
        for key, _ in pairs:
            if key in seen:
                raise ValueError(f"duplicate key {key!r}")
            seen.add(key)
    return found


def refuse_constant(name: str) -> NoReturn:
    """Raise ValueError for ``NaN`` and ``Infinity``, which only Python's JSON parser accepts."""
    raise ValueError(f"{name} is not a JSON number")


def _integer(text: str) -> int:
    return int(_short(text))


def _float(text: str) -> float:
    value = float(_short(text))
    if math.isinf(value):
        raise ValueError(f"the number {text} is too large")
    return value


def _real(text: str) -> float:
    """Parse a number. Whole numbers become integers, because kubectl accepts ``3.0`` and ``1e+06`` as integers."""
    value = _float(text)
    return int(value) if value.is_integer() and abs(value) < _INTEGER_MAX else value


def _short(number: str) -> str:
    if len(number) > _NUMBER_CHARS_MAX:
        raise ValueError(
            f"the number {number[:12]}… has {len(number)} characters, at most {_NUMBER_CHARS_MAX} are read; "
            "if it is text, quote it"
        )
    return number


_JSON: Final[dict[str, Any]] = {
    "object_pairs_hook": _unique_pairs,
    "parse_constant": refuse_constant,
    "parse_int": _integer,
    "parse_float": _real,
}
_DECODER: Final = json.JSONDecoder(**_JSON)


def _whole(value: Any) -> Any:
    """Return the value if all its strings can be encoded as UTF-8. Half of a surrogate pair is not a character."""
    try:
        json.dumps(value, ensure_ascii=False).encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"\\u{ord(error.object[error.start]):04x} is half of a surrogate pair") from None
    return value


class _Loader(yaml.CSafeLoader):
    """A safe YAML loader that interprets scalars as Kubernetes does.

    Args:
        repeated: collects a message for each duplicate key. With None, duplicate keys are refused.
    """

    yaml_implicit_resolvers: dict[str | None, list[tuple[str, re.Pattern[str]]]] = {}  # noqa: RUF012 - filled below

    def __init__(self, stream: str, repeated: list[str] | None = None) -> None:
        super().__init__(stream)
        self._repeated = repeated

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        seen: set[str] = set()
        for key, value in node.value:
            if key.tag == "tag:yaml.org,2002:merge":
                continue
            if not isinstance(key, yaml.ScalarNode):
                raise yaml.constructor.ConstructorError(None, None, "a mapping key must be a string", key.start_mark)
            if key.value in seen and self._repeated is not None:
                self._repeated.append(f'line {value.start_mark.line + 1}: key "{key.value}" already set in map')
            elif key.value in seen:
                raise yaml.constructor.ConstructorError(None, None, f"duplicate key {key.value!r}", key.start_mark)
            if key.value != key.value.strip("\xa0"):  # as indentation, it would move the key to another mapping
                said = "a no-break space (U+00A0) beside a key: use ordinary spaces"
                raise yaml.constructor.ConstructorError(None, None, said, key.start_mark)
            seen.add(key.value)
            # JSON keys are strings, so `1: x` has the key "1", and `yes: x` has the key "yes"
            key.tag = "tag:yaml.org,2002:str"
        return super().construct_mapping(node, deep)

    def construct_number(self, node: yaml.ScalarNode) -> int | float:
        """Parse a number as PyYAML does, but also accept octal numbers of YAML 1.2 (``0o600``) and limit the length."""
        try:
            text = _short(node.value)
            if _OCTAL.match(text):
                return int(text.replace("_", ""), 8)
            if node.tag == "tag:yaml.org,2002:int":
                return int(self.construct_yaml_int(node))
            return _real(text.replace("_", ""))
        except ValueError as error:
            raise yaml.constructor.ConstructorError(None, None, str(error), node.start_mark) from error


_OCTAL: Final = re.compile(r"[-+]?0o")
#: JSON has no other types: dates become strings, and sets, pairs and binary values are refused.
_Loader.yaml_constructors = {
    tag: constructor
    for tag, constructor in _Loader.yaml_constructors.items()
    if tag is None or tag.rpartition(":")[2] in {"null", "bool", "str", "seq", "map"}
}
_Loader.yaml_constructors["tag:yaml.org,2002:timestamp"] = _Loader.yaml_constructors["tag:yaml.org,2002:str"]
_Loader.add_constructor("tag:yaml.org,2002:int", _Loader.construct_number)
_Loader.add_constructor("tag:yaml.org,2002:float", _Loader.construct_number)

for _tag, _pattern, _first in (
    ("bool", r"yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF", "yYnNtTfFoO"),
    ("int", r"[-+]?(?:0|[1-9][0-9_]*|0b[0-1_]+|0o?[0-7_]+|0x[0-9a-fA-F_]+)", "-+0123456789"),
    (
        "float",
        r"[-+]?(?:[0-9][0-9_]*(?:\.[0-9_]*(?:[eE][-+]?[0-9]+)?|[eE][-+]?[0-9]+)|\.[0-9][0-9_]*(?:[eE][-+]?[0-9]+)?)",
        "-+0123456789.",
    ),
    ("null", r"~|null|Null|NULL|", "~nN\0"),
    ("merge", r"<<", "<"),
):
    _Loader.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(f"^(?:{_pattern})$"), list(_first))
_Loader.add_implicit_resolver("tag:yaml.org,2002:null", re.compile(r"^$"), [""])


class _SettingsLoader(_Loader):
    """A loader for files that are not manifests. Only ``true`` and ``false`` are booleans, and ``010`` is a string.

    So a zone can be named ``no``, and a number with a leading zero is refused where a number is required.
    """

    yaml_implicit_resolvers: dict[str | None, list[tuple[str, re.Pattern[str]]]] = {}  # noqa: RUF012 - filled below


for _tag, _pattern, _first in (
    ("bool", r"true|True|TRUE|false|False|FALSE", "tTfF"),
    ("int", r"[-+]?(?:0|[1-9][0-9]*)", "-+0123456789"),
    ("float", r"[-+]?(?:[0-9]+\.[0-9]*|\.[0-9]+|[0-9]+(?=[eE]))(?:[eE][-+]?[0-9]+)?", "-+0123456789."),
    ("null", r"~|null|Null|NULL|", "~nN\0"),
    ("merge", r"<<", "<"),
):
    _SettingsLoader.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(f"^(?:{_pattern})$"), list(_first))
_SettingsLoader.add_implicit_resolver("tag:yaml.org,2002:null", re.compile(r"^$"), [""])


class _TextLoader(_Loader):
    """A loader that leaves all scalars as strings, except for null."""

    yaml_implicit_resolvers = {  # noqa: RUF012 - PyYAML's interface
        first: [(tag, pattern) for tag, pattern in resolvers if tag.endswith((":null", ":merge"))]
        for first, resolvers in _SettingsLoader.yaml_implicit_resolvers.items()
    }


def load_settings(text: str, *, as_written: bool = False) -> Any:
    """Parse the only document of a settings file, in YAML or JSON. Return None for an empty file.

    With ``as_written``, the numbers and booleans of YAML remain strings, so ``1.10`` keeps its zero.

    Raises:
        DocumentError: as for :func:`load_yaml_documents`, or the file has several documents.
    """
    found = load_yaml_documents(text, _TextLoader if as_written else _SettingsLoader)
    if len(found) > 1:
        raise DocumentError(f"there are {len(found)} documents: want one")
    return found[0] if found else None


def load_yaml_documents(
    text: str | bytes,
    loader: Callable[..., yaml.CSafeLoader] = _Loader,
    *,
    repeated: list[str] | None = None,
    bytes_max: int = DOCUMENT_BYTES_MAX,
) -> list[Any]:
    """Parse all documents of a YAML or JSON stream. Empty documents are left out.

    With ``repeated``, duplicate keys are not errors: the list gets a message for each, and the last value counts.

    Raises:
        DocumentError: the text is neither YAML nor JSON, has a duplicate key, is too large or too deep, or its aliases
            expand to too much. The message contains line and column.
    """
    _check_size(len(text), bytes_max)
    if isinstance(text, bytes):
        try:
            text = decode_text(text, "the document")
        except TextError as error:
            raise DocumentError(f"not valid YAML: {error.cause}") from error
    text = _MARK.sub("", text)
    found, at, json_fault = _json_values(text)
    if found and _next(text, at) == len(text):
        return found
    # The text may be a YAML flow mapping such as {a: 1}, and YAML may follow JSON. Replace the parsed part with blank
    # lines, so that line numbers in errors remain correct.
    text = "\n" * text.count("\n", 0, at) + text[at:]
    try:
        check_yaml(text, depth_max=DEPTH_MAX)
        make: Any = partial(loader, repeated=repeated)
        return found + [d for d in yaml.load_all(text, Loader=make) if d is not None]
    except LookupError as error:  # PyYAML does not check that a value fits its explicit tag
        raise DocumentError(f"not valid YAML: a value does not fit its tag (!!int, !!bool): {error}") from error
    except (yaml.YAMLError, ValueError) as error:
        has_position = "duplicate key" in str(getattr(error, "problem", ""))  # the JSON parser gives none for this
        if json_fault is not None and _JSON_KEY.match(text) and not (has_position and loader is not _Loader):
            comment = "; JSON has no // comments" if re.search(r"^[ \t]*//", text, re.MULTILINE) else ""
            raise DocumentError(f"not valid JSON: {json_fault}{comment}") from json_fault
        raise DocumentError(f"not valid YAML: {_place(error, text)}") from error


#: The byte-order marks of concatenated files. YAML would read them as a part of a key.
_MARK: Final = re.compile("^\ufeff", re.MULTILINE)
#: Text that may separate JSON values: whitespace, byte order marks, comments, and YAML document markers.
_BETWEEN: Final = re.compile(r"(?:[\s\ufeff]|^(?:---|\.\.\.)[ \t\r]*$|(?:#|//).*$)*+", re.MULTILINE)
_JSON_KEY: Final = re.compile(rf'{_BETWEEN.pattern}\{{\s*["/]', re.MULTILINE)


def _json_values(text: str) -> tuple[list[Any], int, Exception | None]:
    """Parse the JSON values at the start of the text, which may follow one another as in the output of ``jq``.

    Return the values and the position where they end. The third result is the error that stopped the parser, if the
    remaining text starts like JSON.
    """
    found: list[Any] = []
    at = 0
    try:
        while text.startswith(("{", "["), begin := _next(text, at)):
            value, end = _DECODER.raw_decode(text, begin)
            if _deeper(value, DEPTH_MAX):
                raise ValueError(f"nested deeper than {DEPTH_MAX} levels")
            found.append(_whole(value))
            at = end
    except (ValueError, RecursionError) as error:
        return found, at, error
    return found, at, None


def _next(text: str, at: int) -> int:
    between = _BETWEEN.match(text, at)
    return between.end() if between else at


def _deeper(value: Any, levels: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    inner = value.values() if isinstance(value, dict) else value
    return levels == 0 or any(_deeper(one, levels - 1) for one in inner)


def _check_size(size: int, bytes_max: int = DOCUMENT_BYTES_MAX) -> None:
    if size > bytes_max:
        raise DocumentError(f"the document has {size} bytes; at most {bytes_max} are read")


_COMMENT: Final = re.compile(r"\s*#")
#: A no-break space after the first colon of a line, or after the dash of a list.
FALSE_BLANK: Final = re.compile(r"^(?:[^:]*:|[ -]*-)\xa0")


def _place(error: Exception, text: str) -> str:
    """Return line, column and cause of a YAML error, with a hint for invisible characters and unquoted colons."""
    if isinstance(error, yaml.reader.ReaderError):  # its position counts bytes
        number = text.encode()[: error.position].count(b"\n") + 1
        return f"line {number}: {error.reason}"
    mark = getattr(error, "problem_mark", None)
    problem = getattr(error, "problem", None) or str(error)
    if mark is None:
        return problem
    lines = text.split("\n")
    # The parser takes `key:\xa0value` for the beginning of a long text, and complains only at the next key.
    written = [number for number, one in enumerate(lines[: mark.line]) if one.strip() and not _COMMENT.match(one)]
    for number in (*written[-1:], mark.line):
        if number < len(lines) and (space := FALSE_BLANK.search(lines[number])):
            return f"line {number + 1}, column {space.end()}: a no-break space (U+00A0) where a blank belongs"
    line = lines[mark.line] if mark.line < len(lines) else ""
    if "tab character" in problem or line[mark.column :].startswith("\t"):
        problem += "; indent with spaces" if "tab character" in problem else ": a tab; indent with spaces"
    elif problem.startswith("mapping values are not allowed") and re.search(r":\s", line[: mark.column]):
        problem += ": a value with a colon and a blank in it must be quoted"
    return f"line {mark.line + 1}, column {mark.column + 1}: {problem}"


class _Dumper(yaml.CSafeDumper):
    """Writes block style, multi-line strings as literal blocks, and lists with the indentation of kubectl."""


def _represent_str(dumper: yaml.CSafeDumper, text: str) -> yaml.ScalarNode:
    resolvers = _Loader.yaml_implicit_resolvers.get(text[:1], ())
    style = "|" if "\n" in text else "'" if any(pattern.match(text) for _, pattern in resolvers) else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _represent_str)


def dump_yaml(value: Any) -> str:
    """Return the value as YAML. Keys keep their order."""
    text: str = yaml.dump(value, Dumper=_Dumper, sort_keys=False, default_flow_style=False, allow_unicode=True)
    return text
