"""The reader of all settings files, in YAML or JSON::

    top = read_settings(path)
    top.only("region", "nodes")                  # refuses `regoin`, and suggests `region`
    least = top.section("nodes").integer("min", 1)
    if least < 0:
        raise top.invalid("must not be negative", "nodes", "min")

Repeated keys are refused, and a key without a value counts as missing. Errors name the file, the line and the path of
keys. They never quote a value, because they reach logs, Events and the statuses of pods.
"""

from __future__ import annotations

import difflib
import logging
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import printable, read_text
from controlplane.kube.encoding.documents import FALSE_BLANK, DocumentError, load_settings

__all__ = ["Section", "nearest", "read_config", "read_settings", "read_settings_file"]

log = logging.getLogger("quarterdeck.settings")

_BYTES_MAX: Final = 1024 * 1024
_FLAGS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_INTEGER: Final = re.compile(r"[-+]?(0|[1-9][0-9]{0,18})")
_NUMBER: Final = re.compile(rf"{_INTEGER.pattern}(\.[0-9]*)?")
#: Text in the quotation marks of a word processor. YAML would keep them as a part of the value.
_TYPOGRAPHIC: Final = re.compile("[\u2018\u201a\u201c\u201e].*[\u2018\u2019\u201c\u201d]")
#: Names that users choose, and that errors about a file with secrets may show: those of hosts.
_HOST: Final = re.compile(r"\*|(localhost|[a-z0-9-]+(\.[a-z0-9-]+)+)(:\d+)?")

_Path = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class _File:
    path: Path
    text: str
    has_secrets: bool


