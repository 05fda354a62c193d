"""Go's own libraries judge our versions of them, on generated input."""

import json
import random
import subprocess

import pytest

from controlplane.kube.encoding.column_path import ColumnPath
from controlplane.kube.encoding.json_path import JsonPathError
from controlplane.kube.regex import Regex, RegexError
from tests.go_programs import built

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.needs("go", "golang-go")]

SCALARS = [0, 1, 2, -1, 1.5, True, False, None, "", "a", "b", "é", "a)b"]
LITERALS = ["1", "2", "-1", "+1", "1.5", "1.0", "true", "false", '"a"', "'b'", '"\\u00e9"', '"a)b"', "null", "@.b", "@"]
STEPS = [".a", ".b", ".a", ".b", ".c\\.d", "['a']", "['c.d']", "['c\\.d']", "['a','b']", ".*", "[*]", "..", "..a", "[]"]


@pytest.fixture(scope="module")
def ask(tmp_path_factory):
    program = built("judge", tmp_path_factory.mktemp("go"))

    def answers(questions):
        lines = "\n".join(map(json.dumps, questions))
        output = subprocess.run([program], input=lines, capture_output=True, text=True, check=True).stdout
        return [json.loads(line) for line in output.splitlines()]

    return answers


def some_value(chance, depth):
    kind = chance.random()
    if depth == 0 or kind < 0.15:
        return chance.choice(SCALARS)
    if kind < 0.55:
        return [some_value(chance, depth - 1) for _ in range(chance.randrange(4))]
    return {name: some_value(chance, depth - 1) for name in ("a", "b", "c.d") if chance.random() < 0.85}


def some_step(chance):
    def index():
        return chance.choice(["", "0", "0", "1", "2", "-1", "-2"])

    kind, left = chance.random(), chance.choice(["@", "@.a", "@.b", "@.a.b", "@[0]", " @.a "])
    if kind < 0.55:
        return chance.choice(STEPS)
    if kind < 0.8:
        return "[" + chance.choice(":::,").join(index() for _ in range(chance.randint(1, 3))) + "]"
    sign = chance.choice(["==", "==", "!=", "<", "<=", ">", ">=", "=", ""])
    return f"[?({left}{sign and sign + chance.choice(LITERALS)})]"


def some_path(chance):
    path = chance.choice([".a", ".b"]) + "".join(some_step(chance) for _ in range(chance.randrange(4)))
    if chance.random() < 0.15:  # a typing error
        at = chance.randrange(1, len(path))
        path = path[:at] + chance.choice([*" .[]()'\"@$,-x1", ""]) + path[at + chance.randrange(2) :]
    return path


def test_column_path_agrees_with_client_go_on_generated_paths(ask):
    def ours(path, object):
        try:
            return ColumnPath(path).find(object)
        except JsonPathError:
            return None

    def comparable(path, found):
        """Go visits the fields of a map in a random order, and prints 1.0 as 1."""
        texts = [json.dumps(1 if one == 1 and one is not True else one, sort_keys=True) for one in found or ()]
        return found is None, sorted(texts) if ".." in path or ".*" in path else texts

    chance = random.Random(1)
    objects = ({"a": some_value(chance, 3), "b": some_value(chance, 2)} for _ in range(50_000))
    cases = [{"path": some_path(chance), "object": one} for one in objects]
    answers = zip(cases, ask(cases), ask(cases), ask(cases), strict=True)
    found, wrong = 0, []
    for case, *theirs in answers:
        found += bool(theirs[0])
        is_unordered = ".." in case["path"] or ".*" in case["path"]
        if comparable(case["path"], ours(**case)) not in [comparable(case["path"], one) for one in theirs]:
            # After an empty slice, Go ignores the remaining values, so the order of a map can decide.
            wrong += [] if is_unordered and ":" in case["path"] + ":" * ("[*]" in case["path"]) else [(case, theirs[0])]
    assert (len(wrong), wrong[:5]) == (0, [])
    assert found > 10_000


LETTERS = "aabbcAB01_-. \nßẞ\u017fkK\u212a\u03c3ςΣéİ\u0131漢я\U0001f600"
TOKENS = [
    *LETTERS, *"..^$||((()))***++??[[]]]-\\{}", *(f"\\{one}" for one in "dDwWsSbBAzZCQEn._-1"), "[^", "(?:", "(?i)",
    "(?i:", "(?s)", "(?m)", "(?U)", "(?-i)", "(?i-)", "(?P<n>", "(?<n>", "{2}", "{0}", "{1,2}", "{2,}", "{,2}", "{01}",
    "{2,1}", "a-c", "A-Z", "[:alpha:]", "[:^upper:]", "[:", ":]", r"\x41", r"\x{00003a3}", r"\101", r"\pL",
    r"\pl", r"\PN", r"\p{Lu}", r"\P{Ll}", r"\p{^Greek}", r"\p{Han}", r"\p{cyrillic}", r"\p{Letter}",
    r"\p{Any}", r"\p{ASCII}", r"\p{C}", r"\p{Nope}",
]  # fmt: skip


def some_pattern(chance, depth=3):
    kind = chance.random()
    if depth == 0 or kind < 0.2:
        return chance.choice([*"aab", "", *chance.choices(TOKENS, k=4)])
    if kind < 0.35:
        return (
            chance.choice(["[", "[^", "(?i)[", "(?i)[^"])
            + "".join(chance.choices(TOKENS, k=chance.randint(1, 3)))
            + "]"
        )
    parts = [some_pattern(chance, depth - 1) for _ in range(chance.randint(1, 3))]
    if kind < 0.65:
        return "".join(parts)
    return f"({'|'.join(parts)}){chance.choice(['', '*', '+', '?', '*?', '+?', '{2}', '{1,}', '{0,2}?'])}"


def test_regex_agrees_with_go_on_generated_patterns(ask):
    def ours(pattern, texts):
        try:
            parsed = Regex(pattern)
        except RegexError:
            return None
        spans = [parsed.find(text) for text in texts]
        assert [parsed.search(text) for text in texts] == [span is not None for span in spans], pattern
        return [span and [text[: span[0]], text[span[0] : span[1]]] for text, span in zip(texts, spans, strict=True)]

    chance = random.Random(1)

    def some_texts():
        return ["".join(chance.choices(letters, k=chance.randrange(5))) for letters in ["ab", LETTERS, LETTERS] * 2]

    cases = [{"pattern": some_pattern(chance), "texts": some_texts()} for _ in range(30_000)]
    answers = ask(cases)
    wrong = [
        (case, theirs, ours(**case)) for case, theirs in zip(cases, answers, strict=True) if ours(**case) != theirs
    ]
    assert (len(wrong), sorted(wrong, key=lambda one: len(one[0]["pattern"]))[:8]) == (0, [])
    assert 15_000 < sum(one is not None for one in answers) < 29_000
