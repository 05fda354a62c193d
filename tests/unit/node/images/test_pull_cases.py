"""Pulls from the registries in ``pull_cases``, and the cases that containerd cannot judge."""

from __future__ import annotations

import json
import os
import ssl

import pytest
from yarl import URL

from node.images import platforms
from node.images.challenges import parse_challenges
from node.images.registries import Endpoint
from node.runtime.base import ImageError
from tests.unit.node.images.node import Node, configuration, refused
from tests.unit.node.images.pull_cases import CASES, staged
from tests.unit.node.images.registry import FakeRegistry, refusal, serving


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    made = Node(tmp_path)
    made.configure({})
    await made.store.start()
    yield made
    await made.store.close()


@pytest.fixture
async def registry():
    async with serving(FakeRegistry()) as made:
        made.push("web:1")
        yield made


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
async def test_the_right_image_is_pulled_or_the_reason_is_given(node, case):
    async with staged(case, node.folder) as scene:
        if case.refusal:
            with pytest.raises(ImageError, match=case.refusal):
                await scene.pull(node)
        else:
            assert ((await scene.pull(node)) / "file").read_text() == "right"
    assert node.clock.skipped_s <= 3, "a pod has no reason in its status while the agent waits"


async def test_a_mistyped_image_on_loopback_shows_no_error_of_tls(node, registry):
    assert (await refused(node, f"{registry.address}/wbe:1"))[
        1
    ] == f"http://{registry.address}/v2/wbe: manifest unknown"


async def test_an_overloaded_registry_gets_fifteen_seconds(node, registry):
    registry.answer = lambda _: refusal(503, "UNAVAILABLE", "come back later")
    assert "come back later" in (await refused(node, f"{registry.address}/web:1"))[1]
    assert node.clock.skipped_s == 15


async def test_a_pull_secret_applies_to_a_registry_on_the_default_port(node, registry, monkeypatch):
    """Regression: the secret for ghcr.io was compared with ghcr.io:443. The fake registry is the proxy here."""
    registry.login, registry.is_basic = "me:secret", True
    monkeypatch.setenv("HTTP_PROXY", f"http://{registry.address}")
    monkeypatch.setenv("NO_PROXY", "other.test")
    node.configure({"registry.test": {"endpoint": ["http://registry.test"], "fallback": False}})
    assert (await node.ensure("registry.test/web:1", "", configuration("registry.test", "me:secret"))).root.is_dir()


async def test_a_rewrite_changes_the_repository_at_the_mirror(node, registry):
    mirror = {"endpoint": [registry.address], "rewrite": {"^library/old-(.*)": "$1"}, "fallback": False}
    node.configure({"docker.io": mirror})
    assert (await node.ensure("old-web:1")).root.is_dir()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_a_docker_configuration_with_a_trailing_comma_keeps_its_credentials(node, registry, encoding):
    registry.login = "me:secret"
    text = json.dumps(json.loads(configuration(registry.address, "me:secret")), indent="\t").replace("\n}", ",\r\n}")
    (node.folder / "config.json").write_text(text, encoding=encoding)
    assert (await node.ensure(f"{registry.address}/web:1")).root.is_dir()


async def test_a_broken_docker_configuration_is_part_of_the_reason_but_stops_no_public_pull(node, registry):
    (node.folder / "config.json").write_text('{\n"auths": {"a.test": {"auth": "hush"}},\n"auths": {}\n}')
    assert (await node.ensure(f"{registry.address}/web:1")).root.is_dir()
    registry.login = "me:secret"
    why = (await refused(node, f"{registry.address}/web:2"))[1]
    assert "config.json: not valid YAML: line 3, column 1: the key 'auths' is repeated" in why.replace("JSON", "YAML")
    assert "hush" not in why


async def test_a_misspelled_key_of_a_docker_configuration_is_logged(node, registry, caplog):
    (node.folder / "config.json").write_text('{"credStore": "pass", "psFormat": "table", "HttpHeaders": {}}')
    await node.ensure(f"{registry.address}/web:1")
    (said,) = {one.getMessage() for one in caplog.records if "setting_ignored" in one.getMessage()}
    assert "unknown key 'credStore'; did you mean 'credsStore'?" in said


def test_certificates_are_verified_alike_by_all_versions_of_python(monkeypatch):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: context)
    assert not Endpoint(URL("https://127.0.0.1")).ssl_context().verify_flags & ssl.VERIFY_X509_STRICT


@pytest.mark.parametrize(
    ("machine", "order"),
    [
        ("x86_64", ["amd64", "386"]),
        ("i686", ["386"]),
        ("aarch64", ["arm64/v8", "arm/v7", "arm", "arm/6", "arm/v5"]),
        ("armv7l", ["arm/v7", "arm", "arm/6", "arm/v5"]),
        ("armv6l", ["arm/6", "arm/v5"]),
        ("riscv64", ["riscv64"]),
    ],
)
def test_each_machine_prefers_the_newest_variant_that_it_can_run(monkeypatch, machine, order):
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "", "", "", machine)))
    offered = ["arm/v5", "386", "arm/6", "amd64/v3", "arm/v7", "arm", "arm64/v9", "arm64/v8", "amd64", "riscv64"]
    keys = ("os", "architecture", "variant")
    entries = [{"name": one, "platform": dict(zip(keys, f"linux/{one}".split("/"), strict=False))} for one in offered]
    assert [one["name"] for one in platforms.best_first(entries) if platforms.is_wanted(one)] == order


def test_a_header_may_have_several_challenges():
    found = parse_challenges([r'Negotiate, Basic realm="a \"b\"", Bearer Realm="https://a/?b=c,d", service = e'])
    assert found == {
        "negotiate": {},
        "basic": {"realm": 'a "b"'},
        "bearer": {"realm": "https://a/?b=c,d", "service": "e"},
    }
