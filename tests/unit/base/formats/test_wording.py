"""Numbers and lists in messages."""

from controlplane.base.formats.wording import counted, some_of


def test_only_one_takes_the_singular():
    assert [counted(count, "pod") for count in (0, 1, 2)] == ["0 pods", "1 pod", "2 pods"]
    assert [counted(count, "policy", "policies") for count in (1, 2)] == ["1 policy", "2 policies"]


def test_names_beyond_the_limit_are_counted():
    assert some_of([], 2) == ""
    assert some_of(["a", "b"], 2) == "a, b"
    assert some_of(["a", "b", "c"], 2, "; ") == "a; b and 1 more"
