"""Manifest files in the encodings that people save. They are read like Kubernetes' tools read them, or refused with the
mistake."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.kube.encoding.documents import DEPTH_MAX, DocumentError, load_json, load_yaml_documents


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ('{"a": "\\ud83d\\udea2"}', [{"a": "🚢"}]),
        ('\ufeff{"a": 1}\r\n{"a": 2}\n---\n# a third\n{"a": 3}\n...\n', [{"a": 1}, {"a": 2}, {"a": 3}]),
        ('---\n{"a": "\\ud83d\\udea2"}\n---\nb: 2\n---\n{"c": 3}', [{"a": "🚢"}, {"b": 2}, {"c": 3}]),
        ('{"a": 1}\n---\n  b: 2\n  c: 3', [{"a": 1}, {"b": 2, "c": 3}]),
        ("  b: 2\n  c: 3", [{"b": 2, "c": 3}]),
        ("{a: 1, b: [yes]}", [{"a": 1, "b": [True]}]),
        (f"{' ' * 100_000}a", ["a"]),
    ],
    ids=["surrogate pair", "one after the other", "then YAML", "then indented", "indented", "YAML in braces", "blanks"],
)
def test_json_is_read_as_json(text: str, values: list[Any]) -> None:
    """Regression: the escapes that ``json.dumps`` and ``qd get -o json`` write for an emoji were refused as invalid."""
    assert load_yaml_documents(text) == values


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("My settings\na: 1", "line 2, column 2: mapping values are not allowed in this context"),
        ("a: b: c", "a value with a colon and a blank in it must be quoted"),
        ("a:\n\tb: 1", "line 2, column 1: found character that cannot start any token: a tab; indent with spaces"),
        ("a:\n\xa0\xa0b: 1", "line 2, column 1: a no-break space (U+00A0) beside a key"),
        ("```yaml\na: 1\n```", "line 1, column 1: found character that cannot start any token"),
        ("a: éééé\nb: 1\n\x1a", "line 3: control characters are not allowed"),
        (f"a: 0x{'f' * 4301}", "line 1, column 4: the number 0xffffffffff… has 4303 characters, at most 100"),
        (f"a: {'1' * 4301}", "the number 111111111111… has 4301 characters, at most 100"),
        ("a: 1.0e+999", "the number 1.0e+999 is too large"),
        ("a: !!int ''", "does not fit its tag"),
        ("a: !!bool maybe", "does not fit its tag"),
        ("a: !!set {b}", "could not determine a constructor"),
        ('{"a": 1, "a": 2}', "not valid JSON: duplicate key 'a'"),
        ('{"a": 1}\n---\nb: [', "line 4, column 1: did not find expected node content"),
        ('{"a" 1}', "not valid JSON: Expecting ':' delimiter: line 1 column 6"),
        ('{"a":' * 65 + "1" + "}" * 65, f"nested deeper than {DEPTH_MAX} levels"),
        ('{"a": "\\ud83d"}', "\\ud83d is half of a surrogate pair"),
    ],
)
def test_a_usual_mistake_is_named(text: str, said: str) -> None:
    """Regression: a long hexadecimal number, or a tag that did not match its value, ended the command with a
    traceback."""
    with pytest.raises(DocumentError) as refused:
        load_yaml_documents(text)
    assert said in refused.value.message


@pytest.mark.parametrize("text", ["hunter2\na: 1", "a:\n\xa0hunter2: 1"])
def test_a_syntax_error_does_not_quote_a_line_that_may_be_a_secret(text: str) -> None:
    with pytest.raises(DocumentError) as refused:
        load_yaml_documents(text)
    assert "hunter2" not in refused.value.message


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ["a: |\r\n  é\r\n  b\r\n", '{\r\n  "a": "é\\nb\\n"\r\n}\r\n'], ids=["YAML", "JSON"])
def test_a_file_from_windows_has_the_same_values(text: str, encoding: str) -> None:
    assert load_yaml_documents(text.encode(encoding)) == [{"a": "é\nb\n"}]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"a": "\\ud83d"}', "half of a surrogate pair"),
        (f'{{"a": {"1" * 101}}}', "has 101 characters"),
        ('{"a": 1e999}', "too large"),
    ],
)
def test_what_no_field_can_hold_is_refused(text: str, said: str) -> None:
    with pytest.raises(DocumentError) as refused:
        load_json(text)
    assert said in refused.value.message


TEXT = st.text(max_size=6)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 64), 1 << 64) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=10,
)


@given(
    st.lists(st.dictionaries(st.text(), VALUES, max_size=3), max_size=3), st.booleans(), st.sampled_from(["\n", " "])
)
def test_whatever_json_writes_is_read_back(documents: list[Any], ascii_only: bool, between: str) -> None:
    text = between.join(json.dumps(document, ensure_ascii=ascii_only) for document in documents)
    assert load_yaml_documents(text) == documents
