"""Every key that the product names for itself has a class, which says what a restore does with it.

``tests/e2e/test_installation.py`` checks the same for the objects of a running cluster.
"""

from __future__ import annotations

import re

from controlplane.store.key_classes import STORED_FACTS, fact_of
from tests.tidy.sources import ROOT

_KEY = re.compile(r"""["'](/quarterdeck/[a-z][\w/-]*)""")
_URL_PATHS = {"/quarterdeck/data-dir"}


def without_class(source: str) -> set[str]:
    return {key for key in _KEY.findall(source) if fact_of(key.encode()) is None} - _URL_PATHS


def test_every_key_in_the_source_has_a_class() -> None:
    files = [path for package in ("controlplane", "node") for path in (ROOT / package).rglob("*.py")]
    found = {path: keys for path in files if (keys := without_class(path.read_text()))}
    assert not found, "add these keys to controlplane/store/key_classes.py"


def test_a_new_key_is_noticed_beside_one_with_a_similar_name() -> None:
    source = 'KEYS = b"/quarterdeck/leader", "/quarterdeck/leaders", f"/quarterdeck/new/{name}"'
    assert without_class(source) == {"/quarterdeck/leaders", "/quarterdeck/new/"}


def test_no_key_has_two_rows() -> None:
    keys = [key for fact in STORED_FACTS for key in fact.keys]
    assert len(keys) == len(set(keys))
