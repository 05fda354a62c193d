"""Describe mistakes in files that contain secrets, without quoting the files.

Such messages reach logs, Events and the statuses of pods. In a file with a mistake, any text may be part of a secret:
in ``{password: a,b}``, the ``b`` is a key.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection
from typing import Final

__all__ = ["syntax_error", "unknown_key"]

_POSITION: Final = re.compile(r"\bline (\d+)(?:,? column (\d+))?")
#: Words in the messages of the parsers, and what to say instead.
_CAUSES: Final = {
    "duplicate key": "a key is repeated",
    "indent with spaces": "a tab; indent with spaces",
    "no-break space": "a no-break space (U+00A0) where a blank belongs",
    "UTF-": "save the file as UTF-8",
    "nested deeper": "it is nested too deeply",
}
_ADVICE: Final = "check the indentation, and put values with special characters in quotes"


def syntax_error(message: str) -> str:
    """Rewrite the message of a YAML or JSON parser so that it has only the position and a fixed text."""
    found = _POSITION.search(message)
    position = "" if found is None else f"line {found[1]}{f', column {found[2]}' if found[2] else ''}: "
    cause = next((text for words, text in _CAUSES.items() if words in message), _ADVICE)
    return f"not valid YAML: {position}{cause}"


def unknown_key(key: str, known: Collection[str]) -> str:
    """Describe a key that is not one of ``known``. The key is named only if it is a misspelling of a known key."""
    similar = [one for one in known if len(key) <= len(one) + 1]
    is_misspelled = key.replace("_", "").isalpha() and difflib.get_close_matches(key.lower(), similar)
    return f"unknown key{f' {key!r}' if is_misspelled else ''}; want {', '.join(sorted(known))}"
