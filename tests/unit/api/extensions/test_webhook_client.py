"""The URL at which a webhook is called."""

from __future__ import annotations

import pytest

from controlplane.api.extensions.webhook_client import url_of


@pytest.mark.parametrize(
    ("path", "called"), [("//check", "/check"), ("/a/./b/../c/", "/a/c/"), ("", "/"), ("/", "/"), ("/a%2Fb", "/a%2Fb")]
)
def test_the_path_of_a_url_is_cleaned(path, called):
    """Regression: envtest writes two slashes, which a webhook written in Go answered with a redirect."""
    assert url_of({"url": f"https://127.0.0.1:9443{path}"}) == f"https://127.0.0.1:9443{called}"
