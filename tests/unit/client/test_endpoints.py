"""The addresses of replicas in the forms that people write."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.client.endpoints import parse_endpoints


def test_an_address_may_have_a_url_scheme_as_for_etcdctl():
    assert parse_endpoints("https://127.0.0.1:7410, http://r2:7420/,r3:7430") == [
        "127.0.0.1:7410",
        "r2:7420",
        "r3:7430",
    ]


@pytest.mark.parametrize("text", ["", "r1", "https://r1", "r1:0", "r1:port"])
def test_an_invalid_address_is_refused(text):
    with pytest.raises(ConfigError):
        parse_endpoints(text)
