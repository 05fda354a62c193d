"""DNS messages: which ones are parsed and which are refused. Garbage causes no other errors."""

from __future__ import annotations

import contextlib
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.dns import dns_message as dns

ASKED = dns.query(7, ("Web", "example"), dns.A)
#: An answer with a compressed alias, in the form that resolvers send: www.example -> web.example -> 10.0.0.1.
COMPRESSED = (
    struct.pack("!6H", 7, 0x8180, 1, 2, 0, 0)
    + b"\3www\7example\0\0\1\0\1"
    + b"\xc0\x0c\0\5\0\1\0\0\0\x3c\0\6\3web\xc0\x10"
    + b"\xc0\x29\0\1\0\1\0\0\0\x1e\0\4\x0a\0\0\1"
)


def test_a_question_is_read_in_lower_case_and_repeated_as_it_was() -> None:
    question = dns.read_question(ASKED)
    assert (question.id, question.name, question.type) == (7, ("web", "example"), dns.A)
    assert dns.reply(question, dns.NO_ERROR, bytes_max=512)[12:] == ASKED[12:]


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"", 0),
        (ASKED[:11], 0),
        (COMPRESSED, 0),  # answering an answer could start an endless loop
        (ASKED[:2] + b"\x28" + ASKED[3:], dns.NOT_IMPLEMENTED),
        (ASKED[:5] + b"\2" + ASKED[6:], dns.FORMAT_ERROR),
        (ASKED[:-1], dns.FORMAT_ERROR),
        (ASKED[:14], dns.FORMAT_ERROR),
        (ASKED[:12] + b"\xc0\x0c\0\1\0\1", dns.FORMAT_ERROR),  # a name that points to itself
        (ASKED[:12] + (b"\x3f" + b"a" * 63) * 4 + b"\0\0\1\0\1", dns.FORMAT_ERROR),  # longer than the limit for names
        (ASKED[:-1] + b"\3", dns.NOT_IMPLEMENTED),
    ],
)  # fmt: skip
def test_what_is_no_question_is_refused(data: bytes, code: int) -> None:
    with pytest.raises(dns.MessageError) as caught:
        dns.read_question(data)
    assert caught.value.code == code


@settings(max_examples=300)
@given(st.binary(max_size=80), st.integers(0, 60))
def test_garbage_is_a_message_error_and_nothing_else(garbage: bytes, kept: int) -> None:
    for good in (ASKED, COMPRESSED):
        for read in (dns.read_question, lambda data: dns.addresses_in(data, dns.A)):
            with contextlib.suppress(dns.MessageError):
                read(good[:kept] + garbage)


@settings(max_examples=100)
@given(st.lists(st.text(st.characters(codec="latin-1"), min_size=1, max_size=63), max_size=3))
def test_every_name_that_can_be_written_is_read_again(labels: list[str]) -> None:
    name = tuple(label.lower() for label in labels)
    assert dns.read_question(dns.query(1, name, dns.SRV)).name == name


@pytest.mark.parametrize("name", [("a", "", "b"), ("a" * 64,), ("a" * 60,) * 5, ("\u2603",)])
def test_what_cannot_be_a_name_is_not_written(name: dns.Labels) -> None:
    with pytest.raises(ValueError):
        dns.encoded(name)


def test_addresses_are_found_behind_compressed_names() -> None:
    assert dns.addresses_in(COMPRESSED, dns.A) == (dns.NO_ERROR, [(30, b"\x0a\0\0\1")])


@pytest.mark.parametrize(("kind", "size"), [(dns.A, 0), (dns.A, 16), (dns.AAAA, 4)])
def test_an_address_of_the_wrong_size_is_refused(kind: int, size: int) -> None:
    """Regression: such a record of another resolver became a part of our own answer for an alias."""
    question = dns.read_question(ASKED)
    answer = dns.reply(question, dns.NO_ERROR, [dns.DnsRecord(question.name, kind, 5, bytes(size))], bytes_max=512)
    with pytest.raises(dns.MessageError, match="wrong size"):
        dns.addresses_in(answer, kind)


def test_an_answer_that_does_not_fit_says_so_and_has_the_records_that_fit() -> None:
    question = dns.read_question(ASKED)
    records = [dns.DnsRecord(question.name, dns.A, 5, bytes(4))] * 40
    short, whole = (dns.reply(question, dns.NO_ERROR, records, bytes_max=size) for size in (512, 65_535))
    assert short[2] & 0x02
    assert len(dns.addresses_in(short, dns.A)[1]) == 30
    assert len(dns.addresses_in(whole, dns.A)[1]) == 40


def test_an_answer_belongs_to_its_question_only() -> None:
    own = dns.reply(dns.read_question(ASKED), dns.NO_ERROR, bytes_max=512)
    other = dns.reply(dns.read_question(dns.query(7, ("db", "example"), dns.A)), dns.NO_ERROR, bytes_max=512)
    assert dns.answers(own, ASKED)
    assert not dns.answers(other, ASKED)
    assert not dns.answers(b"\0\1" + own[2:], ASKED)
    assert not dns.answers(ASKED, ASKED)
    assert not dns.answers(b"", ASKED)
