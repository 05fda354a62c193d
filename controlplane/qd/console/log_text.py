"""Prepares a log that was written for a terminal for a web page."""

from __future__ import annotations

import re
from typing import Final

from controlplane.base.formats.text import printable

__all__ = ["plain_log"]

#: The sequences of ECMA-48 that set colours, move the cursor, set a title or a link, or select a character set.
_ESCAPES: Final = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(\x07|\x1b\\)|[()][0-B])")


def plain_log(text: str) -> str:
    """Remove the commands for a terminal, and write out the other control characters, which a browser draws as
    boxes."""
    return printable(re.sub("\r\n?", "\n", _ESCAPES.sub("", text)), keep="\n\t")
