"""Servers that users name are verified as Go verifies them."""

from __future__ import annotations

import ssl

from controlplane.base.security.https import verifying_context


def test_servers_are_verified_without_the_strict_rules_that_home_made_authorities_break() -> None:
    context = verifying_context()
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
    assert context.verify_flags & (ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN) == (
        ssl.VERIFY_X509_PARTIAL_CHAIN
    )
