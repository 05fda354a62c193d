"""Reads the manifests for a command from files, folders or standard input. An invalid file does not affect the
others.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from controlplane.api.codec import load_manifests
from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import glob
from controlplane.base.formats.text import TextError, read_text
from controlplane.base.limits import MIB
from controlplane.client import ApiError
from controlplane.kube.encoding.documents import DOCUMENT_BYTES_MAX, DocumentError
from controlplane.qd.cli_common.common import api_error_text

__all__ = ["LIMIT_NOTE", "Manifests", "parse_manifests", "read_manifests", "refusal_text"]

#: Maximum size of a file. An export of a large cluster can reach this size, with many documents.
_FILE_BYTES_MAX = 64 * MIB
#: Part of the help texts of commands that read manifests.
LIMIT_NOTE = (
    f"A file may have up to {_FILE_BYTES_MAX // MIB} MiB, and each document in it {DOCUMENT_BYTES_MAX // MIB} MiB."
)
_STDIN = "standard input"
#: A line that separates YAML documents. A comment or a value may follow.
_DIVIDER = re.compile(r"^---(?=[ \t\r\n]|$)", re.MULTILINE)
_BLANKS = re.compile(r"[\s\ufeff]*")
_JSON = json.JSONDecoder()
_SUFFIXES = {".yaml", ".yml", ".json"}


@dataclass(frozen=True, slots=True)
class Manifests:
    """The manifests that were read. ``found`` contains each manifest with its file, and ``faults`` a sentence for each
    invalid file."""

    found: tuple[tuple[str, dict[str, Any]], ...]
    faults: tuple[str, ...]


def read_manifests(paths: Sequence[str | Path], *, recursive: bool = False) -> Manifests:
    """Read all manifests in files and folders (``*.yaml``, ``*.yml``, ``*.json``, sorted). ``-`` stands for standard
    input.

    Raises:
        ConfigError: there is no valid manifest. The message says what is wrong with each file.
    """
    found: list[tuple[str, dict[str, Any]]] = []
    faults: list[str] = []
    for name, path in _files(paths, recursive, faults):
        try:
            text = read_text(path, bytes_max=_FILE_BYTES_MAX)
        except TextError as error:
            faults.append(str(error))
            continue
        read = parse_manifests(name, text)
        found += read.found
        faults += read.faults
    if not found:
        raise ConfigError("\n".join(faults) or f"no manifest was found in {', '.join(map(str, paths))}")
    return Manifests(tuple(found), tuple(faults))


def parse_manifests(name: str, text: str) -> Manifests:
    """Read the manifests in a text. ``name`` says where the text comes from."""
    found: list[tuple[str, dict[str, Any]]] = []
    faults: list[str] = []
    for line, part in _parts(text):
        try:
            found += [(name, manifest) for manifest in load_manifests(part)]
        except DocumentError as error:
            where = f", counted from line {line}" if line > 1 else ""
            faults.append(f"{name}{where}: {error}")
    return Manifests(tuple(found), tuple(faults))


def _parts(text: str) -> Iterator[tuple[int, str]]:
    """Split a text into parts that are small enough for the parser. Each part contains only whole documents. Yields the
    number of the first line of each part, and the part.

    A document that is too large is a part of its own, and the parser refuses it.
    """
    line, begin, end = 1, 0, 0
    for document_end in _ends(text) if len(text) > DOCUMENT_BYTES_MAX else (len(text),):
        if document_end - begin > DOCUMENT_BYTES_MAX and end > begin:
            yield line, text[begin:end]
            line += text.count("\n", begin, end)
            begin = end
        end = document_end
    yield line, text[begin:end]


def _ends(text: str) -> Iterator[int]:
    """Yield the end of each document, which is a YAML separator or the end of a JSON value."""
    at = 0
    if text.lstrip().startswith(("{", "[")):
        try:
            while blank := _BLANKS.match(text, at):
                if blank.end() == len(text):
                    break
                _, at = _JSON.raw_decode(text, blank.end())
                yield at
        except ValueError, RecursionError:
            pass  # the rest is YAML, or the parser will report the error
    yield from (divider.start() for divider in _DIVIDER.finditer(text, at) if divider.start() > at)
    yield len(text)


def refusal_text(error: ApiError, file: str, manifest: Mapping[str, Any]) -> str:
    """Format a server's error about a manifest, with the name of the file. Kind and name are added if the message does
    not contain them."""
    about = "" if file == _STDIN else f"{file}: "
    metadata = manifest.get("metadata")
    name = metadata.get("name") if isinstance(metadata, Mapping) else None
    if f'"{name}"' not in error.message:
        about += f'{manifest.get("kind", "object")} "{name}": ' if name else ""
    return api_error_text(error, about)


def _files(paths: Iterable[str | Path], recursive: bool, faults: list[str]) -> Iterator[tuple[str, str | Path]]:
    for path in paths:
        if str(path) == "-":
            yield _STDIN, "-"
            continue
        if "://" in str(path):
            faults.append(f"{path}: URLs are not supported; try: curl -fsSL {shlex.quote(str(path))} | qd apply -f -")
            continue
        where = Path(path)
        try:
            if not where.is_dir():
                yield str(where), where
                continue
            inside = glob(where, "**/*") if recursive else where.iterdir()
            files = sorted(file for file in inside if file.suffix.lower() in _SUFFIXES and not file.is_dir())
        except OSError as error:
            faults.append(f"cannot read {error.filename or path}: {error.strerror}")
            continue
        yield from ((str(file), file) for file in files)
