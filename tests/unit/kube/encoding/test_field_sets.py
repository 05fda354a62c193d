"""A set of managed fields goes into answers unparsed only if it is valid and compact JSON."""

from __future__ import annotations

import json
import random

import pytest

from controlplane.kube.encoding.field_sets import is_compact_field_set

SET = rb'{"f:status":{"f:podIPs":{".":{},"k:{\"ip\":\"10.0.0.1\"}":{"f:ip":{}}},"f:a\\b":{}}}'


def test_the_sets_that_we_write_are_compact() -> None:
    assert is_compact_field_set(SET)


@pytest.mark.parametrize(
    "raw",
    [b"", b"{}", b"null", b'{"a":1}', b'{"a": {}}', b'{"a":{}', b'{"a":{},}', b'{"a":{}}{}', b'{"a":{}}\n',
     b'{"\\a":{}}', b'{"\xc3\xa9":{}}', b'{"\0":{}}', b'{"a":' * 5_000 + b"{}" + b"}" * 5_000],
    ids=lambda raw: repr(raw[:20]),
)  # fmt: skip
def test_other_values_are_not_compact(raw: bytes) -> None:
    assert not is_compact_field_set(raw)


def test_a_damaged_set_that_counts_as_compact_equals_the_text_of_its_values() -> None:
    rand, accepted = random.Random(1), 0
    for _ in range(20_000):
        raw = bytearray(SET)
        for _ in range(rand.randint(1, 3)):
            at = rand.randrange(len(raw))
            raw[at : at + rand.randint(0, 1)] = rand.choice((b"", bytes([rand.choice(b'{}",:\\nu0 [\0\x7f\xff')])))
        if is_compact_field_set(bytes(raw)):
            accepted += 1
            assert json.dumps(json.loads(raw), separators=(",", ":")).encode() == raw
    assert 1_000 < accepted < 19_000
