"""Decodes text from users, and escapes text for terminals and logs.

UTF-8 is read with or without a byte-order mark, whatever the locale is. UTF-16 and UTF-32 are read only with a
byte-order mark. Other encodings are refused, with a message that names the probable encoding. Guessing the encoding
could silently store wrong characters.
"""

from __future__ import annotations

import codecs
import getpass
import os
import re
import sys
from pathlib import Path
from typing import BinaryIO, Final

from controlplane.base.errors import ConfigError

__all__ = ["TextError", "decode_text", "printable", "read_secret", "read_text"]

#: UTF-32's little-endian mark begins with the mark of UTF-16, so it must come first.
_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
#: First bytes of files that users mistake for text.
_FORMATS: Final = (
    (b"\x1f\x8b", "gzip-compressed data: unpack it first (gunzip)"),
    (b"PK\x03\x04", "a zip archive or an office document: unpack it, or save it as plain text"),
    (b"%PDF", "a PDF document"),
    (b"\x28\xb5\x2f\xfd", "zstd-compressed data: unpack it first (unzstd)"),
)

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
        TextError: the file cannot be opened or read, is too long, or is not UTF-8 and has no byte-order mark.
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
        TextError: the data is not UTF-8 and has no byte-order mark.
    """
    mark, encoding = next((one for one in _MARKS if data.startswith(one[0])), (b"", "utf-8"))
    try:
        text = data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        if encoding != "utf-8":
            cause = (
                f"its byte-order mark indicates {encoding[:6].upper()}, but the text is truncated or damaged: "
                f"{error.reason}"
            )
            raise TextError(name, cause) from error
        raise TextError(name, _not_utf8(data, error.start)) from error
    if "\0" in text:  # ASCII text in UTF-16 has a NUL in every second byte
        raise TextError(name, f"{_not_text(data)}: save it as UTF-8")
    return text


def _not_utf8(data: bytes, at: int) -> str:
    for first, what in _FORMATS:
        if data.startswith(first):
            return f"it is {what}"
    line = data.count(b"\n", 0, at) + 1
    where = f"it is not UTF-8 text: byte 0x{data[at]:02x} in line {line}"
    if b"\0" in data:
        return f"{where}; {_not_text(data)}"
    # In Latin-1 these bytes are control characters. In the Windows code page "ANSI" they are letters, quotes and
    # dashes.
    likely = "WINDOWS-1252" if any(0x80 <= byte < 0xA0 for byte in data) else "ISO-8859-1"
    return f"{where}, perhaps {likely} or another code page; save it as UTF-8, or: iconv -f {likely} -t UTF-8"


def _not_text(data: bytes) -> str:
    utf16 = 3 * data.count(b"\0") > len(data)
    return (
        "it seems to be UTF-16 without a byte-order mark"
        if utf16
        else "it contains NUL bytes, which are not allowed in text"
    )
