"""Rules that skip the values that have passed them."""

from __future__ import annotations

from controlplane.kube.field_errors import FieldErrors, once_per_value
from controlplane.pb.k8s.core_v1_pb2 import Toleration


def checked(keys):
    """Check tolerations with these keys. Return the keys that the rule has seen, and the paths of the errors."""
    seen, faults = [], FieldErrors()

    @once_per_value
    def rule(toleration, path, faults):
        seen.append(toleration.key)
        faults.check(path, toleration.key, "is bad" if toleration.key == "bad" else None)

    for number, key in enumerate(keys):
        rule(Toleration(key=key), f"[{number}]", faults)
    return seen, [cause.field for cause in faults.causes]


def test_a_valid_value_is_checked_once_and_an_invalid_one_at_every_path():
    assert checked(["good", "bad", "good", "bad"]) == (["good", "bad", "bad"], ["[1]", "[3]"])


def test_large_values_and_old_values_are_not_remembered():
    large, many = "x" * 2_000, [str(number) for number in range(1_000)]
    assert checked([large, large])[0] == [large, large]
    assert checked([*many, "0"])[0] == [*many, "0"]
