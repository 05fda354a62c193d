"""The TLS handshakes of simulated clients."""

from __future__ import annotations

import ssl

import pytest

from chaos.flood.clients import Crowd
from chaos.flood.generators import GeneratorOrder
from tests.fakes.pki import TestPki

#: The extension supported_groups (10) of a ClientHello, with a list that has only X25519 (29).
ONLY_X25519 = bytes.fromhex("000a 0004 0002 001d")


def test_a_crowd_offers_one_fast_curve_whatever_the_machine_prefers(tmp_path):
    """Regression: relist-storm missed its budget on a machine whose openssl.cnf preferred P-384."""
    crowd = Crowd(GeneratorOrder("few-pods", 1, [], 60, authority=str(TestPki(tmp_path).ca)))
    hello = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        crowd.tls.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="localhost").do_handshake()
    assert ONLY_X25519 in hello.read()