class Section:
    """A mapping in a settings file.

    The methods that read a value return a default if it is missing, and raise ConfigError if it has another type. The
    method decides the type, not the spelling: ``password: 0123`` is a string, and ``port: "80"`` is a number.

    Attributes:
        values: the content as plain values, with the types that their spelling suggests.
    """

    def __init__(
        self, file: _File, values: Mapping[str, Any], written: Mapping[str, Any], path: _Path = (), shown: str = ""
    ) -> None:
        self.values = {name: value for name, value in values.items() if value is not None}
        self._file = file
        #: The same content, with each scalar as the string in the file.
        self._written = written
        self._path = path
        self._shown = shown
        #: Unknown keys that were only logged. They may be the cause of a later error.
        self._ignored: list[str] = []

    def __contains__(self, name: str) -> bool:
        """Whether the key is there, also without a value."""
        return name in self._written

    def __iter__(self) -> Iterator[str]:
        return iter(self._written)

    @property
    def is_cut(self) -> bool:
        """Whether the file ends in the middle of a value, which can mean that it is only partly written."""
        return not self._file.text.rstrip(" \t").endswith(("\n", "\r", "}", "]", "=", '"', "'"))

    # -- keys ---------------------------------------------------------------------------------------------------------

    def only(self, *known: str) -> Section:
        """Raise ConfigError if a key is not one of ``known``. Return this section."""
        for key in self:
            if key not in known:
                raise ConfigError(self._about_unknown(key, known))
        return self

    def expect(self, *known: str) -> list[str]:
        """Log a warning for each key that is not one of ``known``, and return these keys.

        Use this instead of :meth:`only` where a refusal would stop a cluster that already runs with the file.
        """
        unknown = [key for key in self if key not in known]
        for key in unknown:
            log.warning("event=setting_ignored reason=%r", self._about_unknown(key, known))
            self._ignored.append(self._unknown(key, known))
        return unknown

    def require(self, *names: str) -> Section:
        """Raise ConfigError if one of the keys is missing or has no value. Return this section."""
        for name in names:
            if name not in self.values:
                raise self.invalid(f"{name} is missing")
        return self

    def _about_unknown(self, key: str, known: Collection[str]) -> str:
        return self._message(self._unknown(key, known), (key,), self._shown)

    def _unknown(self, key: str, known: Collection[str]) -> str:
        """Describe an unknown key. It may be a part of a secret: in ``{password: a,b}``, the ``b`` is a key."""
        near = nearest(key, known)
        is_misspelled = near is not None and len(key) <= len(near) + 2 and re.fullmatch("[A-Za-z_-]+", key)
        named = f" {key[:60]!r}" if is_misspelled or not self._file.has_secrets else ""
        advice = f"did you mean {near!r}?" if near else f"want {', '.join(sorted(known)) or 'no keys here'}"
        return f"unknown key{named}; {advice}"

    # -- values -------------------------------------------------------------------------------------------------------

    def text(self, name: str, default: str = "") -> str:
        found = self._written.get(name)
        return default if found is None else self._scalar(found, "a string", name)

    def flag(self, name: str, default: bool = False) -> bool:
        found = self._spelled(name, "true or false")
        if found is not None and found.lower() not in _FLAGS:
            raise self._must_be("true or false", name)
        return default if found is None else _FLAGS[found.lower()]

    def integer(self, name: str, default: int = 0) -> int:
        """Return a whole number. A leading zero is refused, because some programs would read an octal number."""
        found = self._spelled(name, "a whole number")
        if found is not None and not _INTEGER.fullmatch(found := found.removesuffix(".0")):
            raise self._must_be("a whole number, without separators or leading zeros", name)
        return default if found is None else int(found)

    def number(self, name: str, default: float = 0.0) -> float:
        found = self._spelled(name, "a number")
        if found is not None and not _NUMBER.fullmatch(found):
            raise self._must_be("a number, such as 1.5", name)
        return default if found is None else float(found)

    def texts(self, name: str) -> list[str]:
        """Return a list of strings. A single word counts as a list of one."""
        found = self._written.get(name)
        if found is None:
            return []
        if isinstance(found, list):
            return [self._scalar(one, "a string", name, number) for number, one in enumerate(found)]
        word = self._scalar(found, "a list", name)
        if not isinstance(self.values[name], str) or not re.fullmatch(r"[^\s,;]+", word):  # `zones: 3` is a count
            raise self._must_be("a list, such as [a, b]", name)
        return [word]

    def section(self, name: str) -> Section:
        """Return a mapping; an empty one if it is missing."""
        return self._section(self.values.get(name, {}), self._written.get(name) or {}, (name,))

    def sections(self, name: str) -> list[Section]:
        """Return a list of mappings."""
        listed = self.values.get(name, [])
        if not isinstance(listed, list):
            raise self._must_be("a list", name)
        return [self._section(one, self._written[name][number], (name, number)) for number, one in enumerate(listed)]

    def entries(self) -> dict[str, Section]:
        """Return the values of a mapping whose keys the user chooses, and whose values are mappings."""
        found = {}
        for number, name in enumerate(self, start=1):
            label = name if not self._file.has_secrets or _HOST.fullmatch(name) else f"(entry {number})"
            found[name] = self._section(self.values.get(name, {}), self._written[name] or {}, (name,), (label,))
        return found

    def _section(self, values: Any, written: Any, path: _Path, labels: _Path = ()) -> Section:
        shown = _joined(self._shown, labels or path)
        if not isinstance(values, dict):
            raise ConfigError(self._message("Invalid value: must be a mapping", path, shown))
        return Section(self._file, values, written, (*self._path, *path), shown)

    def _spelled(self, name: str, what: str) -> str | None:
        found = self._written.get(name)
        return None if found is None else self._scalar(found, what, name).strip()

    def _scalar(self, value: Any, what: str, *path: str | int) -> str:
        if value is None or isinstance(value, dict | list):
            raise self._must_be(what, *path)
        if _TYPOGRAPHIC.fullmatch(text := str(value).lower() if isinstance(value, bool) else str(value)):
            raise self.invalid('Invalid value: it has typographic quotation marks; use " instead', *path)
        return text

    # -- errors -------------------------------------------------------------------------------------------------------

    def invalid(self, why: str, *path: str | int) -> ConfigError:
        """Build an error for this section, or for the value at ``path`` in it."""
        hint = f" ({self._ignored[0]})" if self._ignored else ""
        return ConfigError(self._message(why + hint, path, _joined(self._shown, path)))

    def _must_be(self, what: str, *path: str | int) -> ConfigError:
        return self.invalid(f"Invalid value: must be {what}", *path)

    def _message(self, why: str, path: _Path, shown: str) -> str:
        line = _line(self._file.text, (*self._path, *path))
        why += _false_blank(self._file.text, first=line or 1)
        return printable(f"{self._file.path}{f', line {line}' if line else ''}: {f'{shown}: ' if shown else ''}{why}")


def _false_blank(text: str, *, first: int) -> str:
    """Return a hint if a no-break space has turned a mapping or a list into a text, in this line or the next."""
    for number, line in enumerate(text.split("\n")[first - 1 : first + 1], first):
        if FALSE_BLANK.search(line):
            return f"; line {number} has {_CAUSES['no-break space']}"
    return ""


