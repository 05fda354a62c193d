"""The YAML files of the test. All files in the three folders are read.

``samples/`` has valid objects, from which the cases are made. To test another field, add it to a sample. Two keys at
the top of a sample mark exceptions::

    newer: {why: the gate is on since 1.35, dropped: ["spec.containers[].alphaField"]}
    refused: no valid definition has $ref

A ``newer`` sample has fields that the reference does not know or drops, so only Quarterdeck gets it. Quarterdeck must
return all of its values, except those below the paths in ``dropped``. A ``refused`` sample has fields that no new
object may have. The reference must refuse it, and it is sent without changes.

``fixtures/`` has objects that the samples need. Both servers store them during the whole run.

``expected/`` has lists of differences that need no attention. Each entry gives its reason under one of two keys:
``version`` if Kubernetes 1.37 differs from the reference, or ``deliberate``. The other keys are those of `Expected`.

``stories.yaml`` has the material of sequences, and ``subresources.yaml`` the requests to subresources.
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


@dataclass(frozen=True)
class Expected:
    """A difference that needs no attention.

    Attributes:
        outcome: ``version`` or ``deliberate``.
        patterns: regular expressions that must all be found, by the text that is searched: ``mode``, ``kind``, ``case``
            (its title), ``name`` (the class of the difference), ``path``, ``kubernetes`` and ``quarterdeck``.
    """

    outcome: str
    why: str
    patterns: dict[str, re.Pattern[str]]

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
    found = []
    for entry in (entry for entries in documents("expected/*.yaml") for entry in entries):
        outcome = "version" if "version" in entry else "deliberate"
        why = entry.pop(outcome)
        found.append(Expected(outcome, why, {part: re.compile(str(text)) for part, text in entry.items()}))
    return found
