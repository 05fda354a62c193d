"""Text from users is UTF-8, or has a byte order mark that names its encoding. Any other text is refused with the file's
name, and never guessed."""

from __future__ import annotations

import codecs
import io
from pathlib import Path

import pytest

from controlplane.base.formats.text import TextError, decode_text, printable, read_text

TEXT = "colour: bleu foncé 🚢\r\n"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.encode(),
        codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        codecs.BOM_UTF32_LE + TEXT.encode("utf-32-le"),
    ],
    ids=["plain", "utf-8 mark", "utf-16 little", "utf-16 big", "utf-32"],
)
def test_what_a_file_says_of_its_encoding_is_believed(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(data)
    assert read_text(tmp_path / "f") == TEXT
    assert read_text(io.BytesIO(data)) == TEXT
    assert decode_text(data, "f") == TEXT


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("a: 1\nb: é".encode("latin-1"), "byte 0xe9 in line 2, perhaps ISO-8859-1"),
        ("a: “é”".encode("cp1252"), "byte 0x93 in line 1, perhaps WINDOWS-1252"),
        ("a: 1\n".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        ("é: 1\n".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        (b"a long enough text with one \0 in it", "it contains NUL bytes"),
        (codecs.BOM_UTF16_LE + b"a", "its byte-order mark indicates UTF-16, but the text is truncated"),
        (b"\x1f\x8b\x08\x00\xff", "gzip"),
    ],
)
def test_anything_else_is_refused_with_what_it_probably_is(data: bytes, cause: str) -> None:
    with pytest.raises(TextError) as refused:
        decode_text(data, "web.yaml")
    assert refused.value.name == "web.yaml"
    assert cause in refused.value.cause
    assert str(refused.value) == f"cannot read web.yaml: {refused.value.cause}"


def test_a_limit_is_of_bytes_and_named(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"x" * 1025)
    assert len(read_text(tmp_path / "f", bytes_max=1025)) == 1025
    with pytest.raises(TextError, match=r"longer than 1024 bytes"):
        read_text(tmp_path / "f", bytes_max=1024)


def test_a_file_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(TextError, match=r"cannot read .*/none: No such file"):
        read_text(tmp_path / "none")
    with pytest.raises(TextError, match=r"cannot read .*: Is a directory"):
        read_text(tmp_path)
    with pytest.raises(TextError, match="null byte"):
        read_text("a\0b")


def test_what_a_terminal_would_act_on_is_written_out() -> None:
    assert printable("a\x1b[2Jb\x9b1m\r\n\tc\x7f é 🚢 \u202eevil") == r"a\x1b[2Jb\x9b1m\r\n\tc\x7f é 🚢 \u202eevil"
    assert printable("a\n\tb\x07", keep="\n\t") == "a\n\tb\\x07"