def nearest(name: str, known: Collection[str]) -> str | None:
    """Return the known name that ``name`` most likely means. Case, dashes and underscores do not count."""

    def plain(text: str) -> str:
        return re.sub(r"[-_\s]", "", text.lower())

    by_plain = {plain(one): one for one in known}
    found = difflib.get_close_matches(plain(name[:100]), by_plain, n=1)
    return by_plain[found[0]] if found else None


def _joined(shown: str, path: _Path) -> str:
    return (shown + "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path)).removeprefix(".")


def _line(text: str, path: _Path) -> int:
    """Return the line number of the value at ``path``, or of its nearest parent that exists. 0 if it is unknown."""
    try:
        node = next((one for one in yaml.compose_all(text, Loader=yaml.CSafeLoader) if one.value), None)
    except yaml.YAMLError:  # some JSON is not YAML
        return 0
    line = 0
    for step in path:
        if isinstance(node, yaml.MappingNode):
            found = next(((key, value) for key, value in node.value if key.value == step), None)
            if found is None:
                break
            line, node = found[0].start_mark.line, found[1]
        elif isinstance(node, yaml.SequenceNode) and isinstance(step, int) and step < len(node.value):
            node = node.value[step]
            line = node.start_mark.line
    return line + 1


# -- files ------------------------------------------------------------------------------------------------------------


def read_settings(file: Path, *, has_secrets: bool = False, bytes_max: int = _BYTES_MAX) -> Section:
    """Read a settings file. An empty file has no settings.

    Args:
        has_secrets: errors must not show keys either, except for misspellings of known keys and names of hosts.

    Raises:
        ConfigError: the file cannot be read, has a syntax error or a repeated key, or does not contain a mapping.
    """
    text = read_text(file, bytes_max=bytes_max)
    try:
        values, written = load_settings(text), load_settings(text, as_written=True)
    except DocumentError as error:
        raise ConfigError(f"{file}: {_syntax_error(error.message, text)}") from None
    if not isinstance(values, dict | None):
        raise ConfigError(f"{file}: want names and values, such as `name: value`{_false_blank(text, first=1)}")
    return Section(_File(file, text, has_secrets), values or {}, written or {})


def read_settings_file(file: Path, *, bytes_max: int = _BYTES_MAX) -> dict[str, Any]:
    """Return the plain values of a settings file. See :func:`read_settings`."""
    return read_settings(file, bytes_max=bytes_max).values


def read_config(file: Path, api_version: str, kind: str, *, has_secrets: bool = True) -> Section:
    """Read a settings file of Kubernetes, such as an EncryptionConfiguration.

    Raises:
        ConfigError: as for :func:`read_settings`, or the file has another kind.
    """
    found = read_settings(file, has_secrets=has_secrets)
    for name, wanted in (("apiVersion", api_version), ("kind", kind)):
        if found.text(name) != wanted:
            raise found.invalid(f"Unsupported value: want {wanted}", name)
    return found


_POSITION: Final = re.compile(r"\bline (\d+)(?:,? column (\d+))?")
#: Words in the messages of the parsers, and what to say instead.
_CAUSES: Final = {
    "duplicate key": "a key is repeated; join the two entries",
    "indent with spaces": "a tab; indent with spaces",
    "no-break space": "a no-break space (U+00A0) where a blank belongs",
    "nested deeper": "it is nested too deeply",
    "aliases expand": "its aliases expand to too many values",
    "must be quoted": "a value with a colon and a blank in it must be quoted",
    "// comments": "JSON has no // comments",
    "control characters": "remove the control character",
}
_ADVICE: Final = "check the indentation, and put values with special characters in quotes"
#: A key at the start of its line. Elsewhere, a "key" may be a part of a secret with a comma in it.
_LEADING_KEY: Final = re.compile(r"""[ \t-]*["']?([A-Za-z*][\w./-]{0,60}(?::\d+)?)["']?:(?:\s|$)""")


def _syntax_error(message: str, text: str) -> str:
    """Rewrite the message of a parser, which may quote the file, so that it has only the position and a fixed text."""
    if re.fullmatch(r"there are \d+ documents: want one", message):
        return message
    cause = next((said for words, said in _CAUSES.items() if words in message), _ADVICE)
    language = "JSON" if message.startswith("not valid JSON") else "YAML"
    found = _POSITION.search(message)
    if found is None:
        return f"not valid {language}: {cause}"
    key = _LEADING_KEY.match("".join(text.splitlines()[int(found[1]) - 1 : int(found[1])]))
    if key is not None and f"duplicate key {key[1]!r}" in message:
        cause = cause.replace("a key", f"the key {key[1]!r}")
    return f"not valid {language}: line {found[1]}{f', column {found[2]}' if found[2] else ''}: {cause}"
