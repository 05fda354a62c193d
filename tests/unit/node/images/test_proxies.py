"""Tests of the choice of a proxy for requests to registries."""

from __future__ import annotations

import pytest
from yarl import URL

from controlplane.base.errors import ConfigError
from node.images.proxies import proxy_for

PROXY = "http://proxy.test:3128"


@pytest.mark.parametrize(
    ("url", "exceptions", "is_direct"),
    [
        ("https://registry.test", "", False),
        ("https://registry.test", "*", True),
        ("https://registry.test", "other.test, Registry.test", True),
        ("https://eu.registry.test", "registry.test", True),
        ("https://eu.registry.test", ".registry.test", True),
        ("https://myregistry.test", "registry.test", False),
        ("https://registry.test:5000", "registry.test:5000", True),
        ("https://registry.test", "registry.test:5000", False),
        ("https://192.0.2.7", "192.0.2.0/24", True),
        ("https://192.0.2.7:5000", "192.0.2.7:5000", True),
        ("https://192.0.2.7", "198.51.100.0/24,::1", False),
        ("https://localhost:5000", "", True),
        ("https://127.0.0.2:5000", "", True),
        ("http://registry.test", "", True),
    ],
)
def test_no_proxy_names_the_hosts_that_are_asked_directly(url: str, exceptions: str, is_direct: bool) -> None:
    assert proxy_for(URL(url), {"HTTPS_PROXY": PROXY, "no_proxy": exceptions}) == (None if is_direct else URL(PROXY))


def test_a_proxy_needs_no_scheme() -> None:
    assert proxy_for(URL("https://registry.test"), {"https_proxy": "proxy.test:3128"}) == URL(PROXY)


@pytest.mark.parametrize("proxy", ["socks5://me:secret@proxy.test", "http://me:secret@proxy.test:port", "http://"])
def test_an_invalid_proxy_is_refused_without_its_password(proxy: str) -> None:
    with pytest.raises(ConfigError, match="HTTPS_PROXY: want http://HOST:PORT") as refused:
        proxy_for(URL("https://registry.test"), {"HTTPS_PROXY": proxy})
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("password", ["12/secret", "12?secret", "#secret", "secret€"])
def test_a_password_that_network_errors_would_quote_is_refused(password: str) -> None:
    with pytest.raises(ConfigError, match=r"HTTPS_PROXY: .* the password") as refused:
        proxy_for(URL("https://registry.test"), {"HTTPS_PROXY": f"http://me:{password}@proxy.test"})
    assert "secret" not in str(refused.value)
