"""The limits for the warnings of one request."""

from __future__ import annotations

from controlplane.api.request_warnings import RequestWarnings


def test_warnings_within_the_limit_stay_whole_and_appear_once() -> None:
    warnings = RequestWarnings()
    warnings.warn(["a" * 1000, "b" * 1000, "a" * 1000])
    assert warnings.told() == ["a" * 1000, "b" * 1000]


def test_long_warnings_are_shortened_before_any_is_dropped() -> None:
    warnings = RequestWarnings()
    warnings.warn(letter * 1000 for letter in "abcdef")
    assert warnings.told() == [letter * 256 for letter in "abcdef"]


def test_unknown_fields_count_towards_the_limit() -> None:
    warnings = RequestWarnings("Warn", unknown=[f"{number:01000}" for number in range(40)])
    assert [len(text) for text in warnings.told()] == [256] * 16
