"""The YAML files of the test. All files in the three folders are read.

``samples/`` has valid objects, from which the cases are made. To test another field, add it to a sample. A sample with
fields that the reference does not know or drops has one more key, and only Quarterdeck gets it. Quarterdeck must
return all of its values, except those below the paths in ``dropped``::

    newer: {why: the gate is on since 1.35, dropped: ["spec.containers[].alphaField"]}

``fixtures/`` has objects that the samples need. Both servers store them during the whole run.

``expected/`` has lists of differences that need no attention. Each entry gives its reason under one of two keys:
``version`` if Kubernetes 1.37 differs from the reference, or ``deliberate``. The other keys are those of `Expected`.

``stories.yaml`` has the material of sequences.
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
    patterns: dict[str, str]

    def covers(self, texts: dict[str, str]) -> bool:
        return all(re.search(pattern, texts[part]) for part, pattern in self.patterns.items())


def _documents(pattern: str) -> list[Any]:
    files = sorted(_HERE.glob(pattern))
    return [document for file in files for document in yaml.load_all(file.read_text(), _LOADER) if document]


@cache
def samples() -> list[Object]:
    """Return all samples, including those with the key ``newer``."""
    return _documents("samples/*.yaml")


@cache
def fixtures() -> list[Object]:
    """Return the fixtures, with namespaces first."""
    return sorted(_documents("fixtures/*.yaml"), key=lambda obj: obj["kind"] != "Namespace")


def stories() -> list[Object]:
    return _documents("stories.yaml")


@cache
def expected() -> list[Expected]:
    found = []
    for entry in (entry for entries in _documents("expected/*.yaml") for entry in entries):
        outcome = "version" if "version" in entry else "deliberate"
        found.append(Expected(outcome, entry.pop(outcome), entry))
    return found
