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
    ],
    ids=["plain", "utf-8 mark", "utf-16 little", "utf-16 big"],
)
def test_what_a_file_says_of_its_encoding_is_believed(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(data)
    assert read_text(tmp_path / "f") == TEXT
    assert read_text(io.BytesIO(data)) == TEXT
    assert decode_text(data, "f") == TEXT


@pytest.mark.parametrize(
    "data",
    [
        "a: “é”".encode("cp1252"),
        "token\n".encode("utf-16-le"),
        "token\n".encode("utf-32"),
        codecs.BOM_UTF16_LE + b"a",
        b"\x1f\x8b\x08\x00\xff",
    ],
    ids=["code page", "utf-16 without a mark", "utf-32", "truncated utf-16", "gzip"],
)
def test_other_data_is_refused_with_the_name_of_the_file_and_without_its_content(data: bytes) -> None:
    with pytest.raises(TextError) as refused:
        decode_text(data, "web.yaml")
    assert str(refused.value) == "cannot read web.yaml: it is not UTF-8 text; save it as plain text in UTF-8"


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
