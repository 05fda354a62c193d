"""Tests of reading registries.yaml, whose errors reach the Events of pods."""

from __future__ import annotations

import traceback

import pytest

from controlplane.base.errors import ConfigError
from node.images.registries import load

AUTH = "configs:\n  r.example.com:\n    auth:\n      username: me\n      "


@pytest.fixture
def read(tmp_path):
    def read(text):
        (tmp_path / "registries.yaml").write_text(text)
        return load(tmp_path / "registries.yaml")

    return read


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"{AUTH}password: @hush\n", "not valid YAML: line 5, column 17: check the indentation"),
        (f"{AUTH}password: *hush\n", "line 5"),
        (f"{AUTH}password: !hush\n", "line 5"),
        (f"{AUTH}password: !!bool hush\n", "not valid YAML"),
        (f"{AUTH}password: !!int hush\n", "line 5"),
        (f"{AUTH}password: &hush [*hush]\n", "line 5"),
        (f"{AUTH}password:\n        hush\n        a: b\n", "line 7"),
        (f"{AUTH}password:hush: x\n", "line 5: configs.r.example.com.auth: unknown key; did you mean .password."),
        ("configs: {r.example.com: {auth: {password: a,hush}}}", "auth: unknown key; want"),
        ("configs: {r.example.com: {auth: {password: hush,hush,hush}}}", "a key is repeated"),
        ('{"configs": {"hush": 1, "hush": 2}}', "a key is repeated"),
        ("configs: {'me:hush@r.example.com': {tls: 1}}", r"configs.\(entry 1\).tls: .*must be a mapping"),
        ("mirrors: {docker.io: {endpoint: ['https://me:hush@r.example.com']}}", "want a list of URLs"),
    ],
)
def test_errors_do_not_quote_a_password(read, text, cause):
    with pytest.raises(ConfigError, match=cause) as refused:
        read(text)
    assert "hush" not in "".join(traceback.format_exception(refused.value))


def test_a_repeated_section_is_refused(read):
    """Regression: the second section replaced the first, and with it `fallback: false`."""
    with pytest.raises(ConfigError, match="line 3, column 1: the key 'mirrors' is repeated"):
        read("mirrors:\n  docker.io: {fallback: false}\nmirrors:\n  quay.io: {}\n")


def test_keys_without_a_value_count_as_empty(read):
    found = read(f"mirrors:\n  quay.io:\n  docker.io:\n    endpoint:\n    fallback: no\n{AUTH}password:\n    tls:\n")
    assert [str(one.url) for one in found.endpoints("quay.io")] == ["https://quay.io"]
    assert found.endpoints("docker.io") == []
    assert [one.auth for one in found.endpoints("r.example.com")] == [{"username": "me"}]


@pytest.mark.parametrize(
    ("endpoint", "places"),
    [
        ("m.example.com", ["https://m.example.com/v2"]),
        ("localhost:5000/", ["http://localhost:5000/v2"]),
        ("https://m.example.com/v2/", ["https://m.example.com/v2"]),
        ("https://m.example.com/v2/project", ["https://m.example.com/v2/project"]),
        ("https://m.example.com/hub", ["https://m.example.com/hub/v2", "https://m.example.com/hub"]),
        ("https://docker.io", ["https://registry-1.docker.io/v2"]),
    ],
)
def test_endpoints_have_the_forms_of_k3s_and_of_earlier_releases(read, endpoint, places):
    found = read(f"mirrors:\n  docker.io: {{endpoint: ['{endpoint}'], fallback: false}}\n").endpoints("docker.io")
    assert [f"{one.url}{one.api}" for one in found] == places


def test_only_mirror_endpoints_name_the_registry_and_rewrite_paths(read):
    found = read("mirrors:\n  '*': {endpoint: [m.example.com], rewrite: {'(.*)': 'all/${1}'}}\n").endpoints("quay.io")
    assert [(one.mirrored, one.repository("a/b")) for one in found] == [("quay.io", "all/a/b"), ("", "a/b")]


def test_a_registry_may_be_written_as_a_url_and_a_password_as_a_number(read):
    found = read("configs:\n  https://R.example.com/:\n    auth: {password: 0123, identity_token: t}\n")
    assert found.endpoints("r.example.com")[0].auth == {"password": "0123", "identitytoken": "t"}
