"""The YAML files of the test. All files in the three folders are read.

``samples/`` has valid objects, from which the cases are made. To test another field, add it to a sample. A sample
with fields that no new object may have says so at its top. The reference must refuse it, and it is sent unchanged::

    refused: no valid definition has $ref

``fixtures/`` has objects that the samples need. Both servers store them during the whole run.

``expected/`` has lists of the known differences. They do not fail a run, but none of them counts as agreement. Each
entry describes its difference under one of two keys:

- ``deliberate`` if Quarterdeck should differ. The key ``reason`` must say what users gain by that.
- ``gap`` for all others, however harmless they are. A gap may not cover a request that only Quarterdeck accepts.

The other keys are the patterns of `Expected`. ``make docs`` publishes all entries.

``stories.yaml`` has the material of sequences, and ``subresources.yaml`` the requests to subresources.

After a change of the requests, ``make api-diff RECORD=1`` renews the answers with which CI compares.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

import yaml

from tests.api_diff.values import Object

_HERE: Final = Path(__file__).parent
_LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
#: The categories of known differences, the worst first.
OUTCOMES: Final = ("gap", "deliberate")
_PARTS: Final = frozenset({"mode", "kind", "case", "name", "path", "kubernetes", "quarterdeck"})


@dataclass(frozen=True)
class Expected:
    """A known difference.

    Attributes:
        outcome: one of `OUTCOMES`.
        why: the description of the difference.
        reason: why a deliberate difference is wanted. Empty for other outcomes.
        patterns: regular expressions that must all be found, by the text that is searched: ``mode``, ``kind``, ``case``
            (its title), ``name`` (the class of the difference), ``path``, ``kubernetes`` and ``quarterdeck``.
    """

    outcome: str
    why: str
    patterns: dict[str, re.Pattern[str]]
    reason: str = ""

    def covers(self, texts: dict[str, str]) -> bool:
        return all(pattern.search(texts[part]) for part, pattern in self.patterns.items())


def documents(pattern: str) -> list[Any]:
    """Return the documents of all files that match a pattern."""
    files = sorted(_HERE.glob(pattern))
    return [document for file in files for document in yaml.load_all(file.read_text(), _LOADER) if document]


def fixtures() -> list[Object]:
    """Return the fixtures, with namespaces first."""
    return sorted(documents("fixtures/*.yaml"), key=lambda obj: obj["kind"] != "Namespace")


@cache
def expected() -> list[Expected]:
    return [read_entry(entry) for entries in documents("expected/*.yaml") for entry in entries]


def read_entry(entry: Object) -> Expected:
    """Read an entry of ``expected/``.

    Raises:
        ValueError: the entry is malformed, covers all differences of a kind or mode, or is a gap that is too lax.
    """
    outcomes = [key for key in OUTCOMES if entry.get(key)]
    if len(outcomes) != 1:
        raise ValueError(f"{entry}: describe the difference under exactly one of {', '.join(OUTCOMES)}")
    outcome, reason = outcomes[0], entry.get("reason") or ""
    why = entry[outcome]
    if reason and outcome != "deliberate":
        raise ValueError(f"{why!r}: only a deliberate difference has a reason")
    if outcome == "deliberate" and not reason:
        raise ValueError(f"{why!r}: a deliberate difference needs a reason; add one, or list it as a gap")
    if unknown := entry.keys() - _PARTS - {outcome, "reason"}:
        raise ValueError(f"{why!r}: unknown keys {sorted(unknown)}; the patterns are {sorted(_PARTS)}")
    patterns = {part: re.compile(str(text)) for part, text in entry.items() if part in _PARTS}
    if not patterns.keys() - {"mode", "kind"}:
        raise ValueError(f"{why!r}: add a pattern besides mode and kind, so that the entry hides no other difference")
    if outcome == "gap" and ("name" not in patterns or patterns["name"].search("too lax")):
        raise ValueError(f"{why!r}: a gap needs a name other than 'too lax'; refuse what Kubernetes refuses")
    return Expected(outcome, why, patterns, reason)
