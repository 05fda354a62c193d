"""The JSONPath of printer columns. tests/integration/test_like_go.py compares it with client-go's."""

import pytest

from controlplane.kube.encoding.column_path import ColumnPath
from controlplane.kube.encoding.json_path import JsonPathError

SPEC = {
    "steps": ["build", "test", "ship"],
    "deep": {"inner": {"owner": "ada", "a.b": 1}},
    "ports": [{"name": "web", "port": 80, "open": False}, {"name": "tls", "port": 443, "open": True, "key": "k"}],
}


@pytest.mark.parametrize(
    ("path", "found"),
    [
        (".steps[-1:]", ["ship"]),
        (".steps[::2]", ["build", "ship"]),
        (".steps[2,0]", ["ship", "build"]),
        (".steps[0:4]", []),
        ("..owner", ["ada"]),
        (r".deep.inner['a\.b']", [1]),
        ('.ports[?(@.name!="web")].name', ["tls"]),
        (".ports[?(@.port > 100)].name", ["tls"]),
        (".ports[?(@.open==true)].name", ["tls"]),
        (".ports[?(@.key)].name", ["tls"]),
        ('.ports[?(@.port=="80")].name', []),
    ],
)
def test_column_path_supports_slices_unions_descent_and_filters(path, found):
    assert ColumnPath(path).find(SPEC) == found


@pytest.mark.parametrize("path", [".a[", ".a[x]", ".a....b", ".a[?(@.b=='c)]", ".a,b", ".x" * 600])
def test_an_invalid_path_is_refused(path):
    with pytest.raises(JsonPathError):
        ColumnPath(path)


@pytest.mark.parametrize("step", ["[0,0]", "..[*]"])
def test_a_path_whose_results_multiply_finds_nothing(step):
    nested = 1
    for _ in range(60):
        nested = [nested]
    assert ColumnPath(".a" + step * 30).find({"a": nested}) == []
