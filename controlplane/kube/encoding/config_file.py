"""Readers for configuration files: Kubernetes kinds such as EncryptionConfiguration, and plain settings files.

Errors name the file and the line, and use the messages of Kubernetes. They never contain secrets from the file.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from controlplane.base.errors import ConfigError
from controlplane.base.secret_files import syntax_error
from controlplane.base.text import read_text
from controlplane.kube.encoding.documents import DocumentError, load_settings, load_yaml_documents

__all__ = ["Section", "read_config", "read_settings_file"]

_BYTES_MAX: Final = 1024 * 1024


class Section:
    """A mapping in a configuration file, with its position for error messages.

    Missing values are returned as empty values.
    """

    def __init__(self, file: Path, text: str, values: Mapping[str, Any], path: tuple[str | int, ...] = ()) -> None:
        self._file = file
        self._text = text
        self._values = values
        self._path = path

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    @property
    def is_cut(self) -> bool:
        """Whether the file ends in the middle of a line of YAML, which can mean that it is only partly written."""
        return not self._text.endswith(("\n", "}", "]"))

    def text(self, name: str) -> str:
        """Return a string. This and the following methods raise ConfigError if the value has another type."""
        return str(self._typed(name, str, "a string", ""))

    def flag(self, name: str) -> bool:
        """Return a boolean; false if it is missing."""
        return bool(self._typed(name, bool, "true or false", False))

    def texts(self, name: str) -> list[str]:
        """Return a list of strings."""
        listed = self._typed(name, list, "a list", [])
        for number, one in enumerate(listed):
            if not isinstance(one, str):
                raise self.invalid("Invalid value: must be a string", name, number)
        return list(listed)

    def sections(self, name: str) -> list[Section]:
        """Return a list of mappings."""
        listed = self._typed(name, list, "a list", [])
        return [self._section(one, name, number) for number, one in enumerate(listed)]

    def section(self, name: str) -> Section:
        """Return a mapping."""
        return self._section(self._typed(name, dict, "a mapping", {}), name)

    def _section(self, values: Any, *path: str | int) -> Section:
        if not isinstance(values, dict):
            raise self.invalid("Invalid value: must be a mapping", *path)
        return Section(self._file, self._text, values, (*self._path, *path))

    def _typed(self, name: str, wanted: type, what: str, default: Any) -> Any:
        value = self._values.get(name)
        if value is None:
            return default
        if not isinstance(value, wanted):
            raise self.invalid(f"Invalid value: must be {what}", name)
        return value

    def invalid(self, why: str, *path: str | int) -> ConfigError:
        """Build an error for this section, or for the value at ``path`` in it."""
        whole = (*self._path, *path)
        shown = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in whole).lstrip(".")
        return ConfigError(f"{self._file}, line {_line(self._text, whole)}: {shown + ': ' if shown else ''}{why}")


def _line(text: str, path: tuple[str | int, ...]) -> int:
    """Return the line number of the value at ``path``, or of its nearest parent that exists."""
    node = yaml.compose(text, Loader=yaml.CSafeLoader)
    line = 0
    for step in path:
        if isinstance(node, yaml.MappingNode):
            found = next(((key, value) for key, value in node.value if key.value == step), None)
            if found is None:
                break
            line, node = found[0].start_mark.line, found[1]
        elif isinstance(node, yaml.SequenceNode) and isinstance(step, int):
            node = node.value[step]
            line = node.start_mark.line
    return line + 1


def read_settings_file(file: Path, *, bytes_max: int = _BYTES_MAX) -> dict[str, Any]:
    """Read the names and values of a settings file that is not a Kubernetes object. Names without a value are left out.

    Raises:
        ConfigError: the file cannot be read or does not contain a mapping. The message names the file and the cause,
            with the line of a syntax error.
    """
    try:
        found = load_settings(read_text(file, bytes_max=bytes_max))
    except DocumentError as error:
        raise ConfigError(f"{file}: {error.message}") from None
    if found is None:
        return {}
    if not isinstance(found, dict):
        raise ConfigError(f"{file}: want names and values, such as `name: value`")
    return {name: value for name, value in found.items() if value is not None}


def read_config(file: Path, api_version: str, kind: str) -> Section:
    """Read a configuration file of the given kind.

    Raises:
        ConfigError: the file cannot be read, or has another kind.
    """
    text = read_text(file, bytes_max=_BYTES_MAX)
    try:
        documents = load_yaml_documents(text)
    except DocumentError as error:  # the message may quote a secret from the file
        raise ConfigError(f"{file}: {syntax_error(error.message)}") from None
    if len(documents) != 1 or not isinstance(documents[0], dict):
        raise ConfigError(f"{file}: want one document with apiVersion: {api_version} and kind: {kind}")
    found = Section(file, text, documents[0])
    for name, wanted in (("apiVersion", api_version), ("kind", kind)):
        if found.text(name) != wanted:
            raise found.invalid(f"Unsupported value: want {wanted}", name)
    return found
