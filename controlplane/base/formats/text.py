"""Decodes text from users, escapes text for terminals and logs, and writes bytes as text for tokens.

UTF-8 is read with or without a byte-order mark, whatever the locale is. UTF-16 is read only with a byte-order mark.
Other encodings are refused, because a guess could silently store wrong characters.
"""

from __future__ import annotations

import base64
import getpass
import os
import re
import sys
from pathlib import Path
from typing import BinaryIO, Final

import webencodings

from controlplane.base.errors import ConfigError

__all__ = ["TextError", "base64url", "decode_text", "printable", "read_secret", "read_text"]

_NOT_TEXT: Final = "it is not UTF-8 text; save it as plain text in UTF-8"

#: Control characters, which a terminal would execute, and characters that change the direction of text, which can
#: make it look different.
_CONTROLS: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
_SHORT: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}


class TextError(ConfigError):
    """Input from a user that cannot be read as text.

    Attributes:
        name: the file, or ``standard input``.
        cause: the reason and a solution, without the name.
    """

    def __init__(self, name: str, cause: str) -> None:
        super().__init__(f"cannot read {name}: {cause}")
        self.name = name
        self.cause = cause


def read_text(source: str | Path | BinaryIO, *, bytes_max: int | None = None) -> str:
    """Read the text of a file, of ``-`` (standard input) or of an open binary stream.

    Args:
        bytes_max: maximum length. None: no limit.

    Raises:
        TextError: the file cannot be opened or read, is too long, or is refused by :func:`decode_text`.
    """
    size = -1 if bytes_max is None else bytes_max + 1
    name = str(source) if isinstance(source, str | Path) else str(getattr(source, "name", "the stream"))
    try:
        if name == "-":
            name, data = "standard input", sys.stdin.buffer.read(size)
        elif isinstance(source, str | Path):
            with open(source, "rb") as file:
                data = file.read(size)
        else:
            data = source.read(size)
    except OSError as error:
        raise TextError(name, error.strerror or str(error)) from error
    except ValueError as error:  # the name contains a NUL character, or the stream is closed
        raise TextError(name, str(error)) from error
    if bytes_max is not None and len(data) > bytes_max:
        raise TextError(name, f"the text is longer than {bytes_max} bytes ({bytes_max / (1024 * 1024):g} MiB)")
    return decode_text(data, name)


def read_secret(source: str | Path, option: str) -> str:
    """Read the file, or ``-``, in which an option expects a secret. A terminal does not show the typed secret.

    Raises:
        ConfigError: the file cannot be read. The message has no file name, which may be the secret by mistake.
    """
    if str(source) == "-" and os.isatty(0):
        try:
            return getpass.getpass(f"secret for {option}: ")
        except EOFError:  # Ctrl-D
            return ""
    try:
        return read_text(source, bytes_max=1024 * 1024)
    except TextError as error:
        raise ConfigError(f"{option}: cannot read the file: {error.cause}") from None


def printable(text: str, *, keep: str = "") -> str:
    """Escape control characters, including line ends, as in ``\\x1b``. The characters in ``keep`` are not changed."""

    def written_out(found: re.Match[str]) -> str:
        character = found[0]
        if character in keep:
            return character
        code = ord(character)
        return _SHORT.get(character) or (f"\\x{code:02x}" if code < 256 else f"\\u{code:04x}")

    return _CONTROLS.sub(written_out, text)


def decode_text(data: bytes, name: str) -> str:
    """Decode bytes, and remove the byte-order mark. ``name`` appears in error messages.

    Raises:
        TextError: the data is neither UTF-8, nor UTF-16 with a byte-order mark.
    """
    try:
        text: str = webencodings.decode(data, "utf-8", errors="strict")[0]
    except UnicodeDecodeError as error:
        raise TextError(name, _NOT_TEXT) from error
    if "\0" in text:  # ASCII text in UTF-16 without a mark is valid UTF-8, with a NUL in every second byte
        raise TextError(name, _NOT_TEXT)
    return text


def base64url(data: bytes) -> str:
    """Encode bytes as JSON Web Tokens do."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
