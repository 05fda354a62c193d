"""The relaxed rules of a test's control plane never apply in a cluster."""

import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[3] / "controlplane"
#: Calls that relax a rule. ``AccessSettings()`` without arguments has the rules of clusters.
RELAXING = re.compile(rb"\bStandIn\(|\bAccessSettings\((?!\))|\.plug_in\(")


@pytest.mark.slow
def test_only_the_envtest_package_relaxes_rules():
    """The layers of import-linter keep a replica from importing that package."""
    names = (b"StandIn(", b"AccessSettings(", b".plug_in(")  # faster to find than the pattern
    texts = {file.relative_to(PACKAGE): file.read_bytes() for file in PACKAGE.rglob("*.py")}
    relaxing = [file for file, text in texts.items() if any(name in text for name in names) and RELAXING.search(text)]
    assert {file.parts[0] for file in relaxing} == {"envtest"}
