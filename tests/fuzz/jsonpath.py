"""In both dialects, a path is refused with JsonPathError or is followed quickly, and leaves the object unchanged. The
dialects agree on paths of fields and indexes."""

from __future__ import annotations

import copy
import re

from controlplane.kube.encoding.column_path import VALUES_MAX, ColumnPath
from controlplane.kube.encoding.json_path import JsonPathError, find, parse_path
from tests.fuzz.support import STEPS_S
from tests.unit.api.support import within

_ORIGINAL = {
    "a": [{"b": "x", "c": 80, "d": True}, {"b": "é", "c": 1.5, "d": None, "a": [[0, 1], []]}],
    "b": {"a": {"b": "text", "c.d": 1}, "c": {}},
    "c": [[[[[[[[1, 2]]]]]]], "", None],
}
_OBJECT = copy.deepcopy(_ORIGINAL)
_PATHS = (
    *(".a[1].a[0][-1]", "$.b['a'].b", r".b.a.c\.d", ".a[*].b", ".b.*", "..b", ".c[-2:]", ".a[::2]", ".a[1,0]['b','c']"),
    *('.a[?(@.b=="x")].c', r".a[?(@.b != '\u00e9\x41\101\n')]", ".a[?(@.c > 1.0)]", ".a[?(@.d==true)]", ".a[?(@.a)]"),
    ".c[0,0][0,0]..[*]",
)
SEEDS = [path.encode() for path in _PATHS]
WORDS = (".a", ".b", ".c", "..", "[*]", "[0,0]", "[-1:]", "[?(@", ")]", "==", "<=", "['", "']", r"\U0010ffff", "false")
_COMMON = re.compile(r"(?:\.[a-z]+|\[-?[0-9]{1,9}\])+")


def _found_by_column(text: str) -> list[object] | None:
    try:
        path = ColumnPath(text)
    except JsonPathError:
        return None
    return path.find(_OBJECT)


def _found_by_subset(text: str) -> list[object] | None:
    try:
        path = parse_path(text)
    except JsonPathError:
        return None
    return find(path, _OBJECT)


def check(data: bytes) -> None:
    text = data.decode(errors="replace")
    with within(STEPS_S):
        by_column = _found_by_column(text)
        by_subset = _found_by_subset(text)
    assert len(by_column or ()) <= VALUES_MAX
    assert _OBJECT == _ORIGINAL
    if _COMMON.fullmatch(text):
        assert by_column == by_subset
