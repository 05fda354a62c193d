"""Each public name has one meaning in the whole project."""

from __future__ import annotations

import ast
from collections import defaultdict

from tests.tidy.sources import modules, parsed


def test_no_two_public_classes_share_a_name() -> None:
    places: defaultdict[str, list[str]] = defaultdict(list)
    for name in modules("controlplane", "node", "chaos", "quarterdeck", "tools"):
        for node in parsed(name).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(f"{name}:{node.lineno}")
    assert len(places) > 900, "the classes were not found"
    assert {name: found for name, found in places.items() if len(found) > 1} == {}
