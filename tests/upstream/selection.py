"""Chooses the tests of a run. ``selection.yaml`` has the tests that are left out or known to fail, with the reasons."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import yaml

__all__ = [
    "FEATURES",
    "HOST_LIMITS",
    "KNOWN_FAILURES",
    "LEFT_OUT",
    "SETS",
    "ginkgo_options",
    "limit_of_host",
    "reason_of_failure",
]

_FILE: Final = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text())
FEATURES: Final[list[str]] = _FILE["features"]
#: Both map a reason to patterns for the names of tests. Neither applies to the conformance tests.
LEFT_OUT: Final[Mapping[str, list[str]]] = _FILE["left out"]
KNOWN_FAILURES: Final[Mapping[str, list[str]]] = _FILE["known failures"]
HOST_LIMITS: Final[Mapping[str, Mapping[str, str]]] = _FILE["limits of the host"]
#: The label filter of each set. Alpha gates have the feature OffByDefault.
SETS: Final = {
    "conformance": "Conformance",
    "other": f"!Conformance && !Flaky && Feature: isSubsetOf {{{', '.join(FEATURES)}}}",
}


def ginkgo_options(tests: str, focus: Iterable[str], *, only_parallel: bool) -> list[str]:
    """Return the options that select a set, or those of its tests that match one of the patterns in ``focus``."""
    left_out = [pattern for patterns in LEFT_OUT.values() for pattern in patterns if tests != "conformance"]
    return [
        f"--label-filter={SETS[tests]}{' && !Serial' * only_parallel}",
        *(f"--skip={pattern}" for pattern in left_out),
        *(f"--focus={pattern}" for pattern in focus),
    ]


def reason_of_failure(test: str) -> str | None:
    """Return why a test is known to fail, or None. No reason excuses a conformance test."""
    if "[Conformance]" in test:
        return None
    return next((why for why, patterns in KNOWN_FAILURES.items() if re.search("|".join(patterns), test)), None)


def limit_of_host(test: str, message: str) -> str | None:
    """Return the limit of this host that explains a failed test, or None. No limit excuses a conformance test."""
    for why, limit in HOST_LIMITS.items():
        matches = "[Conformance]" not in test and re.search(limit["message"], message)
        if matches and subprocess.run(limit["command"].split(), capture_output=True, check=False).returncode:
            return why
    return None
